//! Baskets with many lines.

use bazaar_shop::{
    IdempotencyKey, Operation, Quantity, StockName,
    limits::{BASKET_LINES_MAX, BASKET_LINES_USUAL},
    operation::{Actor, BasketAction, BasketRequest, NewBasket, Return},
};
use serde_json::{Value, json};

use crate::fakes::{Bazaar, bazaar, filling::numbered_name, send};

fn lines(count: usize) -> Vec<Value> {
    (0..count).map(|number| json!({"name": numbered_name(number), "type": "buy", "quantity": 1})).collect()
}

fn returned_lines(count: usize) -> Vec<Value> {
    (0..count).map(|index| json!({"index": index, "quantity": 1})).collect()
}

/// Drains the requests that the leader received and returns the line capacity that each one reserved.
fn take_attempts(bazaar: &Bazaar) -> Vec<usize> {
    let room = |operation| match operation {
        Operation::OnBasket(request) => usize::from(request.lines_max()),
        other => panic!("{other:?}"),
    };
    bazaar.shared.world().operations.drain(..).map(room).collect()
}

#[tokio::test]
async fn every_line_of_the_largest_request_reaches_the_leader_and_one_more_is_refused() {
    let bazaar = bazaar().await;
    let names: Vec<StockName> = (0..BASKET_LINES_MAX).map(numbered_name).collect();
    for path in ["/baskets", "/baskets/1/change", "/baskets/1/returns"] {
        let body =
            |count| json!({"lines": if path.ends_with("returns") { returned_lines(count) } else { lines(count) }});
        let too_many = bazaar.post(path, body(BASKET_LINES_MAX + 1).to_string()).await;
        too_many.assert_invalid(&format!("expected 1 to {BASKET_LINES_MAX} lines, got {}", BASKET_LINES_MAX + 1));
        bazaar.post(path, body(BASKET_LINES_MAX).to_string()).await;
        let operations = std::mem::take(&mut bazaar.shared.world().operations);
        let received: Vec<StockName> = match &operations[..] {
            [Operation::Basket(NewBasket { lines, .. })]
            | [Operation::OnBasket(BasketRequest { action: BasketAction::Change { lines: Some(lines), .. }, .. })] => {
                lines.iter().map(|line| line.name).collect()
            }
            [Operation::OnBasket(BasketRequest { action: BasketAction::Return { lines: Some(lines), .. }, .. })] => {
                lines.iter().map(|line| numbered_name(line.index)).collect()
            }
            other => panic!("{path}: {other:?}"),
        };
        assert_eq!(received, names, "{path}");
    }
}

#[tokio::test]
async fn a_request_about_a_large_basket_is_sent_again_with_its_size_and_returns_every_line() {
    let bazaar = bazaar().await;
    let usual = usize::from(BASKET_LINES_USUAL);
    for (id, size) in (1..).zip([usual, usual + 1, BASKET_LINES_MAX]) {
        bazaar.shared.world().add_hold("till", "alice", size);
        let url = format!("http://{}/baskets/{id}", bazaar.public);
        let expected: Vec<Value> = (0..size).map(|number| json!(numbered_name(number))).collect();
        for request in [bazaar.client.post(format!("{url}/confirm")), bazaar.client.get(&url)] {
            let basket: Value = request.send().await.unwrap().json().await.unwrap();
            let lines = basket["data"]["lines"].as_array().unwrap_or_else(|| panic!("{basket}"));
            assert_eq!(Vec::from_iter(lines.iter().map(|line| line["name"].clone())), expected);
        }
        assert_eq!(take_attempts(&bazaar), if size == usual { vec![usual] } else { vec![usual, size] });
    }
}

#[tokio::test]
async fn a_request_about_a_basket_that_keeps_growing_is_refused_after_four_attempts() {
    let bazaar = bazaar().await;
    let usual = usize::from(BASKET_LINES_USUAL);
    bazaar.shared.world().add_hold("till", "alice", usual);
    bazaar.shared.world().holds_grow = true;
    let response = bazaar.post("/baskets/1/cancel", "").await;
    response.assert_error(503, "overloaded", "other requests keep changing this basket");
    assert_eq!(take_attempts(&bazaar), [usual, usual + 1, usual + 2, usual + 3]);
}

#[tokio::test]
async fn returned_units_go_back_on_sale_unless_the_client_says_otherwise() {
    let bazaar = bazaar().await;
    for path in ["/orders/1/returns", "/baskets/1/returns"] {
        for (body, expected) in [("", true), (r#"{"restock":false}"#, false)] {
            bazaar.post(path, body).await;
            let restock = match bazaar.shared.world().operations.pop() {
                Some(Operation::Return(request)) => request.restock,
                Some(Operation::OnBasket(BasketRequest { action: BasketAction::Return { restock, .. }, .. })) => {
                    restock
                }
                other => panic!("{path}: {other:?}"),
            };
            assert_eq!(restock, expected, "{path} {body}");
        }
    }
}

#[tokio::test]
async fn a_condition_that_would_be_ignored_or_an_invalid_hold_is_400_and_is_not_sent() {
    let bazaar = bazaar().await;
    let basket = json!({"lines": lines(1)});
    for path in ["/baskets", "/baskets/1/confirm", "/baskets/1/change", "/baskets/1/returns", "/orders/1/returns"] {
        let request = bazaar.post_to(path).header("if-match", "\"1\"").json(&basket);
        send(request).await.assert_invalid("only a single trade can have If-Match");
    }
    let sale = r#"{"lines":[{"name":"BoarCo","type":"sell","quantity":1}],"hold_seconds":60}"#;
    bazaar.post("/baskets", sale).await.assert_invalid("only buys can be held");
    assert_eq!(bazaar.shared.world().operations, []);
    bazaar.get("/baskets?token=two%20words").await.assert_invalid("1 to 32");
}

#[tokio::test]
async fn a_return_and_a_confirmation_reach_the_leader_with_their_own_numbers() {
    let bazaar = bazaar().await;
    for (path, body) in [("/orders/7/returns", r#"{"quantity":2}"#), ("/baskets/8/confirm", r#"{"version":3}"#)] {
        send(bazaar.post_to(path).header("idempotency-key", "k").body(body)).await;
    }
    let key = IdempotencyKey::new("k").unwrap();
    let quantity = Some(Quantity::new(2).unwrap());
    let action = BasketAction::Confirm { version: Some(3) };
    let expected = [
        Operation::Return(Return { key: key.clone(), number: 7, quantity, restock: true, actor: Actor::Admin }),
        Operation::OnBasket(BasketRequest { key, id: 8, action, actor: Actor::Admin, lines: None }),
    ];
    assert_eq!(bazaar.shared.world().operations, expected);
}

#[tokio::test]
async fn a_change_reaches_the_leader_with_both_its_lines_and_its_deadline() {
    let bazaar = bazaar().await;
    bazaar.post("/baskets/1/change", json!({"lines": lines(2), "hold_seconds": 600}).to_string()).await;
    let operation = bazaar.shared.world().operations.pop();
    let Some(Operation::OnBasket(BasketRequest { action: BasketAction::Change { lines, hold_seconds }, .. })) =
        operation
    else {
        panic!("{operation:?}")
    };
    assert_eq!((lines.map(|lines| lines.len()), hold_seconds), (Some(2), Some(600)));
}
