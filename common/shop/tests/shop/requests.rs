//! Which requests are valid, which are the same, and which conditions they can set.

use bazaar_shop::{
    AccountId, Cents, IdempotencyKey, ListingChange, Operation, Outcome, Rejection,
    Side::{self, Buy, Sell},
    Trade,
    limits::{ACCOUNT_BYTES_MAX, HOLD_SECONDS_MAX, PRICE_CENTS_MAX},
    operation::{BasketAction, NewBasket, Update},
};

use crate::shop::{Shop, key, trade};

fn basket(sides: &[Side], hold_seconds: Option<u32>) -> NewBasket {
    let lines = sides.iter().map(|side| trade("k", "A", *side, 1).line()).collect();
    NewBasket { key: key("k"), lines, account: None, is_account_implied: false, reference: None, hold_seconds }
}

#[test]
fn a_hold_has_only_buys_and_lasts_from_a_second_to_a_week() {
    for (sides, seconds, error) in [
        (&[Buy][..], 1, None),
        (&[Buy], HOLD_SECONDS_MAX, None),
        (&[Buy], 0, Some("hold_seconds: expected 1 to 604800, got 0")),
        (&[Buy], HOLD_SECONDS_MAX + 1, Some("hold_seconds: expected 1 to 604800, got 604801")),
        (&[Buy, Sell], 1, Some("lines[1]: only buys can be held; sell in another basket")),
        (&[], 1, Some("lines: expected 1 to 2048 lines, got 0")),
    ] {
        let hold = basket(sides, Some(seconds));
        let change = BasketAction::Change { lines: Some(hold.lines.clone()), hold_seconds: hold.hold_seconds };
        let hold = Operation::Basket(hold);
        for result in [hold.validate(), change.validate()] {
            assert_eq!(result.err().map(|invalid| invalid.0).as_deref(), error);
        }
        assert_eq!(hold.weight(), sides.len().max(1));
    }
}

#[test]
fn the_fingerprint_of_a_basket_covers_what_its_client_has_sent() {
    let fingerprint = |basket| Operation::Basket(basket).fingerprint();
    let plain = || basket(&[Buy], None);
    let of_ann = || NewBasket { account: "ann".parse().ok(), ..plain() };
    assert_eq!(
        fingerprint(NewBasket { key: key("other"), is_account_implied: true, ..of_ann() }),
        fingerprint(plain())
    );
    for other in
        [of_ann(), basket(&[Sell], None), basket(&[Buy], Some(1)), NewBasket { reference: "r".parse().ok(), ..plain() }]
    {
        assert_ne!(fingerprint(other), fingerprint(plain()));
    }
}

#[test]
fn a_request_fails_if_its_stock_is_not_as_it_requires() {
    let mut shop = Shop::new();
    let limited = Trade { key: shop.key(), limit_price: Cents::new(1_598).ok(), ..trade("k", "A", Buy, 1) };
    assert_eq!(shop.run(limited.into()), Err(Rejection::PriceLimit { price: Cents::new(1_599).unwrap() }));
    let repricing = Update { price: Cents::new(1).ok(), version: Some(2), ..Update::default() };
    assert_eq!(shop.update(repricing), Err(Rejection::StockChanged { version: 1 }));
    shop.change(ListingChange::Remove).unwrap();
    let outdated = Trade { key: shop.key(), stock_version: Some(1), ..trade("k", "A", Sell, 1) };
    assert_eq!(shop.run(outdated.into()), Err(Rejection::StockNotFound));
    let key = shop.key();
    assert_eq!(shop.basket(&[("A", Sell, 1)], None), Ok(Outcome::BasketRejected));
    assert_eq!(shop.rejected_lines(&key), [(0, Rejection::StockNotFound)]);
}

#[test]
fn an_account_id_can_be_part_of_a_path() {
    AccountId::new(&"a".repeat(ACCOUNT_BYTES_MAX)).unwrap();
    for (id, reason) in [
        (&*"a".repeat(ACCOUNT_BYTES_MAX + 1), "must be 1 to 64"),
        ("..", "with a letter or a digit"),
        ("a/../b", "must not contain '../'"),
    ] {
        assert!(AccountId::new(id).unwrap_err().0.contains(reason), "{id}");
    }
}

#[test]
fn a_key_in_a_header_may_have_quotes_and_commas_unless_it_is_a_list() {
    for (header, normalized) in [("\"k\"", "k"), ("a,b", "a,b"), (",", ","), (r#""\" \"""#, r#"" ""#)] {
        assert_eq!(IdempotencyKey::from_header(header).unwrap().normalized().as_str(), normalized);
    }
}

#[test]
fn a_price_may_be_zero_or_the_maximum() {
    for cents in [0, PRICE_CENTS_MAX] {
        assert_eq!(Cents::from_decimal(cents as f64 / 100.0), Cents::new(cents));
    }
}
