//! Delays, throttles and drops the packets of faulty links.
//!
//! Not every kernel has netem, so this happens in user space. The shaper is a TAP device on the network's bridge. The sender
//! on a faulty link addresses its frames to it, and it forwards them to the receiver. Healthy links bypass it.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use parking_lot::Mutex;
use tun_tap::{Iface, Mode};

/// The last byte of the shaper's hardware address. No host has this number.
pub(super) const ADDRESS: u8 = 0;
/// Offsets in an Ethernet frame with an IPv4 packet. The last byte of each address is the number of the host.
const TO_HARDWARE: usize = 5;
const FROM_HARDWARE: usize = 11;
const PACKET: usize = 14;
const TO_IP: usize = PACKET + 19;
/// The device has no offloads, so the kernel splits larger segments first.
const FRAME_BYTES_MAX: usize = PACKET + 1_500;
/// Where the two TCP ports are in an IP packet without options.
const PORTS: std::ops::Range<usize> = 20..24;
/// A throttled link drops packets that would wait longer, like a router whose buffer is full.
const QUEUE_TIME_MAX: Duration = Duration::from_millis(500);
/// A packet that is held this long counts as affected.
const NOTICEABLE: Duration = Duration::from_millis(100);

/// What happens to the packets from one host to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkFault {
    /// All are dropped.
    Silent,
    /// Each is dropped with this probability.
    Lossy { percent: u32 },
    /// Each arrives this much later.
    Delayed(Duration),
    /// They pass at this rate, which must be above 0.
    Narrow { kbit_per_s: u64 },
    /// Those of each TCP connection pass at this rate, and none is dropped. So TCP never pauses for a retransmission.
    Paced { kbit_per_s: u64 },
    /// Larger IP packets are dropped, and no ICMP message tells the sender.
    SmallMtu { bytes: usize },
    /// The link flaps: down for this long, then up for as long.
    Flapping(Duration),
}

/// The faults that chaos uses.
impl LinkFault {
    pub const DELAYED: Self = Self::Delayed(Duration::from_millis(150));
    /// Far less than the load needs.
    pub const NARROW: Self = Self::Narrow { kbit_per_s: 32 };
    /// Heartbeats and single trades pass; batches, pages of orders and TLS handshakes do not.
    pub const SMALL_MTU: Self = Self::SmallMtu { bytes: 576 };
    /// Long enough for leases to expire, and to be granted again.
    pub const FLAPPING: Self = Self::Flapping(Duration::from_secs(1));
}

/// What was sent over faulty links.
#[derive(Debug, Default, Clone, Copy)]
pub struct LinkCounts {
    /// Including headers, retransmissions and dropped packets.
    pub bytes: u64,
    /// Packets that were dropped, or held for at least 100 ms.
    pub affected: u64,
}

#[derive(Debug)]
struct Link {
    fault: LinkFault,
    since: Instant,
    /// When a throttled link's queue will be drained.
    idle_at: Instant,
    /// The same for each connection of a paced link, by its two ports.
    connections_idle_at: BTreeMap<Vec<u8>, Instant>,
}

impl Link {
    fn new(fault: LinkFault, now: Instant) -> Self {
        Self { fault, since: now, idle_at: now, connections_idle_at: BTreeMap::new() }
    }

    /// When an IP packet that is sent now arrives, or `None` if it is dropped.
    fn arrival(&mut self, now: Instant, packet: &[u8]) -> Option<Instant> {
        let packet_bytes = packet.len();
        let enqueue = |idle_at: &mut Instant, kbit_per_s: u64| {
            *idle_at = now.max(*idle_at) + Duration::from_micros(packet_bytes as u64 * 8_000 / kbit_per_s);
            Some(*idle_at)
        };
        match self.fault {
            LinkFault::Silent => None,
            LinkFault::Lossy { percent } if rand::random_ratio(percent, 100) => None,
            LinkFault::Lossy { .. } => Some(now),
            LinkFault::Delayed(delay) => Some(now + delay),
            LinkFault::Narrow { .. } if self.idle_at > now + QUEUE_TIME_MAX => None,
            LinkFault::Narrow { kbit_per_s } => enqueue(&mut self.idle_at, kbit_per_s),
            LinkFault::Paced { kbit_per_s } => {
                let ports = packet.get(PORTS).unwrap_or_default().to_vec();
                enqueue(self.connections_idle_at.entry(ports).or_insert(now), kbit_per_s)
            }
            LinkFault::SmallMtu { bytes } => (packet_bytes <= bytes).then_some(now),
            LinkFault::Flapping(phase) => ((now - self.since).as_nanos() / phase.as_nanos() % 2 == 1).then_some(now),
        }
    }
}

/// The faulty links of a network.
#[derive(Debug, Default)]
pub(super) struct Shaper {
    /// Keyed by sender and receiver number.
    links: BTreeMap<(u8, u8), Link>,
    pub(super) counts: LinkCounts,
}

impl Shaper {
    pub(super) fn set(&mut self, from: u8, to: u8, fault: LinkFault) {
        self.links.insert((from, to), Link::new(fault, Instant::now()));
    }

    fn arrival(&mut self, frame: &[u8]) -> Option<Instant> {
        let now = Instant::now();
        // The link is healed, and its sender is about to bypass the shaper again.
        let Some(link) = self.links.get_mut(&(frame[FROM_HARDWARE], frame[TO_IP])) else { return Some(now) };
        let arrival = link.arrival(now, &frame[PACKET..]);
        self.counts.bytes += frame.len() as u64;
        self.counts.affected += u64::from(arrival.is_none_or(|arrival| arrival >= now + NOTICEABLE));
        arrival
    }
}

/// Creates a TAP device with this name, and forwards its frames until the device is deleted.
pub(super) fn start(name: &str, shaper: Arc<Mutex<Shaper>>) -> Result<()> {
    let device = Arc::new(Iface::without_packet_info(name, Mode::Tap).context("cannot create a TAP device")?);
    let output = Arc::clone(&device);
    let (sender, receiver) = mpsc::channel();
    spawn_urgent(move || receive(&device, &shaper, &sender));
    spawn_urgent(move || deliver(&output, &receiver));
    Ok(())
}

/// Starts a thread with the highest priority, so that a busy machine adds little to the delays.
pub(super) fn spawn_urgent(work: impl FnOnce() + Send + 'static) {
    thread::spawn(|| {
        // On Linux this changes only the calling thread. If it is not permitted, delays are just less accurate.
        let _ = rustix::process::setpriority_process(None, -20);
        work();
    });
}

fn receive(device: &Iface, shaper: &Mutex<Shaper>, frames: &Sender<(Instant, Vec<u8>)>) {
    let mut buffer = [0; FRAME_BYTES_MAX];
    while let Ok(length) = device.recv(&mut buffer) {
        let frame = &mut buffer[..length];
        // The bridge also sends multicasts here.
        if length <= TO_IP || !frame.starts_with(&[2, 0, 0, 0, 0, ADDRESS]) {
            continue;
        }
        let Some(arrival) = shaper.lock().arrival(frame) else { continue };
        // With the original source address, the bridge would learn that the sender has moved to this port.
        (frame[TO_HARDWARE], frame[FROM_HARDWARE]) = (frame[TO_IP], ADDRESS);
        if frames.send((arrival, frame.to_vec())).is_err() {
            return;
        }
    }
}

fn deliver(device: &Iface, frames: &Receiver<(Instant, Vec<u8>)>) {
    let mut held: BTreeMap<Instant, Vec<Vec<u8>>> = BTreeMap::new();
    loop {
        let wait = held.keys().next().map_or(Duration::MAX, |next| next.saturating_duration_since(Instant::now()));
        match frames.recv_timeout(wait) {
            Ok((arrival, frame)) => held.entry(arrival).or_default().push(frame),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        while let Some(due) = held.first_entry().filter(|first| *first.key() <= Instant::now()) {
            for frame in due.remove() {
                // Fails only while the network is being removed.
                let _ = device.send(&frame);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends packets, given as (millisecond, bytes), and returns the milliseconds at which they arrive.
    fn arrivals<const N: usize>(fault: LinkFault, packets: [(u64, usize); N]) -> [Option<u128>; N] {
        let since = Instant::now();
        let mut link = Link::new(fault, since);
        packets.map(|(ms, bytes)| {
            Some((link.arrival(since + Duration::from_millis(ms), &vec![0; bytes])? - since).as_millis())
        })
    }

    #[test]
    fn a_narrow_link_queues_packets_until_its_buffer_is_full() {
        let arrived = arrivals(LinkFault::Narrow { kbit_per_s: 8 }, [(0, 400), (0, 400), (0, 1), (900, 50)]);
        assert_eq!(arrived, [Some(400), Some(800), None, Some(950)]);
    }

    #[test]
    fn a_small_mtu_drops_only_larger_packets() {
        assert_eq!(arrivals(LinkFault::SmallMtu { bytes: 576 }, [(0, 577), (1, 576)]), [None, Some(1)]);
    }

    #[test]
    fn a_flapping_link_is_silent_in_every_other_phase() {
        let arrived = arrivals(LinkFault::Flapping(Duration::from_millis(10)), [(9, 1), (10, 1), (20, 1)]);
        assert_eq!(arrived, [None, Some(10), None]);
    }
}
