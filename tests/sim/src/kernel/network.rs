//! TCP between machines. Bytes arrive in order or not at all; a lost packet delays those behind it until it is
//! retransmitted.
//!
//! After a power loss or a reset, one end of a connection disappears without notifying the other. That end finds out
//! when it next sends a packet, which is a keepalive probe only if its process has enabled those.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
};

use rand::{RngExt, rngs::StdRng};
use rustix::io::Errno;

use super::{
    Nanos,
    call::{Host, Impairment},
    wire::{Kind, Message},
};

/// The one-way delay of a healthy link.
const LATENCY: Range<Nanos> = 50_000..500_000;
/// The retransmission timeout doubles from the first value to the second, as in Linux.
const RETRANSMIT_MIN: Nanos = 200_000_000;
const RETRANSMIT_MAX: Nanos = 120_000_000_000;

/// More than any connection sends, in bytes.
pub(super) const UNLIMITED_ROOM: i64 = 1 << 40;

/// A socket of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Socket {
    pub(super) process: usize,
    pub(super) id: i64,
}

#[derive(Debug)]
enum Packet {
    Syn { port: u16 },
    SynAck,
    Data(Vec<u8>),
    Room(i64),
    Fin,
    Reset(Errno),
}

/// One end of a connection, with the packets that it has sent. The ends of a connection have the indexes 2n and 2n + 1.
#[derive(Debug)]
struct End {
    host: Host,
    /// `None` before it is accepted, and after it is closed.
    socket: Option<Socket>,
    /// With the time at which each arrives, unless an earlier one is late.
    in_flight: VecDeque<(Nanos, Packet)>,
    retransmit_after: Nanos,
    /// The idle time after which it sends a probe.
    keepalive: Option<Nanos>,
}

#[derive(Debug)]
pub(super) struct Network {
    rng: StdRng,
    ends: Vec<End>,
    by_socket: BTreeMap<Socket, usize>,
    listeners: BTreeMap<(Host, u16), Socket>,
    /// The next arrival time for each end with packets in flight.
    arrivals: BTreeSet<(Nanos, usize)>,
    /// When each end that has lost its peer sends a keepalive probe. Other probes would change nothing.
    probes: BTreeSet<(Nanos, usize)>,
    pub(super) impairments: BTreeMap<u64, (Vec<(Host, Host)>, Impairment)>,
    pub(super) unpowered: BTreeSet<Host>,
    /// Messages for processes, drained by the kernel.
    pub(super) delivered: Vec<(usize, Message)>,
    pub(super) partial_writes: u64,
}

impl Network {
    pub(super) fn new(rng: StdRng) -> Self {
        Self {
            rng,
            ends: Vec::new(),
            by_socket: BTreeMap::new(),
            listeners: BTreeMap::new(),
            arrivals: BTreeSet::new(),
            probes: BTreeSet::new(),
            impairments: BTreeMap::new(),
            unpowered: BTreeSet::new(),
            delivered: Vec::new(),
            partial_writes: 0,
        }
    }

    /// Handles a socket operation from a process on `host`.
    pub(super) fn handle(&mut self, now: Nanos, host: Host, socket: Socket, message: Message) {
        // An address has the port in its lower 16 bits.
        let port = message.value as u16;
        match (message.kind, self.by_socket.get(&socket).copied()) {
            (Kind::Listen, _) => _ = self.listeners.insert((host, port), socket),
            (Kind::Connect, _) => {
                let end = self.ends.len();
                for (host, socket) in [(host, Some(socket)), (Host((message.value >> 16) as u8), None)] {
                    let in_flight = VecDeque::new();
                    self.ends.push(End { host, socket, in_flight, retransmit_after: RETRANSMIT_MIN, keepalive: None });
                }
                let idle = Nanos::from_ne_bytes(message.bytes.try_into().expect("the runtime sends one word"));
                self.ends[end].keepalive = (idle > 0).then_some(idle);
                self.by_socket.insert(socket, end);
                self.send(now, end, Packet::Syn { port });
            }
            (Kind::Data, Some(end)) => {
                self.partial_writes += message.value as u64;
                self.send(now, end, Packet::Data(message.bytes));
            }
            (Kind::Room, Some(end)) => self.send(now, end, Packet::Room(message.value)),
            (Kind::End, Some(end)) => self.send(now, end, Packet::Fin),
            (Kind::Close, Some(end)) => self.close(now, end),
            (Kind::Close, None) => self.listeners.retain(|_, listener| *listener != socket),
            // The connection was reset.
            _ => {}
        }
    }

    /// Closes all sockets of a process.
    pub(super) fn close_all(&mut self, now: Nanos, process: usize) {
        self.listeners.retain(|_, listener| listener.process != process);
        let own = self.by_socket.iter().filter(|(socket, _)| socket.process == process);
        for end in own.map(|(_, end)| *end).collect::<Vec<_>>() {
            self.close(now, end);
        }
    }

    /// Resets the connections of a machine. Their peers find out when they send the next packet.
    pub(super) fn reset_all(&mut self, now: Nanos, host: Host) {
        let own = self.by_socket.values().filter(|end| self.ends[**end].host == host);
        for end in own.copied().collect::<Vec<_>>() {
            self.fail(now, end, Errno::CONNRESET);
        }
    }

    fn close(&mut self, now: Nanos, end: usize) {
        self.detach(end);
        if self.unpowered.contains(&self.ends[end].host) {
            self.vanish(now, end);
        } else {
            self.send(now, end, Packet::Fin);
            // A peer blocked on buffer space must learn that nobody is reading. Its next packet triggers a reset.
            self.send(now, end, Packet::Room(UNLIMITED_ROOM));
        }
    }

    fn detach(&mut self, end: usize) {
        if let Some(socket) = self.ends[end].socket.take() {
            self.by_socket.remove(&socket);
        }
    }

    /// Drops the packets of a detached end, so that its peer is not told.
    fn vanish(&mut self, now: Nanos, end: usize) {
        self.ends[end].in_flight.clear();
        self.arrivals.retain(|(_, sender)| *sender != end);
        self.probes.extend(self.ends[end ^ 1].keepalive.map(|idle| (now + idle, end ^ 1)));
    }

    fn fail(&mut self, now: Nanos, end: usize, error: Errno) {
        self.tell(end, Kind::Failed, error.raw_os_error().into(), Vec::new());
        self.detach(end);
        self.vanish(now, end);
    }

    fn tell(&mut self, end: usize, kind: Kind, value: i64, bytes: Vec<u8>) {
        if let Some(socket) = self.ends[end].socket {
            self.delivered.push((socket.process, Message { kind, socket: socket.id, value, bytes }));
        }
    }

    /// The faults of the link over which this end sends.
    fn impairments_of(&self, end: usize) -> Vec<Impairment> {
        let link = (self.ends[end].host, self.ends[end ^ 1].host);
        self.impairments.values().filter(|(links, _)| links.contains(&link)).map(|(_, it)| *it).collect()
    }

    fn send(&mut self, now: Nanos, end: usize, packet: Packet) {
        let mut arrival = now + self.rng.random_range(LATENCY);
        for impairment in self.impairments_of(end) {
            match impairment {
                Impairment::Delay(delay) => arrival += delay.as_nanos() as Nanos,
                Impairment::Loss(share) if self.rng.random_bool(share) => arrival += RETRANSMIT_MIN,
                Impairment::Loss(_) | Impairment::Cut | Impairment::Mtu(_) => {}
            }
        }
        if self.ends[end].in_flight.is_empty() {
            self.arrivals.insert((arrival, end));
        }
        self.ends[end].in_flight.push_back((arrival, packet));
    }

    /// When the next packet arrives or the next probe is due.
    pub(super) fn next_event(&self) -> Option<Nanos> {
        self.arrivals.first().into_iter().chain(self.probes.first()).map(|(time, _)| *time).min()
    }

    /// Handles the event at [`Self::next_event`].
    pub(super) fn handle_next(&mut self) {
        match self.probes.first().copied().filter(|(time, _)| Some(*time) == self.next_event()) {
            Some((now, end)) => {
                self.probes.pop_first();
                if self.ends[end].socket.is_some() {
                    self.send(now, end, Packet::Data(Vec::new()));
                }
            }
            None => self.deliver_next(),
        }
    }

    /// Delivers the packets that arrive next, or schedules their retransmission.
    fn deliver_next(&mut self) {
        let Some((now, end)) = self.arrivals.pop_first() else { return };
        let impairments = self.impairments_of(end);
        let is_dropped = |packet: &Packet| {
            impairments.iter().any(|impairment| match (impairment, packet) {
                (Impairment::Mtu(bytes_max), Packet::Data(bytes)) => bytes.len() > *bytes_max,
                _ => matches!(impairment, Impairment::Cut),
            })
        };
        let is_cut = self.ends[end].in_flight.front().is_some_and(|(_, packet)| is_dropped(packet));
        if is_cut || self.unpowered.contains(&self.ends[end ^ 1].host) {
            let sender = &mut self.ends[end];
            self.arrivals.insert((now + sender.retransmit_after, end));
            sender.retransmit_after = RETRANSMIT_MAX.min(2 * sender.retransmit_after);
            return;
        }
        self.ends[end].retransmit_after = RETRANSMIT_MIN;
        while let Some((_, packet)) =
            self.ends[end].in_flight.pop_front_if(|(arrival, packet)| *arrival <= now && !is_dropped(packet))
        {
            self.receive(now, end ^ 1, packet);
        }
        if let Some((arrival, _)) = self.ends[end].in_flight.front() {
            self.arrivals.insert((now.max(*arrival), end));
        }
    }

    fn receive(&mut self, now: Nanos, end: usize, packet: Packet) {
        match packet {
            Packet::Syn { port } => self.accept(now, end, port),
            Packet::SynAck => self.tell(end, Kind::Connected, 0, Vec::new()),
            Packet::Data(_) if self.ends[end].socket.is_none() => self.send(now, end, Packet::Reset(Errno::CONNRESET)),
            Packet::Data(bytes) => self.tell(end, Kind::Data, 0, bytes),
            Packet::Room(bytes) => self.tell(end, Kind::Room, bytes, Vec::new()),
            Packet::Fin => self.tell(end, Kind::End, 0, Vec::new()),
            Packet::Reset(error) => self.fail(now, end, error),
        }
    }

    fn accept(&mut self, now: Nanos, end: usize, port: u16) {
        let Some(&listener) = self.listeners.get(&(self.ends[end].host, port)) else {
            return self.send(now, end, Packet::Reset(Errno::CONNREFUSED));
        };
        // Sockets created by the process itself have odd ids.
        let socket = Socket { process: listener.process, id: 2 * end as i64 };
        self.ends[end].socket = Some(socket);
        self.by_socket.insert(socket, end);
        let peer = i64::from(self.ends[end ^ 1].host.ip().to_bits()) << 16 | i64::from(end as u16);
        let accepted = Message::new(Kind::Accepted, listener.id, socket.id);
        self.delivered.push((listener.process, Message { bytes: peer.to_ne_bytes().into(), ..accepted }));
        self.send(now, end, Packet::SynAck);
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    /// Handles all events, and returns the kinds of the messages for the processes.
    fn settle(network: &mut Network) -> Vec<Kind> {
        while network.next_event().is_some() {
            network.handle_next();
        }
        network.delivered.drain(..).map(|(_, message)| message.kind).collect()
    }

    #[test]
    fn only_a_client_with_keepalive_notices_that_its_server_has_lost_power() {
        const SECOND: Nanos = 1_000_000_000;
        const PORT: i64 = 80;
        let server = Host(2);
        let listener = Socket { process: 2, id: 1 };
        for (keepalive, expected) in [(0, vec![]), (5 * SECOND, vec![Kind::Failed])] {
            let mut network = Network::new(StdRng::seed_from_u64(1));
            network.handle(0, server, listener, Message::new(Kind::Listen, listener.id, PORT));
            let address = i64::from(server.0) << 16 | PORT;
            let connect = Message { bytes: keepalive.to_ne_bytes().into(), ..Message::new(Kind::Connect, 1, address) };
            network.handle(0, Host(1), Socket { process: 1, id: 1 }, connect);
            assert_eq!(settle(&mut network), [Kind::Accepted, Kind::Connected]);

            network.unpowered.insert(server);
            network.close_all(SECOND, listener.process);
            network.unpowered.remove(&server);
            assert_eq!(settle(&mut network), expected);
        }
    }
}
