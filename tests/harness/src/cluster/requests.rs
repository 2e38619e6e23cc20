//! HTTP requests and CLI commands.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bazaar_protocol::{
    ErrorKind,
    api::{Data, Health},
    status::{
        events::{EventDetails, RaftEvent},
        raft_view::RaftView,
    },
};
use reqwest::StatusCode;
use serde_json::{Value, json};

use super::{Cluster, FINISH_MAX, Name, REPLICAS, wait_success};
use crate::{
    openapi,
    process::Process,
    refusal::{check_error, check_reason},
    wait::{POLL_INTERVAL, WAIT_MAX},
    wait_until,
};

/// The polling interval for `bazaar status`, which spawns a process each time.
const STATUS_PAUSE: Duration = Duration::from_millis(100);

impl Cluster {
    /// A replica's `GET /health`.
    pub async fn health(&self, id: u64) -> Result<Health> {
        let (_, body) = self.get(&format!("{}/health", self.url_of(Name::Replica(id)))).await?;
        Ok(serde_json::from_value::<Data<Health>>(body)?.data)
    }

    /// The output of `bazaar status`, whatever its exit code. Its sentences are not wrapped.
    pub async fn status(&self) -> Result<String> {
        let mut process = self.start_bazaar("status", &["status", "--wide"])?;
        process.wait(WAIT_MAX).await?;
        Ok(process.output())
    }

    /// Waits until the output of `bazaar status` contains a text, and returns it.
    pub async fn wait_status(&self, text: &str) -> Result<String> {
        let found = wait_until(format!("the status says '{text}'"), || async {
            tokio::time::sleep(STATUS_PAUSE).await;
            self.status().await.ok().filter(|status| status.contains(text))
        });
        match found.await {
            Ok(status) => Ok(status),
            Err(error) => Err(error.context(self.status().await?)),
        }
    }

    /// Waits until a replica has read all its files without finding corruption. It may be repaired meanwhile.
    pub async fn wait_scrubbed(&self, id: u64) -> Result<()> {
        wait_until(format!("replica {id} has checked its files"), || async {
            self.process(Name::Replica(id)).ok()?.output().contains("their checksums are correct").then_some(())
        })
        .await
    }

    /// The value of a metric without labels.
    pub async fn metric(&self, name: Name, metric: &str) -> Result<f64> {
        let text = self.client.get(self.metrics_url(name)).send().await?.error_for_status()?.text().await?;
        let value = text.lines().find_map(|line| line.strip_prefix(metric)?.strip_prefix(' '));
        Ok(value.with_context(|| format!("{name} does not export {metric}"))?.parse()?)
    }

    /// Waits until a metric without labels is greater than `floor`; returns its value.
    pub async fn wait_metric_above(&self, name: Name, metric: &str, floor: f64) -> Result<f64> {
        wait_until(format!("{metric} of {name} is above {floor}"), || async {
            self.metric(name, metric).await.ok().filter(|value| *value > floor)
        })
        .await
    }

    /// A replica's `GET /admin/raft`.
    pub async fn raft(&self, id: u64) -> Result<RaftView> {
        let (_, body) = self.get(&format!("{}/admin/raft", self.admin_url(id))).await?;
        Ok(serde_json::from_value::<Data<RaftView>>(body)?.data)
    }

    /// A replica's events, oldest first.
    pub async fn events(&self, id: u64) -> Result<Vec<EventDetails>> {
        let (_, body) = self.get(&format!("{}/admin/events", self.admin_url(id))).await?;
        Ok(serde_json::from_value::<Data<Vec<RaftEvent>>>(body)?.data.into_iter().map(|event| event.details).collect())
    }

    /// Makes a replica the leader and waits until it is.
    pub async fn transfer(&self, to: u64) -> Result<()> {
        wait_until(format!("replica {to} leads"), || async {
            let leader = self.leader().await.ok()?;
            if leader != to {
                let transfer = format!("{}/admin/transfer", self.admin_url(leader));
                // Rejected during an election or another transfer; the next poll tries again.
                self.client.post(transfer).json(&json!({ "to": to })).send().await.ok();
            }
            (leader == to).then_some(())
        })
        .await
    }

    /// Waits until a replica reports a role in `/health`.
    pub async fn wait_role(&self, id: u64, role: &str) -> Result<()> {
        let url = format!("{}/health", self.url_of(Name::Replica(id)));
        wait_until(format!("replica {id} is {role}"), || async {
            self.get(&url).await.ok().filter(|(_, health)| health["data"]["role"] == role)
        })
        .await
        .map(drop)
    }

    /// Waits until a leader accepts trades; returns its id.
    pub async fn leader(&self) -> Result<u64> {
        wait_until("a leader is elected", || async {
            for id in self.running_replicas() {
                let health = self.get(&format!("{}/health", self.url_of(Name::Replica(id)))).await;
                if let Ok((StatusCode::OK, health)) = health
                    && health["data"]["role"] == "leader"
                    && health["data"]["ready"] == true
                {
                    return Some(id);
                }
            }
            None
        })
        .await
    }

    /// Waits for a leader. Returns it, and the other [`REPLICAS`].
    pub async fn leader_and_followers(&self) -> Result<(u64, Vec<u64>)> {
        let leader = self.leader().await?;
        Ok((leader, REPLICAS.into_iter().filter(|id| *id != leader).collect()))
    }

    /// A replica other than the leader.
    pub async fn follower(&self) -> Result<u64> {
        let (_, followers) = self.leader_and_followers().await?;
        Ok(followers[0])
    }

    /// Gets a URL and parses the response as JSON.
    pub async fn get(&self, url: &str) -> Result<(StatusCode, Value)> {
        read(self.client.get(url)).await
    }

    /// Sends a trade with an idempotency key through the first frontend.
    pub async fn trade(&self, key: &str, stock: &str, side: &str, quantity: u64) -> Result<(StatusCode, Value)> {
        let body = json!({ "name": stock, "type": side, "quantity": quantity });
        read(self.client.post(format!("{}/orders", self.url())).header("Idempotency-Key", key).json(&body)).await
    }

    /// Looks up a stock through the first frontend.
    pub async fn stock(&self, stock: &str) -> Result<Value> {
        let (status, body) = self.get(&format!("{}/stocks/{stock}", self.url())).await?;
        ensure!(status == StatusCode::OK, "lookup of {stock}: {status} {body}");
        Ok(body["data"].clone())
    }

    /// Reads all orders through the first frontend, oldest first.
    pub async fn all_orders(&self) -> Result<Vec<Value>> {
        let mut orders = Vec::new();
        let mut after = 0;
        loop {
            let url = format!("{}/orders?after={after}&limit=1000", self.url());
            // The frontend rejects the request during an election.
            let page = wait_until(format!("{url} returns 200"), || async {
                let (status, page) = self.get(&url).await.ok()?;
                (status == StatusCode::OK).then_some(page)
            })
            .await?;
            orders.extend_from_slice(page["data"].as_array().with_context(|| format!("no orders in {page}"))?);
            match page["next_after"].as_u64() {
                Some(next) => after = next,
                None => return Ok(orders),
            }
        }
    }

    pub fn client(&self) -> &reqwest::Client {
        &self.client
    }

    /// Starts a `bazaar` CLI command. Its output goes to the file `output` in the cluster's directory.
    pub fn start_bazaar(&self, output: &str, arguments: &[&str]) -> Result<Process> {
        let config = self.config();
        let url = self.url();
        let mut common = vec!["--url", &url, "--config", config.to_str().context("the path is not UTF-8")?];
        common.extend(self.token.into_iter().flat_map(|token| ["--token", token]));
        Process::start(&self.program("bazaar"), common.iter().chain(arguments), &self.directory().join(output))
    }

    /// Runs a CLI command, which must succeed; returns its output.
    pub async fn run_bazaar(&self, output: &str, arguments: &[&str]) -> Result<String> {
        wait_success(self.start_bazaar(output, arguments)?).await
    }

    /// Runs a CLI command, which must exit with this code and give this reason.
    pub async fn run_refused(&self, arguments: &[&str], code: i32, reason: &str) -> Result<()> {
        // A process appends to its file, and the reason must not come from an earlier command.
        std::fs::write(self.directory().join("refused"), "")?;
        let mut process = self.start_bazaar("refused", arguments)?;
        let status = process.wait(FINISH_MAX).await?;
        let output = process.output();
        ensure!(status.code() == Some(code), "{arguments:?}: expected exit code {code}, got {status}:\n{output}");
        check_reason(&output, reason)
    }

    /// Asks a replica for a backup until it refuses with this error. It may be unavailable for other reasons meanwhile,
    /// for example while it looks for its leader, but it must never send a backup.
    pub async fn wait_backup_refused(&self, id: u64, kind: ErrorKind, reason: &str) -> Result<()> {
        let url = format!("{}/admin/backup", self.admin_url(id));
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            let response = self.client.post(&url).send().await?;
            let status = response.status();
            ensure!(!status.is_success(), "replica {id} sent a backup");
            let Err(other) = check_error(&(status, response.json().await?), kind, reason) else { return Ok(()) };
            if status != StatusCode::SERVICE_UNAVAILABLE || Instant::now() > deadline {
                return Err(other.context(format!("replica {id} rejected the backup for a different reason")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Like [`Self::run_bazaar`], but asks for JSON and parses it.
    pub async fn run_json(&self, output: &str, arguments: &[&str]) -> Result<Value> {
        let text = self.run_bazaar(output, &[&["--output", "json"], arguments].concat()).await?;
        serde_json::from_str(&text).with_context(|| format!("the output is not JSON:\n{text}"))
    }

    /// Runs `bazaar check`, with the acknowledged orders of a workload if given.
    pub async fn check(&self, records: Option<&Path>) -> Result<String> {
        let mut arguments = vec!["check"];
        if let Some(records) = records {
            arguments.extend(["--records", records.to_str().context("the path is not UTF-8")?]);
        }
        self.run_bazaar("check", &arguments).await
    }
}

async fn read(request: reqwest::RequestBuilder) -> Result<(StatusCode, Value)> {
    let response = openapi::send(request).await?;
    Ok((response.status(), response.json().await?))
}
