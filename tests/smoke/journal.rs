//! systemd's journal learns the level of each log line, and no other output gets that prefix.

use std::{
    fs::{self, File},
    net::TcpListener,
    os::unix::fs::MetadataExt,
    process::Command,
};

use anyhow::{Result, ensure};
use bazaar_harness::{Cluster, Name, process::binary};

/// The log of a frontend that warns about a setting, and then fails because its port is taken.
fn log(is_journal: bool) -> Result<String> {
    let cluster = Cluster::prepare("")?;
    let url = cluster.url_of(Name::Frontend(1));
    let _taken = TcpListener::bind(url.trim_start_matches("http://"))?;
    let path = cluster.directory().join("stderr");
    let stderr = File::create(&path)?;
    let stream = if is_journal { stderr.metadata()? } else { cluster.directory().metadata()? };
    let mut frontend = Command::new(binary("bazaar-frontend"));
    frontend.arg("--config").arg(cluster.config()).args(["--otlp-endpoint", &url, "--log", "info"]).stderr(stderr);
    frontend.env("JOURNAL_STREAM", format!("{}:{}", stream.dev(), stream.ino())).env("OTEL_PROPAGATORS", "typo");
    ensure!(frontend.status()?.code() == Some(1));
    Ok(fs::read_to_string(path)?)
}

#[test]
fn lines_have_their_priority_only_in_the_journal() -> Result<()> {
    let journal = log(true)?;
    let file = log(false)?;
    for (priority, words) in [("<4>", "typo"), ("<6>", "sending traces"), ("<3>", "is in use")] {
        ensure!(journal.lines().any(|line| line.starts_with(priority) && line.contains(words)), "{journal}");
        ensure!(file.lines().any(|line| !line.starts_with('<') && line.contains(words)), "{file}");
    }
    Ok(())
}
