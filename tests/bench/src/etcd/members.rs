//! Runs three etcd members.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Context, Result};
use bazaar_tests::{ports::Ports, process, process::Process, wait_until};
use tempfile::TempDir;

use super::{grpc::Connection, kv, load::Kind};
use crate::measure::{child, load_result::LoadResult, machine, usage::Group};

const MEMBERS: u16 = 3;
/// A measurement fills the default quota of 2 GiB within minutes.
const QUOTA_BYTES: u64 = 8 << 30;
/// Time that the load generator may need in addition to the load's duration.
const SLACK: Duration = Duration::from_secs(60);

/// A running cluster. Dropping it kills the processes and removes their data.
#[derive(Debug)]
pub struct Etcd {
    // Fields are dropped in this order: the processes must end before their folder is removed.
    members: Vec<Process>,
    ports: Ports,
    _folder: TempDir,
    leader: u16,
    binary: PathBuf,
}

impl Etcd {
    /// Starts a new cluster and waits until it has a leader.
    pub async fn start() -> Result<Self> {
        let binary = machine::find_program("etcd", "etcd-server")?;
        let ports = Ports::take()?;
        let folder = TempDir::new()?;
        let mut members = Vec::new();
        for member in 0..MEMBERS {
            let log = folder.path().join(format!("m{member}.log"));
            let data = folder.path().join(format!("m{member}"));
            let arguments = arguments(&ports, member, &data.to_string_lossy());
            members.push(child::start(&child::wrapper(None), &binary, arguments, &log)?);
        }
        let leader = wait_until("etcd has a leader", || find_leader(&ports)).await.with_context(|| {
            let log = fs::read_to_string(folder.path().join("m0.log")).unwrap_or_default();
            format!("etcd did not start:\n{log}")
        })?;
        Ok(Self { members, ports, _folder: folder, leader, binary })
    }

    pub async fn version(&self) -> Result<String> {
        let output = child::succeeds(&child::wrapper(None), &self.binary, ["--version"], SLACK).await?;
        Ok(output.lines().next().unwrap_or_default().to_owned())
    }

    pub fn groups(&self) -> Vec<Group> {
        let pids = |is_leader: bool| {
            let members = (0..MEMBERS).zip(&self.members).filter(|(member, _)| (*member == self.leader) == is_leader);
            members.map(|(_, process)| process.id()).collect()
        };
        vec![Group { name: "leader", pids: pids(true) }, Group { name: "followers", pids: pids(false) }]
    }

    pub async fn load(&self, kind: Kind, clients: u64, duration_s: u64) -> Result<LoadResult> {
        let kind = match kind {
            Kind::Put => "put",
            Kind::Trade => "trade",
        };
        let member = authority(&self.ports, self.leader);
        let (clients, duration) = (clients.to_string(), duration_s.to_string());
        let arguments = [kind, "--member", &member, "--clients", &clients, "--duration-s", &duration];
        let limit = Duration::from_secs(duration_s) + SLACK;
        let load = process::binary("etcd-load");
        let text = child::succeeds(&child::wrapper(None), &load, arguments, limit).await?;
        Ok(serde_json::from_str(&text)?)
    }
}

async fn find_leader(ports: &Ports) -> Option<u16> {
    for member in 0..MEMBERS {
        if let Ok(connection) = Connection::open(&authority(ports, member)).await
            && kv::is_leader(&connection).await.unwrap_or(false)
        {
            return Some(member);
        }
    }
    None
}

fn authority(ports: &Ports, member: u16) -> String {
    format!("127.0.0.1:{}", ports.get(member))
}

fn arguments(ports: &Ports, member: u16, data: &str) -> Vec<String> {
    let url = |member| format!("http://{}", authority(ports, member));
    let peer = |member| url(MEMBERS + member);
    let all: Vec<String> = (0..MEMBERS).map(|member| format!("m{member}={}", peer(member))).collect();
    let (name, quota) = (format!("m{member}"), QUOTA_BYTES.to_string());
    [
        ("--name", name),
        ("--data-dir", data.to_owned()),
        ("--listen-client-urls", url(member)),
        ("--advertise-client-urls", url(member)),
        ("--listen-peer-urls", peer(member)),
        ("--initial-advertise-peer-urls", peer(member)),
        ("--initial-cluster", all.join(",")),
        ("--quota-backend-bytes", quota),
        ("--logger", "zap".into()),
        ("--log-level", "error".into()),
    ]
    .into_iter()
    .flat_map(|(flag, value)| [flag.to_owned(), value])
    .collect()
}
