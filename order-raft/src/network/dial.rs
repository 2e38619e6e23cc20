//! Dials the other replicas, and keeps the links to them open.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Instant,
};

use bazaar_runtime::{
    link::Dialer,
    security::tls::{Connector, Identity},
};
use bazaar_shop::codec::Extensible;
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::{
    messages::{LinkKind, PeerHello},
    peers::{DialFailure, Peers},
};
use crate::raft::types::{Member, RaftId};

/// Opens links to other replicas. Clones share their links.
#[derive(Clone)]
pub struct Dialers {
    pub(crate) peers: Arc<Peers>,
    connector: Connector,
    /// The links to each peer. The references are weak, so the links close when their last user drops them.
    connections: Arc<Mutex<BTreeMap<RaftId, Weak<PeerLinks>>>>,
}

/// Keeps both links to a peer open until it is dropped.
pub struct PeerLinks {
    address: String,
    _dialers: [AbortOnDropHandle<()>; 2],
}

impl Dialers {
    /// Has no links yet. The result of each dial will be recorded in `peers`.
    pub fn new(peers: Arc<Peers>, connector: Connector) -> Self {
        Self { peers, connector, connections: Arc::default() }
    }

    /// Keeps both links to a member open for as long as the result exists. Callers for the same member and address
    /// share the links.
    pub fn connect(&self, to: RaftId, member: &Member) -> Arc<PeerLinks> {
        let member = self.peers.ports.apply(to, member);
        let mut connections = self.connections.lock();
        let existing = connections.get(&to).and_then(Weak::upgrade);
        if let Some(connection) = existing.filter(|connection| connection.address == member.peers) {
            return connection;
        }
        let from = self.peers.own;
        let dialers = [LinkKind::Control, LinkKind::Bulk].map(|kind| {
            let hello = PeerHello { from, to, kind };
            let dialing = stay_connected(Arc::clone(&self.peers), self.connector.clone(), hello, member.peers.clone());
            AbortOnDropHandle::new(tokio::spawn(dialing))
        });
        let connection = Arc::new(PeerLinks { address: member.peers.clone(), _dialers: dialers });
        connections.insert(to, Arc::downgrade(&connection));
        connection
    }
}

/// Keeps one link to the peer at `address` open, redialing whenever the link closes or a dial fails. Publishes the
/// result of each dial in the peer's record, and stores each status that the peer sends. Never returns.
async fn stay_connected(peers: Arc<Peers>, connector: Connector, hello: PeerHello, address: String) {
    let peer = peers.get(hello.to);
    let from = Identity::Replica(hello.from.replica);
    let mut dialer = Dialer::new(connector, from, Identity::Replica(hello.to.replica), address.clone());
    loop {
        match dialer.dial(hello, Some(&peers.cluster)).await {
            Ok(mut link) => {
                peer.dialed(hello.kind).send_replace(Some(Ok(link.sender())));
                while let Some((Extensible(status), _)) = link.receive().await {
                    peer.state().status = Some((status, Instant::now()));
                    peers.changed.notify_waiters();
                }
            }
            Err(error) => {
                let text = format!("replica {} at {address} cannot be reached: {error}", hello.to.replica);
                peer.dialed(hello.kind).send_replace(Some(Err(DialFailure { error, text })));
                peers.changed.notify_waiters();
            }
        }
    }
}
