//! What fingerprints and digests cover.

use bazaar_shop::{Cents, IdempotencyKey, Order, Quantity, Side, StockName, Timestamp, Trade, codec, digest::Digest};

#[test]
fn a_fingerprint_covers_every_field_of_a_trade_but_its_key() {
    let trade = Trade::new("k".parse().unwrap(), "GameStart".parse().unwrap(), Side::Buy, Quantity::new(7).unwrap());
    assert_eq!(Trade { key: "other".parse().unwrap(), ..trade.clone() }.fingerprint(), trade.fingerprint());
    // The token may be bound to another account before the retry.
    let implied = Trade { account: "a".parse().ok(), is_account_implied: true, ..trade.clone() };
    assert_eq!(implied.fingerprint(), trade.fingerprint());
    for other in [
        Trade { name: "BoarCo".parse().unwrap(), ..trade.clone() },
        Trade { side: Side::Sell, ..trade.clone() },
        Trade { quantity: Quantity::new(8).unwrap(), ..trade.clone() },
        Trade { limit_price: Cents::new(1).ok(), ..trade.clone() },
        Trade { price: Cents::new(1).ok(), ..trade.clone() },
        Trade { stock_version: Some(1), ..trade.clone() },
        Trade { reference: "a".parse().ok(), ..trade.clone() },
        Trade { account: "a".parse().ok(), ..trade.clone() },
    ] {
        assert_ne!(other.fingerprint(), trade.fingerprint(), "{other:?}");
    }
}

#[test]
fn a_digest_hashes_the_previous_digest_and_the_record() {
    for key_bytes in [1, 190, 191, 192, 193, 194, 195, 196, 197, 198, 199, 200, 201, 202, 255] {
        let order = Order {
            legacy_side: None,
            number: 1,
            key: IdempotencyKey::new(&"k".repeat(key_bytes)).unwrap(),
            name: StockName::new("GameStart").unwrap(),
            side: Side::Sell,
            quantity: Quantity::new(1).unwrap(),
            price: Cents::new(1_599).unwrap(),
            stock_version: 2,
            log_index: 3,
            time: Timestamp::from_millis(5),
            reference: None,
            account: None,
            basket: None,
            returns: None,
            restock: true,
            other_events: 0,
        };
        let first = Digest::default().extended_by_record(&codec::encode(&order));
        let text = |bytes: &[u8]| blake3::hash(bytes).to_hex().to_string();
        let expected = text(&[&[0; 32], &codec::encode(&order)[..]].concat());
        assert_eq!(first.to_string(), expected, "key of {key_bytes} bytes");
        let chained = [blake3::Hash::from_hex(&expected).unwrap().as_bytes(), &codec::encode(&order)[..]].concat();
        assert_eq!(first.extended_by_record(&codec::encode(&order)).to_string(), text(&chained));
    }
}
