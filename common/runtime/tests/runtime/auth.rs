//! Token tests.

use std::{fs, time::Instant};

use axum::{
    Router,
    http::{HeaderMap, HeaderValue, header},
    routing::any,
};
use bazaar_protocol::{ErrorKind, config::AuthConfig};
use bazaar_runtime::{
    Auth,
    security::{
        audit::Requester,
        auth::{
            Sender,
            tokens::{self, Permission, Tokens},
        },
    },
    telemetry::{
        self,
        warnings::{self, Topic},
    },
};
use tempfile::TempDir;

use crate::{
    metric,
    requests::{listen, send},
    testing::{alone, logged},
};

const TRADER: &str = "of-the-trader";
const READER: &str = "of-the-reader";
const OLD: &str = "of-a-trader-before";

fn entry(name: &str, token: &str, scopes: &str, more: &str) -> String {
    format!("[[token]]\nname = \"{name}\"\nhash = \"{}\"\nscopes = [{scopes}]\n{more}\n", tokens::hash(token))
}

fn content() -> String {
    entry("till", TRADER, "\"trade\"", &format!("expires = {}", tokens::date_in(1)))
        + &entry("page", READER, "\"read\"", "")
        + &entry("old", OLD, "\"trade\"", &format!("expires = {}", tokens::date_in(0)))
}

fn auth(dir: &TempDir, anonymous_reads: bool) -> Auth {
    let file = dir.path().join("tokens.toml");
    fs::write(&file, content()).unwrap();
    Auth::load(Some(&AuthConfig { tokens: file.to_string_lossy().into_owned(), anonymous_reads })).unwrap()
}

fn with(values: &[&str]) -> HeaderMap {
    values.iter().map(|value| (header::AUTHORIZATION, HeaderValue::from_str(value).unwrap())).collect()
}

fn checked(auth: &Auth, values: &[&str], wanted: Permission) -> Result<Option<String>, ErrorKind> {
    let checked = auth.check(&with(values), wanted);
    checked.map(|sender| sender.scope().map(ToString::to_string)).map_err(|error| error.kind)
}

#[tokio::test]
async fn a_token_permits_what_its_scopes_say() {
    let dir = TempDir::new().unwrap();
    let auth = auth(&dir, false);
    let trader = format!("Bearer {TRADER}");
    let reader = format!("bearer  {READER}");
    for (value, wanted, result) in [
        (&trader, Permission::Trade, Ok(Some("till".to_owned()))),
        (&trader, Permission::Read, Ok(Some("till".to_owned()))),
        (&trader, Permission::Admin, Err(ErrorKind::Forbidden)),
        (&reader, Permission::Read, Ok(Some("page".to_owned()))),
        (&reader, Permission::Trade, Err(ErrorKind::Forbidden)),
    ] {
        assert_eq!(checked(&auth, &[value], wanted), result, "{value} {wanted}");
    }
}

#[tokio::test]
async fn invalid_tokens_are_rejected() {
    let dir = TempDir::new().unwrap();
    let auth = auth(&dir, false);
    let trader = format!("Bearer {TRADER}");
    let old = format!("Bearer {OLD}");
    let basic = format!("Basic {TRADER}");
    let hash = format!("Bearer {}", tokens::hash(TRADER));
    let [missing, invalid] = ["missing token", "the token is invalid or has expired"];
    let cases: [(&[&str], &str); 8] = [
        (&[], missing),
        (&["Bearer"], missing),
        (&["Bearer "], invalid),
        (&["Bearer x"], invalid),
        (&[&old], invalid),
        (&[&basic], missing),
        (&[&hash], invalid),
        (&[&trader, &trader], missing),
    ];
    for (case, reason) in cases {
        let error = auth.check(&with(case), Permission::Read).err().unwrap();
        assert!(error.kind == ErrorKind::Unauthenticated && error.message.starts_with(reason), "{case:?}: {error}");
    }
}

#[tokio::test]
async fn anonymous_reads_permit_nothing_but_lookups() {
    let dir = TempDir::new().unwrap();
    let auth = auth(&dir, true);
    assert_eq!(auth.lookup_permission(&with(&[])), None);
    assert_eq!(auth.lookup_permission(&with(&["Bearer x"])), Some(Permission::Read));
    assert_eq!(checked(&auth, &[], Permission::Read), Err(ErrorKind::Unauthenticated));
    assert_eq!(checked(&auth, &[], Permission::Trade), Err(ErrorKind::Unauthenticated));
    assert_eq!(checked(&Auth::default(), &[], Permission::Admin), Ok(None), "without [auth], no request needs a token");
    let anonymous = auth.admit(&with(&[]), None).unwrap();
    assert!(!anonymous.sees_all() && !Permission::ALL.into_iter().any(|wanted| anonymous.permits(wanted)));
    assert!(matches!(Auth::default().admit(&with(&[]), None), Ok(Sender::Unrestricted)));
    assert!(matches!(Auth::default().check(&with(&[]), Permission::Trade), Ok(Sender::Unrestricted)));
}

#[tokio::test]
async fn a_changed_file_is_reloaded_and_no_mistake_keeps_a_token_alive() {
    let dir = TempDir::new().unwrap();
    let auth = auth(&dir, false);
    let file = dir.path().join("tokens.toml");
    let reader = format!("Bearer {READER}");
    let again = |text: String| {
        fs::write(&file, text).unwrap();
        auth.reload();
        checked(&auth, &[&reader], Permission::Read)
    };
    let mistake = "[[token]]\nname = 1\n";
    let without_reader = entry("till", TRADER, "\"trade\"", "");
    assert_eq!(again(without_reader + mistake), Err(ErrorKind::Unauthenticated));
    assert!(again(content() + mistake).is_ok());
}

#[tokio::test]
async fn a_file_that_cannot_be_read_as_a_whole_keeps_the_previous_tokens() {
    let dir = TempDir::new().unwrap();
    let auth = auth(&dir, false);
    let is_valid_with = |bytes: &[u8]| {
        fs::write(dir.path().join("tokens.toml"), bytes).unwrap();
        auth.reload();
        [TRADER, READER].map(|token| checked(&auth, &[&format!("Bearer {token}")], Permission::Read).is_ok())
    };
    let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    let curly = |text: &str| text.replace('"', "”").into_bytes();
    for ruined in [
        utf16(&content()),
        [content().into(), utf16(&entry("new", "new", "\"read\"", ""))].concat(),
        curly(&content()),
        content().replace('\n', "\r").into(),
        b"[frontend]\nui = true\n".into(),
        b"[[stock]]\nname = 'lamp'\n".into(),
        TRADER.into(),
        "#\n".repeat(1 << 20).into(),
    ] {
        assert_eq!(is_valid_with(&ruined), [true, true]);
    }
    // With a byte order mark, UTF-16 is readable.
    let only_reader = entry("page", READER, "\"read\"", "");
    assert_eq!(is_valid_with(&utf16(&format!("\u{feff}{only_reader}"))), [false, true]);
    // A token that was deleted or commented out is revoked, even if nothing else is valid.
    for revoked in [
        curly(&entry("till", TRADER, "\"read\"", "")),
        only_reader.replace("hash", "# hash").into(),
        b"expires = 2030-01-01\n".into(),
        b"scopes = [\n  \"read\",\n]\n".into(),
        vec![],
    ] {
        assert_eq!(is_valid_with(content().as_bytes()), [true, true]);
        assert_eq!(is_valid_with(&revoked), [false, false]);
    }
    // What is left of a deleted entry does not revoke the entry before it.
    for rest in ["[[token]]\n", "[[token]] # till\r\n# name = 'till'\r\n\r\nscopes = ['trade']\r\n"] {
        assert_eq!(is_valid_with(content().as_bytes()), [true, true]);
        assert_eq!(is_valid_with(format!("{only_reader}{rest}").as_bytes()), [false, true]);
    }
}

#[test]
fn invalid_files_are_rejected() {
    let short = "[[token]]\nname = \"a\"\nhash = \"abc\"\nscopes = [\"read\"]\n".to_owned();
    for (text, why) in [
        (entry("a", "x", "", ""), "token a: scopes: expected"),
        (entry("a b", "x", "\"read\"", ""), "token name must be"),
        (entry("a", "x", "\"admin\"", "account = \"b\""), "token a: the scopes admin and manage act for all accounts"),
        (entry("a", "x", "'trade', 'manage'", "account = 'b'"), "token a: the scopes admin and manage act for all"),
        (entry("a", "x", "\"read\"", "account = \"\""), "token.account"),
        (
            entry("a", "x", "\"read\"", "") + &entry("a", "y", "\"read\"", "account = \"b\""),
            "line 6: token a: an earlier token with this name has a different account",
        ),
        (short, "token a: hash: expected"),
        (
            entry("a", "x", "\"read\"", "expires = 12:00:00"),
            "token a: expires: expected a date such as 2030-01-31, got 12:00:00",
        ),
        (
            entry("a", "x", "\"write\"", ""),
            "line 4: token.scopes: expected one of `trade`, `read`, `admin`, `manage`, got write",
        ),
    ] {
        let error = format!("{:#}", Tokens::parse(&text).unwrap_err());
        assert!(error.contains(why), "{error}");
    }
}

/// Tokens with the same name share their idempotency keys.
#[tokio::test]
async fn a_server_skips_a_token_whose_name_belongs_to_another_account() {
    let dir = TempDir::new().unwrap();
    let auth = auth(&dir, false);
    let tokens =
        [("old", "account = 'alice'"), ("other", "account = 'bob'"), ("all", ""), ("new", "account = 'alice'")];
    let text = tokens.map(|(token, account)| entry("app", token, "'trade'", account)).concat();
    fs::write(dir.path().join("tokens.toml"), text).unwrap();
    auth.reload();
    let found = tokens.map(|(token, _)| checked(&auth, &[&format!("Bearer {token}")], Permission::Trade).err());
    assert_eq!(found, [None, Some(ErrorKind::Unauthenticated), Some(ErrorKind::Unauthenticated), None]);
}

#[tokio::test]
async fn an_account_is_implied_only_by_a_bound_token_and_only_if_the_request_has_none() {
    let dir = TempDir::new().unwrap();
    let auth = auth(&dir, false);
    fs::write(dir.path().join("tokens.toml"), content() + &entry("own", "bound", "\"trade\"", "account = 'alice'"))
        .unwrap();
    auth.reload();
    let alice = Some(serde_json::from_value(serde_json::json!("alice")).unwrap());
    for (token, named, expected) in
        [("bound", &None, (true, &alice)), ("bound", &alice, (false, &alice)), (TRADER, &None, (false, &None))]
    {
        let sender = auth.check(&with(&[&format!("Bearer {token}")]), Permission::Trade).unwrap();
        let mut account = named.clone();
        assert_eq!((sender.imply_account(&mut account).unwrap(), &account), expected, "{token}");
    }
}

#[test]
fn an_anonymous_sender_can_neither_name_an_account_nor_list_all() {
    for named in [None, Some("alice".parse().unwrap())] {
        let error = Sender::Anonymous.account_filter(named).unwrap_err();
        assert!(error.kind == ErrorKind::Unauthenticated && error.message.starts_with("missing token"), "{error}");
    }
}

#[test]
fn an_expiring_token_and_a_skipped_entry_are_warnings_until_the_file_is_corrected() {
    alone(async || {
        let text = entry("till", TRADER, "\"trade\"", &format!("expires = {}", tokens::date_in(3)));
        fs::write("tokens.toml", text + "[[token]]\nname = 1\n").unwrap();
        let auth = Auth::load(Some(&AuthConfig { tokens: "tokens.toml".into(), anonymous_reads: false })).unwrap();
        let [expiry, skipped] = &warnings::all()[..] else { panic!("{:?}", warnings::all()) };
        assert!(expiry.starts_with("the token till expires on"), "{expiry}");
        assert!(skipped.starts_with("tokens.toml was loaded without 1 of its entries"), "{skipped}");
        fs::write("tokens.toml", entry("till", TRADER, "\"trade\"", "")).unwrap();
        auth.reload();
        assert_eq!(warnings::all(), [""; 0]);
        let ending = entry("page", READER, "\"read\"", &format!("expires = {}", tokens::date_in(3)));
        fs::write("tokens.toml", ending).unwrap();
        auth.reload();
        assert!(warnings::of(Topic::Token).concat().starts_with("the token page expires on"));
        fs::remove_file("tokens.toml").unwrap();
        auth.reload();
        assert!(warnings::of(Topic::File).concat().starts_with("the tokens in tokens.toml failed to load"));
    });
}

#[tokio::test]
async fn a_stream_may_continue_as_long_as_its_token_may_read() {
    let dir = TempDir::new().unwrap();
    let auth = auth(&dir, false);
    let headers = with(&[&format!("Bearer {READER}")]);
    let may_continue = auth.still_permits(&headers, auth.check(&headers, Permission::Read).unwrap());
    assert!(may_continue());
    fs::write(dir.path().join("tokens.toml"), entry("till", TRADER, "\"trade\"", "")).unwrap();
    auth.reload();
    assert!(!may_continue());
}

#[tokio::test]
async fn a_stream_may_continue_only_while_its_token_has_the_same_account() {
    let dir = TempDir::new().unwrap();
    let auth = auth(&dir, false);
    let bind = |account| {
        fs::write(dir.path().join("tokens.toml"), entry("page", READER, "'read'", account)).unwrap();
        auth.reload();
    };
    let headers = with(&[&format!("Bearer {READER}")]);
    let accounts = ["", "account = 'alice'", "account = 'bob'"];
    for first in accounts {
        bind(first);
        let may_continue = auth.still_permits(&headers, auth.check(&headers, Permission::Read).unwrap());
        for later in accounts {
            bind(later);
            assert_eq!(may_continue(), first == later, "from {first:?} to {later:?}");
        }
    }
}

#[test]
fn an_action_is_logged_with_its_token_and_a_refusal_is_shortened_and_counted_by_kind() {
    alone(async || {
        telemetry::begin(&[]);
        let dir = TempDir::new().unwrap();
        let routes = Router::new().route("/{any}", any(async |requester: Requester| requester.log("act")));
        let address = listen(auth(&dir, false).guard(|_| Some(Permission::Trade), routes)).await;
        let line = format!("POST /{}", "a".repeat(200));
        let quoted = format!("request={:?}", &line[..160]);
        for (token, expected) in [
            (TRADER, "token=\"till\"".to_owned()),
            (READER, format!("{quoted} reason=\"the token 'page' lacks the scope 'trade'\"")),
            (OLD, format!("{quoted} reason=\"the token is invalid or has expired\"")),
        ] {
            send(address, &line, &format!("authorization: Bearer {token}\r\n")).await;
            let lines = logged();
            assert!(lines.iter().any(|line| line.ends_with(&expected)), "{lines:?}");
        }
        for kind in ["forbidden", "unauthenticated"] {
            assert_eq!(metric(&format!("bazaar_auth_refusals_total{{kind=\"{kind}\"}}")), Some(1.0), "{kind}");
        }
    });
}

#[test]
fn a_flood_of_refusals_logs_five_lines_in_ten_seconds_but_all_are_counted() {
    alone(async || {
        telemetry::begin(&[]);
        let dir = TempDir::new().unwrap();
        let routes = Router::new().route("/", any(async || ()));
        let address = listen(auth(&dir, false).guard(|_| Some(Permission::Trade), routes)).await;
        let start = Instant::now();
        for _ in 0..12 {
            send(address, "POST /", "").await;
        }
        let intervals = 1 + start.elapsed().as_secs() / 10;
        let lines = logged();
        let refusals = lines.iter().filter(|line| line.contains("access refused")).count() as u64;
        assert!((5..=5 * intervals).contains(&refusals), "{lines:?}");
        assert_eq!(metric("bazaar_auth_refusals_total{kind=\"unauthenticated\"}"), Some(12.0));
    });
}
