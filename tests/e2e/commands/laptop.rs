//! What happens to a cluster on a laptop: deleted data, ports in use, a second cluster, and pasted hints.

use std::{fs, net::TcpListener, os::unix::fs::symlink, process::Command, time::SystemTime};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    checkout::Checkout,
    command::{Finished, run},
    faults::disk::copy_directory,
    ports::Ports,
    process::binary,
    refusal::check_reason,
    wait_until,
};
use bazaar_protocol::config::ClusterConfig;

use super::local_cluster::Local;

/// Runs commands in a new shell, in another directory.
fn shell(commands: &str) -> Result<String> {
    let mut shell = Command::new("sh");
    shell.args(["-ec", commands]).current_dir("/");
    let done = run(shell)?;
    ensure!(done.status.success(), "{commands}: {done:?}");
    Ok(done.out)
}

/// Runs the last command that a message suggests.
fn paste(message: &str) -> Result<String> {
    let hint = message.rsplit_once(" with: ").and_then(|(_, rest)| rest.lines().next());
    shell(hint.with_context(|| format!("no hint in: {message}"))?)
}

/// Runs a `bazaar cluster` command that must fail for this reason, then the command that it suggests.
fn fail_and_paste(cluster: &Local, arguments: &[&str], reason: &str) -> Result<()> {
    let error = cluster.fails(arguments)?;
    check_reason(&error, reason)?;
    paste(&error).map(drop)
}

fn bazaar(cluster: &Local, words: &str) -> Result<Finished> {
    let mut command = Command::new(binary("bazaar"));
    command.args(words.split(' ')).arg("--config").arg(cluster.prepared.config());
    run(command)
}

/// Returns the order number.
fn buy(cluster: &Local) -> Result<u64> {
    let done = bazaar(cluster, "buy S0 1 --output json")?;
    ensure!(done.status.success(), "{done:?}");
    serde_json::from_str::<serde_json::Value>(&done.out)?["number"].as_u64().context("no order number")
}

#[test]
fn processes_that_outlive_their_data_can_be_stopped() -> Result<()> {
    let cluster = Local::start()?;
    buy(&cluster)?;
    fs::rename(cluster.data(), cluster.data().with_file_name("trash"))?;
    fail_and_paste(&cluster, &["start"], "its processes are still running")?;
    ensure!(cluster.pids()?.is_empty(), "processes are left");
    // What a replica leaves behind if it detects the deletion partway through.
    fs::create_dir_all(cluster.data().join("replica-2"))?;
    fs::write(cluster.data().join("replica-2/CORRUPT"), "")?;
    cluster.succeeds(&["start"])?;
    ensure!(buy(&cluster)? == 1);
    fs::rename(cluster.data(), cluster.data().with_file_name("more trash"))?;
    ensure!(cluster.succeeds(&["stop"])?.trim() == "stopped" && cluster.pids()?.is_empty());
    cluster.succeeds(&["start"])?;
    let moved = cluster.data().with_file_name("moved");
    fs::rename(cluster.data(), &moved)?;
    shell(&format!("'{}' cluster stop --data '{}'", binary("bazaar").display(), moved.display()))?;
    ensure!(cluster.pids()?.is_empty(), "the processes were not found under the new path");
    Ok(())
}

#[test]
fn a_reset_asks_first_and_deletes_only_the_clusters_own_files() -> Result<()> {
    let cluster = Local::start()?;
    buy(&cluster)?;
    fs::create_dir(cluster.data().join("replica-9"))?;
    let foreign =
        ["orders.backup", "replica-1.tar", "1", "catalog.log", "log/notes.log", "replica-9/thesis", "replica-9/LOCK"]
            .map(|file| cluster.data().join(file));
    foreign.iter().try_for_each(|file| fs::write(file, ""))?;
    ensure!(cluster.fails(&["reset"])?.contains("--yes") && buy(&cluster)? == 2);
    cluster.succeeds(&["pause", "1"])?;
    let done = cluster.succeeds(&["reset", "--yes"])?;
    ensure!(cluster.pids()?.is_empty() && foreign.iter().all(|file| file.exists()));
    ensure!(cluster.succeeds(&["reset", "--yes"])?.contains("nothing changed"));
    paste(&done)?;
    ensure!(buy(&cluster)? == 1);
    cluster.succeeds(&["stop"])?;
    (1..=3).try_for_each(|id| fs::remove_dir_all(cluster.data().join(format!("replica-{id}"))))?;
    ensure!(cluster.fails(&["start"])?.contains("bazaar cluster reset"));
    Ok(())
}

#[test]
fn a_start_creates_no_second_cluster_while_anything_remembers_the_first() -> Result<()> {
    let notes = ["bootstrapped", "cluster-id"];
    for (also_lost, reason) in [(&["catalog"][..], "bazaar cluster reset"), (&notes, "has run here")] {
        let cluster = Local::start()?;
        buy(&cluster)?;
        cluster.succeeds(&["stop"])?;
        for name in ["replica-1", "replica-2", "replica-3"].iter().chain(also_lost) {
            fs::rename(cluster.data().join(name), cluster.prepared.directory().join(name))?;
        }
        check_reason(&cluster.fails(&["start"])?, reason)?;
        ensure!((1..=3).all(|id| !cluster.data().join(format!("replica-{id}/raft")).exists()), "it has a cluster");
    }
    Ok(())
}

#[test]
fn a_start_finds_the_cluster_that_an_interrupted_one_has_created() -> Result<()> {
    let cluster = Local::start()?;
    buy(&cluster)?;
    cluster.succeeds(&["stop"])?;
    let id = fs::read_to_string(cluster.data().join("cluster-id"))?;
    ["bootstrapped", "cluster-id"].iter().try_for_each(|note| fs::remove_file(cluster.data().join(note)))?;
    cluster.succeeds(&["start"])?;
    ensure!(buy(&cluster)? == 2 && fs::read_to_string(cluster.data().join("cluster-id"))? == id);
    Ok(())
}

#[test]
fn the_ports_of_the_replicas_can_change() -> Result<()> {
    let ports = Ports::take()?;
    let cluster = Local::start()?;
    cluster.succeeds(&["stop", "1"])?;
    buy(&cluster)?;
    let mut text = fs::read_to_string(cluster.prepared.config())?;
    let old = ClusterConfig::parse(&text)?.replicas;
    let _taken = TcpListener::bind(old[0].peers.to_string())?;
    ensure!(cluster.fails(&["start"])?.contains("change the port in"));
    for (address, offset) in old.iter().flat_map(|old| [&old.peers, &old.service, &old.admin]).zip(0..) {
        text = text.replace(&address.to_string(), &format!("{}:{}", address.host(), ports.get(offset)));
    }
    fs::write(cluster.prepared.config(), text)?;
    // The others still run with the old ports.
    fail_and_paste(&cluster, &["start"], "has moved to")?;
    cluster.wait_healthy()?;
    // Only replica 1 has this order when replica 3 returns, so it must become the leader.
    cluster.succeeds(&["stop", "3"])?;
    ensure!(buy(&cluster)? == 2);
    cluster.succeeds(&["kill", "2"])?;
    cluster.succeeds(&["restart", "3"])?;
    ensure!(buy(&cluster)? == 3);
    Ok(())
}

#[test]
fn a_start_says_that_it_has_not_applied_an_edit() -> Result<()> {
    let cluster = Local::start()?;
    let pids = cluster.pids()?;
    ensure!(cluster.succeeds(&["start"])?.contains("nothing changed"));
    let config = cluster.prepared.config();
    fs::write(&config, fs::read_to_string(&config)?.replace("[frontend]", "[frontend]\nconnections_max = 500"))?;
    let done = run(cluster.command(&["start"]))?;
    ensure!(done.out.contains("nothing changed") && cluster.pids()? == pids, "{done:?}");
    paste(&done.err)?;
    ensure!(cluster.pids()?.iter().all(|pid| !pids.contains(pid)));
    ensure!(!run(cluster.command(&["start"]))?.err.contains("has changed"));
    Ok(())
}

#[test]
fn a_start_names_the_processes_whose_binary_was_rebuilt() -> Result<()> {
    let cluster = Local::prepare()?;
    let installed = |program| cluster.prepared.directory().join(program);
    for program in ["bazaar", "bazaar-catalog"] {
        // This runs `cp`. With `fs::copy`, a concurrent test could inherit the open file, and Linux would not run it.
        copy_directory(&binary(program).canonicalize()?, &installed(program))?;
    }
    for program in ["bazaar-frontend", "bazaar-order-raft"] {
        symlink(binary(program), installed(program))?;
    }
    let start = || {
        let mut command = Command::new(installed("bazaar"));
        command.args(cluster.command(&["start"]).get_args());
        let done = run(command)?;
        ensure!(done.status.success(), "{done:?}");
        Ok(done.err)
    };
    start()?;
    ensure!(!start()?.contains("has changed"));
    fs::File::open(installed("bazaar-catalog"))?.set_modified(SystemTime::now())?;
    check_reason(&start()?, "the configuration or binary has changed since catalog started; apply the change with: ")
}

#[test]
fn commands_and_their_hints_leave_another_cluster_alone() -> Result<()> {
    let other = Local::start()?;
    let checkout = Checkout::new()?;
    checkout.run(&format!(
        r#"export PATH=$PWD/target/release:$PATH
        scripts/cluster start; cat data/run/*.pid >pids
        bazaar cluster kill 1 --config '{config}'
        hint=$(! bazaar cluster resume 1 --data '{data}' 2>&1)
        eval "${{hint##* with: }}"
        error=$(! bazaar stocks add Stray --price 1 --quantity 1 --url {url} 2>&1)
        grep 'is not known to belong to it' <<<"$error"
        cp '{config}' config/other.toml
        error=$(! bazaar cluster stop --config config/other.toml 2>&1)
        grep 'was started with' <<<"$error"
        error=$(! bazaar cluster status --config config/cluster.toml --data '{data}' 2>&1)
        grep 'correct --config or --data' <<<"$error"
        cat data/run/*.pid | diff pids -; for pid in $(cat pids); do kill -0 $pid; done
        cd scripts; bazaar buy GameStart 1; bazaar cluster stop | grep -x stopped"#,
        config = other.prepared.config().display(),
        data = other.data().display(),
        url = other.prepared.url(),
    ))?;
    other.wait_healthy()
}

#[test]
fn a_secure_cluster_works_as_printed_and_stays_secure() -> Result<()> {
    let cluster = Local::start()?;
    buy(&cluster)?;
    fail_and_paste(&cluster, &["start", "--secure"], "already running without --secure")?;
    let printed = cluster.succeeds(&["start", "--secure"])?;
    let commands =
        printed.lines().skip_while(|line| !line.starts_with("  . ")).take_while(|line| line.starts_with(' '));
    let commands = commands.collect::<Vec<_>>().join("\n").replace("curl ", "curl --fail ");
    let config = cluster.prepared.config();
    let own = format!("'{}' --config '{}'", binary("bazaar").display(), config.display());
    shell(&format!("{commands}\n{own} stocks add Mug --price 1 --quantity 9"))?;
    for arguments in [&["kill", "leader"][..], &["restart", "leader"], &["stop"], &["start"]] {
        cluster.succeeds(arguments)?;
    }
    let plain = bazaar(&cluster, "buy S0 1")?;
    ensure!(!plain.status.success() && plain.err.contains("cluster-credentials/env"), "{plain:?}");
    let directory = cluster.prepared.directory().display();
    let restore = format!("{own} restore - --discard-orders \"$(cat data/cluster-id)\"");
    shell(&format!("{commands}\ncd '{directory}'; {own} backup - | {restore}"))?;
    let refused =
        shell(&format!("{commands}\n{own} buy Mug 1\nunset BAZAAR_TOKEN\n! {own} buy Mug 1 --output json 2>&1"))?;
    ensure!(refused.contains("unauthenticated") && refused.contains("missing token"), "{refused}");
    Ok(())
}

#[test]
fn a_restart_in_a_secure_cluster_issues_the_certificate_that_its_process_lacks() -> Result<()> {
    let cluster = Local::prepare()?;
    cluster.succeeds(&["start", "--secure"])?;
    for file in ["catalog.pem", "catalog.key"] {
        fs::remove_file(cluster.data().join("cluster-credentials").join(file))?;
    }
    check_reason(&cluster.succeeds(&["restart", "catalog"])?, "restarted catalog")?;
    cluster.wait_healthy()
}

#[tokio::test]
async fn the_raft_state_shows_the_present() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.run_bazaar("buy", &["buy", "S0", "1", "-n", "50"]).await?;
    let (leader, followers) = cluster.leader_and_followers().await?;
    let disk = cluster.raft(leader).await?.disk;
    ensure!(disk.log_bytes > 0 && disk.state_bytes_per_order.is_none_or(|bytes| bytes > 50), "{disk:?}");
    cluster.kill(Name::Replica(followers[0]));
    cluster.kill(Name::Replica(leader));
    let has_no_leader = || async { cluster.raft(followers[1]).await.ok().filter(|view| view.leader.is_none()) };
    wait_until("the survivor names no leader", has_no_leader).await?;
    Ok(())
}
