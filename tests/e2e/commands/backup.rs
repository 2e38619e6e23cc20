//! `bazaar backup`, `bazaar restore` and `bazaar recover`.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result, bail, ensure};
use bazaar_harness::{
    Cluster, Name,
    checkout::Checkout,
    cluster::{LISTED_QUANTITY, REPLICAS, wait_success},
    command::run,
    process::binary,
    project,
    refusal::{check_reason, read_error},
    tokens::tokens_file,
    wait_until,
};
use bazaar_protocol::{ErrorKind, status::events::EventDetails};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::api::stream::Followed;

/// Runs a CLI command that must fail with this exit code; returns its only error message.
fn refusal(cluster: &Cluster, code: i32, arguments: &[&str]) -> Result<String> {
    let output = Command::new(binary("bazaar")).arg("--config").arg(cluster.config()).args(arguments).output()?;
    let text = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.code() == Some(code), "{arguments:?} exited with {}: {text}", output.status);
    // A slow command first prints what it is waiting for, and an outage is explained after the error.
    let is_note = |line: &str| {
        ["about the backup: ", "waiting for ", "status: ", "hint: "].iter().any(|start| line.starts_with(start))
    };
    match text.lines().filter(|line| !is_note(line)).collect::<Vec<_>>()[..] {
        ref lines if lines.iter().rposition(|line| line.starts_with("error: ")) == Some(0) => Ok(lines.join("\n")),
        _ => bail!("expected one error message, got: {text}"),
    }
}

fn text(path: &Path) -> Result<&str> {
    path.to_str().context("the path is not UTF-8")
}

/// Trades one unit of S1 for each key.
async fn trade(cluster: &Cluster, side: &str, keys: &[&str]) -> Result<()> {
    for key in keys {
        let (status, response) = cluster.trade(key, "S1", side, 1).await?;
        ensure!(status == 200, "{key}: {status} {response}");
    }
    Ok(())
}

#[tokio::test]
async fn open_streams_and_caches_start_over_after_a_restore() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let orders = format!("{}/orders", cluster.url());
    let client = bazaar_runtime::security::tls::http_client().build()?;
    let mut open = Followed::of(client.get(format!("{orders}/stream?after=0"))).await?;
    let shown = cluster.start_bazaar("shown", &["orders", "--follow", "--after", "0", "--output", "json"])?;
    trade(&cluster, "buy", &["kept-1", "kept-2"]).await?;
    let file = cluster.directory().join("orders.backup");
    cluster.run_json("backup", &["backup", text(&file)?]).await?;
    trade(&cluster, "buy", &["lost-1", "lost-2", "lost-3"]).await?;
    open.until("lost-3").await?;
    wait_until("the last order is shown", || async { shown.output().contains("lost-3").then_some(()) }).await?;
    let version = cluster.stock("S1").await?["version"].as_u64().context("the stock has no version")?;

    let lookup = format!("{}/stocks/S1", cluster.url());
    let etag = client.get(&lookup).send().await?.headers()["etag"].clone();

    let restored = cluster.restore(&file).await?;
    let lost = &restored["set_aside"][0];
    ensure!(lost["orders"]["not_in_backup"] == 3 && lost["is_exact"] == true, "{restored}");
    cluster.wait_all_ready().await?;
    trade(&cluster, "sell", &["new-1", "new-2", "new-3"]).await?;

    let ended = open.until("new-3").await.err().context("a stream of the old cluster has continued")?;
    // The frontend resets, so it may drop the connection. A stream that merely went silent would not be reopened.
    let ended = format!("{ended:#}");
    ensure!(ended.contains("the stream ended") || ended.contains("reading a body from connection"), "{ended}");
    // The new cluster has an order with this number too.
    let old_order = format!("5@{}", cluster.created_id());
    let again = client.get(format!("{orders}/stream")).header("Last-Event-ID", &old_order);
    let keys = Followed::of(again).await?.until("new-3").await?;
    ensure!(keys == ["reset", "kept-1", "kept-2", "new-1", "new-2", "new-3"], "{keys:?}");
    wait_until("all orders are shown", || async { shown.output().contains("new-3").then_some(()) }).await?;
    shown.signal("INT")?;
    wait_success(shown).await?;
    let page = client.get(format!("{orders}?after=5")).send().await?;
    let named = page.headers().get("x-cluster-id").context("the header X-Cluster-Id is missing")?;
    ensure!(restored["cluster_id"] == named.to_str()?, "{named:?}");

    // The version is the same as before the restore, but the quantity differs.
    let stock = cluster.stock("S1").await?;
    ensure!(stock["version"] == version && stock["quantity"] == LISTED_QUANTITY + 1, "{stock}");
    let known = client.get(&lookup).header("If-None-Match", &etag);
    ensure!(known.send().await?.status() == 200, "an ETag from before the restore is still accepted");
    let at_leader = format!("{}/orders", cluster.url_of(Name::Replica(cluster.leader().await?)));
    let new_etag = client.get(&lookup).send().await?.headers()["etag"].clone();
    let buy = |url: &str, tag, key| {
        let request = client.post(url).header("If-Match", tag).header("Idempotency-Key", key);
        request.body(r#"{"name":"S1","type":"buy","quantity":1}"#).send()
    };
    read_error(buy(&orders, &etag, "old").await?, ErrorKind::StockChanged, "the cluster was restored").await?;
    read_error(buy(&at_leader, &etag, "direct").await?, ErrorKind::WrongCluster, "does not specify cluster restored-")
        .await?;
    buy(&orders, &new_etag, "new").await?.error_for_status()?;

    for arguments in [&["order", &old_order][..], &["orders", "--after", &old_order]] {
        let error = refusal(&cluster, 5, &[arguments, &["--url", &cluster.url()]].concat())?;
        ensure!(error.contains(&format!("belongs to cluster {}", cluster.created_id())), "{error}");
    }
    let resumed = cluster.run_bazaar("resumed", &["orders", "--follow", "--after", &old_order, "--limit", "1"]).await?;
    ensure!(resumed.contains("kept-1") && resumed.contains("--after 1@restored-"), "{resumed}");
    cluster.check(None).await.map(drop)
}

#[tokio::test]
async fn a_restored_cluster_sends_its_snapshot_to_a_new_member() -> Result<()> {
    let old = Cluster::start().await?;
    ensure!(old.trade("before-the-backup", "S1", "buy", 3).await?.0 == 200);
    let file = old.directory().join("orders.backup");
    old.run_json("backup", &["backup", text(&file)?, "--replica", "2"]).await?;
    let (mut new, _) = Cluster::start_restored(&file).await?;
    let lost = if new.leader().await? == 1 { 2 } else { 1 };
    new.replace(lost).await?;
    let stock = new.stock("S1").await?;
    ensure!(stock["quantity"] == LISTED_QUANTITY - 3, "{stock}");
    new.check(None).await?;
    Ok(())
}

#[tokio::test]
async fn backup_overwrites_no_file_and_restore_rejects_corrupt_backups() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    ensure!(cluster.trade("before-the-backup", "S1", "buy", 3).await?.0 == 200);
    let file = cluster.directory().join("orders.backup");
    let backup = text(&file)?;
    cluster.run_bazaar("backup", &["backup", backup]).await?;
    let whole = fs::read(&file)?;

    let error = refusal(&cluster, 1, &["backup", backup])?;
    ensure!(error.contains("already exists") && fs::read(&file)? == whole, "{error}");
    let elsewhere = cluster.directory().join("elsewhere");
    let error = refusal(&cluster, 2, &["backup", text(&elsewhere)?, "--replica", "9"])?;
    ensure!(error.contains("unknown replica 9"), "{error}");

    cluster.kill(Name::Replica(1));
    let error = refusal(&cluster, 3, &["backup", text(&elsewhere)?, "--replica", "1"])?;
    check_reason(&error, "cannot get a backup from replica 1: refused")?;
    ensure!(!elsewhere.exists() && !elsewhere.with_extension("partial").exists(), "a failed backup left a file");

    let starts = async || {
        Ok::<_, anyhow::Error>(
            [cluster.events(2).await?, cluster.events(3).await?]
                .map(|events| events.iter().filter(|event| matches!(event, EventDetails::Started { .. })).count()),
        )
    };
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 0x10;
    for (bytes, word) in [(&flipped[..], "corrupt"), (&whole[..whole.len() / 2], "truncated")] {
        fs::write(&elsewhere, bytes)?;
        let restore = ["restore", text(&elsewhere)?, "--discard-orders", &cluster.created_id()];
        for arguments in [&["backup", "inspect", text(&elsewhere)?][..], &restore] {
            let error = refusal(&cluster, 1, arguments)?;
            ensure!(error.contains(word) && error.contains("elsewhere"), "{error}");
        }
        let left = |id| ["upload", "upload.partial"].map(|name| cluster.data(Name::Replica(id)).join(name).exists());
        wait_until("the failed uploads are deleted", || async { ([2, 3].map(left) == [[false; 2]; 2]).then_some(()) })
            .await?;
    }
    for wrong in [&[][..], &["--discard-orders", "unknown"]] {
        cluster
            .run_refused(
                &[&["restore", backup], wrong].concat(),
                5,
                &format!("add: --discard-orders {}", cluster.created_id()),
            )
            .await?;
    }
    ensure!(starts().await? == [1, 1], "a refused restore has stopped a replica");
    Ok(())
}

#[tokio::test]
async fn a_majority_restores_a_rerun_keeps_later_trades_and_the_status_replaces_the_rest() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let file = cluster.directory().join("orders.backup");
    cluster.run_bazaar("backup", &["backup", text(&file)?]).await?;
    trade(&cluster, "buy", &["lost-1", "lost-2"]).await?;
    cluster.kill(Name::Replica(3));
    let restore = ["restore", text(&file)?, "--discard-orders", &cluster.created_id()];
    let said = cluster.run_bazaar("first", &restore).await?;
    ensure!(said.contains("set aside 2 orders") && said.contains("replica 3 is down"), "{said}");
    let said = cluster.run_bazaar("early-rerun", &restore).await?;
    ensure!(said.contains("nothing changed") && !said.contains("a restore undoes"), "{said}");
    ensure!(said.contains("stop the clients and add: --discard-orders restored-"), "{said}");
    trade(&cluster, "buy", &["kept"]).await?;

    cluster.launch(Name::Replica(3))?;
    cluster.wait_status(&format!("members replace 3 --discard-orders {}", cluster.created_id())).await?;
    let said = cluster.run_bazaar("rerun", &restore).await?;
    ensure!(said.contains("nothing changed") && said.contains("replica 3 missed the restore"), "{said}");
    ensure!(said.contains("a restore undoes") && said.contains("to restore the backup again"), "{said}");
    cluster
        .run_refused(&["members", "replace", "3"], 5, &format!("add: --discard-orders {}", cluster.created_id()))
        .await?;
    cluster.run_bazaar("replace", &["members", "replace", "3", "--discard-orders", &cluster.created_id()]).await?;
    cluster.wait_status("Healthy").await?;
    ensure!(cluster.all_orders().await?.iter().map(|order| &order["key"]).eq(["kept"].iter()));
    cluster.check(None).await.map(drop)
}

#[tokio::test]
async fn replicas_whose_logs_are_all_corrupt_restore_to_identical_states() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    trade(&cluster, "buy", &["kept"]).await?;
    let file = cluster.directory().join("orders.backup");
    cluster.run_bazaar("backup", &["backup", text(&file)?]).await?;
    REPLICAS.into_iter().for_each(|id| cluster.kill(Name::Replica(id)));
    for id in REPLICAS {
        fs::remove_dir_all(cluster.data(Name::Replica(id)).join("raft"))?;
        cluster.launch(Name::Replica(id))?;
        cluster.wait_role(id, "joining").await?;
    }
    cluster
        .run_refused(&["restore", text(&file)?], 5, &format!("add: --discard-orders {}", cluster.created_id()))
        .await?;
    let said =
        cluster.run_bazaar("restore", &["restore", text(&file)?, "--discard-orders", &cluster.created_id()]).await?;
    ensure!(said.contains("cannot be counted"), "{said}");
    cluster.run_bazaar("basket", &["basket", "new", "buy", "S1", "1"]).await?;
    cluster.check_identical_state().await
}

/// Checks that a replica rejects a backup request for this reason, both directly and with `--replica`.
async fn refuses_backup(cluster: &Cluster, id: u64, kind: ErrorKind, reason: &str) -> Result<()> {
    cluster.wait_backup_refused(id, kind, reason).await?;
    let refused = wait_until(format!("the command says '{reason}'"), || async {
        match refusal(cluster, 3, &["backup", "-", "--replica", &id.to_string()]) {
            Ok(error) if !error.contains(reason) => None,
            result => Some(result),
        }
    });
    refused.await?.map(drop)
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_follower_that_hears_its_leader_but_gets_no_entries_gives_no_backup() -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    cluster.create_network()?;
    cluster.launch_all().await?;
    let stale = cluster.follower().await?;
    // The follower drops the packets with the entry of the batch below, and no others. That entry consists mostly of
    // keys, so each of its packets has "xxxx" at byte 100 or 200. A small MTU would not do: pings and handshakes are
    // padded, so the follower would soon lose its leader, and refuse for that reason.
    let rules = [100, 200].map(|byte| format!("meta l4proto tcp @th,{},32 0x78787878 drop\n", 8 * byte)).concat();
    let chain = format!("chain entries {{ type filter hook input priority 0;\n{rules}}}");
    cluster.network()?.filter(Cluster::host(Name::Replica(stale)), &chain)?;
    let buy = |number| json!({ "key": format!("{number:x<255}"), "name": "S1", "type": "buy", "quantity": 1 });
    let batch = json!({ "orders": (0..500).map(buy).collect::<Vec<_>>() });
    cluster.client().post(format!("{}/orders/batch", cluster.url())).json(&batch).send().await?.error_for_status()?;
    // The follower gives this reason only after learning the commit index and timing out waiting for it.
    refuses_backup(&cluster, stale, ErrorKind::Overloaded, "this replica is behind").await?;
    let taken = cluster.run_json("backup", &["backup", text(&cluster.directory().join("orders.backup"))?]).await?;
    ensure!(taken["orders"] == 500 && taken["replica"] != stale, "{taken}");
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
async fn a_deposed_leader_and_replicas_without_a_quorum_give_no_backup() -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    cluster.create_network()?;
    cluster.launch_all().await?;
    let deposed = cluster.leader().await?;
    cluster.network()?.isolate(Name::Replica(deposed))?;
    trade(&cluster, "buy", &["under-the-new-leader"]).await?;
    refuses_backup(&cluster, deposed, ErrorKind::NoQuorum, "has not heard from a quorum").await?;
    let taken = cluster.run_json("backup", &["backup", text(&cluster.directory().join("orders.backup"))?]).await?;
    ensure!(taken["orders"] == 1, "{taken}");

    // The deposed leader may still claim leadership, so query only the others.
    let others = REPLICAS.into_iter().filter(|id| *id != deposed).collect::<Vec<_>>();
    let leader = cluster.health(others[0]).await?.leader.context("the others have no leader")?;
    let alone = others.into_iter().find(|id| *id != leader).context("there is no follower")?;
    cluster.kill(Name::Replica(leader));
    refuses_backup(&cluster, alone, ErrorKind::NoLeader, "no leader can be elected without a quorum").await
}

#[tokio::test]
async fn a_backup_goes_through_a_pipe_and_fails_if_it_cannot_be_written() -> Result<()> {
    let cluster = Cluster::start().await?;
    trade(&cluster, "buy", &["first", "second"]).await?;
    let shell = |line: &str| {
        let mut shell = Command::new("bash");
        shell.args(["-o", "pipefail", "-c", line]).arg(binary("bazaar"));
        shell.env("BAZAAR_CONFIG", cluster.config()).current_dir(cluster.directory());
        run(shell)
    };
    // A refusal needs only the manifest, but must not break the pipe. The zeros make the input larger than its buffer.
    let refused = shell(r#"{ "$0" backup -; head -c 9000000 /dev/zero; } | "$0" restore -; echo ${PIPESTATUS[*]}"#)?;
    ensure!(refused.out.trim() == "0 5", "{refused:?}");
    // Like a large upload, this one takes longer than any ordinary request may.
    let slowly = "{ head -c 10240; sleep 13; cat; }";
    let piped =
        shell(&format!(r#""$0" backup - | {slowly} | "$0" restore - --discard-orders {}"#, cluster.created_id()))?;
    ensure!(piped.status.success() && piped.out.contains("restored 2 orders"), "{piped:?}");
    for line in [r#""$0" backup - >/dev/full"#, r#"exec > >(:); wait $!; "$0" backup -"#] {
        let failed = shell(line)?;
        ensure!(failed.status.code() == Some(1) && failed.err.contains("cannot write the backup"), "{failed:?}");
    }
    Ok(())
}

#[tokio::test]
async fn the_backup_service_keeps_the_newest_backups_with_tls_and_tokens() -> Result<()> {
    let directory = TempDir::new()?;
    let mut cluster = Cluster::start_with_tls(1, &tokens_file(&directory)?).await?;
    let unit = fs::read_to_string(project().join("deploy/systemd/bazaar-backup.service"))?
        .replace("/etc/bazaar", text(cluster.directory())?)
        .replace("/var/lib/bazaar", text(directory.path())?);
    let values = |name: &'static str| unit.lines().filter_map(move |line| line.strip_prefix(name));
    // A follower, so that its request to the leader is covered.
    let follower = cluster.follower().await?;
    let start = || {
        let mut service = Command::new(binary("bazaar"));
        service.args(values("ExecStart=/usr/local/bin/bazaar ").flat_map(str::split_whitespace));
        service.envs(values("Environment=").filter_map(|variable| variable.split_once('=')));
        service.env("BAZAAR_BACKUP_REPLICA", follower.to_string());
        run(service)
    };
    let kept = || fs::read_dir(directory.path().join("backups")).map(Iterator::count);
    for count in 1..=9 {
        let done = start()?;
        ensure!(done.status.success() && kept()? == count.min(7), "{done:?}");
    }
    cluster.kill(Name::Replica(follower));
    check_reason(&start()?.err, &format!("error: cannot get a backup from replica {follower}: refused"))?;
    ensure!(kept()? == 7, "a failed backup changed the directory");
    Ok(())
}

#[tokio::test]
async fn after_a_recovery_at_other_addresses_every_request_gets_its_first_response() -> Result<()> {
    let directory = TempDir::new()?;
    let tokens = tokens_file(&directory)?;
    let mut old = Cluster::start_with_tls(1, &tokens).await?;
    old.kill(Name::Replica(old.follower().await?));
    old.run_bazaar("reprice", &["stocks", "reprice", "S1", "2.00", "--token", "boss"]).await?;
    old.run_bazaar("remove", &["stocks", "remove", "S2", "--token", "boss"]).await?;
    let responses = async |cluster: &Cluster| -> Result<Vec<Value>> {
        let mut requests = Vec::new();
        // Both tokens use the same keys, for different trades.
        for (token, quantity) in [("till", 1), ("shop", 2)] {
            let batch = json!({ "orders": [
                { "key": "dear", "name": "S1", "type": "buy", "quantity": quantity, "limit_price": 1.5 },
                { "key": "changed", "name": "S1", "type": "buy", "quantity": quantity, "stock_version": 1 },
                { "key": "made", "name": "S1", "type": "buy", "quantity": quantity, "reference": token },
            ] });
            requests.push(cluster.client().post(cluster.url() + "/orders/batch").bearer_auth(token).json(&batch));
        }
        for path in ["/orders/1", "/orders/2", "/stocks"] {
            requests.push(cluster.client().get(cluster.url() + path).bearer_auth("till"));
        }
        let mut responses = Vec::new();
        for request in requests {
            responses.push(request.send().await?.error_for_status()?.json::<Value>().await?["data"].take());
        }
        Ok(responses)
    };
    let before = responses(&old).await?;
    old.kill_all()?;

    let new = Cluster::start_with_tls(1, &tokens).await?;
    let [one, two, _] = REPLICAS.map(|id| old.data(Name::Replica(id)));
    let file = new.directory().join("recovered.backup");
    let said = new.run_bazaar("recover", &["recover", text(&one)?, text(&two)?, "--to", text(&file)?]).await?;
    ensure!(said.contains("recovered 2 orders") && said.contains("nothing is missing"), "{said}");
    let restore = ["restore", text(&file)?, "--discard-orders", &new.created_id(), "--token"];
    new.run_refused(&[&restore[..], &["till"]].concat(), 5, "lacks the scope 'admin'").await?;
    new.run_bazaar("restore", &[&restore[..], &["boss"]].concat()).await?;
    let after = responses(&new).await?;
    ensure!(before == after, "{before:?} became {after:?}");
    Ok(())
}

/// Runs shell commands in a checkout with a running cluster, whose id is in `$cluster`.
fn with_local_cluster(commands: &str) -> Result<()> {
    let start = r#"export PATH=$PWD/target/release:$PATH; bazaar cluster start; cluster=$(cat data/cluster-id)
        refused() { if "${@:2}" 2>said; then return 1; fi; cat said; grep "$1" said; }"#;
    Checkout::new()?.run(&format!("{start}\n{commands}")).map(drop)
}

#[test]
fn the_request_for_consent_compares_the_backup_with_the_cluster() -> Result<()> {
    with_local_cluster(
        r#"bazaar buy GameStart 1 -n 3; bazaar backup b; bazaar buy GameStart 1 -n 2; bazaar stocks close BoarCo
        saved() { eval "$(sed -n 's/.*stop the clients, and save the output of: //p' said)" | grep -oP '"type": "\K(order|stock_changed)' | xargs; }
        refused "backup: *cluster $cluster, 3 orders, as of 2" bazaar restore b
        grep "replaces: cluster $cluster, 5 orders, the last at 2" said
        [ "$(saved)" = 'order order stock_changed' ]
        [ $(grep -c ANOTHER said) = 0 ]
        # A rerun changes nothing, and offers the flag only with the present numbers.
        bazaar restore b --discard-orders $cluster; bazaar buy GameStart 1 -n 4
        bazaar restore b >report 2>said
        [ $(grep -c discard-orders report) = 0 ]
        grep -A 9 'replaces: cluster restored-.*, 7 orders' said | grep 'add: --discard-orders restored-'
        [ "$(saved)" = 'order order order order' ]
        bazaar cluster reset --yes; bazaar cluster start
        refused 'ANOTHER cluster' bazaar restore b --discard-orders ''"#,
    )
}

#[test]
fn a_piped_recovery_does_not_replace_a_cluster_that_can_still_trade() -> Result<()> {
    with_local_cluster(
        r#"bazaar buy GameStart 1; bazaar cluster stop 1; cp -a data/replica-1 copy; bazaar cluster start
        restore() { bazaar recover copy --to - | bazaar restore - --discard-orders $cluster; }
        refused 'has a quorum, or more orders' restore
        bazaar buy GameStart 1; bazaar check
        for id in 2 3; do bazaar cluster kill $id; rm -r data/replica-$id; bazaar cluster restart $id; done
        refused 'has a quorum, or more orders' restore"#,
    )
}

#[test]
fn a_restore_that_was_refused_or_got_stuck_succeeds_once_the_obstacle_is_gone() -> Result<()> {
    with_local_cluster(
        r#"bazaar backup b; cp config/cluster.toml good.toml
        restore() { bazaar restore b --discard-orders $cluster --config good.toml; }
        echo 'typo = 1' >>config/cluster.toml
        for _ in 1 2; do refused 'could not restart.*typo' restore; done
        cp good.toml config/cluster.toml
        # No check foresees this obstacle.
        mkdir data/replica-{1,2,3}/switched.json
        refused 'replica 3 has not come back' restore
        bazaar buy GameStart 1
        rmdir data/replica-?/switched.json; bazaar cluster start
        restore | grep 'set aside 1 order'"#,
    )
}

#[test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
fn backups_and_restores_leave_room_for_trades_and_refuse_a_mounted_log() -> Result<()> {
    // A disk of 400 MiB has a reserve of 50 MiB, and needs a margin of as much.
    with_local_cluster(
        r#"bazaar backup b; bazaar cluster stop; mv data was; mkdir data; export -f refused; export cluster
        unshare --mount bash -euxc '
          # Only this namespace sees the data directory of these processes.
          trap "bazaar cluster stop" EXIT
          mount -t tmpfs -o size=400m none data; cp -a was/. data; bazaar cluster start; bazaar buy GameStart 1
          fallocate -l $(($(df -B1 --output=avail data | tail -n 1) - 80 * 2**20)) data/filler
          for command in "backup data/b" "backup data/all --keep 7" "recover was/replica-1 --to data/b" "restore b --discard-orders $cluster"; do
            refused "not enough free space" bazaar $command
          done
          TMPDIR=data refused "set TMPDIR.*not enough free space" sh -c "bazaar recover was/replica-1 --to - >piped"
          bazaar buy GameStart 1; rm data/filler
          mount --bind data/replica-2/raft data/replica-2/raft
          refused "is a mount point" bazaar restore b --discard-orders $cluster
          bazaar buy GameStart 1'"#,
    )
}

#[test]
fn a_recovery_with_a_gap_writes_nothing_to_a_pipe() -> Result<()> {
    with_local_cluster(
        r#"bazaar buy GameStart 1 -n 200; bazaar check; bazaar cluster stop; mkdir scratch; export TMPDIR=$PWD/scratch
        rm -r data/replica-1/state
        for log in data/replica-1/raft/*.log; do truncate -s $(($(tr -d '\0\377' <$log | wc -c) / 2)) $log; done
        refused 'has a gap' sh -c 'bazaar recover data/replica-1 --to - >piped'
        [ ! -s piped ]; rmdir scratch
        refused 'missing log entries' bazaar recover data/replica-1 --to file; bazaar backup inspect file"#,
    )
}
