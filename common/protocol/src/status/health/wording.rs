//! Turns a diagnosis into the sentence that `bazaar status` and the dashboard show.

use std::{fmt, time::Duration};

use super::{
    Absence,
    findings::{Diagnosis, Finding, Process, Verdict},
};

/// Returns one line with the state, the verdict and the findings.
pub(super) fn summary(diagnosis: &Diagnosis<'_>) -> String {
    let findings: Vec<String> = diagnosis.findings.iter().map(ToString::to_string).collect();
    let mut parts = Vec::from_iter(headline(diagnosis.verdict));
    if !findings.is_empty() {
        parts.push(findings.join(", "));
    }
    format!("{:?}: {}", diagnosis.state(), parts.join("; "))
}

/// Describes a verdict, or returns `None` if it adds nothing to the findings.
fn headline(verdict: Verdict<'_>) -> Option<String> {
    Some(match verdict {
        Verdict::Denied => return None,
        Verdict::NotChecked => "no replica has been checked yet".to_owned(),
        Verdict::FrontendTrades { address } => format!("frontend {address} accepts trades"),
        Verdict::LostCluster { expected } => {
            format!("cluster {expected} has run here, but no running replica has its data")
        }
        Verdict::NotBootstrapped => "no cluster yet: the data directories of all replicas are empty".to_owned(),
        Verdict::NoQuorum { reachable, members, quorum } => {
            format!("no quorum: {reachable} of {} reachable, need {quorum}", counted(members as u64, "replica"))
        }
        Verdict::NoLeader { reachable, .. } => {
            format!("no leader: {} reachable", counted(reachable as u64, "voting replica"))
        }
        Verdict::Stalled { leader } => {
            format!("replica {} leads term {}, but no quorum stores new trades", leader.id, leader.term)
        }
        Verdict::LeaderNotReady { leader } => {
            format!("replica {} leads term {} but does not accept trades yet", leader.id, leader.term)
        }
        Verdict::NoSpace { leader } => {
            format!("replica {} leads, but too few replicas have free disk space", leader.id)
        }
        Verdict::NoFrontend { leader } => format!("replica {} leads, but no frontend accepts trades", leader.id),
        Verdict::Trading { leader, leads_for, spare } => {
            let since = leads_for.map(|duration| format!(" for {}", format_duration(duration))).unwrap_or_default();
            let spare = match spare {
                0 => "cannot lose another replica".to_owned(),
                spare => format!("can lose {}", counted(spare as u64, "more replica")),
            };
            format!("replica {} leads term {}{since}; {spare}", leader.id, leader.term)
        }
    })
}

impl fmt::Display for Finding<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Absent { id, why } => match why {
                Absence::Down(reason) | Absence::Silent(reason) => {
                    write!(f, "replica {id} is {} ({reason})", why.state())
                }
                Absence::Paused => write!(f, "replica {id} is paused"),
                Absence::Denied(reason) => write!(f, "replica {id}: {reason}"),
            },
            Self::OtherCluster { id, own, main } => {
                write!(f, "replica {id} is down (its data belongs to cluster {own}, not to {main})")
            }
            Self::Reported(problem) => f.write_str(problem),
            Self::NotVoting(replica) => write!(f, "replica {} does not vote ({})", replica.id, replica.role_name()),
            Self::NotFollowing { replica, leader } => {
                write!(f, "replica {} does not follow replica {leader} ({})", replica.id, replica.role_name())
            }
            Self::CatchingUp { id, lag } => write!(f, "replica {id} is catching up ({lag} log entries behind)"),
            Self::NotKeepingUp { id, leader } => write!(f, "replica {id} is not keeping up with replica {leader}"),
            Self::NoFrontendReaches(id) => write!(f, "no frontend reaches replica {id}"),
            Self::Election => f.write_str("an election is in progress"),
            Self::Catalog(reason) => write!(f, "catalog: {reason}"),
            Self::Frontend { address, problem } => write!(f, "frontend {address}: {problem}"),
            Self::CatalogLink(id) => write!(f, "the catalog keeps losing contact with replica {id}"),
            Self::SlowDisk { id, sync_ms } => write!(f, "replica {id}'s disk is slow ({sync_ms} ms per fsync)"),
            Self::Far { from, to, round_trip_ms } => write!(f, "{from} is {round_trip_ms:.0} ms from {to}"),
        }
    }
}

impl fmt::Display for Process<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replica(id) => write!(f, "replica {id}"),
            Self::Catalog => f.write_str("the catalog"),
            Self::Frontend(address) => write!(f, "frontend {address}"),
        }
    }
}

/// Formats a number with a noun that has a regular plural: `1 order`, `2 orders`.
pub fn counted(count: impl Into<u64>, noun: &str) -> String {
    let count = count.into();
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{plural}")
}

/// Formats a duration in its two largest units: `12 s`, `3 m 12 s`, `2 h 3 m`, `4 d 2 h`.
pub(super) fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let minutes = seconds / 60;
    let hours = seconds / 3_600;
    let days = seconds / 86_400;
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds} s"),
        (0, 0, _) => format!("{minutes} m {} s", seconds % 60),
        (0, _, _) => format!("{hours} h {} m", minutes % 60),
        (_, _, _) => format!("{days} d {} h", hours % 24),
    }
}
