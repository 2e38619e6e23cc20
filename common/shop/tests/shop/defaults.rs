//! A count or a confirmation without a version.

use bazaar_shop::{
    Command, Listing, ListingChange, Operation, Outcome, Rejection,
    Side::{Buy, Sell},
    Timestamp,
    apply::{decide_without_log, memory::MemoryShop},
    operation::{
        Actor, BasketAction, BasketRequest,
        QuantityChange::{self, Available, Count},
        Update,
    },
    order::Decision,
    version::FIRST,
};

use crate::shop::{CONFIRM, Shop, key, name, trade};

fn undated(on_hand: u64) -> QuantityChange {
    Count { on_hand, since: None }
}

fn update(count: QuantityChange) -> Update {
    Update { quantity: Some(count), ..Update::default() }
}

#[test]
fn a_count_needs_a_version_exactly_if_it_could_offer_a_sold_or_held_unit() {
    let untouched: fn(&mut Shop) = |_| {};
    let held: fn(&mut Shop) = |shop| _ = shop.hold(10);
    let sold: fn(&mut Shop) = |shop| _ = shop.trade(Buy, 10).unwrap();
    let sold_and_restocked: fn(&mut Shop) = |shop| {
        shop.trade(Buy, 10).unwrap();
        shop.change(ListingChange::Restock { quantity: 5 }).unwrap();
    };
    let sold_back: fn(&mut Shop) = |shop| {
        shop.trade(Buy, 1).and(shop.trade(Sell, 1)).unwrap();
    };
    for (number, (history, safe, unsafe_counts)) in [
        (untouched, vec![undated(150), Available(150), undated(1)], vec![]),
        (held, vec![undated(150), Available(90), Available(0)], vec![Available(100), Available(1)]),
        (
            sold,
            vec![undated(90), undated(0), Available(90), Available(0)],
            vec![undated(100), undated(1), Available(91)],
        ),
        (sold_and_restocked, vec![undated(95)], vec![undated(100)]),
        (sold_back, vec![undated(100)], vec![undated(101)]),
    ]
    .into_iter()
    .enumerate()
    {
        for count in safe.iter().chain(&unsafe_counts).copied() {
            let mut shop = Shop::new();
            history(&mut shop);
            let before = shop.memory.state.stocks[&name("A")];
            let result = shop.update(update(count));
            if safe.contains(&count) {
                assert!(result.is_ok(), "{number}: {count:?}");
            } else {
                assert_eq!(result, Err(Rejection::StockChanged { version: before.version }), "{number}: {count:?}");
                assert_eq!(shop.memory.state.stocks[&name("A")], before);
                assert!(shop.update(Update { version: Some(before.version), ..update(count) }).is_ok());
            }
        }
    }
}

#[test]
fn a_count_of_a_removed_stock_is_not_found() {
    let mut shop = Shop::new();
    shop.trade(Buy, 1).and(shop.change(ListingChange::Remove)).unwrap();
    assert_eq!(shop.update(update(undated(5))), Err(Rejection::StockNotFound));
}

#[test]
fn without_a_version_only_an_unchanged_hold_is_confirmed() {
    let mut shop = Shop::new();
    let [renewed, grown] = [1, 1].map(|units| shop.hold(units));
    shop.settle(renewed, BasketAction::Change { lines: None, hold_seconds: Some(60) }).unwrap();
    let lines = Some(vec![trade("k", "A", Buy, 50).line()]);
    shop.settle(grown, BasketAction::Change { lines, hold_seconds: None }).unwrap();

    let request = BasketRequest { key: shop.key(), id: grown, action: CONFIRM, actor: Actor::Token, lines: None };
    let on_full_disks = decide_without_log(&shop.memory.state, &request, Some(shop.read(grown)));
    assert_eq!(on_full_disks, Some(Decision::NoSpace), "a rejection must not use the reserve");
    for actor in [Actor::Admin, Actor::Token] {
        shop.actor = actor;
        assert_eq!((shop.settle(grown, CONFIRM), shop.units()), (Err(Rejection::BasketChanged), (49, 51, 0)));
    }
    assert_eq!(shop.settle(renewed, CONFIRM), Ok(Outcome::Basket { id: renewed }));
    for action in [BasketAction::Confirm { version: Some(2) }, CONFIRM] {
        assert_eq!((shop.settle(grown, action), shop.units()), (Ok(Outcome::Basket { id: grown }), (49, 0, 51)));
    }
}

#[test]
fn entries_of_the_first_cluster_version_keep_their_decisions() {
    let change = |text, change| Operation::from(Listing::new(key(text), name("A"), change));
    let operations = vec![
        change("list", ListingChange::list("1".parse().unwrap(), 10)),
        trade("buy", "A", Buy, 10).into(),
        change("count", ListingChange::Update(update(undated(10)))),
    ];
    let mut shop = MemoryShop::default();
    shop.apply(&Command { version: FIRST, time: Timestamp::from_millis(0), operations }).unwrap();
    assert_eq!(shop.state.stocks[&name("A")].on_hand, 10);
}
