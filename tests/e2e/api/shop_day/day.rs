//! A day's invoices, and stocks that are too scarce to fill them all.

use std::{collections::BTreeMap, fmt::Write as _};

use anyhow::{Context, Result, bail, ensure};
use rand::{RngExt, SeedableRng, rngs::StdRng};

const HEADER: &str = "invoice,name,quantity,price,account";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Sale,
    /// The id starts with `C`.
    Return,
    /// Any other invoice with negative quantities.
    WriteOff,
    /// New units from a supplier. These are not in the file.
    Delivery,
}

impl Kind {
    /// The type of its orders, and the sign of its effect on a stock's quantity.
    pub(super) fn effect(self) -> (&'static str, i64) {
        match self {
            Self::Sale | Self::WriteOff => ("buy", -1),
            Self::Return | Self::Delivery => ("sell", 1),
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Invoice {
    pub(super) id: String,
    pub(super) kind: Kind,
    pub(super) account: Option<String>,
    /// Stocks and positive quantities. A stock can appear twice.
    pub(super) lines: Vec<(String, i64)>,
    /// The price that was paid for each line.
    pub(super) prices: Vec<f64>,
}

impl Invoice {
    pub(super) fn quantity_of(&self, stock: &str) -> i64 {
        self.lines.iter().filter(|(name, _)| name == stock).map(|(_, quantity)| quantity).sum()
    }

    pub(super) fn total_cents(&self) -> i64 {
        self.lines
            .iter()
            .zip(&self.prices)
            .map(|((_, quantity), price)| quantity * (price * 100.0).round() as i64)
            .sum()
    }

    /// A return does not say which purchase it belongs to, so this invents one. It is twice as large, so that the limit
    /// on returns cannot hide a return that is applied twice.
    pub(super) fn earlier_sale(&self) -> Self {
        let lines = self.lines.iter().map(|(name, quantity)| (name.clone(), 2 * quantity)).collect();
        Self { id: format!("before-{}", self.id), kind: Kind::Sale, lines, ..self.clone() }
    }
}

#[derive(Debug, Default)]
pub(super) struct Stock {
    pub(super) price: f64,
    pub(super) returned: i64,
    pub(super) has_write_off: bool,
    demand: i64,
    /// The largest quantity that a single invoice needs.
    invoice_max: i64,
}

impl Stock {
    /// Enough for the earlier sales and for any single invoice, but otherwise only for four fifths of the demand.
    pub(super) fn listed(&self) -> i64 {
        2 * self.returned + self.invoice_max.max(self.demand * 4 / 5)
    }
}

#[derive(Debug, Default)]
pub(super) struct Day {
    pub(super) invoices: Vec<Invoice>,
    pub(super) stocks: BTreeMap<String, Stock>,
}

impl Day {
    /// Parses CSV without quotes. A stock gets the highest price of its lines.
    pub(super) fn parse(csv: &str) -> Result<Self> {
        let mut day = Self::default();
        let mut rows = csv.lines();
        ensure!(rows.next() == Some(HEADER), "the first line must be '{HEADER}'");
        for row in rows {
            day.add(row).with_context(|| format!("invalid line '{row}'"))?;
        }
        Ok(day)
    }

    fn add(&mut self, row: &str) -> Result<()> {
        let [id, name, quantity, price, account] = row.split(',').collect::<Vec<_>>()[..] else {
            bail!("expected five columns")
        };
        let name = name.to_owned();
        let quantity = quantity.parse::<i64>()?;
        let kind = match quantity {
            0.. => Kind::Sale,
            _ if id.starts_with('C') => Kind::Return,
            _ => Kind::WriteOff,
        };
        let index = self.invoices.iter().rposition(|invoice| invoice.id == id).unwrap_or_else(|| {
            let account = (!account.is_empty()).then(|| account.to_owned());
            self.invoices.push(Invoice { id: id.into(), kind, account, lines: Vec::new(), prices: Vec::new() });
            self.invoices.len() - 1
        });
        let invoice = &mut self.invoices[index];
        ensure!(invoice.kind == kind, "the invoice has both positive and negative quantities");
        ensure!(kind != Kind::WriteOff || invoice.lines.is_empty(), "a write-off must have one line");
        invoice.lines.push((name.clone(), quantity.abs()));
        invoice.prices.push(price.parse()?);

        let stock = self.stocks.entry(name.clone()).or_default();
        stock.price = stock.price.max(price.parse()?).max(0.01);
        stock.has_write_off |= kind == Kind::WriteOff;
        if kind == Kind::Return {
            stock.returned += quantity.abs();
        } else {
            stock.demand += quantity.abs();
            stock.invoice_max = stock.invoice_max.max(invoice.quantity_of(&name));
        }
        Ok(())
    }
}

/// A day as CSV: most invoices have about 15 lines, two have 600, and some stocks are much more popular than others.
pub(super) fn generate() -> Result<String> {
    let mut random = StdRng::seed_from_u64(1);
    let mut csv = format!("{HEADER}\n");
    for number in 0..140 {
        let customer = format!("a{}", random.random_range(0..60));
        let (prefix, sign, lines, account) = match number {
            10 | 120 => ("", 1, 600, ""),
            _ if number % 12 == 5 => ("C", -1, random.random_range(1..5), customer.as_str()),
            _ if number % 12 == 11 => ("", -1, 1, ""),
            _ => ("", 1, random.random_range(1..30), customer.as_str()),
        };
        for _ in 0..lines {
            let rank_max = random.random_range(1..1_500);
            let stock = random.random_range(0..rank_max);
            let quantity = sign * random.random_range(1..25);
            writeln!(csv, "{prefix}{number},P{stock},{quantity},{}.95,{account}", stock % 10 + number % 3)?;
        }
    }
    Ok(csv)
}
