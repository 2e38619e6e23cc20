//! Compares the replicas' order counts and digests, and collects their audits.

use std::{collections::BTreeMap, fmt::Display, time::Duration};

use anyhow::{Result, anyhow};
use bazaar_protocol::{
    ReplicaId,
    api::{DigestView, admin::Finding},
};
use futures::future::join_all;
use tokio::time::Instant;

use crate::{
    api::admin::Replica,
    output::{exit::Failure, verdicts::Row},
};

const POLL_PERIOD: Duration = Duration::from_millis(200);

/// The number of orders of each replica, or why it is unknown.
pub type OrderCounts = Vec<(ReplicaId, Result<u64>)>;

/// Asks each replica how many orders it has. A corrupt replica counts as unreachable.
pub async fn order_counts(replicas: &[Replica]) -> OrderCounts {
    let counts = replicas.iter().map(async |replica| {
        let count = match replica.health().await {
            Ok(health) if health.has_unusable_data() => Err(anyhow!("{}; see 'bazaar status'", health.role_name())),
            Ok(health) => Ok(health.orders),
            Err(failure) => Err(failure.into()),
        };
        (replica.id, count)
    });
    join_all(counts).await
}

/// Checks that all processes of a `kind`, such as `replica`, responded. With `allow_unreachable`, one response is enough.
pub fn reachable_row<T>(kind: &str, responses: &[(impl Display, Result<T>)], allow_unreachable: bool) -> Row {
    let name = format!("{kind}s are reachable");
    let missing: Vec<String> = responses
        .iter()
        .filter_map(|(id, response)| response.as_ref().err().map(|reason| format!("{kind} {id} is down ({reason})")))
        .collect();
    let text = format!("{} of {}", responses.len() - missing.len(), responses.len());
    let text = if missing.is_empty() { text } else { format!("{text}; {}", missing.join(", ")) };
    let enough = missing.is_empty() || (allow_unreachable && missing.len() < responses.len());
    if !enough {
        return Row::fail(&name, text);
    }
    let unchecked = (!missing.is_empty()).then(|| format!("{} of {} {kind}s", missing.len(), responses.len()));
    Row { unchecked, ..Row::pass(&name, text) }
}

/// The counts of the replicas that responded.
pub fn known(counts: &OrderCounts) -> impl Iterator<Item = u64> {
    counts.iter().filter_map(|(_, count)| count.as_ref().ok().copied())
}

/// Waits up to `timeout` until all `reachable` replicas have reached the highest of the `counts`, and compares their
/// digests at that order. If some do not get that far, it compares the orders that all of them have.
pub async fn comparison_rows(reachable: &[Replica], counts: &OrderCounts, timeout: Duration) -> Vec<Row> {
    let Some((common, most)) = known(counts).min().zip(known(counts).max()) else { return Vec::new() };
    let same_count = same_count_row(reachable, most, timeout).await;
    vec![digest_row(reachable, if same_count.passed { most } else { common }).await, same_count]
}

/// Checks that all replicas have the same digest, which is a hash over the orders up to `number`.
async fn digest_row(replicas: &[Replica], number: u64) -> Row {
    let digests = join_all(replicas.iter().map(async |replica| (replica.id, replica.digest(number).await)));
    compare_digests(number, &digests.await)
}

/// Compares the replicas' responses to a request for the digest up to order `number`. The check passes if every replica
/// has returned that digest, and all digests are equal.
fn compare_digests(number: u64, digests: &[(ReplicaId, Result<DigestView, Failure>)]) -> Row {
    const NAME: &str = "digests are equal";
    let mut problems = Vec::new();
    let mut found = Vec::new();
    for (id, digest) in digests {
        match digest {
            Ok(view) if view.number != number => {
                problems.push(format!("replica {id} returned a digest up to order {}, not {number}", view.number));
            }
            Ok(view) => found.push((id, &view.digest)),
            Err(failure) => problems.push(format!("cannot read the digest of replica {id}: {failure}")),
        }
    }
    if found.windows(2).any(|pair| pair[0].1 != pair[1].1) {
        let all: Vec<String> = found.iter().map(|(id, digest)| format!("replica {id}: {digest}")).collect();
        problems.push(format!("the digests up to order {number} differ ({})", all.join(", ")));
    }
    let shown = found.first().map_or("none", |(_, digest)| digest.as_str());
    // Matching digests are abbreviated; differing ones are listed in full above.
    Row::of(NAME, &problems, format!("{shown:.8} at order {number}"))
}

/// Checks that every replica reaches at least `most` orders within `timeout`. It does not require equal counts, because
/// the counts are rarely equal while clients trade.
async fn same_count_row(replicas: &[Replica], most: u64, timeout: Duration) -> Row {
    const NAME: &str = "replicas have the same number of orders";
    let deadline = Instant::now() + timeout;
    loop {
        let counts = order_counts(replicas).await;
        if counts.iter().all(|(_, count)| count.as_ref().is_ok_and(|count| *count >= most)) {
            return Row::pass(NAME, most.to_string());
        }
        if Instant::now() >= deadline {
            let text = |count: &Result<u64>| count.as_ref().map_or_else(ToString::to_string, u64::to_string);
            let all: Vec<String> = counts.iter().map(|(id, count)| format!("replica {id}: {}", text(count))).collect();
            return Row::fail(NAME, format!("{}; see 'bazaar status'", all.join(", ")));
        }
        tokio::time::sleep(POLL_PERIOD).await;
    }
}

/// Has each replica verify its baskets, holds, returns and positions. Returns one row for each invariant.
pub async fn audit_rows(replicas: &[Replica]) -> Vec<Row> {
    // `findings` has, for each invariant, the highest number of items that a replica has checked, and the problems that
    // all replicas have found.
    let mut rows = Vec::new();
    let mut findings = BTreeMap::<String, (u64, Vec<String>)>::new();
    for (Replica { id, .. }, audit) in replicas.iter().zip(join_all(replicas.iter().map(Replica::audit)).await) {
        match audit {
            Ok(audit) => {
                for Finding { invariant, checked, problems } in audit {
                    let (most, all) = findings.entry(invariant).or_default();
                    *most = checked.max(*most);
                    all.extend(problems.iter().map(|problem| format!("replica {id}: {problem}")));
                }
            }
            Err(failure) => rows.push(Row::fail("replicas can be audited", format!("replica {id}: {failure}"))),
        }
    }
    rows.extend(findings.iter().map(|(name, (most, problems))| Row::of(name, problems, format!("{most} checked"))));
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(number: u64, digest: &str) -> Result<DigestView, Failure> {
        Ok(DigestView { number, digest: digest.into(), orders: 9 })
    }

    #[test]
    fn a_different_or_missing_digest_fails() {
        let problem = |digests: &[(ReplicaId, Result<DigestView, Failure>)]| {
            let row = compare_digests(7, digests);
            (!row.passed).then_some(row.details)
        };
        assert_eq!(problem(&[(1, view(7, "ab")), (2, view(7, "ab")), (3, view(7, "ab"))]), None);
        assert_eq!(
            problem(&[(1, view(7, "ab")), (2, view(7, "ab")), (3, view(7, "cd"))]).unwrap(),
            "the digests up to order 7 differ (replica 1: ab, replica 2: ab, replica 3: cd)"
        );
        assert_eq!(
            problem(&[(1, view(7, "ab")), (2, view(6, "ab"))]).unwrap(),
            "replica 2 returned a digest up to order 6, not 7"
        );
        assert_eq!(
            problem(&[(1, view(7, "ab")), (2, Err(Failure::Timeout))]).unwrap(),
            format!("cannot read the digest of replica 2: {}", Failure::Timeout)
        );
    }

    #[test]
    fn an_unreachable_replica_fails_unless_it_is_allowed_and_another_responds() {
        let counts = vec![(1, Ok(3)), (2, Err(anyhow!("refused")))];
        assert!(!reachable_row("replica", &counts, false).passed);
        let allowed = reachable_row("replica", &counts, true);
        assert!(allowed.passed);
        assert_eq!(allowed.details, "1 of 2; replica 2 is down (refused)");
        assert!(!reachable_row("replica", &counts[1..], true).passed);
    }
}
