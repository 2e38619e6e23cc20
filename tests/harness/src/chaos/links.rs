//! Network partitions, packet loss, latency and connection faults.

use std::{collections::BTreeMap, fmt::Write as _, net::IpAddr, time::Duration};

use anyhow::{Context, Result, ensure};
use rand::{RngExt, seq::SliceRandom};

use super::{Chaos, Check, Fault, happened};
use crate::{
    Cluster, Name,
    cluster::REPLICAS,
    faults::{
        network::{Direction, Network, OBSERVER},
        proxy::{Proxy, ProxyFault},
        shaper::{LinkCounts, LinkFault},
    },
    wait_until,
};

/// How long a network fault lasts: shorter and longer than leases and elections.
const DURATION_MIN: Duration = Duration::from_millis(200);
const DURATION_MAX: Duration = Duration::from_secs(4);
const LOSS_PERCENT: [u32; 4] = [2, 10, 30, 60];
const DELAYS_MS: [u64; 4] = [5, 40, 200, 700];
/// Connections are reset or half-closed at this age.
const AGES_MS: [u64; 3] = [3, 40, 300];
/// Delays of requests that are replayed or held. Leases, leaders and sessions may have changed by then.
const DELIVERY_DELAYS_MS: [u64; 3] = [30, 700, 2_500];

/// The connections to disturb.
#[derive(Debug, Clone, Copy)]
enum Link {
    Peers,
    /// Frontends to replicas: trades and order reads.
    Trades,
    /// The catalog to the replicas: publishes and grants.
    Publishes,
    /// Frontends to the catalog: lookups, leases and invalidations.
    Lookups,
}

const LINKS: [Link; 4] = [Link::Peers, Link::Trades, Link::Publishes, Link::Lookups];

impl Link {
    fn connects(self, from: Name, to: Name) -> bool {
        use Name::{Catalog, Frontend, Replica};
        match self {
            Self::Peers => matches!((from, to), (Replica(_), Replica(_))) && from != to,
            Self::Trades => matches!((from, to), (Frontend(_), Replica(_))),
            Self::Publishes => matches!((from, to), (Catalog, Replica(_))),
            Self::Lookups => matches!((from, to), (Frontend(_), Catalog)),
        }
    }
}

fn list(names: &[Name]) -> String {
    names.iter().map(Name::to_string).collect::<Vec<_>>().join(", ")
}

impl Chaos {
    fn network(&self) -> Result<&Network> {
        self.cluster.network()
    }

    fn time(&mut self) -> Duration {
        self.rng.random_range(DURATION_MIN..=DURATION_MAX)
    }

    /// Cuts all links between two groups for a while. The link between their first members shows whether it worked.
    async fn partition(&mut self, one: &[Name], other: &[Name]) -> Result<String> {
        let links = [(one[0], other[0]), (other[0], one[0])];
        self.wait_reachable(&links).await?;
        self.network()?.partition(one, other)?;
        self.check_unreachable(&links)?;
        let description = format!("{} from {}", list(one), list(other));
        self.heal_later().await.map(|time| format!("{description} for {time:.1?}"))
    }

    /// Checks that links are cut. After the fault they must work again.
    fn check_unreachable(&mut self, links: &[(Name, Name)]) -> Result<()> {
        for (from, to) in links {
            happened(!self.can_reach(*from, *to)?, || format!("{from} still reaches {to}"))?;
        }
        self.restored_links.extend(links);
        Ok(())
    }

    pub(super) fn can_reach(&self, from: Name, to: Name) -> Result<bool> {
        self.network()?.can_reach(Cluster::host(from), self.cluster.reached_at(to, false)?)
    }

    async fn heal_later(&mut self) -> Result<Duration> {
        let time = self.time();
        self.sustain(time).await?;
        self.network()?.heal()?;
        Ok(time)
    }

    pub(super) async fn split_cluster(&mut self) -> Result<String> {
        let minority = Name::Replica(self.pick_replica().await?);
        let mut one = vec![minority];
        let mut other = Vec::new();
        let (mut frontends, mut others): (Vec<Name>, Vec<Name>) =
            self.cluster.names().filter(|name| *name != minority).partition(|name| matches!(name, Name::Frontend(_)));
        frontends.shuffle(&mut self.rng);
        // One frontend on each side: the responses of both must not contradict each other.
        one.extend(frontends.pop());
        other.extend(frontends.pop());
        others.extend(frontends);
        for name in others {
            let joins_minority = !matches!(name, Name::Replica(_)) && self.rng.random_bool(0.5);
            if joins_minority { one.push(name) } else { other.push(name) }
        }
        self.partition(&one, &other).await
    }

    pub(super) async fn isolate_leader(&mut self) -> Result<String> {
        let leader = Name::Replica(self.leader().await?);
        let others: Vec<Name> = self.cluster.names().filter(|name| *name != leader).collect();
        self.partition(&[leader], &others).await
    }

    pub(super) async fn cut_one_way(&mut self) -> Result<String> {
        let leader = Name::Replica(self.leader().await?);
        let follower = Name::Replica(self.pick_follower().await?);
        let frontend = self.pick_frontend();
        let links = [(leader, follower), (leader, Name::Catalog), (frontend, leader), (Name::Catalog, frontend)];
        let (a, b) = self.pick(&links);
        let (from, to) = if self.rng.random_bool(0.5) { (a, b) } else { (b, a) };
        let link = [(from, to)];
        self.wait_reachable(&link).await?;
        self.network()?.cut(from, to)?;
        self.check_unreachable(&link)?;
        self.heal_later().await.map(|time| format!("from {from} to {to} for {time:.1?}"))
    }

    pub(super) async fn cut_two_replicas(&mut self) -> Result<String> {
        let bridge = self.pick_replica().await?;
        let ends: Vec<Name> = REPLICAS.into_iter().filter(|id| *id != bridge).map(Name::Replica).collect();
        self.partition(&ends[..1], &ends[1..]).await
    }

    pub(super) async fn cut_leader_from_catalog(&mut self) -> Result<String> {
        let leader = Name::Replica(self.leader().await?);
        self.partition(&[leader], &[Name::Catalog]).await
    }

    pub(super) async fn cut_frontend_from_catalog(&mut self) -> Result<String> {
        let frontend = self.pick_frontend();
        self.partition(&[frontend], &[Name::Catalog]).await
    }

    /// Injects a fault on all of one process's links. If it is the only fault, the others' clients must keep their
    /// throughput.
    pub(super) async fn disturb_links(&mut self, fault: LinkFault) -> Result<String> {
        let victim = self.pick_process().await?;
        let direction = self.pick(&[Direction::Out, Direction::In, Direction::Both]);
        let time = self.time();
        let is_judged = self.judges_speed() && self.second_fault.is_none();
        let before = if is_judged { Some(self.traffic.rates().await) } else { None };
        self.network()?.disturb_all(victim, direction, fault)?;
        let mut evidence = format!("{victim}, {direction:?}").to_lowercase();
        if let Some(before) = before {
            let speed = self.traffic.speed_during_fault(&before, &[victim]).await?;
            write!(evidence, ", {speed}")?;
            ensure!(speed.is_enough(), Check::Speed.failed(evidence));
        } else if self.second_fault.is_some() {
            self.sustain(time).await?;
        } else {
            // The reported fault tolerance is not tested: some of these faults show only once an idle link is needed.
            tokio::time::sleep(time).await;
        }
        let counts = self.heal_after_effect(|counts| counts.bytes > 0).await?;
        Ok(format!("{evidence}, {} packets affected", counts.affected))
    }

    /// Restores all links once their fault has had an effect. Processes send packets all the time, so that happens soon.
    async fn heal_after_effect(&self, has_effect: fn(&LinkCounts) -> bool) -> Result<LinkCounts> {
        let network = self.network()?;
        let effect =
            wait_until("the fault affects a packet", || async { Some(network.link_counts()).filter(has_effect) });
        let counts = self.traffic.fail_fast(effect).await?;
        network.heal()?;
        Ok(counts)
    }

    pub(super) async fn lose_packets(&mut self) -> Result<String> {
        let victim = self.pick_process().await?;
        let direction = self.pick(&[Direction::Out, Direction::In]);
        let percent = self.pick(&LOSS_PERCENT);
        let time = self.time();
        self.network()?.disturb_all(victim, direction, LinkFault::Lossy { percent })?;
        self.sustain(time).await?;
        let dropped = self.heal_after_effect(|counts| counts.affected > 0).await?.affected;
        Ok(format!("{victim}, {direction:?}, {dropped} packets ({percent} %) for {time:.1?}").to_lowercase())
    }

    pub(super) async fn delay_links(&mut self) -> Result<String> {
        let link = self.pick(&LINKS);
        let delay = Duration::from_millis(self.pick(&DELAYS_MS));
        let time = self.time();
        for from in self.cluster.names() {
            let others: Vec<Name> = self.cluster.names().filter(|to| link.connects(from, *to)).collect();
            self.network()?.disturb(&[from], Direction::Both, &others, LinkFault::Delayed(delay))?;
        }
        self.sustain(time).await?;
        let bytes = self.heal_after_effect(|counts| counts.bytes > 0).await?.bytes;
        Ok(format!("{link:?} by {delay:?}, {bytes} bytes in {time:.1?}"))
    }

    pub(super) async fn disturb_connections(&mut self, fault: Fault) -> Result<String> {
        let link = self.pick(&LINKS);
        let proxy_fault = self.proxy_fault(fault)?;
        let proxies = self.insert_proxies(link, proxy_fault).await?;
        let time = self.time();
        self.sustain(time).await?;
        // Connections are affected only at a certain age or after a pause.
        let what = format!("{proxy_fault:?} affects {link:?}");
        let affected = || proxies.values().map(Proxy::affected).sum::<u64>();
        let affected = wait_until(&what, || async { Some(affected()).filter(|affected| *affected > 0) });
        let affected = self.traffic.fail_fast(affected).await?;
        for name in self.cluster.names() {
            self.network()?.filter(Cluster::host(name), "")?;
        }
        Ok(format!("{proxy_fault:?} of {link:?}, {affected} times in {time:.1?}"))
    }

    fn proxy_fault(&mut self, fault: Fault) -> Result<ProxyFault> {
        let mut choose = |times: &[u64]| Duration::from_millis(self.pick(times));
        Ok(match fault {
            Fault::Reset => ProxyFault::Reset(choose(&AGES_MS)),
            Fault::HalfClose => ProxyFault::HalfClose(choose(&AGES_MS)),
            Fault::Replay => ProxyFault::Replay(choose(&DELIVERY_DELAYS_MS)),
            Fault::Hold => ProxyFault::Hold(choose(&DELIVERY_DELAYS_MS)),
            other => anyhow::bail!("{other} is not a connection fault"),
        })
    }

    /// Redirects new connections of a link to proxies, and resets existing ones.
    async fn insert_proxies(&self, link: Link, fault: ProxyFault) -> Result<BTreeMap<Name, Proxy>> {
        let network = self.network()?;
        let on = IpAddr::V4(network.address(OBSERVER));
        let mut proxies = BTreeMap::new();
        let names: Vec<Name> = self.cluster.names().collect();
        for to in names.iter().copied().filter(|to| names.iter().any(|from| link.connects(*from, *to))) {
            let listener = self.cluster.reached_at(to, matches!(link, Link::Peers))?;
            proxies.insert(to, Proxy::open(on, listener, fault, &self.late_deliveries).await?);
        }
        for from in names {
            let mut rules = (String::new(), String::new());
            for (_, proxy) in proxies.iter().filter(|(to, _)| link.connects(from, **to)) {
                let target = format!("ip daddr {} tcp dport {}", proxy.target.ip(), proxy.target.port());
                writeln!(rules.0, "{target} dnat to {}:{}", on, proxy.address.port())?;
                // New connections were redirected above, so this matches only existing ones.
                writeln!(rules.1, "{target} reject with tcp reset")?;
            }
            if !rules.0.is_empty() {
                let (redirects, resets) = rules;
                let chains = format!(
                    "chain redirects {{ type nat hook output priority -100;\n{redirects}}}\n\
                     chain resets {{ type filter hook output priority 0;\n{resets}}}"
                );
                network
                    .filter(Cluster::host(from), &chains)
                    .with_context(|| format!("cannot redirect the connections of {from}"))?;
            }
        }
        Ok(proxies)
    }
}
