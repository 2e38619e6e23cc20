//! The trade rule and the value types.

use bazaar_shop::{
    Cents, IdempotencyKey, Listing, ListingChange, Quantity, Reference, Rejection, Side, Stock, StockName, Timestamp,
    Trade, codec,
    inventory::{decide, decide_listing},
    limits::{STOCK_QUANTITY_MAX, STOCKS_MAX, TRADE_QUANTITY_MAX},
};
use proptest::prelude::*;

pub(crate) fn stock(quantity: u64, max_quantity: Option<u64>) -> Stock {
    let name = StockName::new("S").unwrap();
    let price = Cents::new(1_599).unwrap();
    Stock {
        name,
        price,
        on_hand: quantity,
        trade_volume: 0,
        version: 1,
        max_quantity,
        is_removed: false,
        is_open: true,
        counted_version: 1,
        held: 0,
        sellers: bazaar_shop::Sellers::Anyone,
        max_per_account: None,
    }
}

pub(crate) fn trade(side: Side, quantity: u64) -> Trade {
    let quantity = Quantity::new(quantity).unwrap();
    Trade::new(IdempotencyKey::new("k").unwrap(), StockName::new("S").unwrap(), side, quantity)
}

pub(crate) fn listing(change: ListingChange) -> Listing {
    Listing { key: IdempotencyKey::new("l").unwrap(), name: StockName::new("S").unwrap(), change, reference: None }
}

#[test]
fn a_buy_cannot_exceed_the_quantity() {
    let before = stock(5, None);
    let after = decide(Some(&before), &trade(Side::Buy, 5)).unwrap();
    assert_eq!((after.on_hand, after.trade_volume, after.version), (0, 5, 2));
    let refused = decide(Some(&after), &trade(Side::Buy, 1));
    assert_eq!(refused, Err(Rejection::InsufficientQuantity { available: 0 }));
}

#[test]
fn a_trade_at_a_worse_price_than_its_limit_is_rejected() {
    let now = stock(5, None);
    let limited = |side, cents| Trade { limit_price: Cents::new(cents).ok(), ..trade(side, 1) };
    let rejected = Err(Rejection::PriceLimit { price: now.price });
    assert_eq!(decide(Some(&now), &limited(Side::Buy, 1_598)), rejected);
    assert_eq!(decide(Some(&now), &limited(Side::Sell, 1_600)), rejected);
    for trade in [limited(Side::Buy, 1_599), limited(Side::Buy, 1_600), limited(Side::Sell, 1_599)] {
        assert!(decide(Some(&now), &trade).is_ok());
    }
}

#[test]
fn a_trade_for_another_version_of_the_stock_is_rejected() {
    let now = Stock { version: 7, ..stock(5, None) };
    let at = |version| Trade { stock_version: Some(version), ..trade(Side::Buy, 1) };
    assert!(decide(Some(&now), &at(7)).is_ok());
    for other in [6, 8] {
        assert_eq!(decide(Some(&now), &at(other)), Err(Rejection::StockChanged { version: 7 }));
    }
}

#[test]
fn an_unlisted_stock_cannot_be_traded() {
    assert_eq!(decide(None, &trade(Side::Sell, 1)), Err(Rejection::StockNotFound));
}

#[test]
fn a_sell_cannot_exceed_the_maximum() {
    let before = stock(5, Some(6));
    assert_eq!(decide(Some(&before), &trade(Side::Sell, 1)).unwrap().on_hand, 6);
    assert_eq!(decide(Some(&before), &trade(Side::Sell, 2)), Err(Rejection::QuantityLimit { max: 6 }));
}

#[test]
fn neither_quantity_nor_volume_can_overflow() {
    let full = stock(STOCK_QUANTITY_MAX, None);
    let limit = Err(Rejection::QuantityLimit { max: STOCK_QUANTITY_MAX });
    assert_eq!(decide(Some(&full), &trade(Side::Sell, 1)), limit);
    let much_traded = Stock { trade_volume: STOCK_QUANTITY_MAX, ..stock(10, None) };
    let after = Stock { on_hand: 9, version: 2, ..much_traded };
    assert_eq!(decide(Some(&much_traded), &trade(Side::Buy, 1)), Ok(after), "a full volume does not stop trading");
    let restock = listing(ListingChange::Restock { quantity: u64::MAX });
    assert_eq!(decide_listing(Some(&full), 1, &restock), limit);
}

#[test]
fn a_listing_change_increments_the_version_and_a_stock_is_listed_once() {
    let list = listing(ListingChange::list(Cents::new(1).unwrap(), 3));
    let listed = decide_listing(None, 0, &list).unwrap();
    assert_eq!((listed.on_hand, listed.version), (3, 1));
    assert_eq!(decide_listing(Some(&listed), 1, &list), Err(Rejection::AlreadyListed));
    let reprice = listing(ListingChange::Reprice { price: Cents::new(2).unwrap() });
    let repriced = decide_listing(Some(&listed), 1, &reprice).unwrap();
    assert_eq!((repriced.price.get(), repriced.on_hand, repriced.version), (2, 3, 2));
    let restocked = decide_listing(Some(&repriced), 1, &listing(ListingChange::Restock { quantity: 4 })).unwrap();
    assert_eq!((restocked.on_hand, restocked.version), (7, 3));
    assert_eq!(decide_listing(None, 0, &reprice), Err(Rejection::StockNotFound));
}

proptest! {
    #[test]
    fn a_version_is_never_used_twice_even_if_the_stock_is_removed_and_listed_again(
        steps in prop::collection::vec((0..6_u8, 1..40_u64), 0..60),
    ) {
        let mut stock = None;
        let mut version = 0;
        let mut volume = 0;
        for (step, amount) in steps {
            let is_listed = stock.as_ref().is_some_and(|stock: &Stock| stock.is_listed());
            let price = Cents::new(amount).unwrap();
            let change = match step {
                0 => ListingChange::List { price, quantity: amount, max_quantity: Some(60), sellers: bazaar_shop::Sellers::Anyone, max_per_account: None },
                1 => ListingChange::Reprice { price },
                2 => ListingChange::Restock { quantity: amount },
                3 => ListingChange::Remove,
                _ => {
                    let side = if step == 4 { Side::Buy } else { Side::Sell };
                    let listed = stock.as_ref().filter(|stock| stock.is_listed());
                    if let Ok(next) = decide(listed, &trade(side, amount)) {
                        version += 1;
                        volume += amount;
                        prop_assert_eq!((next.version, next.trade_volume), (version, volume));
                        stock = Some(next);
                    }
                    continue;
                }
            };
            let expected = match &change {
                ListingChange::List { .. } if is_listed => Some(Rejection::AlreadyListed),
                ListingChange::List { .. } => None,
                _ if !is_listed => Some(Rejection::StockNotFound),
                ListingChange::Restock { .. } if stock.as_ref().is_some_and(|stock| stock.on_hand + amount > 60) => {
                    Some(Rejection::QuantityLimit { max: 60 })
                }
                _ => None,
            };
            // The record of a removed stock does not count against the limit when it is listed again.
            let is_removal = change == ListingChange::Remove;
            let decided = decide_listing(stock.as_ref(), if stock.is_some() { STOCKS_MAX } else { 0 }, &listing(change));
            prop_assert_eq!(decided.err(), expected);
            if let Ok(next) = decided {
                version += 1;
                prop_assert_eq!((next.version, next.trade_volume, !next.is_listed()), (version, volume, is_removal));
                stock = Some(next);
            }
        }
    }

    /// Invariant: `listed + sold - bought == quantity >= 0`, where clients sell and buy.
    #[test]
    fn quantity_is_conserved_over_any_trades(
        listed in 0..10_000_u64,
        max in prop::option::of(10_000..20_000_u64),
        trades in prop::collection::vec((any::<bool>(), 1..3_000_u64), 0..80),
    ) {
        let mut now = stock(listed, max);
        let mut sold = 0;
        let mut bought = 0;
        let mut accepted = 0;
        for (buy, quantity) in trades {
            let side = if buy { Side::Buy } else { Side::Sell };
            if let Ok(next) = decide(Some(&now), &trade(side, quantity)) {
                *(if buy { &mut bought } else { &mut sold }) += quantity;
                accepted += 1;
                now = next;
            }
        }
        prop_assert_eq!(listed + sold - bought, now.on_hand);
        prop_assert!(now.on_hand <= max.unwrap_or(u64::MAX));
        prop_assert_eq!(now.trade_volume, sold + bought);
        prop_assert_eq!(now.version, 1 + accepted);
    }

    #[test]
    fn valid_names_are_those_that_match_the_pattern(text in ".{0,4}|[a ./]{0,6}|[a^]{62,66}") {
        let allowed = |c: char| c.is_ascii_alphanumeric() || "._-^/$+=:@& ".contains(c);
        let wanted = (1..=64).contains(&text.len()) && text.chars().all(allowed) && text.trim() == text && !text.contains("../");
        let name = StockName::new(&text);
        prop_assert_eq!(name.is_ok(), wanted);
        if let Ok(name) = name {
            prop_assert_eq!(name.as_str(), text);
        }
    }

    #[test]
    fn prices_round_trip_through_json_with_two_decimals(cents in 0..=100_000_000_000_u64) {
        let price = Cents::new(cents).unwrap();
        let text = serde_json::to_string(&price).unwrap();
        prop_assert_eq!(&text, &format!("{}.{:02}", cents / 100, cents % 100));
        prop_assert_eq!(serde_json::from_str::<Cents>(&text).unwrap(), price);
    }
}

#[test]
fn invalid_quantities_are_rejected() {
    for (texts, reason) in [
        (&["0", "1000000001", "9223372036854775808"][..], "quantity must be a whole number from 1 to 1000000000"),
        (&["-1", "1.5", "\"5\"", "1e3", "null", "18446744073709551616"], "expected u64"),
    ] {
        for text in texts {
            let error = serde_json::from_str::<Quantity>(text).unwrap_err().to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
    let error = serde_json::from_str::<Quantity>("1000000001").unwrap_err().to_string();
    assert!(error.contains(", got 1000000001"), "{error}");
    assert_eq!(serde_json::from_str::<Quantity>("1000000000").unwrap().get(), TRADE_QUANTITY_MAX);
}

#[test]
fn invalid_prices_are_rejected() {
    let range = "price must be from 0 to 1000000000, with at most two decimals";
    for (text, reason) in
        [("1.005", &*format!("{range}, got 1.005")), ("-1", range), ("1e300", range), ("\"1\"", "invalid type: string")]
    {
        let error = serde_json::from_str::<Cents>(text).unwrap_err().to_string();
        assert!(error.starts_with(reason), "{text}: {error}");
    }
}

#[test]
fn no_part_of_a_name_climbs_out_of_its_path() {
    for name in ["../a", "a/../b", "a../"] {
        assert_eq!(StockName::new(name).unwrap_err().to_string(), "stock name must not contain '../'");
    }
    let dots = StockName::new("..").unwrap().check_listable().unwrap_err();
    assert_eq!(dots.0, "the name of a new stock must contain a letter or a digit, got '..'");
}

#[test]
fn invalid_keys_are_rejected() {
    assert!(IdempotencyKey::new(&"k".repeat(255)).is_ok());
    for text in [String::new(), "k".repeat(256), "a\nb".into(), "ü".into(), "\u{7f}".into()] {
        let error = IdempotencyKey::new(&text).unwrap_err().to_string();
        assert_eq!(error, "idempotency key must be 1 to 255 printable ASCII characters", "{text:?}");
    }
}

#[test]
fn references_are_short_and_cannot_disguise_an_order() {
    for text in ["cart 17", "Müller & Söhne", &"ü".repeat(64)] {
        assert_eq!(Reference::new(text).unwrap().as_str(), text);
    }
    for text in ["", &"r".repeat(65), "two\nlines", "tab\t", "\u{202e}desrever", "\u{61c}", "\u{2028}"] {
        let error = Reference::new(text).unwrap_err().to_string();
        assert_eq!(error, "reference must be 1 to 64 printable characters", "{text:?}");
    }
}

#[test]
fn times_have_milliseconds_and_round_trip() {
    for (millis, text) in [
        (0, "1970-01-01T00:00:00.000Z"),
        (1_709_210_096_007, "2024-02-29T12:34:56.007Z"),
        (u64::MAX, "9999-12-31T23:59:59.999Z"),
    ] {
        let time = Timestamp::from_millis(millis);
        assert_eq!(serde_json::to_value(time).unwrap(), text);
        assert_eq!(text.parse::<Timestamp>().unwrap(), time);
        assert_eq!(codec::decode::<Timestamp>(&codec::encode(&time)).unwrap(), time);
    }
    assert_eq!("today".parse::<Timestamp>().unwrap_err().0, "expected a time such as 2026-03-01T09:30:00Z");
}

#[test]
fn only_equal_trades_have_equal_fingerprints() {
    let one = trade(Side::Buy, 5);
    let other_key = Trade { key: IdempotencyKey::new("other").unwrap(), ..one.clone() };
    assert_eq!(one.fingerprint(), other_key.fingerprint(), "the fingerprint does not include the key");
    assert_ne!(one.fingerprint(), trade(Side::Sell, 5).fingerprint());
    assert_ne!(one.fingerprint(), trade(Side::Buy, 6).fingerprint());
    let other_stock = Trade { name: StockName::new("T").unwrap(), ..one.clone() };
    assert_ne!(one.fingerprint(), other_stock.fingerprint());
    let terms = [
        one.clone(),
        Trade { limit_price: Cents::new(7).ok(), ..one.clone() },
        Trade { stock_version: Some(7), ..one.clone() },
        Trade { reference: Reference::new("7").ok(), ..one },
    ];
    let fingerprints: std::collections::BTreeSet<u64> = terms.iter().map(Trade::fingerprint).collect();
    assert_eq!(fingerprints.len(), terms.len());
}
