//! Runs the bare web server (`src/bin/bare.rs`).

use std::{fs, net::TcpStream};

use anyhow::{Context, Result};
use bazaar_tests::{
    ports::Ports,
    process::{self, Process},
    wait_until,
};

use super::{Bazaar, recorded::Recorded};
use crate::measure::{child, usage::Group};

/// Killed when it is dropped.
#[derive(Debug)]
pub struct Bare {
    process: Process,
    address: String,
    _ports: Ports,
}

impl Bare {
    /// Starts a server that gives the same responses as the frontend of [`Bazaar::start_secure`], also over TLS.
    pub async fn start(bazaar: &Bazaar) -> Result<Self> {
        let cluster = bazaar.cluster();
        let recorded = Recorded::of(cluster.client(), &cluster.url()).await?;
        let answers = cluster.folder().join("answers.json");
        fs::write(&answers, serde_json::to_vec(&recorded)?)?;
        let ports = Ports::take()?;
        let address = format!("127.0.0.1:{}", ports.get(0));
        let answers =
            answers.to_str().context("the temporary folder's path is not UTF-8; set TMPDIR to another folder")?;
        let certs = cluster.certificate("");
        let arguments = ["--listen", &address, "--answers", answers, "--certs", &certs];
        let log = cluster.folder().join("bare.log");
        let process = child::start(&child::wrapper(None), &process::binary("bare"), arguments, &log)?;
        wait_until("the bare server listens", || async { TcpStream::connect(&address).ok() }).await?;
        Ok(Self { process, address, _ports: ports })
    }

    pub fn url(&self) -> String {
        format!("https://{}", self.address)
    }

    pub fn groups(&self) -> Vec<Group> {
        vec![Group { name: "bare", pids: vec![self.process.id()] }]
    }
}
