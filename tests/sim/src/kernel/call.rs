//! The driver's calls to the kernel. The driver connects to [`KERNEL`], and sends one call as JSON. The kernel closes
//! the connection when it is done.

use std::{
    fmt,
    net::{Ipv4Addr, SocketAddrV4},
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

pub(super) const KERNEL: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, 0), 1);

/// A machine, by the last byte of its address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Host(pub(crate) u8);

impl Host {
    /// The machine that runs the driver and the operator's commands. Its clock is accurate.
    pub(crate) const DRIVER: Self = Self(100);

    pub(crate) fn ip(self) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 0, self.0)
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Call {
    /// Completes when the process exits. The reply is its exit status.
    Run(Program),
    /// For the process of a machine that has only one.
    Signal(Host, Signal),
    Set(Host, Setting),
    /// Adds a fault under an id to these links, each in one direction.
    Impair(u64, Vec<(Host, Host)>, Impairment),
    Mend(u64),
    /// Resets all connections of the machine.
    Reset(Host),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Program {
    pub(crate) host: Host,
    pub(crate) path: PathBuf,
    pub(crate) arguments: Vec<String>,
    /// As `NAME=VALUE`.
    pub(crate) variables: Vec<String>,
    /// The file to which stdout and stderr are appended.
    pub(crate) output: PathBuf,
    /// The process may re-exec itself only while one of these files exists.
    pub(crate) restart_reasons: Vec<PathBuf>,
}

impl Program {
    /// Starts it from a simulated process, and waits for it to exit.
    pub(crate) async fn run(self) -> Result<Exit> {
        Call::Run(self).send().await?.context("the kernel did not report the exit status")
    }
}

/// How a process exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Exit {
    Code(i32),
    /// By [`Signal::Kill`].
    Killed,
    /// By the signal with this number, such as SIGSEGV.
    Crashed(i32),
    /// The kernel killed it because it had none of its [`Program::restart_reasons`].
    Restarted,
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exited with code {code}"),
            Self::Killed => f.write_str("was killed"),
            Self::Crashed(signal) => write!(f, "was killed by signal {signal}"),
            Self::Restarted => f.write_str("restarted itself"),
        }
    }
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Signal {
    Kill,
    Terminate,
    Pause,
    Resume,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Setting {
    /// Without power, a machine neither sends nor receives packets. Its processes must be killed separately.
    Power(bool),
    /// The speed of the monotonic clock and the wall clock; 100 is nominal.
    ClockPercent(i64),
    /// Mean fsync latency.
    SyncTime(Duration),
    /// How late a thread can be woken.
    StallMax(Duration),
    /// `None` means unlimited. Writes do not use it up.
    FreeBytes(Option<i64>),
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Impairment {
    Cut,
    Delay(Duration),
    /// The fraction of packets that TCP must retransmit.
    Loss(f64),
    /// Drops packets larger than this many bytes.
    Mtu(usize),
}

impl Call {
    /// Sends the call from a simulated process. Only [`Self::Run`] takes time, and has a reply.
    pub(crate) async fn send(self) -> Result<Option<Exit>> {
        let mut stream = TcpStream::connect(KERNEL).await?;
        stream.write_all(&serde_json::to_vec(&self)?).await?;
        let mut reply = Vec::new();
        stream.read_to_end(&mut reply).await?;
        Ok(serde_json::from_slice(&reply)?)
    }
}
