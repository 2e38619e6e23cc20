//! Lists that a limit cuts.

use bazaar_shop::{
    Outcome, Side, Timestamp,
    apply::holds::{Hold, Holds},
    filter::{AccountFilter, OpenHolds},
    limits::BASKET_LINES_USUAL,
    operation::{QuantityChange, Update},
};

use crate::shop::{CONFIRM, Shop};

#[test]
fn every_list_of_holds_continues_after_its_cursor_and_shows_whether_more_follow() {
    // Ann has made the holds with odd ids, with her own token. The others have neither an account nor a token.
    let hold = |id: u64| {
        let ann = (id % 2 == 1).then_some("ann");
        let made = Timestamp::default();
        let expires = Timestamp::default();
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
    let mut shop = Shop::new();
    shop.basket(&[("A", Side::Buy, 1); BASKET_LINES_USUAL as usize + 1], Some(600)).unwrap();
    shop.update(Update { quantity: Some(QuantityChange::Count { on_hand: 0, since: None }), ..Update::default() })
        .unwrap();
    let key = shop.key();
    assert_eq!(shop.settle(1, CONFIRM), Ok(Outcome::BasketRejected));
    assert!(shop.rejected_lines(&key).iter().map(|(index, _)| *index).eq(0..BASKET_LINES_USUAL.into()));
}
