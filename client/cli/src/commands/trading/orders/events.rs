//! `bazaar orders --events`: lists all changes to the shop, including holds and stock changes.

use anyhow::Result;
use bazaar_protocol::{
    ClusterId,
    api::{OrderView, events::EventView},
};
use bazaar_shop::feed::{EventType, UnitChange};
use serde::Serialize;
use stock_bazaar::{Bazaar, types::EventFilter};

use super::OrdersArgs;
use crate::{
    api::frontend::explained,
    context::Context,
    output::{Report, abridged, or_dash, table},
};

/// An event summary lists at most this many stocks. One hold can involve thousands.
const CHANGES_SHOWN_MAX: usize = 3;

/// A list without a limit is printed in reports of this many events, so that it need not fit into memory.
const REPORT_EVENTS_MAX: u64 = 100_000;

/// The report of `bazaar orders --events`.
#[derive(Serialize)]
struct EventsReport {
    events: Vec<EventView>,
    /// The `--after` value for the next page, or `None` if the command prints the whole list.
    next_after: Option<u64>,
    cluster_id: Option<ClusterId>,
}

/// Reads the events that match `args`, up to the limit if there is one, and prints them.
pub(super) async fn list(
    context: &Context,
    frontend: &Bazaar,
    args: &OrdersArgs,
    cluster_id: Option<ClusterId>,
) -> Result<()> {
    let limit = args.limit.unwrap_or(REPORT_EVENTS_MAX) as usize;
    let after = args.after.as_ref().map(|after| after.number);
    let mut pages = frontend.list_events(&EventFilter {
        name: args.stock,
        account: args.account.clone(),
        after,
        since: args.since,
    });
    loop {
        let events = context.wait_for(pages.take(limit)).await;
        let events = events.map_err(|failure| explained(&context.frontend, &failure))?;
        let next_after = pages.cursor().filter(|_| args.limit.is_some());
        context.printer.print(&EventsReport { events, next_after, cluster_id: cluster_id.clone() });
        if args.limit.is_some() || pages.cursor().is_none() {
            return Ok(());
        }
    }
}

impl Report for EventsReport {
    fn to_text(&self, colour: bool) -> String {
        if self.events.is_empty() {
            return "no events".into();
        }
        let header = ["EVENT", "TIME", "TYPE", "CHANGES", "ORDER", "BASKET", "ACCOUNT", "TOKEN", "REFERENCE"];
        let mut rows = table(&header, colour);
        for event in &self.events {
            rows.add_row([
                event.number.to_string(),
                event.time.to_string(),
                event.kind.as_str().into(),
                summary(event),
                or_dash(event.order.as_ref().map(|order| order.number)),
                or_dash(event.basket),
                or_dash(event.account.as_ref()),
                or_dash(event.token.as_ref()),
                or_dash(event.reference.as_ref()),
            ]);
        }
        rows.trim_fmt() + &self.next_after.map_or_else(String::new, |after| format!("\ncontinue with --after {after}"))
    }
}

/// Formats an event as one line of `bazaar orders --events --follow`.
pub(super) fn line(event: &EventView) -> String {
    let basket = event.basket.map_or_else(String::new, |id| format!("  basket {id}"));
    format!("{:>9}  {}  {:<14}  {}{basket}", event.number, event.time, event.kind.as_str(), summary(event))
}

/// Describes an event in one line: its quantity changes, followed by details such as a new price or a hold's deadline.
fn summary(event: &EventView) -> String {
    let details = match (&event.stock, &event.order, event.kind) {
        (Some(stock), ..) if stock.removed => " (removed)".into(),
        (Some(stock), ..) => format!(" ({} at {})", if stock.open { "open" } else { "closed" }, stock.price),
        (_, Some(OrderView { returns: Some(number), .. }), _) => format!(" (returns order {number})"),
        (.., EventType::HoldMade | EventType::HoldChanged) => format!(" (until {})", or_dash(event.expires)),
        _ => String::new(),
    };
    changes_text(&event.changes) + &details
}

/// Describes quantity changes, for example as `lamp on hand -2, mug held +1`.
fn changes_text(changes: &[UnitChange]) -> String {
    let amount = |what, units: i64| if units == 0 { String::new() } else { format!(" {what} {units:+}") };
    let text = |change: &UnitChange| {
        format!("{}{}{}", change.name, amount("on hand", change.on_hand), amount("held", change.held))
    };
    abridged(changes.iter().map(text), CHANGES_SHOWN_MAX, ", ")
}
