//! Histories of baskets, holds, returns and accounts. Each wrong one has a correct twin.

use bazaar_linear::{
    Bounds, Report, Verdict,
    shop::{
        Record, Request, Response, Rules,
        Status::{self, Cancelled, Confirmed, Expired, Held},
        Units,
    },
};

type Step = (Request, Option<Response>);

/// Lists five units of A, and five of B, which only owners sell and of which an account can have three. The groups follow
/// each other, and the requests of one group overlap.
fn is_linearizable(groups: &[&[Step]]) -> bool {
    let list = |stock: &str, rules| (Request::List { stock: stock.into(), quantity: 5, rules }, Some(Response::Done));
    let listings = [list("A", Rules::default()), list("B", Rules { only_owners_sell: true, max_per_account: Some(3) })];
    let mut records = Vec::new();
    for (group, call_us) in [&listings[..]].iter().chain(groups).zip((0..).step_by(2)) {
        for (request, response) in group.iter().cloned() {
            records.push(Record { call_us, request, response: response.map(|response| (call_us + 1, response)) });
        }
    }
    let report = Report::on_shop(&records, &Bounds::default());
    assert!(!matches!(report.verdict, Verdict::Unknown(_)), "{report}");
    report.verdict == Verdict::Ok
}

fn basket(key: &str, [a, b]: [i64; 2], status: Status) -> Step {
    let lines = vec![("A".into(), a), ("B".into(), b)];
    let request = Request::Basket { key: key.into(), account: "ann".into(), lines, hold: status == Held };
    (request, Some(Response::Basket(status)))
}

fn hold() -> Step {
    basket("k", [2, 2], Held)
}

fn on_hold(request: fn(String) -> Request, status: Status) -> Step {
    (request("k".into()), Some(Response::Basket(status)))
}

fn rejected((request, _): Step, lines: &[usize]) -> Step {
    (request, Some(Response::Rejected(lines.to_vec())))
}

/// A read that shows the quantity, the held units and the version of a stock.
fn read(stocks: &[(&str, i64, i64, u64)]) -> Step {
    let (names, shown) = stocks
        .iter()
        .map(|&(name, quantity, held, version)| (name.to_owned(), (Units { quantity, held }, version)))
        .unzip();
    (Request::ReadStocks(names), Some(Response::Stocks(shown)))
}

#[test]
fn no_read_shows_half_a_basket() {
    let new_a = ("A", 4, 0, 2);
    let old_b = ("B", 5, 0, 1);
    let new_b = ("B", 4, 0, 2);
    let bought = || basket("k", [1, 1], Confirmed);
    assert!(is_linearizable(&[&[bought(), read(&[new_a, new_b])]]));
    assert!(!is_linearizable(&[&[bought(), read(&[new_a, old_b])]]));
    // Each of these stocks is linearizable by itself.
    assert!(is_linearizable(&[&[(bought().0, None)], &[read(&[old_b])], &[read(&[new_a])]]));
    assert!(!is_linearizable(&[&[(bought().0, None)], &[read(&[new_a])], &[read(&[old_b])]]));
}

#[test]
fn a_rejection_changes_nothing_and_names_every_failing_line() {
    let half = [rejected(basket("k", [1, 6], Confirmed), &[1])];
    assert!(is_linearizable(&[&half, &[read(&[("A", 5, 0, 1)])]]));
    assert!(!is_linearizable(&[&half, &[read(&[("A", 4, 0, 2)])]]));
    assert!(!is_linearizable(&[&[rejected(basket("k", [6, 6], Confirmed), &[0])]]));
}

#[test]
fn a_hold_ends_in_one_way() {
    for first in [Confirmed, Cancelled, Expired] {
        for second in [Confirmed, Cancelled, Expired] {
            let race = [on_hold(Request::Confirm, first), on_hold(Request::Cancel, second)];
            assert_eq!(is_linearizable(&[&[hold()], &race]), first == second, "{first:?}, {second:?}");
        }
    }
}

#[test]
fn a_hold_whose_units_were_released_cannot_be_confirmed() {
    let released = [read(&[("A", 5, 0, 3)])];
    assert!(is_linearizable(&[&[hold()], &released]));
    assert!(is_linearizable(&[&[hold()], &released, &[on_hold(Request::Confirm, Expired)]]));
    assert!(!is_linearizable(&[&[hold()], &released, &[on_hold(Request::Confirm, Confirmed)]]));
    assert!(!is_linearizable(&[&[hold()], &released, &[on_hold(Request::ReadBasket, Held)]]));
}

#[test]
fn returns_never_exceed_the_purchase() {
    let give_back = |quantity| (Request::Return { basket: "k".into(), line: 0, quantity }, Some(Response::Done));
    let bought = [basket("k", [2, 1], Confirmed)];
    let other = [basket("other", [2, 1], Confirmed)];
    assert!(is_linearizable(&[&bought, &other, &[give_back(1), give_back(1)]]));
    assert!(is_linearizable(&[&bought, &other, &[rejected(give_back(2), &[0]), give_back(2)]]));
    assert!(!is_linearizable(&[&bought, &other, &[give_back(2), give_back(2)]]));
}

#[test]
fn held_units_count_towards_the_limit_of_an_account_but_cannot_be_sold() {
    let confirmed = [on_hold(Request::Confirm, Confirmed)];
    for units in [2, -1] {
        let other = basket("other", [1, units], Confirmed);
        assert!(is_linearizable(&[&[hold()], &[rejected(other.clone(), &[1])], &confirmed]));
        assert!(!is_linearizable(&[&[hold()], &[other], &confirmed]));
    }
}

#[test]
fn an_account_shows_a_confirmation_at_once() {
    for (units, is_right) in [(Units { quantity: 2, held: 0 }, true), (Units { quantity: 0, held: 2 }, false)] {
        let positions = Response::Positions([("A".into(), units), ("B".into(), units)].into());
        let account = [(Request::ReadAccount("ann".into()), Some(positions))];
        assert_eq!(is_linearizable(&[&[hold()], &[on_hold(Request::Confirm, Confirmed)], &account]), is_right);
    }
}
