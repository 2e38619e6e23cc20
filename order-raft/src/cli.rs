//! The order replica's command line.

use std::{num::NonZeroUsize, path::PathBuf, process::ExitCode, sync::Arc};

use anyhow::{Context, Result};
use bazaar_protocol::Address;
use bazaar_runtime::{
    CommonArgs, bind, check,
    link::isolation,
    process::{
        output,
        start::{exit_code, main_with},
    },
    security::tls::Identity,
    storage::{anchor, data_dir::DataDir},
};
use clap::Parser;

use crate::{
    backup::recover::recover,
    raft::{
        data_dir::{DATA_FORMAT, DATA_KIND, has_lost_marker},
        log_store::stopped,
    },
    startup::{
        Listeners,
        run::{Options, run},
    },
    state_machine::snapshot::stored_position,
};

/// An order replica of the stock bazaar. With an empty data directory, it waits for 'bazaar init' or 'bazaar members'.
#[derive(Debug, Parser)]
#[command(version, max_term_width = 80)]
struct Args {
    #[command(flatten)]
    common: CommonArgs,
    /// This replica's number in the configuration.
    #[arg(long, env = "BAZAAR_ORDER_ID", value_name = "N")]
    id: u64,
    /// Data directory [default: data/replica-N beside the configuration file, or beside its 'config' directory].
    #[arg(long, env = "BAZAAR_ORDER_DATA", value_name = "DIR")]
    data: Option<PathBuf>,
    /// Listen address for trades and reads. Set it if it differs from the configured address, which other processes
    /// connect to.
    #[arg(long, env = "BAZAAR_ORDER_SERVICE", value_name = "ADDRESS")]
    service: Option<Address>,
    /// Listen address for Raft messages (see --service).
    #[arg(long, env = "BAZAAR_ORDER_PEERS", value_name = "ADDRESS")]
    peers: Option<Address>,
    /// Listen address for administration and metrics (see --service).
    #[arg(long, env = "BAZAAR_ORDER_ADMIN", value_name = "ADDRESS")]
    admin: Option<Address>,
    /// Let SIGUSR1 isolate this replica and SIGUSR2 reconnect it. Only `bazaar cluster` sets this.
    #[arg(long, hide = true)]
    allow_isolation: bool,
}

/// Jobs that the `bazaar` CLI delegates to this binary, because the CLI is built without RocksDB. Each job prints its
/// result as JSON.
#[derive(Debug, Parser)]
enum Job {
    /// For `bazaar log --data`.
    ReadLog {
        #[arg(long)]
        after: Option<u64>,
        #[arg(long)]
        limit: u64,
        data: PathBuf,
    },
    /// For `bazaar recover`.
    Recover {
        #[arg(long)]
        piped: bool,
        backup: PathBuf,
        directories: Vec<PathBuf>,
    },
}

impl Job {
    /// Runs the job and prints its result as one line of JSON.
    fn run(self) -> Result<()> {
        let result = match self {
            Self::ReadLog { after, limit, data } => {
                serde_json::to_string(&stopped::read(&data, after, limit, stored_position)?)
            }
            Self::Recover { piped, backup, directories } => {
                serde_json::to_string(&recover(&directories, &backup, piped)?)
            }
        };
        output::print_line(result?);
        Ok(())
    }
}

/// Runs a single job for `bazaar` if the arguments specify one, and otherwise a replica.
pub fn main() -> ExitCode {
    // Server arguments are never a valid job.
    if let Ok(job) = Job::try_parse() {
        return exit_code(job.run());
    }
    anchor::leave_after_restart();
    let args: Args = output::arguments();
    let common = args.common.clone();
    main_with(&common, NonZeroUsize::MIN, async |shutdown| {
        let config = args.common.load_config()?;
        let id = args.id;
        let own = config.replica(id)?.clone();
        // The configuration has the addresses that others connect to, the flags have the listen addresses; behind a
        // port mapping they differ. The flags never enter the membership, because it must be the same on all replicas.
        let service = args.service.unwrap_or(own.service);
        let peers = args.peers.unwrap_or(own.peers);
        let admin = args.admin.unwrap_or(own.admin);
        let data = args.data.unwrap_or_else(|| args.common.default_data(&format!("replica-{id}")));
        if args.common.check {
            if !has_lost_marker(&data) {
                DataDir::check(&data, DATA_KIND, DATA_FORMAT)?;
            }
            return check(Identity::Replica(id), &config, &[("service", service), ("peers", peers), ("admin", admin)]);
        }
        if args.allow_isolation {
            isolation::enable().context("cannot install the handlers for SIGUSR1 and SIGUSR2")?;
        }
        let listeners = Listeners {
            service: bind(&service, &format!("replica {id}'s service listener"), &config).await?,
            peers: bind(&peers, &format!("replica {id}'s peer listener"), &config).await?,
            admin: bind(&admin, &format!("replica {id}'s admin listener"), &config).await?,
        };
        let data = anchor::enter(&data)?;
        run(listeners, Arc::new(config), Options { id, data, common: args.common }, shutdown).await
    })
}
