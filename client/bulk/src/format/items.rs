//! How stocks, orders, events, positions and holds look in a list.

use std::ops::Range;

use bazaar_protocol::{
    api::{
        OrderView, StockView,
        baskets::{BasketView, PositionView},
        events::EventView,
    },
    status::health::counted,
    text::abridged,
};
use bazaar_shop::{
    AccountId, Reference, Sellers,
    feed::{EventType, UnitChange},
};

use super::{Item, Json, Record, Table};

/// An event summary lists at most this many stocks. One hold can involve thousands.
const CHANGES_SHOWN_MAX: usize = 3;

impl Item for StockView {
    const NOUN: &str = "stock";
    const FIELD: &str = "stocks";
    const COLUMNS: &[&str] = &["NAME", "PRICE", "QUANTITY", "VOLUME", "VERSION", "HELD", "ON HAND", "RULES"];
    const CSV_HEADER: &str =
        "name,price,quantity,on_hand,held,is_open,sellers,max_quantity,max_per_account,trade_volume,version";

    fn json(&self, json: Json<'_>) {
        json.write(self);
    }

    fn row(&self, table: &mut Table) {
        let rules = std::fmt::from_fn(|f| {
            let mut space = "";
            let mut add = |rule: std::fmt::Arguments<'_>| write!(f, "{}{rule}", std::mem::replace(&mut space, " "));
            if !self.open {
                add(format_args!("closed"))?;
            }
            if self.sellers != Sellers::Anyone {
                add(format_args!("sellers={}", self.sellers))?;
            }
            self.max_per_account.map_or(Ok(()), |max| add(format_args!("max_per_account={max}")))?;
            self.max_quantity.map_or(Ok(()), |max| add(format_args!("max_quantity={max}")))
        });
        table.cell(self.name.as_str()).cell(self.price).cell(self.quantity).cell(self.trade_volume);
        table.cell(self.version).cell(self.held).cell(self.on_hand).cell(rules);
    }

    fn record(&self, record: &mut Record<'_>) {
        record.text(self.name.as_str()).value(self.price).value(self.quantity).value(self.on_hand);
        record.value(self.held).value(self.open).value(self.sellers);
        for maximum in [self.max_quantity, self.max_per_account] {
            // To an import, an empty cell would mean that the maximum stays as it is.
            match maximum {
                Some(maximum) => record.value(maximum),
                None => record.value("none"),
            };
        }
        record.value(self.trade_volume).value(self.version);
    }
}

impl Item for OrderView {
    const NOUN: &str = "order";
    const FIELD: &str = "orders";
    const COLUMNS: &[&str] = &[
        "ORDER",
        "TIME",
        "NAME",
        "TYPE",
        "QUANTITY",
        "PRICE",
        "STOCK VERSION",
        "KEY",
        "ACCOUNT",
        "BASKET",
        "RETURN OF",
        "RETURNED",
        "REFERENCE",
    ];
    /// From `ACCOUNT` to `RETURNED`.
    const OPTIONAL: Range<usize> = 8..12;
    const CSV_HEADER: &str =
        "number,time,name,type,quantity,price,stock_version,key,account,basket,returns,restock,returned,reference";

    fn json(&self, json: Json<'_>) {
        json.write(self);
    }

    fn row(&self, table: &mut Table) {
        table.cell(self.number).cell(self.time).cell(self.name).cell(self.side).cell(self.quantity).cell(self.price);
        table.cell(self.stock_version).cell(&self.key).optional(self.account.as_ref()).optional(self.basket);
        table.optional(self.returns).optional(self.returned.filter(|units| *units > 0));
        table.cell(self.reference.as_ref().map_or("", Reference::as_str));
    }

    fn record(&self, record: &mut Record<'_>) {
        record.value(self.number).value(self.time).text(self.name.as_str()).value(self.side).value(self.quantity);
        record.value(self.price).value(self.stock_version).text(self.key.as_str());
        record.text(self.account.as_ref().map(AccountId::as_str)).optional(self.basket).optional(self.returns);
        record.optional(self.restock).optional(self.returned).text(self.reference.as_ref().map(Reference::as_str));
    }
}

impl Item for EventView {
    const NOUN: &str = "event";
    const FIELD: &str = "events";
    const COLUMNS: &[&str] = &["EVENT", "TIME", "TYPE", "CHANGES", "ORDER", "BASKET", "ACCOUNT", "TOKEN", "REFERENCE"];
    const CSV_HEADER: &str = "number,time,type,name,on_hand,held,price,order,basket,expires,account,token,reference";

    fn json(&self, json: Json<'_>) {
        json.write(self);
    }

    fn row(&self, table: &mut Table) {
        table.cell(self.number).cell(self.time).cell(self.kind.as_str()).cell(summary(self));
        table.optional(self.order.as_ref().map(|order| order.number)).optional(self.basket);
        table.optional(self.account.as_ref()).optional(self.token.as_ref()).optional(self.reference.as_ref());
    }

    /// Adds one record for each changed stock, so that the columns add up to the stocks.
    fn record(&self, record: &mut Record<'_>) {
        let price = self.order.as_ref().map(|order| order.price).or(self.stock.as_ref().map(|stock| stock.price));
        record.each(&self.changes, |record, change| {
            record.value(self.number).value(self.time).text(self.kind.as_str());
            record.text(change.map(|it| it.name.as_str()));
            record.optional(change.map(|it| it.on_hand)).optional(change.map(|it| it.held)).optional(price);
            record.optional(self.order.as_ref().map(|order| order.number)).optional(self.basket).optional(self.expires);
            record.text(self.account.as_ref().map(AccountId::as_str)).text(self.token.as_deref());
            record.text(self.reference.as_ref().map(Reference::as_str));
        });
    }
}

impl Item for PositionView {
    const NOUN: &str = "position";
    const FIELD: &str = "positions";
    const COLUMNS: &[&str] = &["NAME", "QUANTITY", "HELD"];
    const CSV_HEADER: &str = "name,quantity,held";

    fn json(&self, json: Json<'_>) {
        json.write(self);
    }

    fn row(&self, table: &mut Table) {
        table.cell(self.name).cell(self.quantity).cell(self.held);
    }

    fn record(&self, record: &mut Record<'_>) {
        record.text(self.name.as_str()).value(self.quantity).value(self.held);
    }
}

impl Item for BasketView {
    const NOUN: &str = "hold";
    const FIELD: &str = "holds";
    const COLUMNS: &[&str] = &["BASKET", "EXPIRES", "ACCOUNT", "TOTAL", "CONTENT", "REFERENCE"];
    const CSV_HEADER: &str = "id,version,time,expires,name,quantity,price,key,account,reference";

    fn json(&self, json: Json<'_>) {
        json.write(self);
    }

    fn row(&self, table: &mut Table) {
        let content = match &self.lines[..] {
            [line] => format!("{} {}", line.quantity, line.name),
            lines => counted(lines.len() as u64, "line"),
        };
        table.cell(self.id).optional(self.expires).optional(self.account.as_ref()).cell(self.total).cell(content);
        table.optional(self.reference.as_ref());
    }

    /// Adds one record for each line of the hold.
    fn record(&self, record: &mut Record<'_>) {
        record.each(&self.lines, |record, line| {
            record.value(self.id).value(self.version).value(self.time).optional(self.expires);
            record.text(line.map(|it| it.name.as_str()));
            record.optional(line.map(|it| it.quantity)).optional(line.map(|it| it.price)).text(self.key.as_str());
            record.text(self.account.as_ref().map(AccountId::as_str));
            record.text(self.reference.as_ref().map(Reference::as_str));
        });
    }
}

/// Describes an event in one line: its quantity changes, followed by details such as a new price or a hold's deadline.
pub fn summary(event: &EventView) -> String {
    let details = match (&event.stock, &event.order, event.kind) {
        (Some(stock), ..) if stock.removed => " (removed)".into(),
        (Some(stock), ..) => format!(" ({} at {})", if stock.open { "open" } else { "closed" }, stock.price),
        (_, Some(OrderView { returns: Some(number), .. }), _) => format!(" (returns order {number})"),
        (.., EventType::HoldMade | EventType::HoldChanged) => {
            event.expires.map(|time| format!(" (until {time})")).unwrap_or_default()
        }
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
