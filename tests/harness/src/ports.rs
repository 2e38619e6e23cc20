//! Ports for clusters that run concurrently in several threads, processes or checkouts, even across users.

use std::{
    net::{Ipv4Addr, TcpListener},
    ops::Range,
};

use anyhow::{Result, bail};
use tokio::net::TcpSocket;

/// Ports of one cluster.
pub const PORTS_EACH: u16 = 30;
/// Below the ephemeral port range.
pub(crate) const ALL_PORTS: Range<u16> = 20_000..30_000;

/// A block of ports, reserved until this is dropped.
#[derive(Debug)]
pub struct Ports {
    first: u16,
    /// Listens on the port after the block. The system gives a port to only one listener, whoever the user is, and frees
    /// it even if the test is killed.
    _reservation: TcpListener,
}

impl Ports {
    /// Reserves a free block.
    pub fn take() -> Result<Self> {
        for first in (ALL_PORTS.start..ALL_PORTS.end - PORTS_EACH).step_by(usize::from(PORTS_EACH) + 1) {
            let Ok(reservation) = TcpListener::bind((Ipv4Addr::LOCALHOST, first + PORTS_EACH)) else { continue };
            // Other processes, and orphans of a killed test, use ports without a reservation.
            if (first..first + PORTS_EACH).all(|port| try_bind(port).is_ok()) {
                return Ok(Self { first, _reservation: reservation });
            }
        }
        bail!("no free block of ports between 20000 and 29999")
    }

    pub fn get(&self, offset: u16) -> u16 {
        assert!(offset < PORTS_EACH, "a cluster has {PORTS_EACH} ports");
        self.first + offset
    }
}

/// Fails if a port is in use. It must not listen: a process that another thread is starting holds a copy of every socket
/// for a moment, and the copy of a listener would block the port.
fn try_bind(port: u16) -> Result<()> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    Ok(socket.bind((Ipv4Addr::LOCALHOST, port).into())?)
}
