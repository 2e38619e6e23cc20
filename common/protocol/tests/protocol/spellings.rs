//! A list of stocks, written in any of the accepted spellings, reads back the same.

use bazaar_protocol::config::stocks_file::{Purpose, import_stocks};
use bazaar_shop::{
    limits::{PRICE_CENTS_MAX, STOCK_QUANTITY_MAX},
    operation::ListingChange,
};
use proptest::{
    collection::btree_map,
    prelude::*,
    sample::select,
    test_runner::{Config, RngSeed},
};

/// How a file writes its numbers.
#[derive(Debug, Clone)]
struct Locale {
    decimal: char,
    group: &'static str,
    /// Zeros after the last significant decimal.
    padding: usize,
    currency: (&'static str, &'static str),
}

impl Locale {
    fn number(&self, whole: u64, decimals: &str) -> String {
        let digits = whole.to_string();
        let groups: Vec<&str> =
            digits.as_bytes().rchunks(3).rev().map(|group| str::from_utf8(group).unwrap()).collect();
        let mut decimals = decimals.trim_end_matches('0').to_owned() + &"0".repeat(self.padding);
        // One point or comma before three digits would be ambiguous.
        if decimals.len() == 3 || (decimals.is_empty() && groups.len() == 2 && [".", ","].contains(&self.group)) {
            decimals.push('0');
        }
        let mark = if decimals.is_empty() { String::new() } else { self.decimal.to_string() };
        format!("{}{mark}{decimals}", groups.join(self.group))
    }

    fn price(&self, cents: u64) -> String {
        let (before, after) = self.currency;
        format!("{before}{}{after}", self.number(cents / 100, &format!("{:02}", cents % 100)))
    }
}

fn locale() -> impl Strategy<Value = Locale> {
    let marks = vec![('.', ""), (',', ""), ('.', ","), (',', "."), (',', " "), (',', "\u{a0}"), ('.', "'")];
    (select(marks), 0..5_usize, select(vec![("", ""), ("$", ""), ("", " €")]))
        .prop_map(|((decimal, group), padding, currency)| Locale { decimal, group, padding, currency })
}

/// Small and large numbers alike.
fn amount(max: u64) -> impl Strategy<Value = u64> {
    (0..=max, 0..16_u32).prop_map(|(amount, digits)| amount / 10_u64.pow(digits))
}

proptest! {
    #![proptest_config(Config { cases: 2_000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn stocks_read_back_the_same_in_every_accepted_spelling(
        stocks in btree_map(
            "[A-Z0-9]([a-z0-9 ./=+-]{0,8}[A-Z0-9])?".prop_filter("a valid name", |name| !name.contains("../")),
            // A note of several lines with a whole row's delimiters on each would be ambiguous.
            (amount(PRICE_CENTS_MAX), amount(STOCK_QUANTITY_MAX / 10), "[a-zü \",;|\t]{0,12}|[a-z \"\n]{0,8}[,;|\t][a-z\n]{0,4}"),
            1..8,
        ),
        locale in locale(),
        // No delimiter means TOML.
        delimiter in select(vec![",", ";", "\t", "|", ""]),
        line_end in select(vec!["\n", "\r\n", "\r"]),
        above in select(vec!["", "# a comment\n", "Stock on 31 March\n\n", "Shop,Version=1\nItems: 7\n"]),
        order in Just([0, 1, 2, 3]).prop_shuffle(),
        (quotes_all, capitals, has_total, has_last_line_end) in any::<(bool, bool, bool, bool)>(),
    ) {
        let cells = |name: &str, cents, quantity, note: &str| {
            [name.to_owned(), locale.price(cents), locale.number(quantity, ""), note.to_owned()]
        };
        let mut rows: Vec<_> = stocks.iter().map(|(name, (cents, quantity, note))| cells(name, *cents, *quantity, note)).collect();
        let sum = stocks.values().map(|(_, quantity, _)| quantity).sum();
        rows.extend((has_total && sum > 0).then(|| cells("Total", 0, sum, "")));
        let mut file = if delimiter.is_empty() {
            let table = |[name, price, quantity, _]: &[String; 4]| {
                format!("[[stock]]\nname = \"{name}\"\nprice = \"{price}\"\nquantity = \"{quantity}\"\n")
            };
            rows.iter().map(table).collect::<String>().replace('\n', if line_end == "\n" { "\n" } else { "\r\n" })
        } else {
            let header = if capitals { ["NAME", "Price ", "Quantity", "Note"] } else { ["name", "price", "quantity", "note"] };
            rows.insert(0, header.map(String::from));
            let written = |cell: &String| {
                let needs_quotes = quotes_all || cell.contains(delimiter) || cell.contains(['"', '\n']);
                if needs_quotes { format!("\"{}\"", cell.replace('"', "\"\"")) } else { cell.clone() }
            };
            let lines = rows.iter().map(|row| order.map(|column| written(&row[column])).join(delimiter) + "\n");
            (above.to_owned() + &lines.collect::<String>()).replace('\n', line_end)
        };
        if !has_last_line_end {
            file.truncate(file.trim_end_matches(['\r', '\n']).len());
        }

        let import = import_stocks(&file, &[], Purpose::Add).map_err(|error| TestCaseError::fail(format!("{file:?}: {error}")))?;
        let read = import.stocks.iter().map(|row| match row.to_list() {
            Some(ListingChange::List { price, quantity, .. }) => (row.name.as_str(), price.get(), quantity),
            other => panic!("{other:?}"),
        });
        let expected = stocks.iter().map(|(name, (cents, quantity, _))| (name.as_str(), *cents, *quantity));
        prop_assert_eq!(read.collect::<Vec<_>>(), expected.collect::<Vec<_>>(), "{:?}", file);
    }
}
