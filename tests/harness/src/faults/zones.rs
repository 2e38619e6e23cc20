//! Adds latency between all processes that talk over 127.0.0.1, as if each ran in its own availability zone.
//!
//! A routing rule sends their packets into a TUN device, and a thread reinjects them later. Unlike
//! [`super::network`], this needs no address changes, so it works for any application.

use std::{
    fs,
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use tun_tap::{Iface, Mode};

use super::{network::ip, shaper::spawn_urgent};

const PACKET_BYTES_MAX: usize = 9_000;

/// Moves this thread into a new network namespace, so that nobody else is affected, and delays all packets to 127.0.0.1
/// there by half of `round_trip`. The threads and processes that it starts from now on share the namespace.
///
/// # Errors
/// Unless this process runs as root, with the right to create namespaces.
pub fn separate(round_trip: Duration) -> Result<()> {
    ensure!(cfg!(target_os = "linux"), "the delays need Linux");
    #[cfg(target_os = "linux")]
    #[expect(deprecated, reason = "`unshare` is unsafe only with `FILES`, which we do not pass")]
    rustix::thread::unshare(rustix::thread::UnshareFlags::NEWNET)
        .context("the delays need root, for a network namespace")?;
    let device = Arc::new(Iface::without_packet_info("zones", Mode::Tun).context("cannot create a TUN device")?);
    // Otherwise the kernel drops packets with a loopback address on any other device.
    for (setting, value) in [("route_localnet", "1"), ("accept_local", "1"), ("rp_filter", "0")] {
        for interface in ["all", "zones"] {
            fs::write(format!("/proc/sys/net/ipv4/conf/{interface}/{setting}"), value)?;
        }
    }
    // The rule for local delivery moves behind ours, which matches only the packets that processes send.
    let commands = format!(
        "link set lo up
        link set zones mtu {PACKET_BYTES_MAX} txqueuelen 10000 up
        route add 127.0.0.1 dev zones src 127.0.0.1 table 1
        rule add priority 2 iif lo lookup 1
        rule add priority 3 lookup local
        rule delete priority 0\n"
    );
    ip(&["-batch", "-"], &commands)?;
    let output = Arc::clone(&device);
    let (sender, packets) = mpsc::channel();
    spawn_urgent(move || {
        let mut buffer = [0; PACKET_BYTES_MAX];
        while let Ok(length) = device.recv(&mut buffer) {
            sender.send((Instant::now() + round_trip / 2, buffer[..length].to_vec())).expect("the other thread runs");
        }
    });
    spawn_urgent(move || {
        // By default, Linux ends each sleep up to 50 µs late, which would add a tenth to the delay.
        #[cfg(target_os = "linux")]
        let _ = rustix::thread::set_current_timer_slack(Some(std::num::NonZeroU64::MIN));
        for (arrival, packet) in packets {
            thread::sleep(arrival.saturating_duration_since(Instant::now()));
            // TCP retransmits a packet that is lost here.
            let _ = output.send(&packet);
        }
    });
    Ok(())
}

/// While this exists, the connections to one port are not delayed.
#[derive(Debug)]
pub struct NearPort(u16);

impl NearPort {
    /// Call this only after [`separate`].
    pub fn new(port: u16) -> Result<Self> {
        let near = Self(port);
        near.change_rules("add")?;
        Ok(near)
    }

    fn change_rules(&self, verb: &str) -> Result<()> {
        let rules =
            ["sport", "dport"].map(|end| format!("rule {verb} priority 1 ipproto tcp {end} {} lookup local\n", self.0));
        ip(&["-batch", "-"], &rules.concat())
    }
}

impl Drop for NearPort {
    fn drop(&mut self) {
        // At the latest, the rules end with the namespace.
        let _ = self.change_rules("delete");
    }
}
