//! The databases keep the layout and the file formats of the first release, so that a rollback can read them.

use std::fs;

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, Name, faults::disk::files};

/// The options that decide whether an older RocksDB can read a column family's files.
const OF_A_FAMILY: [&str; 3] = ["compression", "format_version", "checksum"];
/// Those that we leave at their defaults, because only an opt-in changes them.
const UNUSED: [&str; 4] = [
    "wal_compression=kNoCompression",
    "bottommost_compression=kDisableCompressionOption",
    "enable_blob_files=false",
    "track_and_verify_wals=false",
];

const FROZEN: &str = "
catalog: meta kLZ4Compression 6 kXXH3
catalog: stocks kLZ4Compression 6 kXXH3
log: default kNoCompression 6 kXXH3
log: log kNoCompression 6 kXXH3
log: meta kNoCompression 6 kXXH3
state: default kLZ4Compression 6 kXXH3
state: meta kLZ4Compression 6 kXXH3
state: orders kLZ4Compression 6 kXXH3
state: outcomes kNoCompression 6 kXXH3
state: stocks kLZ4Compression 6 kXXH3";

#[tokio::test]
async fn the_databases_keep_their_column_families_and_file_formats() -> Result<()> {
    let cluster = Cluster::start().await?;
    let replica = cluster.data(Name::Replica(1));
    let mut found = Vec::new();
    for (database, directory) in
        [("catalog", cluster.data(Name::Catalog)), ("log", replica.join("raft")), ("state", replica.join("state"))]
    {
        let options = files(&directory)?.into_iter().filter(|file| file.to_string_lossy().contains("/OPTIONS-")).max();
        let options = fs::read_to_string(options.context("RocksDB has not recorded its options")?)?;
        ensure!(UNUSED.iter().all(|option| options.contains(option)), "a default has changed:\n{options}");
        for section in options.split("[CFOptions \"").skip(1) {
            let family = section.split('"').next().unwrap_or_default();
            let value = |name| section.lines().find_map(|line| line.trim().strip_prefix(&format!("{name}=")));
            let values = OF_A_FAMILY.map(|name| value(name).unwrap_or("missing")).join(" ");
            found.push(format!("{database}: {family} {values}"));
        }
    }
    // The catalog stores nothing there.
    found.retain(|line| !line.starts_with("catalog: default"));
    found.sort();
    let found = found.join("\n");
    ensure!(found == FROZEN.trim(), "an older release could not use these; see CONTRIBUTING.md:\n{found}");
    Ok(())
}
