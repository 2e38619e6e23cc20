//! The table of replicas, with one column for each, so that it fits a phone.

use maud::{Markup, html};

use super::text::{grouped, millis, or_dash};
use crate::dashboard::model::{ReplicaState, View};

/// Number of characters shown per digest.
const DIGEST_CHARS_SHOWN: usize = 8;

/// A row of the table: its title, and the function that gives its value for one replica.
type Row = (&'static str, fn(&ReplicaState) -> Option<String>);

const ROWS: [Row; 8] = [
    ("Role", |replica| Some(replica.role())),
    ("Response", |replica| if replica.is_reachable() { Some(millis(replica.round_trip)) } else { None }),
    // These come from the same report as the picture of the logs, so the two agree.
    ("Term", |replica| Some(grouped(replica.current()?.term))),
    ("Last entry", |replica| Some(grouped(replica.current()?.log.last?))),
    ("Commit index", |replica| Some(grouped(replica.current()?.log.committed?.index))),
    ("Applied", |replica| Some(grouped(replica.current()?.log.applied?.index))),
    ("Orders", |replica| Some(grouped(replica.current()?.digest.orders))),
    ("Digest", |replica| Some(replica.digest.as_ref()?.chars().take(DIGEST_CHARS_SHOWN).collect())),
];

/// Renders the table of replicas, below a sentence that says whether their orders agree.
pub(super) fn table(view: &View) -> Markup {
    html! {
        p { (summary(view)) }
        div.scroll {
            table {
                thead { tr {
                    th scope="col" { "Replica" }
                    @for replica in &view.replicas { th.number scope="col" { (replica.id) } }
                } }
                tbody {
                    @for (title, value) in ROWS {
                        tr { th scope="row" { (title) } @for replica in &view.replicas { td.number { (or_dash(value(replica))) } } }
                    }
                }
            }
        }
    }
}

/// Says in one sentence whether the replicas have the same orders, judging by their digests.
fn summary(view: &View) -> String {
    let digests: Vec<&String> = view.replicas.iter().filter_map(|replica| replica.digest.as_ref()).collect();
    let orders = format!("the first {} orders", grouped(view.digest_number));
    match digests.as_slice() {
        [] => "No replica returned a digest of its orders.".into(),
        _ if view.digest_number == 0 => "There is no order yet that all replicas have.".into(),
        [_] => format!("Only one replica returned a digest of {orders}."),
        [first, rest @ ..] if rest.iter().all(|digest| digest == first) => {
            format!("{} of {} replicas agree on {orders}.", digests.len(), view.replicas.len())
        }
        _ => format!("The replicas have different orders among {orders}. See docs/guides/replicas.md."),
    }
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::status::health::Absence;

    use super::*;
    use crate::dashboard::fixtures;

    #[test]
    fn an_unreachable_replica_keeps_its_column() {
        let mut view = fixtures::view();
        fixtures::stop(&mut view.replicas[1], Absence::Down("refused".into()));
        let html = table(&view).into_string();
        let row = |title: &str| html.split_once(title).unwrap().1.split_once("</tr>").unwrap().0.matches("<td").count();
        assert!(html.contains("down") && !html.contains("refused"), "{html}");
        assert_eq!((row(">Role<"), row(">Applied<")), (3, 3));
    }

    #[test]
    fn the_summary_counts_only_replicas_with_a_digest() {
        let mut view = fixtures::view();
        assert_eq!(summary(&view), "3 of 3 replicas agree on the first 38 orders.");
        view.replicas[0].digest = None;
        assert!(summary(&view).starts_with("2 of 3 replicas"));
        view.replicas[1].digest = Some("other".into());
        assert!(summary(&view).starts_with("The replicas have different orders"));
        view.replicas[1].digest = None;
        assert!(summary(&view).starts_with("Only one replica"));
    }
}
