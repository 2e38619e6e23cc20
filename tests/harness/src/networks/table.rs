//! Measures distance, slow parts and failovers, with etcd beside the service where it has the same parts.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use bazaar_server::process::output::print_line;
use reqwest::RequestBuilder;
use tokio::time::sleep;

use super::{
    Options, alone,
    catch_up::{self, ORDERS_PER_BATCH, Transfer},
    etcd, next,
    probe::{self, Probe},
    separate, status_sentence, three_machines,
};
use crate::{
    Cluster, Name,
    cluster::REPLICAS,
    process::{Process, program},
};

const SECOND: Duration = Duration::from_secs(1);
/// Each failover is measured this often, on a new cluster.
const FAILOVERS: usize = 5;
/// How long a faulty lease holder is watched.
const WATCH_TIME: Duration = Duration::from_secs(15);
/// A longer time without a trade counts as a pause.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// etcd holds a write for seconds that it has forwarded to a dead leader, so its client retries after this time.
const ETCD_RETRY_AFTER: Duration = Duration::from_millis(150);
/// About the size of an order in the log.
const WRITE_BYTES: usize = 50;
const MISSED_ORDERS: u64 = 100_000;
const NARROW_KBIT_PER_S: u64 = 10_000;
/// The frontend without clients.
const IDLE: Name = Name::Frontend(2);

/// Which processes are apart, and by how many milliseconds of round trip.
#[derive(Debug, Clone, Copy)]
enum Apart {
    None,
    Machines(u64),
    Replicas(u64),
    Leader(u64),
}

#[derive(Debug, Clone, Copy)]
enum Loss {
    LeaderKilled,
    MachineSilent,
}

/// A fault of a process that holds a lease.
#[derive(Debug, Clone, Copy)]
enum Holder {
    FrontendUnreachable,
    FrontendSilent,
    FrontendFar(u64),
    FrontendFreezes,
    CatalogUnreachable,
}

#[derive(Debug, Clone, Copy)]
enum Row {
    Distance(Apart),
    Pauses(Holder),
    SilentCatalog,
    CatchUp(Transfer),
    Failover(Loss, Apart),
}

#[rustfmt::skip]
const ROWS: [(&str, &str, Row); 18] = [
    ("apart-80", "three machines 80 ms apart", Row::Distance(Apart::Machines(80))),
    ("apart-160", "three machines 160 ms apart", Row::Distance(Apart::Machines(160))),
    ("apart-200", "three machines 200 ms apart", Row::Distance(Apart::Machines(200))),
    ("apart-400", "three machines 400 ms apart", Row::Distance(Apart::Machines(400))),
    ("apart-1000", "three machines 1000 ms apart", Row::Distance(Apart::Machines(1000))),
    ("leader-far", "only the leader is 60 ms away", Row::Distance(Apart::Leader(60))),
    ("frontend-unreachable", "an idle frontend accepts no connections", Row::Pauses(Holder::FrontendUnreachable)),
    ("frontend-silent", "an idle frontend is silent", Row::Pauses(Holder::FrontendSilent)),
    ("frontend-far", "an idle frontend is 200 ms away", Row::Pauses(Holder::FrontendFar(200))),
    ("frontend-freezes", "an idle frontend freezes every other second", Row::Pauses(Holder::FrontendFreezes)),
    ("catalog-one-way", "the catalog reaches the leader, but not the reverse", Row::Pauses(Holder::CatalogUnreachable)),
    ("catalog-silent", "the catalog's host is silent", Row::SilentCatalog),
    ("narrow-log", "a follower behind 10 Mbit/s lacks 100,000 orders", Row::CatchUp(Transfer::Log)),
    ("narrow-snapshot", "the follower needs them as a snapshot", Row::CatchUp(Transfer::Snapshot)),
    ("host-silent", "a machine with leader, catalog and frontend goes silent, 2 ms apart", Row::Failover(Loss::MachineSilent, Apart::Machines(2))),
    ("killed-0", "leader killed, one machine", Row::Failover(Loss::LeaderKilled, Apart::None)),
    ("killed-20", "leader killed, only the replicas 20 ms apart", Row::Failover(Loss::LeaderKilled, Apart::Replicas(20))),
    ("killed-20-machines", "leader killed, three machines 20 ms apart", Row::Failover(Loss::LeaderKilled, Apart::Machines(20))),
];

impl Row {
    fn applies_to_etcd(self) -> bool {
        match self {
            Self::Pauses(_) | Self::SilentCatalog | Self::CatchUp(Transfer::Snapshot) => false,
            // etcd has only replicas, so the row with three machines measures the same.
            Self::Failover(_, Apart::Replicas(_)) => false,
            Self::Distance(_) | Self::CatchUp(Transfer::Log) | Self::Failover(..) => true,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum System {
    Bazaar,
    Etcd,
}

/// Prints each measurement, and then the table in Markdown. Fails only if something could not be measured.
pub fn run(options: &Options) -> Result<()> {
    let mut cases = Vec::new();
    let has_etcd = program("etcd").is_some();
    if !has_etcd {
        print_line("etcd not found (Debian: etcd-server), so its column stays empty");
    }
    for (name, situation, row) in ROWS {
        cases.push((format!("bazaar/{name}"), (situation, row, System::Bazaar)));
        if has_etcd && row.applies_to_etcd() {
            cases.push((format!("etcd/{name}"), (situation, row, System::Etcd)));
        }
    }
    let results = options.run_selected(cases, 1, async |name, (_, row, system)| {
        let result = measure(options, *row, *system).await.map_err(|error| format!("{error:#}"));
        let (Ok(text) | Err(text)) = &result;
        print_line(format_args!("{name}: {text}"));
        result.ok()
    })?;
    print_line("\n| situation | bazaar | etcd |\n|---|---|---|");
    for row in results.chunk_by(|((one, ..), _), ((other, ..), _)| one == other) {
        let [bazaar, etcd] = [System::Bazaar, System::Etcd].map(|wanted| {
            let found = row.iter().find(|((.., system), _)| *system == wanted);
            found.map_or("", |(_, text)| text.as_deref().unwrap_or("**error**"))
        });
        let ((situation, ..), _) = row[0];
        print_line(format_args!("| {situation} | {bazaar} | {etcd} |"));
    }
    ensure!(results.iter().all(|(_, text)| text.is_some()), "some rows could not be measured; see their lines above");
    Ok(())
}

async fn measure(options: &Options, row: Row, system: System) -> Result<String> {
    let config = if let Row::CatchUp(transfer) = row { transfer.config() } else { "" };
    let mut site = Site::start(options.prepare(config)?, system).await?;
    let result = match row {
        Row::Distance(apart) => site.distance(apart).await,
        Row::Pauses(holder) => site.pauses(holder).await,
        Row::SilentCatalog => site.silent_catalog().await,
        Row::CatchUp(transfer) => site.catch_up(transfer).await,
        Row::Failover(loss, apart) => site.failovers(options, loss, apart).await,
    };
    result.map_err(|error| error.context(format!("logs are in {}", site.cluster.keep_folder().display())))
}

fn ms(time: Duration) -> String {
    let decimals = usize::from(time < Duration::from_millis(10));
    format!("{:.decimals$} ms", time.as_secs_f64() * 1e3)
}

/// The median latency of one kind of requests.
fn latency(kind: &str, probe: &Probe, since: Instant) -> String {
    probe.latency(since).map_or(format!("no {kind}"), |time| format!("{kind} take {}", ms(time)))
}

/// The service or etcd, running on a virtual network.
struct Site {
    system: System,
    /// Dropped before the cluster, whose network and folder they use.
    etcd_members: BTreeMap<u64, Process>,
    cluster: Cluster,
    /// The leader before the fault.
    leader: u64,
}

impl Site {
    async fn start(mut cluster: Cluster, system: System) -> Result<Self> {
        let mut etcd_members = BTreeMap::new();
        let leader = match system {
            System::Bazaar => {
                cluster.launch_all().await?;
                cluster.leader().await?
            }
            System::Etcd => {
                // etcd rejects tokens that it has not issued.
                cluster.send_token(None)?;
                for id in REPLICAS {
                    etcd_members.insert(id, etcd::launch(&cluster, id)?);
                }
                etcd::leader(&cluster).await?
            }
        };
        let site = Self { system, etcd_members, cluster, leader };
        Probe::start(site.write()).wait(10).await?;
        Ok(site)
    }

    /// A trade or a put at the second of the three machines.
    fn write(&self) -> RequestBuilder {
        match self.system {
            System::Bazaar => probe::trade(&self.cluster),
            System::Etcd => etcd::put(&self.cluster, next(self.leader), WRITE_BYTES),
        }
    }

    fn read(&self, path: &str) -> Probe {
        Probe::start(self.cluster.client().get(format!("{}{path}", self.cluster.url())))
    }

    fn kill(&mut self, id: u64) {
        match self.system {
            System::Bazaar => self.cluster.kill(Name::Replica(id)),
            System::Etcd => drop(self.etcd_members.remove(&id)),
        }
    }

    fn separate(&self, apart: Apart) -> Result<()> {
        let cluster = &self.cluster;
        match apart {
            Apart::None => Ok(()),
            Apart::Machines(ms) => separate(cluster, &three_machines(self.leader), ms),
            Apart::Replicas(ms) => separate(cluster, &REPLICAS.map(|id| vec![Name::Replica(id)]), ms),
            Apart::Leader(ms) => separate(cluster, &alone(cluster, Name::Replica(self.leader)), ms),
        }
    }

    async fn distance(&self, apart: Apart) -> Result<String> {
        self.separate(apart)?;
        // An idle cluster depends on its heartbeats alone. Constant writes would hide it if those time out.
        sleep(2 * SECOND).await;
        let writes = Probe::start(self.write());
        sleep(2 * SECOND).await;
        let since = Instant::now();
        sleep(4 * SECOND).await;
        let mut text = latency("writes", &writes, since);
        if writes.latency(since).is_some() {
            text += &format!(", at most {}", ms(writes.longest_gap(since)));
        }
        if self.system == System::Bazaar {
            let sentence = status_sentence(&self.cluster).await?;
            text += &format!("; \"{}\"", if sentence.starts_with("Healthy") { "Healthy" } else { &sentence });
        }
        Ok(text)
    }

    /// Drops all that these processes send to the listeners of another one. Its own connections keep working.
    fn block_listeners(&self, of: Name, senders: &[Name]) -> Result<()> {
        let network = self.cluster.network()?;
        let senders: Vec<_> = senders.iter().map(|name| network.address(Cluster::host(*name)).to_string()).collect();
        let rule = format!("ip saddr {{ {} }} tcp dport < {} drop", senders.join(", "), crate::ports::ALL_PORTS.end);
        network.filter(Cluster::host(of), &format!("chain closed {{ type filter hook input priority 0;\n{rule}\n}}"))
    }

    async fn pauses(&self, holder: Holder) -> Result<String> {
        let cluster = &self.cluster;
        // The lookups put the stock into the caches again and again, so that trades have to invalidate it.
        let trades = Probe::start(self.write());
        let _lookups = self.read("/stocks/S0");
        trades.wait(50).await?;
        let since = Instant::now();
        let sides = alone(cluster, IDLE);
        match holder {
            Holder::FrontendUnreachable => self.block_listeners(IDLE, &sides[1])?,
            Holder::FrontendSilent => cluster.network()?.isolate(IDLE)?,
            Holder::FrontendFar(ms) => separate(cluster, &sides, ms)?,
            Holder::CatalogUnreachable => self.block_listeners(Name::Catalog, &REPLICAS.map(Name::Replica))?,
            Holder::FrontendFreezes => {
                for signal in ["STOP", "CONT"].into_iter().cycle().take_while(|_| since.elapsed() < WATCH_TIME) {
                    cluster.signal(IDLE, signal)?;
                    sleep(SECOND).await;
                }
            }
        }
        sleep(WATCH_TIME.saturating_sub(since.elapsed())).await;
        let latency = latency("trades", &trades, since);
        let longest = trades.longest_gap(since);
        let paused: Duration = trades.gaps(since).into_iter().filter(|gap| *gap > PAUSE_MIN).sum();
        let percent = 100.0 * paused.saturating_sub(longest).div_duration_f64(since.elapsed() - longest);
        Ok(format!("{latency}; longest pause {}, other pauses {percent:.1} % of the time", ms(longest)))
    }

    async fn silent_catalog(&self) -> Result<String> {
        let lookups = self.read("/stocks/S0");
        let orders = self.read("/orders/1");
        lookups.wait(10).await?;
        self.cluster.network()?.isolate(Name::Catalog)?;
        sleep(2 * SECOND).await;
        let since = Instant::now();
        sleep(4 * SECOND).await;
        let longest = ms(lookups.longest_gap(since));
        let lookups = latency("lookups", &lookups, since);
        let orders = latency("order reads", &orders, since);
        Ok(format!("after 2 s, {lookups}, at most {longest}; {orders}"))
    }

    async fn catch_up(&mut self, transfer: Transfer) -> Result<String> {
        if self.system == System::Bazaar {
            return Ok(catch_up::run(&mut self.cluster, transfer, MISSED_ORDERS, NARROW_KBIT_PER_S).await?.to_string());
        }
        let follower = next(next(self.leader));
        self.kill(follower);
        let cluster = &self.cluster;
        for _ in 0..MISSED_ORDERS / ORDERS_PER_BATCH {
            probe::send(etcd::put(cluster, self.leader, WRITE_BYTES * ORDERS_PER_BATCH as usize)).await?;
        }
        catch_up::narrow(cluster, follower, NARROW_KBIT_PER_S)?;
        let _member = etcd::launch(cluster, follower)?;
        let load = Probe::start(self.write());
        Ok(catch_up::watch(cluster, follower, load, async |id| etcd::applied(cluster, id).await).await?.to_string())
    }

    async fn failovers(&mut self, options: &Options, loss: Loss, apart: Apart) -> Result<String> {
        let mut pauses = vec![self.failover(loss, apart).await?];
        while pauses.len() < FAILOVERS {
            *self = Self::start(options.prepare("")?, self.system).await?;
            pauses.push(self.failover(loss, apart).await?);
        }
        pauses.sort();
        let [least, middle, most] = [0, FAILOVERS / 2, FAILOVERS - 1].map(|place| ms(pauses[place]));
        Ok(format!("pause of {middle} ({least} to {most})"))
    }

    /// Returns the longest time without a successful write.
    async fn failover(&mut self, loss: Loss, apart: Apart) -> Result<Duration> {
        self.separate(apart)?;
        let writes = Probe::start(match self.system {
            System::Bazaar => self.write(),
            System::Etcd => self.write().timeout(ETCD_RETRY_AFTER),
        });
        // The processes need a moment to measure the new round trips.
        sleep(SECOND).await;
        writes.wait(1).await?;
        let leader = match self.system {
            System::Bazaar => self.cluster.leader().await?,
            System::Etcd => etcd::leader(&self.cluster).await?,
        };
        ensure!(leader == self.leader, "the leader changed before the fault");
        let since = Instant::now();
        match loss {
            Loss::LeaderKilled => self.kill(leader),
            Loss::MachineSilent => {
                let [silent, others @ ..] = three_machines(leader);
                self.cluster.network()?.partition(&silent, &others.concat())?;
            }
        }
        writes.wait(10).await?;
        Ok(writes.longest_gap(since))
    }
}
