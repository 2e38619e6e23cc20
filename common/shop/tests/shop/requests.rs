//! Which requests are valid, which are the same, and which conditions they can set.

use bazaar_shop::{
    AccountId, Cents, IdempotencyKey, KeyScope, ListingChange, Operation, Outcome, Quantity, Rejection,
    Side::{self, Buy, Sell},
    StockName, Trade, codec,
    limits::{
        ACCOUNT_BYTES_MAX, BASKET_LINES_USUAL, HOLD_SECONDS_MAX, KEY_BYTES_MAX, PRICE_CENTS_MAX, TOKEN_NAME_BYTES_MAX,
    },
    operation::{Actor, BasketAction, BasketRequest, NewBasket, ReturnedLine, Update},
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
fn a_request_about_a_basket_weighs_as_much_as_a_usual_basket_and_its_own_lines() {
    let returned = |indexes: [usize; 3]| BasketAction::Return {
        lines: Some(indexes.map(|index| ReturnedLine::new(index, Quantity::new(1).unwrap())).into()),
        restock: true,
    };
    assert_eq!(returned([0, 4, 4]).validate().unwrap_err().0, "lines: the index 4 appears twice");
    for (action, lines) in [
        (BasketAction::Change { lines: None, hold_seconds: Some(1) }, 0),
        (BasketAction::Change { lines: Some(basket(&[Buy; 2], None).lines), hold_seconds: None }, 2),
        (BasketAction::Return { lines: None, restock: true }, 0),
        (returned([0, 4, 5]), 3),
    ] {
        let request = BasketRequest { key: key("k"), id: 1, action, actor: Actor::Token, lines: None };
        assert_eq!(Operation::OnBasket(request).weight(), usize::from(BASKET_LINES_USUAL) + lines);
    }
    assert_eq!(Operation::from(trade("k", "A", Buy, 5)).weight(), 1);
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
fn the_schema_of_a_stock_name_has_the_lengths_that_are_accepted() {
    let schema = serde_json::json!(<StockName as utoipa::PartialSchema>::schema());
    let [min, max] = ["minLength", "maxLength"].map(|bound| schema[bound].as_u64().unwrap() as usize);
    let is_accepted = |length| StockName::new(&"A".repeat(length)).is_ok();
    assert_eq!([min - 1, min, max, max + 1].map(is_accepted), [false, true, true, false]);
}

#[test]
fn a_key_in_a_header_may_have_quotes_and_commas_unless_it_is_a_list() {
    for (header, normalized) in [("\"k\"", "k"), ("a,b", "a,b"), (",", ","), (r#""\" \"""#, r#"" ""#)] {
        assert_eq!(IdempotencyKey::from_header(header).unwrap().normalized().as_str(), normalized);
    }
}

#[test]
fn the_longest_key_in_a_header_may_be_all_escapes_and_is_still_checked_for_parameters() {
    let escaped = format!("\"{}\"", r"\\".repeat(KEY_BYTES_MAX));
    assert_eq!(IdempotencyKey::from_header(&escaped).unwrap().normalized().as_str(), r"\".repeat(KEY_BYTES_MAX));
    let refusal = |key: &str| IdempotencyKey::from_header(&format!("\"{key}\";v=1")).unwrap_err();
    assert_eq!(refusal(&"k".repeat(KEY_BYTES_MAX)), refusal("k"));
}

#[test]
fn the_longest_key_of_a_token_with_the_longest_name_can_be_read_back() {
    let scope = |bytes| KeyScope::new(&"t".repeat(bytes));
    assert!(scope(TOKEN_NAME_BYTES_MAX + 1).unwrap_err().0.starts_with("token name must be 1 to 32"));
    let longest = key(&"k".repeat(KEY_BYTES_MAX)).scoped(Some(&scope(TOKEN_NAME_BYTES_MAX).unwrap()));
    assert_eq!(codec::decode::<IdempotencyKey>(&codec::encode(&longest)).unwrap(), longest);
}

#[test]
fn a_price_may_be_zero_or_the_maximum() {
    for cents in [0, PRICE_CENTS_MAX] {
        assert_eq!(Cents::from_decimal(cents as f64 / 100.0), Cents::new(cents));
    }
    assert_eq!(Cents::new(PRICE_CENTS_MAX + 1).unwrap_err().0, "price must be at most 1000000000.00");
}
