//! The sentences for faults, next steps and warnings. The text output and the JSON output use the same sentences.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use bazaar_protocol::{
    api::LOST_CLUSTER_HINT,
    status::health::{ReplicaReport, healths},
};
use serde::{Serialize, Serializer};

use super::diagnosis::{Fault, Step};
use crate::{
    local_cluster::{Verb, command_line},
    output::hint,
};

impl fmt::Display for Fault {
    /// Writes the sentence that describes this fault to the operator.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OlderBinary(id) => write!(f, "replica {id} runs an older release than the others; upgrade it"),
            Self::Reported(problem) => f.write_str(problem),
            Self::Repaired(id) => write!(
                f,
                "replica {id} was repaired; check its disk, then delete the corrupt-N subdirectories of its data directory"
            ),
            Self::NotReady(id, failure) => write!(f, "replica {id} is not ready: {failure}"),
        }
    }
}

impl fmt::Display for Step {
    /// Writes the sentence that tells the operator how to take this step.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Init => {
                let init = hint::command("init");
                write!(f, "check that their disks are mounted; if the cluster is new, create it with: {init}")
            }
            Self::FindLostCluster => f.write_str(LOST_CLUSTER_HINT),
            Self::FixCredentials => f.write_str(
                "use the operator's configuration (--config) as a user who can read its key, or set --ca, \
                 --certificate and --certificate-key; if only some processes refuse, check their clocks and \
                 certificates",
            ),
            Self::Start(names) => {
                let names: Vec<String> = names.iter().map(ToString::to_string).collect();
                write!(f, "start {}, for example {}", names.join(", "), hint::control(hint::command("cluster start")))
            }
            Self::Restart(name) => {
                let restart = hint::control(command_line(Verb::Restart, *name));
                write!(f, "check the network to {name}, or restart it {restart}")
            }
            Self::Resume(name) => write!(f, "{name} is paused; resume it with: {}", command_line(Verb::Resume, *name)),
            Self::Heal(name) => write!(f, "reconnect {name} with: {}", command_line(Verb::Heal, *name)),
            Self::Replace(id) => {
                let replace = hint::command(format!("members replace {id}"));
                write!(f, "if replica-{id} has lost its data, run: {replace}")
            }
            Self::Add(id) => {
                write!(f, "to give replica-{id} a vote, run: {}", hint::command(format!("members add {id}")))
            }
            Self::ChooseCluster(name) => write!(
                f,
                "{name} and another replica have the data of different clusters; find out which is the current one, \
                 and start all with its directories"
            ),
            Self::FinishRestore => {
                write!(f, "a restore is not finished; run the same {} command again", hint::quoted("restore"))
            }
            Self::FinishOrAbandon(id, cluster) => {
                write!(f, "{}, or abandon it with: {}", Self::FinishRestore, hint::replace_old(*id, cluster))
            }
            Self::ReplaceOld(id, cluster) => {
                write!(f, "replica-{id} missed the restore; replace it with: {}", hint::replace_old(*id, cluster))
            }
            Self::Recover => {
                let help = hint::help("recover");
                write!(f, "too many replicas have no usable data; check that their disks are mounted, or see: {help}")
            }
            Self::MakeSpace => f.write_str("free up disk space; trades then resume automatically"),
            Self::CheckReplicas => f.write_str("check the network between the replicas, and their disks"),
            Self::AwaitLeader => write!(f, "if no leader is ready in a few seconds, {}", Self::CheckReplicas),
            Self::Transfer(id) => {
                let transfer = hint::command(format!("members transfer {id}"));
                write!(f, "the leader's host or network may be the cause; if this persists, run: {transfer}")
            }
            Self::CheckFrontend(address) => write!(f, "check frontend {address} and its network"),
            Self::NameAnotherFrontend => f.write_str("or specify another frontend with --url"),
        }
    }
}

impl Serialize for Fault {
    /// Serializes the fault as the same sentence that the text output shows.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl Serialize for Step {
    /// Serializes the step as the same sentence that the text output shows.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Returns one line for each distinct warning, prefixed with the processes that report it. Every replica
/// forwards the warnings of the frontends and the catalog, so the reports contain duplicates.
pub(super) fn warnings(reports: &[ReplicaReport]) -> Vec<String> {
    let own = BTreeMap::from([("this command".to_owned(), bazaar_runtime::telemetry::warnings::all())]);
    let heard = healths(reports).flat_map(|health| &health.warnings);
    let mut processes: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (process, texts) in heard.chain(&own) {
        for text in texts {
            processes.entry(text).or_default().insert(process);
        }
    }
    processes.into_iter().map(|(text, names)| format!("{}: {text}", Vec::from_iter(names).join(", "))).collect()
}
