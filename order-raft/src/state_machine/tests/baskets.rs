//! Basket storage: restarts, full disks and the index. `common/shop` tests the basket rules.

use Side::Buy;
use bazaar_protocol::query::{FindOrders, RejectedLinesOf};
use bazaar_shop::{
    Operation,
    basket::RejectedLines,
    operation::{Actor, BasketAction, BasketRequest, QuantityChange, Update},
};

use super::{shop::Shop, *};

#[test]
fn holds_returns_and_rejected_lines_survive_a_restart() {
    let shop = Shop::new();
    let id = shop.hold(30);
    shop.trade(Buy, 5).unwrap();
    shop.give_back(1, 2).unwrap();
    let key = shop.key();
    shop.basket(&[("C", Buy, 1)], None).unwrap();
    let mut shop = shop.restarted();
    assert_eq!(query(&shop.state, RejectedLinesOf(key)).0, Some(RejectedLines(vec![(0, Rejection::StockNotFound)])));
    assert_eq!((shop.give_back(1, 4), shop.units()), (Err(Rejection::ReturnLimit { available: 3 }), (67, 30, 3)));
    shop.now_ms += 10_000;
    assert_eq!((shop.settle(id, CONFIRM), shop.units()), (Err(Rejection::HoldExpired), (97, 0, 3)));
    assert_eq!(shop.hold(1), id + 1, "no basket id is used twice");
}

#[test]
fn without_space_only_a_request_that_ends_a_hold_gets_an_entry() {
    let shop = Shop::new();
    let [large, small] = [30, 1].map(|units| shop.hold(units));
    shop.update(Update { quantity: Some(QuantityChange::Count { on_hand: 5, since: None }), ..Update::default() })
        .unwrap();
    let decide = |id, action| {
        let request = BasketRequest { key: shop.key(), id, action, actor: Actor::Admin, lines: None };
        shop.state.decide_without_log(&[Operation::OnBasket(request)]).unwrap().0.remove(0)
    };
    assert_eq!(decide(large, CONFIRM), Some(Decision::NoSpace));
    assert_eq!([decide(large, BasketAction::Cancel), decide(small, CONFIRM)], [None, None]);
    shop.settle(small, CONFIRM).unwrap();
    assert_eq!(decide(small, CONFIRM), Some(Decision::Basket(Box::new(shop.read(small)))));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// One name and one account are prefixes of the others, and index rows end at random orders.
    #[test]
    fn pages_from_the_index_equal_a_scan(
        trades in prop::collection::vec((0..2_usize, 0..3_usize, prop::bool::weighted(0.2)), 0..60),
        queries in prop::collection::vec((0..3_usize, 0..3_usize, 0..20_u64, 0..70_u64, any::<bool>(), 1..9_usize), 20),
    ) {
        let shop = Shop::new();
        let names = ["A", "AB", ""];
        shop.run(listing("AB", 100).into()).unwrap();
        for (stock, account, is_indexed) in trades {
            let key = shop.key();
            let account = names[account].parse().ok();
            shop.run(Trade { key, account, ..trade("k", names[stock], Buy, 1) }.into()).unwrap();
            if is_indexed {
                shop.state.flush_db().unwrap();
                shop.state.extend_index().unwrap();
            }
        }
        let all = shop.state.flush_db().unwrap().orders_after(0, 100).unwrap();
        for (stock, account, after, before, newest_first, limit) in queries {
            let name = names[stock].parse().ok();
            let account = names[account].parse().ok();
            let mut expected = all.clone();
            expected.retain(|order| after < order.number && order.number < before);
            expected.retain(|order| name.is_none_or(|name| name == order.name));
            expected.retain(|order| account.is_none() || account == order.account);
            if newest_first {
                expected.reverse();
            }
            let mut find = FindOrders { name, account: account.into(), after, before, newest_first, limit };
            let mut found = Vec::new();
            for _ in 0..=all.len() {
                let page = query(&shop.state, find.clone()).0.unwrap();
                prop_assert!(page.orders.len() <= limit);
                found.extend(page.orders.into_iter().map(|order| order.record));
                match page.next {
                    Some(next) if newest_first => find.before = next,
                    Some(next) => find.after = next,
                    None => break,
                }
            }
            prop_assert_eq!(found, expected);
        }
    }
}
