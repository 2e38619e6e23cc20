//! The faults.

use std::{fmt, str::FromStr};

macro_rules! faults {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)+) => {
        /// Something that goes wrong in a cluster.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Fault {
            $($(#[$doc])* $variant,)+
        }

        impl Fault {
            pub const ALL: &[Self] = &[$(Self::$variant,)+];

            /// Name on the command line and in reports.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }
        }
    };
}

faults! {
    /// Kills a process with SIGKILL and restarts it.
    Kill = "kill",
    /// Stops a process with SIGTERM and restarts it.
    Stop = "stop",
    /// Kills all processes at once.
    KillAll = "kill-all",
    /// Stops all processes at once.
    StopAll = "stop-all",
    /// Performs a rolling restart of all processes.
    RollingRestart = "rolling-restart",
    /// Suspends a process with SIGSTOP, often until its leases have expired.
    Freeze = "freeze",
    /// Partitions the network in two. One side has two replicas.
    Halves = "halves",
    /// Isolates the leader from all other processes.
    LeaderAlone = "leader-alone",
    /// Cuts the link between two processes in one direction.
    OneWay = "one-way",
    /// Cuts the link between two replicas. Both still reach the third.
    Bridge = "bridge",
    /// Cuts the link between the leader and the catalog.
    LeaderCatalog = "leader-catalog",
    /// Cuts the link between a frontend and the catalog.
    FrontendCatalog = "frontend-catalog",
    /// Drops all packets that a process sends, receives, or both.
    Silent = "silent",
    /// Delays the packets of a process.
    Distance = "distance",
    /// Limits the bandwidth of a process.
    Narrow = "narrow",
    /// Drops the large packets of a process.
    SmallMtu = "small-mtu",
    /// Drops a process's packets every other second.
    Flapping = "flapping",
    /// Drops some of the packets that a host sends or receives.
    Loss = "loss",
    /// Delays all links of one kind, such as those between the replicas.
    Delay = "delay",
    /// Resets connections.
    Reset = "reset",
    /// Half-closes connections.
    HalfClose = "half-close",
    /// Replays a connection's traffic later.
    Replay = "replay",
    /// Disconnects clients after they have sent a request, and delivers the request later.
    Hold = "hold",
    /// Fills a replica's disk.
    DiskFull = "disk-full",
    /// Makes a replica's fsyncs fail.
    FailingSync = "failing-sync",
    /// Slows down a replica's fsyncs.
    SlowSync = "slow-sync",
    /// Cuts a process's power, so that everything it has not synced is lost.
    PowerLoss = "power-loss",
    /// Cuts the power of all processes at once.
    PowerLossAll = "power-loss-all",
    /// Flips a bit in a file of a stopped replica.
    FlippedBit = "flipped-bit",
    /// Starts a replica with an old copy of its data directory, sometimes from before it was replaced.
    OldDirectory = "old-directory",
    /// Deletes a replica's data directory and replaces the replica.
    Wiped = "wiped",
    /// Adds a fourth replica and removes it again.
    Members = "members",
    /// Shifts the wall clock of a process for a while.
    ClockJump = "clock-jump",
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let named = Self::ALL.iter().find(|fault| fault.name() == name);
        let names = || Self::ALL.iter().map(|fault| fault.name()).collect::<Vec<_>>().join(", ");
        named.copied().ok_or_else(|| format!("unknown fault; expected one of: {}", names()))
    }
}
