//! Completes the copy of the log from the disks of a cluster that has not healed.
//!
//! Its replicas may have failed before the driver could copy their last entries. A majority of the logs is intact, so
//! the newest of those has every committed entry, for the same reason that an elected leader has.

use std::{fs, path::PathBuf};

use anyhow::Result;
use bazaar_protocol::status::raft_view::{StoppedEntry, StoppedLog};

use super::{
    cluster::{Cluster, Node, command},
    corruption::LOG,
};
use crate::shim::files;

pub(super) async fn copy_last_entries(cluster: &Cluster<'_>) -> Result<()> {
    let (term, after) = (cluster.log.last_term(), cluster.log.last_index());
    let mut tails = Vec::new();
    for replica in cluster.replicas.iter().chain([&cluster.spare]) {
        let arguments = format!("read-log --after {after} --limit 1000 {}", copy_log(*replica)?.display());
        let (_, output) = command(cluster.context, "bazaar-order-raft", &arguments).await?;
        let Ok(log) = serde_json::from_str::<StoppedLog>(&output) else {
            cluster.context.tell(format_args!("  cannot read the log of {replica}: {output}"));
            continue;
        };
        tails.push(Vec::from_iter(log.entries.into_iter().map_while(|entry| match entry {
            StoppedEntry::Entry(entry) => Some(entry),
            StoppedEntry::Unreadable { .. } => None,
        })));
    }
    // Entries of an earlier term than the copy's last one are those of a deposed leader, and were never committed.
    tails.retain(|tail| tail.first().is_some_and(|first| first.index == after + 1 && first.term >= term));
    let newest = tails.into_iter().max_by_key(|tail| tail.last().map(|entry| (entry.term, entry.index)));
    cluster.log.extend(newest.unwrap_or_default());
    Ok(())
}

/// The replica may still run, and `read-log` refuses a directory that is in use.
fn copy_log(replica: Node) -> Result<PathBuf> {
    let data = replica.data();
    let copy = PathBuf::from(format!("log-of-{replica}"));
    fs::create_dir_all(copy.join("raft"))?;
    for file in files(&data).unwrap_or_default() {
        let name = file.strip_prefix(&data)?;
        if LOG.iter().chain(&["BAZAAR"]).any(|part| name.starts_with(part)) {
            fs::write(copy.join(name), fs::read(&file)?)?;
        }
    }
    Ok(copy)
}
