//! TCP between machines. Bytes arrive in order or not at all; a lost packet delays those behind it until it is
//! retransmitted.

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
}

#[derive(Debug)]
pub(super) struct Network {
    rng: StdRng,
    ends: Vec<End>,
    by_socket: BTreeMap<Socket, usize>,
    listeners: BTreeMap<(Host, u16), Socket>,
    /// The next arrival time for each end with packets in flight.
    arrivals: BTreeSet<(Nanos, usize)>,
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
                    self.ends.push(End { host, socket, in_flight: VecDeque::new(), retransmit_after: RETRANSMIT_MIN });
                }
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
    pub(super) fn reset_all(&mut self, host: Host) {
        let own = self.by_socket.values().filter(|end| self.ends[**end].host == host);
        for end in own.copied().collect::<Vec<_>>() {
            self.fail(end, Errno::CONNRESET);
        }
    }

    fn close(&mut self, now: Nanos, end: usize) {
        self.detach(end);
        if self.unpowered.contains(&self.ends[end].host) {
            self.drop_packets(end);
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

    fn drop_packets(&mut self, end: usize) {
        self.ends[end].in_flight.clear();
        self.arrivals.retain(|(_, sender)| *sender != end);
    }

    fn fail(&mut self, end: usize, error: Errno) {
        self.tell(end, Kind::Failed, error.raw_os_error().into(), Vec::new());
        self.detach(end);
        self.drop_packets(end);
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

    pub(super) fn next_arrival(&self) -> Option<Nanos> {
        self.arrivals.first().map(|(time, _)| *time)
    }

    /// Delivers the packets that arrive next, or schedules their retransmission.
    pub(super) fn deliver_next(&mut self) {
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
            Packet::Reset(error) => self.fail(end, error),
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
