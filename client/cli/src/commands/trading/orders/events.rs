//! `bazaar orders --events`: lists all changes to the shop, including holds and stock changes.

use anyhow::Result;
use bazaar_bulk::format::summary;
use bazaar_protocol::{ClusterId, api::events::EventView};
use bazaar_shop::{AccountId, StockName};
use serde_json::json;
use stock_bazaar::{Bazaar, Error, Feed, Pages, Start, types::EventFilter};

use super::{OrdersArgs, continue_after, follow::Followed};
use crate::{
    commands::trading::paged::{self, Ending},
    context::Context,
};

/// Prints the events that match `args`, up to the limit if there is one. All requests go to this `cluster`.
pub(super) async fn list(context: &Context, args: &OrdersArgs, cluster: Option<&ClusterId>) -> Result<()> {
    let after = args.after.as_ref().map_or(0, |after| after.number);
    let ending = Ending {
        if_empty: "no events",
        fields: &|next_after| json!({"next_after": next_after, "cluster_id": cluster}),
        advice: &|number| continue_after(number, cluster),
    };
    paged::print(context, EventView::pages(&context.frontend.of_cluster(cluster), args, after), args.limit, ending)
        .await
}

impl Followed for EventView {
    async fn feed(bazaar: &Bazaar, start: Start, account: Option<&AccountId>) -> Result<Feed<Self>, Error> {
        bazaar.stream_events(start, account).await
    }

    fn pages(bazaar: &Bazaar, args: &OrdersArgs, after: u64) -> Pages<Self, u64> {
        let account = args.account.clone();
        bazaar.list_events(&EventFilter { name: args.stock, account, after: Some(after), since: args.since })
    }

    fn number(&self) -> u64 {
        self.number
    }

    fn concerns(&self, stock: StockName) -> bool {
        self.changes.iter().any(|change| change.name == stock)
    }

    fn line(&self) -> String {
        let basket = self.basket.map_or_else(String::new, |id| format!("  basket {id}"));
        format!("{:>9}  {}  {:<14}  {}{basket}", self.number, self.time, self.kind.as_str(), summary(self))
    }
}
