//! Stays in contact with every replica, because each can be the next leader.
//!
//! Heartbeats measure the round trip, and make this frontend known to `bazaar status`. Spare connections save the first
//! trades after a failover a handshake. A request that the replica holds reports the moment at which it becomes the
//! leader. If that report is lost, the state machine's search finds the leader.

use std::{
    collections::{BTreeMap, VecDeque},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::{Duration, Instant},
};

use bazaar_domain::{
    ReplicaId,
    api::{
        Data, Health, Role,
        heartbeats::{HEARTBEAT_PATH, HEARTBEAT_PAUSE, Heartbeat, LEADERSHIP_PATH, LEADERSHIP_WAIT},
    },
};
use bazaar_service::{CallError, Caller};
use futures::future::{join, join_all};
use tokio::{
    net::{UdpSocket, lookup_host},
    sync::{mpsc, watch},
    time::sleep,
};
use tokio_util::sync::CancellationToken;

use super::{batcher::CONCURRENT_CALLS_MAX, state::Event};

/// It cannot depend on the round trip, which the heartbeat measures.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);
/// Short, because a silent replica delays the shutdown by this time.
const LAST_HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(500);
/// The MTU of Ethernet.
const PADDING_BYTES: usize = 1_500;
/// The round trip is the shortest of so many heartbeats. That leaves out handshakes and busy moments.
const SAMPLES: usize = 4;
/// For the calls of both queues and a health check.
const SPARE_CONNECTIONS: usize = 2 * CONCURRENT_CALLS_MAX + 1;

pub(crate) struct Contact {
    /// Shares its connections with the driver.
    pub(super) caller: Caller,
    /// The service addresses of the current replicas.
    pub(super) replicas: watch::Receiver<BTreeMap<ReplicaId, String>>,
    pub(super) events: mpsc::Sender<Event>,
}

impl Contact {
    /// Runs until `shutdown`, and then tells the replicas that this frontend stops. `public` is its public listener.
    pub(crate) async fn run(self, public: SocketAddr, shutdown: CancellationToken) {
        let Some(address) = shutdown.run_until_cancelled(self.own_address(public)).await else { return };
        let padding = " ".repeat(PADDING_BYTES);
        let heartbeat = Heartbeat { address, incarnation: rand::random(), round_trip: None, is_last: false, padding };
        let mut changes = self.replicas.clone();
        while !shutdown.is_cancelled() {
            let replicas = changes.borrow_and_update().clone();
            let links = replicas.iter().map(|(id, service)| {
                join(self.send_heartbeats(*id, service, heartbeat.clone()), self.await_leadership(*id, service))
            });
            tokio::select! {
                _ = join_all(links), if !replicas.is_empty() => {}
                Ok(()) = changes.changed() => {}
                () = shutdown.cancelled() => {}
            }
        }
        let (last, replicas) = (Heartbeat { is_last: true, ..heartbeat }, changes.borrow().clone());
        join_all(replicas.values().map(|service| self.send(service, &last, LAST_HEARTBEAT_TIMEOUT))).await;
    }

    /// An address that tells this frontend from those on other hosts, which `0.0.0.0` and `127.0.0.1` do not.
    async fn own_address(&self, public: SocketAddr) -> SocketAddr {
        if !public.ip().is_unspecified() && !public.ip().is_loopback() {
            return public;
        }
        loop {
            let replicas = self.replicas.borrow().clone();
            let sources = join_all(replicas.values().map(|service| source_address(service))).await;
            match sources.into_iter().flatten().min_by_key(IpAddr::is_loopback) {
                // The whole cluster is on this host.
                Some(ip) if ip.is_loopback() && public.ip().is_loopback() => return public,
                Some(ip) => return SocketAddr::new(ip, public.port()),
                // No name of a replica resolves yet.
                None => sleep(HEARTBEAT_PAUSE).await,
            }
        }
    }

    async fn send(&self, service: &str, heartbeat: &Heartbeat, timeout: Duration) -> Result<String, CallError> {
        self.caller.post(&self.caller.url(service, HEARTBEAT_PATH), heartbeat, timeout, None).await
    }

    async fn send_heartbeats(&self, replica: ReplicaId, service: &str, mut heartbeat: Heartbeat) {
        let mut samples = VecDeque::new();
        loop {
            let sent = Instant::now();
            // A replica that is joining, or runs an older program, responds with an error. That takes a round trip too.
            if !matches!(self.send(service, &heartbeat, HEARTBEAT_TIMEOUT).await, Ok(_) | Err(CallError::Api(_))) {
                // The spare connections are probably dead too, and each would cost a call its timeout.
                self.caller.close_idle(service);
                sleep(HEARTBEAT_PAUSE.saturating_sub(sent.elapsed())).await;
                continue;
            }
            samples.truncate(SAMPLES - 1);
            samples.push_front(sent.elapsed());
            let time = *samples.iter().min().expect("one was just added");
            let _ = self.events.send(Event::RoundTrip { replica, time }).await;
            // There is no pause until the replica has been told a round trip.
            if heartbeat.round_trip.is_some() {
                join(sleep(HEARTBEAT_PAUSE), self.caller.keep_open(service, SPARE_CONNECTIONS)).await;
            }
            if samples.len() == SAMPLES {
                heartbeat.round_trip = Some(time);
            }
        }
    }

    async fn await_leadership(&self, replica: ReplicaId, service: &str) {
        let mut known_term = 0;
        loop {
            let url = self.caller.url(service, &format!("{LEADERSHIP_PATH}?known_term={known_term}"));
            let pause = sleep(HEARTBEAT_PAUSE);
            let response = self.caller.get_json::<Data<Health>>(&url, LEADERSHIP_WAIT + HEARTBEAT_TIMEOUT).await;
            if let Ok(Data { data: health }) = response
                && health.id == replica
                && health.role == Role::Leader
                && health.ready
            {
                known_term = health.term;
                let _ = self.events.send(Event::Elected(health)).await;
            }
            // After a request that was held, the pause is already over.
            pause.await;
        }
    }
}

/// The address from which this host reaches `target`. Connecting a UDP socket chooses the route, and sends nothing.
async fn source_address(target: &str) -> Option<IpAddr> {
    for target in lookup_host(target).await.ok()? {
        let any: IpAddr = if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        if let Ok(socket) = UdpSocket::bind((any, 0)).await
            && socket.connect(target).await.is_ok()
        {
            return Some(socket.local_addr().ok()?.ip());
        }
    }
    None
}
