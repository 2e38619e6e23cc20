//! Recognizes the rows of a report that add up other rows.
//!
//! Neither the label nor the numbers are proof: a shop may sell "Total Recall", and 2 + 3 happens to be 5. A row is a
//! total if both say so. If only one does, and the row is where a total would be, the user must decide.

use std::{collections::HashSet, sync::LazyLock};

use super::entry::Entry;
use crate::input::numbers;

/// Completes a sentence about a row with [`Verdict::Doubtful`].
pub(super) const DOUBT: &str = "looks like a totals row, so delete it";

/// What reports call such a row, in lower case and without spaces or punctuation.
const LABELS: &str = "total totals subtotal subtotals grandtotal sum summary average mean \
    summe gesamt gesamtsumme insgesamt zwischensumme endsumme ergebnis gesamtergebnis mittelwert \
    totaux totalgénéral totalgeneral soustotal somme moyenne totale totali totalecomplessivo subtotale somma \
    totales suma totais totalgeral soma totaal subtotaal eindtotaal totalt totalsumma summa ialt yhteensä \
    razem ogółem celkem součet spolu összesen ukupno skupaj kokku toplam geneltoplam jumlah σύνολο \
    итого всего итог разом всього 合計 合计 总计 總計 総計 小計 小计 합계 총계";

/// Without a label, the last quantity alone must be the sum of this many rows. With fewer, that is often chance.
const UNLABELLED_ROWS_MIN: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Goods,
    /// It may be a total, so it must not become a new stock.
    Doubtful,
    Total,
}

/// What the text of a row says.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Label {
    /// Its name is a word such as "Total".
    Exact,
    /// Its name has such a word among others, or is missing, or another column has the word.
    Partial,
    None,
}

/// The numbers of one row, or the sums of several. A missing or invalid number counts as 0.
#[derive(Clone, Copy, Default)]
struct Sums {
    quantity: u128,
    price: u128,
    /// The price times the quantity.
    value: u128,
    /// How many rows have contributed a quantity, and how many a price.
    quantities: usize,
    prices: usize,
}

impl Sums {
    fn of(entry: &Entry) -> Self {
        let quantity = entry.value("quantity").and_then(|text| numbers::units(text).ok()).map_or(0, u128::from);
        let price = entry.value("price").and_then(|text| numbers::price(text).ok());
        let price = price.map_or(0, |price| u128::from(price.get()));
        Self { quantity, price, value: price * quantity, quantities: (quantity > 0).into(), prices: (price > 0).into() }
    }

    fn plus(self, other: Self) -> Self {
        Self {
            quantity: self.quantity + other.quantity,
            price: self.price + other.price,
            value: self.value + other.value,
            quantities: self.quantities + other.quantities,
            prices: self.prices + other.prices,
        }
    }

    /// How many of these rows add up to `row`, or 0 if they do not. Prices decide only if there are no quantities.
    fn rows_in(self, row: Self) -> usize {
        match row.quantity {
            0 if self.quantity == 0 && self.price == row.price => self.prices,
            quantity if quantity == self.quantity => self.quantities,
            _ => 0,
        }
    }

    /// Whether the price of `row` is the sum of these prices, or of these values.
    fn has_price_of(self, row: Self) -> bool {
        row.price > 0 && [self.price, self.value].contains(&row.price)
    }
}

/// Judges each of the `entries`.
pub(super) fn verdicts(entries: &[Entry]) -> Vec<Verdict> {
    let labels: Vec<Label> = entries.iter().map(label).collect();
    // A report can end with several such rows, such as "Total" and "Average".
    let footer = labels.iter().rposition(|label| *label != Label::Exact).map_or(entries.len(), |last| last + 1);
    // A word in another column may be a brand.
    let labelled =
        entries.iter().zip(&labels).filter(|(it, label)| **label != Label::None && !it.is_marked_total).count();
    // The sums of the goods above the current row: all of them, and those since the last total.
    let mut all = Sums::default();
    let mut group = Sums::default();
    let mut has_totals = false;
    let mut verdicts = Vec::with_capacity(entries.len());
    for (index, (entry, label)) in entries.iter().zip(&labels).enumerate() {
        let row = Sums::of(entry);
        let mut above = if group.rows_in(row) > 0 { group } else { all };
        if index == 0 && *label != Label::None {
            // Some reports have their total at the top.
            let below = entries.iter().zip(&labels).skip(1).filter(|(_, label)| **label != Label::Exact);
            above = below.fold(Sums::default(), |sums, (entry, _)| sums.plus(Sums::of(entry)));
        }
        let rows = above.rows_in(row);
        let is_last = index + 1 == entries.len();
        let has_price_of_total = row.price == 0 || above.has_price_of(row);
        let verdict = match label {
            Label::Exact if rows > 1 || (rows == 1 && (index >= footer || has_totals)) => Verdict::Total,
            Label::Exact if rows == 1 || index >= footer || has_totals => Verdict::Doubtful,
            Label::Partial if rows > 1 && has_price_of_total => Verdict::Total,
            Label::Partial if rows > 1 || (rows == 1 && has_totals) => Verdict::Doubtful,
            // The subtotal of one row repeats its numbers, but so may the next film of a list. A subtotal is never alone.
            Label::Partial if rows == 1 && has_price_of_total && (labelled > 1 || row.price == 0) => Verdict::Doubtful,
            Label::None if is_unlabelled_total(entries, above, row, is_last) => Verdict::Doubtful,
            _ => Verdict::Goods,
        };
        if verdict == Verdict::Goods {
            (all, group) = (all.plus(row), group.plus(row));
        } else {
            (group, has_totals) = (Sums::default(), true);
        }
        verdicts.push(verdict);
    }
    verdicts
}

/// Whether the numbers of a `row` are enough to suspect a total whose label we do not know.
fn is_unlabelled_total(entries: &[Entry], above: Sums, row: Sums, is_last: bool) -> bool {
    match above.rows_in(row) {
        0 | 1 => false,
        // Two rows add up to the third in series such as 1, 1, 2 and 10, 20, 30.
        2 if [2, 3].map(|factor| factor * Sums::of(&entries[0]).quantity).contains(&row.quantity) => false,
        _ if is_last && row.price == 0 && above.price > 0 => true,
        rows => (is_last && rows >= UNLABELLED_ROWS_MIN) || (row.quantity > 0 && above.has_price_of(row)),
    }
}

fn label(entry: &Entry) -> Label {
    match entry.value("name") {
        Some(name) if is_label(name) => Label::Exact,
        None if entry.is_marked_total => Label::Exact,
        Some(name) if !entry.is_marked_total && !name.split(|c: char| !c.is_alphanumeric()).any(is_label) => {
            Label::None
        }
        _ => Label::Partial,
    }
}

/// Whether the text is one of the [`LABELS`], such as `Grand Total:`.
pub(super) fn is_label(text: &str) -> bool {
    static WORDS: LazyLock<HashSet<&str>> = LazyLock::new(|| LABELS.split_whitespace().collect());
    !text.bytes().any(|byte| byte.is_ascii_digit())
        && WORDS.contains(&*text.chars().filter(|c| c.is_alphabetic()).flat_map(char::to_lowercase).collect::<String>())
}
