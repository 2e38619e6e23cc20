//! Turns a diagnosis into the sentence that `bazaar status` and the dashboard show.

use super::{
    Absence,
    findings::{Diagnosis, Finding, Process, Verdict},
};

/// Who reads the sentence.
#[derive(Debug, Clone, Copy)]
pub enum Audience {
    Operator,
    /// Anybody who can reach a frontend, and must not learn internal addresses or paths. So the texts quote no error,
    /// which might contain one.
    Public,
}

impl Audience {
    /// Returns one line with the state, the verdict and the findings.
    pub(super) fn summary(self, diagnosis: &Diagnosis<'_>) -> String {
        let findings: Vec<String> = diagnosis.findings.iter().map(|finding| self.finding(finding)).collect();
        let mut parts = Vec::from_iter(headline(diagnosis.verdict, self));
        if !findings.is_empty() {
            parts.push(findings.join(", "));
        }
        format!("{:?}: {}", diagnosis.state(), parts.join("; "))
    }

    /// Describes a finding, and names all its suspects.
    pub(super) fn finding(self, finding: &Finding<'_>) -> String {
        match finding {
            Finding::Absent { id, why } => self.absence(&Process::Replica(*id), why),
            Finding::CatalogAbsent(why) => self.absence(&Process::Catalog, why),
            Finding::OtherCluster { id, own, main } => {
                format!("replica {id} does not vote (its data belongs to cluster {own}, not to {main})")
            }
            Finding::Reported { problem, .. } => self.choose(problem.to_string(), &problem.problem),
            Finding::Disagreement(text) => self.choose((*text).to_owned(), "the machines are configured differently"),
            Finding::NotVoting(replica) => format!("replica {} does not vote ({})", replica.id, replica.role_name()),
            Finding::NotFollowing { replica, leader } => {
                format!("replica {} does not follow replica {leader} ({})", replica.id, replica.role_name())
            }
            Finding::CatchingUp { id, lag } => format!("replica {id} is catching up ({lag} log entries behind)"),
            Finding::NotKeepingUp { id, leader } => format!("replica {id} is not keeping up with replica {leader}"),
            Finding::NoFrontendReaches(id) => format!("no frontend reaches replica {id}"),
            Finding::Election => "an election is in progress".to_owned(),
            Finding::CatalogOutOfSync { leader, reason } => {
                let fact = format!("the catalog is not in sync with replica {leader}");
                self.choose(format!("{fact}: {reason}"), &fact)
            }
            Finding::CatalogSlow { leader, effect } => {
                let fact = format!("the catalog's link with replica {leader} is slow");
                self.choose(format!("{fact}: {effect}"), &fact)
            }
            Finding::Frontend { frontend, problem } => format!("{}: {problem}", self.frontend(&frontend.address)),
            Finding::CatalogLink(id) => format!("the catalog keeps losing contact with replica {id}"),
            Finding::SlowDisk { id, sync_ms } => format!("replica {id}'s disk is slow ({sync_ms} ms per fsync)"),
            Finding::Starved(replica) => format!(
                "replica {} is short of CPU or blocked on I/O (its timers fire {} ms late)",
                replica.id, replica.timer_lag_ms
            ),
            Finding::Far { from, to, round_trip_ms } => {
                format!("{} is {round_trip_ms:.0} ms from {}", self.name(from), self.name(to))
            }
        }
    }

    fn absence(self, process: &Process, why: &Absence) -> String {
        let name = self.name(process);
        let fact = format!("{name} is {}", why.state());
        match why {
            Absence::Down(reason) | Absence::Silent(reason) => self.choose(format!("{fact} ({reason})"), &fact),
            Absence::Denied(reason) => self.choose(format!("{name}: {reason}"), &fact),
            Absence::Paused => fact,
        }
    }

    pub fn name(self, process: &Process) -> String {
        match process {
            Process::Replica(id) => format!("replica {id}"),
            Process::Catalog => "the catalog".to_owned(),
            Process::Frontend(address) => self.frontend(address),
        }
    }

    fn frontend(self, address: &str) -> String {
        self.choose(format!("frontend {address}"), "a frontend")
    }

    fn choose(self, for_operator: String, for_public: &str) -> String {
        match self {
            Self::Operator => for_operator,
            Self::Public => for_public.to_owned(),
        }
    }
}

/// Describes a verdict, or returns `None` if it adds nothing to the findings.
fn headline(verdict: Verdict<'_>, audience: Audience) -> Option<String> {
    Some(match verdict {
        Verdict::Denied => return None,
        Verdict::NotChecked => "no replica has been checked yet".to_owned(),
        Verdict::FrontendTrades { address } => format!("{} accepts trades", audience.frontend(address)),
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
        Verdict::Trading { leader, spare, .. } => {
            let spare = match spare {
                0 => "cannot lose another replica".to_owned(),
                spare => format!("can lose {}", counted(spare as u64, "more replica")),
            };
            format!("replica {} leads term {}; {spare}", leader.id, leader.term)
        }
    })
}

/// Formats a number with a noun that has a regular plural: `1 order`, `2 orders`.
pub fn counted(count: impl Into<u64>, noun: &str) -> String {
    let count = count.into();
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{plural}")
}
