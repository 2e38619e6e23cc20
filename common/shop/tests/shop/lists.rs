//! Lists that a limit cuts.

use bazaar_shop::{
    Cents, Command, IdempotencyKey, Listing, ListingChange, Operation, Outcome, Quantity, Sellers, Side, Timestamp,
    apply::{
        Store,
        holds::{Hold, Holds},
        memory::MemoryShop,
        rows,
    },
    basket::RejectedLines,
    filter::{AccountFilter, OpenHolds},
    limits::BASKET_LINES_USUAL,
    operation::{Actor, BasketAction, BasketRequest, Line, NewBasket, QuantityChange, Update},
};

#[test]
fn every_list_of_holds_continues_after_its_cursor_and_shows_whether_more_follow() {
    // Ann has made the holds with odd ids, with her own token. The others have neither an account nor a token.
    let hold = |id: u64| {
        let ann = (id % 2 == 1).then_some("ann");
        let (made, expires) = (Timestamp::default(), Timestamp::default());
        Hold { id, made, expires, account: ann.map(|ann| ann.parse().unwrap()), token: ann.map(Into::into) }
    };
    let holds: Holds = (1..=10).map(hold).collect();
    let of_ann = AccountFilter::Account("ann".parse().unwrap());
    for (token, account, all) in [
        (None, AccountFilter::Any, Vec::from_iter(1..=10)),
        (None, of_ann, vec![1, 3, 5, 7, 9]),
        (None, AccountFilter::NoAccount, vec![2, 4, 6, 8, 10]),
        (Some("ann"), AccountFilter::Any, vec![1, 3, 5, 7, 9]),
    ] {
        for after in 0..=10 {
            let query = OpenHolds { token: token.map(Into::into), account: account.clone(), after, limit: 2 };
            let expected: Vec<u64> = all.iter().copied().filter(|id| *id > after).take(query.limit + 1).collect();
            assert_eq!(holds.ids(&query), expected, "{query:?}");
        }
    }
}

#[test]
fn a_rejected_confirmation_keeps_only_its_first_failing_lines() {
    let key = |text| IdempotencyKey::new(text).unwrap();
    let name = "A".parse().unwrap();
    let count = BASKET_LINES_USUAL + 1;
    let price = Cents::new(1).unwrap();
    let list = ListingChange::List {
        price,
        quantity: count.into(),
        max_quantity: None,
        sellers: Sellers::Anyone,
        max_per_account: None,
    };
    let line = Line { name, side: Side::Buy, quantity: Quantity::new(1).unwrap(), limit_price: None, price: None };
    let hold = NewBasket {
        key: key("hold"),
        lines: vec![line; count.into()],
        account: None,
        is_account_implied: false,
        reference: None,
        hold_seconds: Some(600),
    };
    let nothing_left =
        Update { quantity: Some(QuantityChange::Count { on_hand: 0, since: None }), ..Update::default() };
    let action = BasketAction::Confirm { total: None };
    let confirm = BasketRequest { key: key("pay"), id: 1, action, actor: Actor::Admin, lines: Some(count) };
    let mut shop = MemoryShop::default();
    let decisions = shop.apply(&Command::new(vec![
        Listing::new(key("list"), name, list).into(),
        Operation::Basket(hold),
        Listing::new(key("count"), name, ListingChange::Update(nothing_left)).into(),
        Operation::OnBasket(confirm),
    ]));
    assert_eq!(decisions.unwrap()[3].outcome(), Some(Outcome::BasketRejected));
    let RejectedLines(lines) = shop.store.row(&rows::rejected(&key("pay"))).unwrap().unwrap();
    let indexes: Vec<_> = lines.iter().map(|(index, _)| *index).collect();
    assert_eq!(indexes, Vec::from_iter(0..usize::from(BASKET_LINES_USUAL)));
}
