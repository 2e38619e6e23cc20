//! `GET /stocks`, which the frontend and the catalog both serve.

use std::ops::Bound;

use bazaar_shop::{
    inventory::Stock,
    limits::STOCK_NAME_BYTES_MAX,
    values::{InvalidValue, StockName},
};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::{
    api::{StockList, StockView},
    limits::{PAGE_STOCKS_DEFAULT, PAGE_STOCKS_MAX},
    text::url_encoded,
};

impl StockList {
    /// Builds the list of all stocks that are not removed, without paging.
    pub fn all<'a>(stocks: impl Iterator<Item = &'a Stock>) -> Self {
        Self { data: stocks.filter(|stock| stock.is_listed()).map(StockView::from).collect(), next_after: None }
    }
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct StockPageQuery {
    /// The page starts after this name, or at the first one if this is empty.
    #[param(pattern = "^([A-Za-z0-9._^/$+=:@&-]+( +[A-Za-z0-9._^/$+=:@&-]+)*)?$", max_length = 64)]
    after: Option<String>,
    /// The maximum page size; 100 if only `after` or `prefix` is given.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
    /// Only names that start with this text. Case-sensitive.
    #[param(max_length = 64)]
    prefix: Option<String>,
    /// Lists the removed stocks in place of the listed ones.
    removed: Option<bool>,
}

impl StockPageQuery {
    /// Validates the parameters. Returns `None` if the request has none of them, which asks for all stocks.
    pub fn page(self) -> Result<Option<StockPage>, InvalidValue> {
        if let Self { after: None, limit: None, prefix: None, removed: None } = self {
            return Ok(None);
        }
        let after = self.after.filter(|after| !after.is_empty()).map(|after| StockName::new(&after));
        let after = after.transpose().map_err(|invalid| InvalidValue(format!("after: {invalid}")))?;
        let limit = self.limit.unwrap_or(PAGE_STOCKS_DEFAULT);
        let prefix = self.prefix.unwrap_or_default();
        if !(1..=PAGE_STOCKS_MAX).contains(&limit) {
            return Err(InvalidValue(format!("limit: expected 1 to {PAGE_STOCKS_MAX}, got {limit}")));
        }
        if prefix.chars().count() > STOCK_NAME_BYTES_MAX {
            return Err(InvalidValue(format!("prefix: expected at most {STOCK_NAME_BYTES_MAX} characters")));
        }
        Ok(Some(StockPage { after, limit, prefix, removed: self.removed.unwrap_or_default() }))
    }
}

/// A request for one page of stocks: up to `limit` names that start with `prefix` and sort after `after`.
#[derive(Debug)]
pub struct StockPage {
    pub after: Option<StockName>,
    pub limit: usize,
    pub prefix: String,
    /// Whether the page has the removed stocks, in place of the listed ones.
    pub removed: bool,
}

impl StockPage {
    /// The lower bound of the names in this page, derived from `after` and `prefix`.
    pub fn start(&self) -> Bound<StockName> {
        // `stem` is the prefix as a name, without trailing spaces. The page starts there, unless `after` is later. A
        // prefix that is not a valid name matches either all names (if empty) or none, so it needs no bound.
        let stem = StockName::new(self.prefix.trim_end_matches(' ')).ok();
        match stem.filter(|_| self.after < stem) {
            None => self.after.map_or(Bound::Unbounded, Bound::Excluded),
            // A space sorts before all other characters, so the names that continue with one directly follow the stem.
            Some(stem) if self.prefix.ends_with(' ') => Bound::Excluded(stem),
            Some(stem) => Bound::Included(stem),
        }
    }

    /// Builds the page from `stocks`, which must be in name order and start at [`Self::start`]. It reads one stock past
    /// the limit to detect whether another page follows.
    pub fn select<'a>(&self, stocks: impl Iterator<Item = &'a Stock>) -> StockList {
        let matching = stocks.take_while(|stock| stock.name.as_bytes().starts_with(self.prefix.as_bytes()));
        let mut rest = matching.filter(|stock| stock.is_removed == self.removed);
        let data: Vec<StockView> = rest.by_ref().take(self.limit).map(StockView::from).collect();
        // If another stock follows, the next page starts after the last name of this one.
        StockList { next_after: Some(rest.next().and(data.last()).map(|last| last.name)), data }
    }

    /// The path and the query that request this page.
    pub fn path(&self) -> String {
        let after = url_encoded(self.after.as_ref().map_or("", StockName::as_str));
        let removed = if self.removed { "&removed=true" } else { "" };
        format!("/stocks?after={after}&limit={}&prefix={}{removed}", self.limit, url_encoded(&self.prefix))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bazaar_shop::{Cents, codec, limits::*};
    use proptest::{collection::btree_map, prelude::*};

    use super::*;
    use crate::limits::INTERNAL_BODY_BYTES_MAX;

    #[test]
    fn the_largest_inventory_fits_an_internal_message() {
        let name = "N".repeat(STOCK_NAME_BYTES_MAX).parse().unwrap();
        let max = STOCK_QUANTITY_MAX;
        let plain = Stock::new(name, Cents::new(PRICE_CENTS_MAX).unwrap(), max);
        let stock = Stock {
            trade_volume: max,
            version: u64::MAX,
            held: max,
            max_quantity: Some(max),
            max_per_account: Some(max),
            ..plain
        };
        assert!(codec::encode(&stock).len() * STOCKS_MAX < INTERNAL_BODY_BYTES_MAX);
    }

    #[test]
    fn a_limit_outside_its_range_is_rejected_and_not_changed() {
        let limit_of = |limit| {
            let page = StockPageQuery { removed: None, after: None, limit, prefix: Some("A".into()) }.page();
            page.map(|page| page.unwrap().limit).map_err(|error| error.to_string())
        };
        assert_eq!(
            [None, Some(1), Some(PAGE_STOCKS_MAX)].map(limit_of),
            [PAGE_STOCKS_DEFAULT, 1, PAGE_STOCKS_MAX].map(Ok)
        );
        for limit in [0, PAGE_STOCKS_MAX + 1] {
            assert_eq!(limit_of(Some(limit)), Err(format!("limit: expected 1 to {PAGE_STOCKS_MAX}, got {limit}")));
        }
    }

    proptest! {
        #[test]
        fn pages_contain_exactly_the_listed_stocks_with_the_prefix(
            names in btree_map("[A ./]{1,4}", any::<bool>(), 0..200), prefix in "[A ./#]{0,3}", limit in 1..4_usize,
        ) {
            let stock = |(name, is_removed): (String, bool)| {
                let name = StockName::new(&name).ok()?;
                Some((name, Stock { is_removed, ..Stock::new(name, Cents::new(1).unwrap(), 1) }))
            };
            let stocks: BTreeMap<_, _> = names.into_iter().filter_map(stock).collect();
            let expected = StockList::all(stocks.values().filter(|stock| stock.name.as_str().starts_with(&prefix)));
            let mut page = StockPage { after: None, limit, prefix, removed: false };
            let mut found = Vec::new();
            for _ in 0..expected.data.len().div_ceil(limit).max(1) {
                let list = page.select(stocks.range((page.start(), Bound::Unbounded)).map(|(_, stock)| stock));
                found.extend(list.data);
                page.after = list.next_after.unwrap();
            }
            prop_assert_eq!((found, page.after), (expected.data, None));
        }
    }
}
