//! Startup failures: one error message, a non-zero exit code, and nothing left behind.

use std::{fs, net::TcpListener, process::Command};

use anyhow::{Result, ensure};
use bazaar_harness::{Cluster, Name, cluster::REPLICAS, process::binary};

/// Runs a process that must refuse to start; returns its error message.
fn refusal(binary_name: &str, arguments: &[String]) -> Result<String> {
    let output = Command::new(binary(binary_name)).args(arguments).output()?;
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(output.status.code() == Some(1), "{binary_name} ended with {}:\n{error}", output.status);
    let errors: Vec<&str> = error.lines().filter(|line| line.starts_with("error: ")).collect();
    ensure!(errors.len() == 1, "expected one error message, got:\n{error}");
    Ok(errors[0].to_owned())
}

fn refused(cluster: &Cluster, name: Name) -> Result<String> {
    let (binary_name, arguments) = cluster.arguments(name);
    refusal(binary_name, &arguments)
}

const ALL: [Name; 3] = [Name::Replica(1), Name::Catalog, Name::Frontend(1)];

#[test]
fn a_taken_port_is_named() -> Result<()> {
    for name in ALL {
        let cluster = Cluster::prepare("")?;
        let address = cluster.url_of(name).trim_start_matches("http://").to_owned();
        let _taken = TcpListener::bind(&address)?;
        let error = refused(&cluster, name)?;
        let port = address.rsplit(':').next().unwrap_or_default();
        ensure!(error.contains(&format!("port {port} is in use by another process (pid ")), "{error}");
        ensure!(!cluster.data(name).exists(), "a data directory was created although the port is taken");
    }
    Ok(())
}

#[test]
fn a_public_address_needs_tls() -> Result<()> {
    for name in ALL {
        let cluster = Cluster::prepare("")?;
        let (binary_name, mut arguments) = cluster.arguments(name);
        let flag = if name == Name::Frontend(1) { "--public" } else { "--service" };
        let port = cluster.url_of(name).rsplit(':').next().unwrap_or_default().to_owned();
        arguments.retain(|argument| !argument.ends_with(&port) && argument != "--public");
        arguments.extend([flag.to_owned(), format!("0.0.0.0:{port}")]);
        let error = refusal(binary_name, &arguments)?;
        ensure!(error.contains("without TLS") && error.contains("--insecure"), "{error}");
        ensure!(!cluster.data(name).exists(), "a data directory was created");
    }
    Ok(())
}

#[test]
fn the_peer_and_admin_listeners_of_a_replica_need_tls_on_a_public_address_too() -> Result<()> {
    let cluster = Cluster::prepare("")?;
    // A replica that accepts the address then fails because of this file, instead of running forever.
    fs::write(cluster.data(Name::Replica(1)), "")?;
    for (flag, listener) in [("--peers", "peer"), ("--admin", "admin")] {
        let (binary_name, mut arguments) = cluster.arguments(Name::Replica(1));
        arguments.extend([flag.to_owned(), "0.0.0.0:0".to_owned()]);
        let error = refusal(binary_name, &arguments)?;
        ensure!(
            error.contains(&format!("{listener} listener cannot listen")) && error.contains("without TLS"),
            "{error}"
        );
    }
    Ok(())
}

#[test]
fn a_broken_configuration_is_named() -> Result<()> {
    for name in ALL {
        let cluster = Cluster::prepare("")?;
        fs::write(cluster.config(), "[frontend]\nno_such_setting = 1\n")?;
        let error = refused(&cluster, name)?;
        ensure!(error.contains("cluster.toml") && error.contains("no_such_setting"), "{error}");
        fs::remove_file(cluster.config())?;
        let error = refused(&cluster, name)?;
        ensure!(error.contains("cannot read") && error.contains("cluster.toml: No such file"), "{error}");
    }
    Ok(())
}

#[test]
fn a_directory_with_other_files_is_refused_and_not_changed() -> Result<()> {
    for name in [Name::Replica(1), Name::Catalog] {
        let cluster = Cluster::prepare("")?;
        fs::create_dir(cluster.data(name))?;
        fs::write(cluster.data(name).join("letters.txt"), "private")?;
        let error = refused(&cluster, name)?;
        ensure!(error.contains("is not a data directory, but contains \"letters.txt\""), "{error}");
        ensure!(fs::read_dir(cluster.data(name))?.count() == 1, "the directory was changed");
    }
    Ok(())
}

#[test]
fn a_directory_that_cannot_be_written_is_named() -> Result<()> {
    for name in [Name::Replica(1), Name::Catalog] {
        let cluster = Cluster::prepare("")?;
        // A file with the directory's name, so that not even root can create the directory.
        fs::write(cluster.data(name), "")?;
        let error = refused(&cluster, name)?;
        ensure!(error.contains("cannot create") && error.contains(&*cluster.data(name).to_string_lossy()), "{error}");
    }
    Ok(())
}

#[tokio::test]
async fn directories_that_are_in_use_of_another_replica_or_all_emptied_are_refused() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let (binary_name, mut arguments) = cluster.arguments(Name::Replica(1));
    let free = ["--service", "127.0.0.1:0", "--peers", "127.0.0.1:0", "--admin", "127.0.0.1:0"];
    arguments.extend(free.map(str::to_owned));
    let error = refusal(binary_name, &arguments)?;
    ensure!(error.contains("in use by another process"), "{error}");
    cluster.kill(Name::Replica(1));
    let position = arguments.iter().position(|word| word == "1").unwrap_or_default();
    arguments[position] = "2".into();
    let error = refusal(binary_name, &arguments)?;
    ensure!(error.contains("replica 1, not of replica 2"), "{error}");

    // The catalog remembers the cluster. A new one would sell its stocks again.
    REPLICAS.into_iter().try_for_each(|id| cluster.wipe(id))?;
    REPLICAS.into_iter().try_for_each(|id| cluster.launch(Name::Replica(id)))?;
    cluster.wait_status("has run here").await?;
    let reason = format!("the replicas are empty, but cluster {} has run here", cluster.created_id());
    cluster.run_refused(&["init"], 5, &reason).await?;
    for id in REPLICAS {
        ensure!(cluster.health(id).await?.has_no_data(), "replica {id} has joined a new cluster");
    }
    Ok(())
}

#[test]
fn an_unknown_replica_is_named() -> Result<()> {
    let cluster = Cluster::prepare("")?;
    let (binary_name, _) = cluster.arguments(Name::Replica(1));
    let config = cluster.config().to_string_lossy().into_owned();
    let error = refusal(binary_name, &["--config".into(), config, "--id".into(), "9".into()])?;
    ensure!(error.contains("unknown replica 9"), "{error}");
    Ok(())
}

#[tokio::test]
async fn a_ready_cluster_accepts_trades_of_every_stock() -> Result<()> {
    let cluster = Cluster::start().await?;
    for stock in cluster.get(&format!("{}/stocks", cluster.url())).await?.1["data"].as_array().into_iter().flatten() {
        let name = stock["name"].as_str().unwrap_or_default();
        let (status, body) = cluster.trade(name, name, "buy", 1).await?;
        ensure!(status == 200, "{name}: {status} {body}");
    }
    let (status, body) = cluster.trade("last", "S9", "buy", 1).await?;
    ensure!(status == 200, "{status} {body}");
    Ok(())
}
