//! Records, errors and configuration files.

use bazaar_protocol::{
    ApiError, CommitStatus, ErrorKind,
    api::{ErrorBody, RejectionView, trade_result},
    config::{ClusterConfig, stocks_file::parse_stocks},
    internal::Refusal,
    limits::MESSAGE_BYTES_MAX,
    operations::command_line,
    query::Page,
};
use bazaar_shop::{
    Cents, Command, IdempotencyKey, Order, Outcome, Quantity, Rejection, Side, StockName, Timestamp, Trade,
    basket::RejectedLines,
    codec::{DecodeError, RECORD_VERSION, decode, encode},
    digest::Digest,
    order::Decision,
};
use proptest::prelude::*;

fn order(number: u64) -> Order {
    Order {
        legacy_side: None,
        number,
        key: IdempotencyKey::new("k").unwrap(),
        name: StockName::new("S").unwrap(),
        side: Side::Buy,
        quantity: Quantity::new(3).unwrap(),
        price: Cents::new(1_599).unwrap(),
        stock_version: 2,
        log_index: 7,
        time: Timestamp::from_millis(5),
        reference: None,
        account: None,
        basket: None,
        returns: None,
        restock: true,
        other_events: 0,
    }
}

#[test]
fn records_begin_with_their_version_and_round_trip() {
    let bytes = encode(&order(1));
    assert_eq!(bytes[0], RECORD_VERSION);
    assert_eq!(decode::<Order>(&bytes).unwrap(), order(1));
}

#[test]
fn records_with_another_version_or_length_are_rejected() {
    let mut bytes = encode(&order(1));
    bytes.push(0);
    assert!(matches!(decode::<Order>(&bytes), Err(DecodeError::Trailing(1))));
    bytes.truncate(bytes.len() - 2);
    assert!(matches!(decode::<Order>(&bytes), Err(DecodeError::Format(_))));
    bytes[0] = RECORD_VERSION + 1;
    assert!(matches!(decode::<Order>(&bytes), Err(DecodeError::Version { found }) if found == bytes[0]));
    assert!(matches!(decode::<Order>(&[]), Err(DecodeError::Empty)));
}

proptest! {
    #[test]
    fn decoding_arbitrary_bytes_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = decode::<Command>(&bytes);
        let _ = decode::<Order>(&bytes);
    }

    #[test]
    fn trades_round_trip(keys in prop::collection::vec("[ -~]{1,255}", 0..20), quantity in 1..1_000_000_000_u64) {
        let name = StockName::new("S").unwrap();
        let quantity = Quantity::new(quantity).unwrap();
        let trades = keys.iter().map(|key| Trade::new(IdempotencyKey::new(key).unwrap(), name, Side::Sell, quantity));
        let command = Command::new(trades.collect());
        prop_assert_eq!(decode::<Command>(&encode(&command)).unwrap(), command);
    }
}

#[test]
fn the_digest_depends_on_all_orders_and_their_sequence() {
    let digest = |orders: &[Order]| {
        orders.iter().fold(Digest::default(), |digest, order| digest.extended_by_record(&encode(order)))
    };
    let one_two = digest(&[order(1), order(2)]);
    assert_ne!(one_two, digest(&[order(2), order(1)]));
    assert_ne!(one_two, digest(&[order(1)]));
    assert_ne!(one_two, digest(&[order(1), Order { stock_version: 3, ..order(2) }]));
}

#[test]
fn the_message_stock_not_found_is_unchanged() {
    assert_eq!(ApiError::from(Rejection::StockNotFound).message, "stock not found");
    let body = serde_json::to_value(ErrorBody { error: Rejection::StockNotFound.into() }).unwrap();
    let wanted = serde_json::json!({ "error": {
        "code": 404, "message": "stock not found", "kind": "stock_not_found", "outcome": "not_applied",
    }});
    assert_eq!(body, wanted);
}

#[test]
fn error_kinds_have_the_same_name_as_in_json() {
    for kind in [ErrorKind::InvalidRequest, ErrorKind::KeyReused, ErrorKind::NoQuorum, ErrorKind::OutcomeUnknown] {
        assert_eq!(serde_json::to_value(kind).unwrap(), kind.as_str());
    }
}

#[test]
fn every_error_kind_has_its_documented_status() {
    let reference = include_str!("../../../../docs/reference/http.md");
    let (_, table) = reference.split_once("| kind | status |").unwrap();
    let rows = Vec::from_iter(table.lines().skip(2).take_while(|row| !row.is_empty()));
    assert!(rows.len() > 30, "{rows:?}");
    for row in rows {
        let cells = Vec::from_iter(row.split('|').map(str::trim));
        for name in cells[1].split(", ") {
            let kind: ErrorKind = serde_json::from_str(&name.replace('`', "\"")).unwrap();
            assert_eq!(kind.status().to_string(), cells[2], "{name}");
        }
    }
    assert_eq!(serde_json::from_str::<ErrorKind>("\"of_a_later_release\"").unwrap().status(), 500);
}

#[test]
fn of_the_errors_of_a_change_of_members_or_of_the_leader_only_a_busy_cluster_invites_a_retry() {
    for (kind, status, retry_after) in [
        (ErrorKind::MembershipBusy, 503, Some(1)),
        (ErrorKind::MembershipConflict, 409, None),
        (ErrorKind::TransferFailed, 409, None),
    ] {
        assert_eq!((kind.status(), kind.retry_after_secs()), (status, retry_after), "{kind:?}");
    }
}

#[test]
fn a_refusal_between_processes_keeps_its_message_and_its_outcome() {
    for error in [ApiError::upgrading(), ApiError::no_space().with_outcome(CommitStatus::Unknown)] {
        assert_eq!(ApiError::from(Refusal::from(error.clone())), error);
    }
}

#[test]
fn a_replay_gets_the_same_response() {
    let outcome = Outcome::Accepted { number: 7, stock_version: 12 };
    assert_eq!(trade_result(&Decision::Fresh(outcome)), trade_result(&Decision::Replayed(outcome)));
    assert_eq!(trade_result(&Decision::KeyReused).unwrap_err().code, 422);
    assert_eq!(trade_result(&Decision::KeyReused).unwrap_err().outcome, Some(CommitStatus::NotApplied));
}

const CONFIG: &str = include_str!("../../../../config/cluster.toml");
const STOCKS: &str = include_str!("../../../../config/stocks.toml");

#[test]
fn the_default_configuration_has_the_documented_addresses() {
    let config = ClusterConfig::parse(CONFIG).unwrap();
    assert_eq!(config.frontend.public.to_string(), "127.0.0.1:8080");
    assert_eq!(config.catalog.service.port(), 8087);
    let ports: Vec<_> = config
        .replicas
        .iter()
        .map(|replica| (replica.id, replica.service.port(), replica.peers.port(), replica.admin.port()))
        .collect();
    assert_eq!(ports, [(1, 16006, 16016, 16026), (2, 16007, 16017, 16027), (3, 16008, 16018, 16028)]);
    assert_eq!((config.frontend.cache_size, config.frontend.health_check_interval_ms), (20_000, 500));
    assert_eq!(config.replicas.len(), 3);
}

#[test]
fn the_default_stocks_include_the_original_four() {
    let listings = parse_stocks(STOCKS).unwrap();
    assert_eq!(listings.len(), 10);
    for name in ["GameStart", "RottenFishCo", "BoarCo", "MenhirCo"] {
        assert!(listings.iter().any(|listing| listing.name.as_str() == name), "{name}");
    }
}

const REPLICA: &str =
    "[[replica]]\nid = 1\nservice = \"127.0.0.1:1\"\npeers = \"127.0.0.1:2\"\nadmin = \"127.0.0.1:3\"\n";

fn config_error(settings: &str) -> String {
    ClusterConfig::parse(&format!("{settings}\n{REPLICA}")).unwrap_err().to_string()
}

#[test]
fn errors_in_the_configuration_name_the_line_the_setting_and_the_value() {
    for (settings, expected) in [
        (
            "[frontend]\ntrade_deadline_ms = \"5s\"",
            "line 2: frontend.trade_deadline_ms: expected milliseconds as a whole number, got \"5s\"",
        ),
        ("[frontend]\ncache_size = 1.5", "line 2: frontend.cache_size: expected a whole number, got 1.5"),
        ("[frontend]\nui = \"on\"", "line 2: frontend.ui: expected a boolean, got \"on\""),
        ("[frontend]\nui = [true]", "line 2: frontend.ui: expected a boolean, got a list"),
        ("frontend = 1", "line 1: frontend: expected a table, got 1"),
        (
            "[frontend]\nread_consistency = \"weak\"",
            "line 2: frontend.read_consistency: expected `strong` or `stale-ok`, got weak",
        ),
        (
            "[frontend]\npublic = \"localhost:80\"",
            "line 2: frontend.public: expected an IP address with a port, such as 127.0.0.1:8080, got \"localhost:80\"",
        ),
        (
            "\n[catalog]\nservice = \"a b:1\"",
            "line 3: catalog.service: expected HOST:PORT, such as 127.0.0.1:8080 or shop.example:8080, got \"a b:1\"",
        ),
        ("[catalog]\nstock = 100", "line 2: catalog: unknown setting `stock`, expected `service` or `stocks`"),
        (
            "[leases]\nttl_ms = 3000",
            "line 1: unknown setting `leases`, expected one of `frontend`, `catalog`, `raft`, `tls`, `auth`, `insecure`, `replica`",
        ),
        ("[raft]\nelection_timeout_ms = 199", "raft.election_timeout_ms: expected 200 to 30000, got 199"),
        ("[raft]\nleader_silence_ms = 30001", "raft.leader_silence_ms: expected 200 to 30000, got 30001"),
        (
            "[raft]\nunreadable_repair_delay_ms = 600",
            "raft.unreadable_repair_delay_ms: expected 1000 to 86400000, got 600",
        ),
        (
            "[frontend]\nhealth_check_interval_ms = 1001",
            "frontend.health_check_interval_ms: expected 10 to 1000, got 1001",
        ),
        ("[frontend]\ntrade_deadline_ms = 0", "frontend.trade_deadline_ms: expected 100 to 600000, got 0"),
        ("[frontend]\nidle_timeout_ms = 0", "frontend.idle_timeout_ms: expected 1000 to 86400000, got 0"),
        ("[raft]\nsnapshot_every_entries = 0", "raft.snapshot_every_entries: expected at least 1, got 0"),
        (REPLICA, "replica.id: duplicate id 1"),
        (&REPLICA.replace("id = 1", "id = 0"), "replica.id: expected at least 1, got 0"),
        (
            "[tls]\nca = 'a'\ncertificate = 'b'\nkey = 'c'\npublic_key = 'd'",
            "tls: set both public_certificate and public_key, or neither",
        ),
        (
            "[catalog]\nservice = \"127.0.0.1:2\"",
            "catalog.service and peers of replica 1 have the same address 127.0.0.1:2",
        ),
    ] {
        assert_eq!(config_error(settings), expected);
    }
    let wrong_file = config_error(STOCKS);
    assert!(wrong_file.starts_with("line 4: unknown setting `stock`, expected one of `frontend`"), "{wrong_file}");
    assert!(config_error("[frontend").starts_with("line 1, column 10: "));
    assert!(ClusterConfig::parse("").unwrap_err().to_string().starts_with("no replicas"));
}

#[test]
fn stocks_are_the_same_in_toml_and_in_csv() {
    let toml = "[[stock]]\nname = \"A\"\nprice = 1.5\nquantity = 1_000\nmax_quantity = 2000\n\n\
                [[stock]]\nname = \"B\"\nprice = 2\nquantity = 0\n";
    let csv = "# from a spreadsheet\r\nName,Quantity,Price,max_quantity\r\n\"A\", 1000, 1.50, 2000\r\n\r\nB,0,2,\r\n";
    let stocks = parse_stocks(toml).unwrap();
    assert_eq!(parse_stocks(csv).unwrap(), stocks);
    // With a shared key, only the first stock would be listed.
    assert_ne!(stocks[0].key, stocks[1].key);
    let commands: Vec<String> = stocks.iter().map(command_line).collect();
    let first = "bazaar stocks add A --price 1.50 --quantity 1000 --max-quantity 2000";
    assert_eq!(commands, [first, "bazaar stocks add B --price 2.00 --quantity 0"]);
}

#[test]
fn every_fault_in_a_file_with_stocks_is_named_with_its_line() {
    let error = |text: &str| parse_stocks(text).unwrap_err().to_string();
    let toml = "[[stock]]\nname = \"A#B\"\nprice = 0.005\nquantity = -1\n[[stock]]\nname = \"A\"\ncolour = true\nquantity = 5\n";
    let expected = [
        "line 2: name has \"A#B\": stock name must be 1 to 64 letters, digits, inner spaces or ._-^/$+=:@&",
        "line 3: price has \"0.005\": expected a price from 0 to 1000000000, with at most two decimals",
        "line 4: quantity has \"-1\": expected a whole number from 0 to 1000000000000000",
        "line 5: price has no value",
        "line 7: unknown field \"colour\", expected one of name, price, quantity, max_quantity, sellers, max_per_account, is_open",
    ];
    assert_eq!(error(toml), expected.join("; "));
    let csv = "name,price,quantity,max_quantity\nA,1,1,\nB,1,1\nA,2,1,0\nC,free,7,5\nD,1,7,5\nA,2,1,\n";
    let expected = [
        "line 3: expected 4 values to match the header, got 3 in \"B,1,1\"",
        "line 4: column \"max_quantity\" has \"0\": expected a whole number from 1 to 1000000000000000",
        "line 5: column \"price\" has \"free\": expected a price from 0 to 1000000000, with at most two decimals",
        "line 6: the quantity of 7 exceeds max_quantity, which is 5",
        "line 7: stock A is already on line 2",
    ];
    assert_eq!(error(csv), expected.join("; "));
    for empty in ["", "# nothing\n", "name,price,quantity\n", "stock = []"] {
        assert!(error(empty).starts_with("no stocks"), "{empty:?}");
    }
    assert!(error("[[stock]]\nname = ").starts_with("line 2, column 8: "));
    assert!(!error("[[stock]]\nname = A_1").contains("has the character"));
    assert_eq!(error("[[stocks]]"), "line 1: expected [[stock]], got \"stocks\"");
}

#[test]
fn an_error_tells_the_client_the_available_quantity_or_the_price() {
    assert_eq!(ApiError::from(Rejection::InsufficientQuantity { available: 3 }).available, Some(3));
    for (rejection, available) in [(Rejection::NotABuy, 0), (Rejection::ReturnLimit { available: 2 }, 2)] {
        let error = ApiError::from(rejection);
        assert_eq!((error.kind, error.available), (ErrorKind::ReturnLimit, Some(available)));
    }
    let price = Cents::new(7).unwrap();
    assert_eq!(ApiError::from(Rejection::PriceLimit { price }).price, Some(price));
}

#[test]
fn a_rejection_at_a_limit_has_its_own_kind_and_is_not_applied() {
    for (rejection, code, kind, reason) in [
        (Rejection::TooManyStocks, 409, "too_many_stocks", "cannot list another stock"),
        (Rejection::StockHeld { held: 3 }, 409, "stock_held", "cannot remove the stock: 3 on hold"),
        (Rejection::TooManyHolds, 409, "too_many_holds", "cannot hold another basket"),
        (Rejection::TooManyLines, 400, "invalid_request", "the hold would have more than"),
    ] {
        let error = ApiError::from(rejection);
        assert_eq!((error.code, error.kind.as_str(), error.outcome), (code, kind, Some(CommitStatus::NotApplied)));
        assert!(error.message.contains(reason), "{error}");
    }
}

#[test]
fn a_rejected_basket_tells_the_client_what_is_wrong_with_each_line() {
    let scarce = Rejection::InsufficientQuantity { available: 3 };
    let dear = Rejection::PriceLimit { price: Cents::new(250).unwrap() };
    let error = ApiError::from(RejectedLines(vec![(1, scarce), (4, dear)]));
    assert_eq!((error.code, error.outcome), (409, Some(CommitStatus::NotApplied)));
    let expected = serde_json::json!({
        "kind": "basket_rejected",
        "message": "basket rejected: 2 lines failed; change them, and send it with a new key",
        "lines": [
            {"index": 1, "kind": "insufficient_quantity", "message": scarce.to_string(), "available": 3},
            {"index": 4, "kind": "price_limit", "message": dear.to_string(), "price": 2.5},
        ],
    });
    assert_eq!(serde_json::json!(RejectionView::from(error)), expected);
    assert_eq!(ApiError::from(RejectedLines(vec![(4, dear)])).message, format!("basket rejected: lines[4]: {dear}"));
}

#[test]
fn a_long_message_loses_its_middle_and_no_part_of_a_character() {
    let message = |text: &str| ApiError::new(ErrorKind::Internal, text).message;
    let half = MESSAGE_BYTES_MAX / 2;
    let [start, end] = ["a", "z"].map(|letter| letter.repeat(half));
    assert_eq!(message(&format!("{start}{end}")), format!("{start}{end}"));
    assert_eq!(message(&format!("{start}m{end}")), format!("{start}…{end}"));
    let [start, end] = [&start[1..], &end[1..]];
    assert_eq!(message(&format!("{start}üü{end}")), format!("{start}…{end}"));
}

#[test]
fn a_page_says_whether_more_items_follow() {
    for (count, items, more) in [(1, vec![1], false), (2, vec![1, 2], false), (3, vec![1, 2], true)] {
        let page = Page::new(1..=count, 2, 7);
        assert_eq!((page.items, page.more), (items, more));
    }
}
