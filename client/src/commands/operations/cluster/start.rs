//! `bazaar cluster start`.

use std::{
    collections::HashSet,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Result, bail};
use bazaar_domain::{
    Listing, ReplicaId, StockName,
    config::{ClusterConfig, stocks_file::parse_stocks},
};
use clap::Args;
use serde::Serialize;

use crate::{
    api::admin::Replica,
    context::Context,
    local_cluster::{FRONTENDS_MAX, Folder, LocalCluster, Name, leader, processes},
    output::{Report, terminal},
};

const DASHBOARD_TIMEOUT: Duration = Duration::from_secs(2);
const UNLISTED_SHOWN_MAX: usize = 10;

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  bazaar cluster start\n  bazaar cluster start --frontends 3\n  \
                        bazaar cluster start --data /tmp/b --config b.toml")]
pub(super) struct StartArgs {
    /// Number of frontends. The ports of each are 100 above those of the previous one [default: as at the last start, or 1].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=i64::from(FRONTENDS_MAX)))]
    frontends: Option<u16>,
    /// Add buttons to the dashboard that kill, pause and restart processes.
    #[arg(long)]
    playground: bool,
}

#[derive(Debug, Serialize)]
pub(super) struct StartReport {
    leader: u64,
    urls: Vec<String>,
    data: PathBuf,
    raft_state: String,
    /// `None` if the dashboard is off.
    dashboard: Option<String>,
    /// Commands that add the stocks that were added to the stocks file after the first start.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unlisted_stocks: Vec<String>,
}

impl Report for StartReport {
    fn to_text(&self, _colour: bool) -> String {
        let Self { leader, urls, data, raft_state, dashboard, unlisted_stocks } = self;
        let mut text = format!("the cluster is ready, replica {leader} leads\n  frontend:      {}", urls.join(", "));
        dashboard.iter().for_each(|url| text += &format!("\n  dashboard:     {url}"));
        text += &format!("\n  Raft state:    {raft_state}\n  data and logs: {}", data.display());
        if !unlisted_stocks.is_empty() {
            text += "\nsome stocks in the stocks file are not listed, because the file is used only at the first start; to \
                     list them, run:";
            unlisted_stocks.iter().for_each(|command| text += &format!("\n  {command}"));
        }
        text
    }
}

/// Starts all processes that are not running, and waits until they are ready. If that fails, stops those that it started.
pub(super) async fn start(context: &Context, data: &Path, args: &StartArgs) -> Result<StartReport> {
    let config = context.cluster()?;
    let cluster = LocalCluster::new(context, Folder::make(data)?);
    let folder = &cluster.folder;
    let lock = folder.lock().await?;
    let running = folder.all_running()?;
    let highest = if let Some((Name::Frontend(number), _)) = running.last_key_value() { *number } else { 1 };
    let frontends = args.frontends.unwrap_or_else(|| folder.frontends().max(highest));
    if highest > frontends {
        bail!("frontend-{highest} is still running; stop it first, or use --frontends {highest}");
    }
    folder.add_cluster_header()?;
    folder.set_playground(args.playground, running.contains_key(&Name::Frontend(1)))?;
    let names = processes(&config, frontends);
    let mut servers = cluster.check(&names, &config).await?;
    servers.retain(|server| !running.contains_key(&server.name));
    servers.iter().try_for_each(|server| server.must_have_ports(folder, &context.config_path()))?;
    let mut started = Vec::new();
    let launched: Result<()> = servers.iter().try_for_each(|server| {
        started.push((server.name, server.launch(folder)?));
        Ok(())
    });
    drop(lock);
    let ready = match launched {
        Ok(()) => context.printer.wait_for("all processes to be ready", cluster.wait_ready(&names, &config)).await,
        Err(why) => Err(why),
    };
    if let Err(why) = ready {
        let _lock = folder.lock().await;
        for (name, process) in started.iter().rev() {
            if let Err(error) = folder.stop(*name, process).await {
                terminal::print_note(&format!("cannot stop {name}: {error:#}"));
            }
        }
        return Err(why);
    }
    let lock = folder.lock().await?;
    folder.note_ready(frontends)?;
    drop(lock);
    report(&cluster, frontends).await
}

async fn report(cluster: &LocalCluster, frontends: u16) -> Result<StartReport> {
    let LocalCluster { context, folder, .. } = cluster;
    let config = context.cluster()?;
    let caller = context.frontend.caller();
    let mut urls = Vec::new();
    for number in 1..=frontends {
        urls.push(cluster.url_of(Name::Frontend(number), "public", &config).await?);
    }
    // The dashboard can be switched off.
    let style = caller.http().get(format!("{}/ui/page.css", urls[0])).timeout(DASHBOARD_TIMEOUT).send().await;
    let has_dashboard = style.is_ok_and(|response| response.status().is_success());
    let token = folder.token().map(|token| format!("#token={token}")).unwrap_or_default();
    let leader = leader(context).await?;
    Ok(StartReport {
        leader,
        unlisted_stocks: unlisted_stocks(context, &config, leader).await,
        data: folder.path.clone(),
        raft_state: caller.url(&config.replicas[0].admin, "/admin/raft"),
        dashboard: if has_dashboard { Some(format!("{}/ui{token}", urls[0])) } else { None },
        urls,
    })
}

/// The commands for stocks that are in the stocks file but were never listed. Empty if that cannot be found out: the
/// cluster runs anyway, and the catalog warns about them, too.
async fn unlisted_stocks(context: &Context, config: &ClusterConfig, leader: ReplicaId) -> Vec<String> {
    let folder = context.config_path().parent().map(Path::to_owned).unwrap_or_default();
    let file = std::env::var_os("BAZAAR_CATALOG_STOCKS").map(PathBuf::from);
    let text = std::fs::read_to_string(file.unwrap_or_else(|| folder.join(&config.catalog.stocks)));
    let stocks = text.ok().and_then(|text| parse_stocks(&text).ok()).unwrap_or_default();
    let Ok(replica) = config.replica(leader) else { return Vec::new() };
    let Ok(inventory) = Replica::new(replica, context.frontend.caller()).inventory().await else { return Vec::new() };
    // Includes removed stocks, which were removed on purpose.
    let known: HashSet<StockName> = inventory.stocks.iter().map(|stock| stock.name).collect();
    let unlisted = stocks.iter().filter(|listing| !known.contains(&listing.name));
    unlisted.take(UNLISTED_SHOWN_MAX).map(Listing::command_line).collect()
}
