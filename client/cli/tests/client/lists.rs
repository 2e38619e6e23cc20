//! How lists are printed: their formats, their ends and their progress.

use std::process::Stdio;

use bazaar_protocol::{
    api::{OrderView, StockView},
    limits::PAGE_ORDERS_MAX,
};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::{
    fake::Fake,
    support::{bazaar, cluster_of_one, command, ended, in_time, text, until},
};

/// Two full pages and one more item.
const MANY: usize = 2 * PAGE_ORDERS_MAX + 1;

/// Runs a command that must succeed. Returns stdout and stderr.
async fn run(fake: &Fake, line: &str) -> (String, String) {
    let output = bazaar(fake, &line.split(' ').collect::<Vec<_>>()).await;
    ended(&output, 0, "");
    (text(&output.stdout), text(&output.stderr))
}

async fn document(fake: &Fake, line: &str) -> Value {
    serde_json::from_str(&run(fake, &format!("{line} --output json")).await.0).unwrap()
}

/// The first value of each line below the header, in a table or in CSV.
fn numbers(list: &str) -> Vec<usize> {
    list.lines().skip(1).map(|line| line.trim_start().split([' ', ',']).next().unwrap().parse().unwrap()).collect()
}

#[tokio::test]
async fn a_whole_list_has_one_header_or_is_one_document() {
    let fake = Fake::start().await;
    fake.make_orders(MANY);
    fake.state().orders[MANY - 1].account = Some("latecomer".parse().unwrap());
    fake.state().holds = (1..=MANY as u64).collect();
    for (line, field, count) in [
        ("orders --all", "orders", MANY),
        ("orders --events", "events", MANY + 1),
        ("basket holds --all", "holds", MANY),
    ] {
        for format in ["table", "csv"] {
            let (list, notes) = run(&fake, &format!("{line} --output {format}")).await;
            let mut listed = numbers(&list);
            // In CSV, the first event has a line for each stock.
            listed.dedup();
            assert_eq!(listed, Vec::from_iter(1..=count), "{line} as {format}");
            assert!(!notes.contains("--after"), "{notes}");
            let widths: Vec<_> = list.lines().map(|line| line.split(',').count()).collect();
            assert!(format != "csv" || widths.iter().all(|width| *width == widths[0]), "{line}");
        }
        let whole = document(&fake, line).await;
        assert_eq!((whole[field].as_array().unwrap().len(), &whole["next_after"]), (count, &Value::Null), "{line}");
    }
    let (table, _) = run(&fake, "orders --all").await;
    assert!(table.lines().next().unwrap().contains("ACCOUNT") && table.contains("latecomer"));
    assert!(!run(&fake, "orders --after 0 --limit 1000").await.0.contains("ACCOUNT"));
    assert!(run(&fake, "orders --after 0 --limit 1001").await.0.contains("ACCOUNT"));
}

#[tokio::test]
async fn an_empty_list_is_valid_in_every_format() {
    let fake = Fake::start().await;
    fake.state().stocks.clear();
    assert_eq!(document(&fake, "account ann").await, json!({"id": "ann", "positions": []}));
    assert_eq!(document(&fake, "stocks").await, json!({"stocks": []}));
    assert_eq!(run(&fake, "account ann --output csv").await.0, "name,quantity,held\n");
    assert_eq!(run(&fake, "stocks").await.0, "no stocks\n");
    assert_eq!(run(&fake, "account ann").await.0, "account ann has no positions\n");
    assert_eq!(run(&fake, "orders --account ann").await.0, "no orders in account ann\n");
}

#[tokio::test]
async fn a_list_that_is_cut_short_says_how_to_continue() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    fake.make_orders(21);
    for line in ["orders --after 0", "orders --events --limit 20", &format!("log --after 0 --config {config}")] {
        assert_eq!(document(&fake, line).await["next_after"], 20, "{line}");
        for format in ["table", "csv"] {
            let (_, notes) = run(&fake, &format!("{line} --output {format}")).await;
            assert!(notes.contains("continue with --after 20"), "{line}: {notes}");
        }
    }
    for (line, has_earlier) in [("orders", true), ("orders --limit 21", false), ("orders --after 1", false)] {
        assert_eq!(document(&fake, line).await["has_earlier"], has_earlier, "{line}");
        assert_eq!(run(&fake, line).await.1.contains("--all"), has_earlier, "{line}");
    }
}

#[tokio::test]
async fn more_than_a_page_of_the_newest_orders_says_whether_earlier_ones_exist() {
    let fake = Fake::start().await;
    fake.make_orders(MANY);
    for (limit, first) in [(MANY - 1, 2), (MANY, 1), (MANY + 1, 1)] {
        let (csv, notes) = run(&fake, &format!("orders --limit {limit} --output csv")).await;
        assert_eq!(numbers(&csv), Vec::from_iter(first..=MANY), "{limit}");
        assert_eq!(notes.contains("there are earlier orders"), first > 1, "{limit}: {notes}");
    }
}

#[tokio::test]
async fn follow_with_all_begins_at_the_first_order() {
    let fake = Fake::start().await;
    fake.make_orders(2);
    let mut follow = command(&fake, &["orders", "--follow", "--all", "--output", "json"]);
    let mut child = follow.stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    until(|| !fake.state().streams.is_empty()).await;
    fake.make_orders(1);
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    for number in 1..=3 {
        let line = in_time(lines.next_line()).await.unwrap().unwrap();
        assert_eq!(serde_json::from_str::<Value>(&line).unwrap()["number"], number);
    }
}

#[tokio::test]
async fn the_advice_of_a_short_list_can_be_appended_to_its_command() {
    let fake = Fake::start().await;
    fake.make_orders(21);
    for list in ["orders", "orders --events"] {
        let line = format!("{list} --after 0 --limit 2");
        assert_eq!(numbers(&run(&fake, &format!("{line} --after 2")).await.0), [3, 4], "{line}");
    }
}

#[tokio::test]
async fn all_with_a_limit_is_refused_so_that_neither_is_ignored() {
    let fake = Fake::start().await;
    for list in ["orders", "orders --follow", "basket holds"] {
        for flags in [["--all", "--limit=2"], ["--limit=2", "--all"]] {
            ended(&bazaar(&fake, &Vec::from_iter(list.split(' ').chain(flags))).await, 2, "cannot be used with");
        }
    }
}

#[tokio::test]
async fn a_list_that_fails_midway_keeps_its_pages_and_says_how_to_continue() {
    let fake = Fake::start().await;
    fake.make_orders(MANY);
    fake.state().lists_fail_after = Some(PAGE_ORDERS_MAX as u64);
    for format in ["table", "csv", "json"] {
        let output = bazaar(&fake, &["orders", "--all", "--output", format]).await;
        ended(&output, 3, &format!("the list is incomplete, so continue with --after {PAGE_ORDERS_MAX}"));
        match format {
            "json" => assert!(serde_json::from_slice::<Value>(&output.stdout).unwrap_err().is_eof()),
            _ => assert_eq!(numbers(&text(&output.stdout)), Vec::from_iter(1..=PAGE_ORDERS_MAX)),
        }
    }
}

#[tokio::test]
async fn csv_keeps_text_from_being_run_or_converted() {
    let fake = Fake::start().await;
    let cases = [
        ("=1+1", "'=1+1"),
        ("+x", "'+x"),
        ("-x", "'-x"),
        ("@SUM(A1)", "'@SUM(A1)"),
        ("  =A1", "'  =A1"),
        ("'x", "''x"),
        ("0017", "'0017"),
        ("1E5", "'1E5"),
        ("SEPT2", "'SEPT2"),
        ("9:30 PM", "'9:30 PM"),
        ("True", "'True"),
        ("=\"a\",b", "\"'=\"\"a\"\",b\""),
        ("x;=1+1", "\"x;=1+1\""),
        ("cart 17", "cart 17"),
        ("May", "May"),
        ("Größe", "Größe"),
    ];
    fake.make_orders(cases.len());
    for (order, (reference, _)) in fake.state().orders.iter_mut().zip(cases) {
        order.reference = Some(reference.parse().unwrap());
        (order.name, order.key, order.account) = ("=n".parse().unwrap(), "=k".parse().unwrap(), "=a".parse().ok());
    }
    for line in ["orders --all", "orders --all --events", "orders --follow --after 0 --limit 16"] {
        let (csv, _) = run(&fake, &format!("{line} --output csv")).await;
        for (record, (_, cell)) in csv.lines().rev().zip(cases.iter().rev()) {
            assert!(record.ends_with(&format!(",{cell}")), "{line}: {record}");
            assert!(record.contains(",'=n,") && record.contains(",'=a,") && !record.contains(",=k"), "{record}");
        }
    }
}

#[tokio::test]
async fn a_command_without_a_list_refuses_csv_before_it_changes_anything() {
    let fake = Fake::start().await;
    fake.state().holds = [1].into();
    for line in
        ["buy BoarCo 1", "stocks remove BoarCo", "basket holds --made-by till --cancel", "status", "log --data none"]
    {
        let output = bazaar(&fake, &line.split(' ').chain(["--output", "csv"]).collect::<Vec<_>>()).await;
        ended(&output, 2, "print CSV; use --output table or --output json");
        ended(&output, 2, "error: only 'orders', ");
    }
    let state = fake.state();
    assert_eq!((state.keys.len(), state.holds.len()), (0, 1));
}

#[tokio::test]
async fn stocks_that_exceed_the_scratch_memory_are_listed_with_or_without_a_temporary_directory() {
    let fake = Fake::start().await;
    let model = fake.state().stocks.pop_first().unwrap().1;
    // Each has over 200 bytes of JSON.
    let names =
        (0..bazaar_bulk::SCRATCH_MEMORY_BYTES_MAX / 200).map(|number| format!("S{number:063}").parse().unwrap());
    let stocks: Vec<_> = names.map(|name| StockView { name, max_quantity: Some(u64::MAX), ..model }).collect();
    fake.state().stocks = stocks.iter().map(|stock| (stock.name, stock.clone())).collect();
    let directory = tempfile::tempdir().unwrap();
    for temporary in [directory.path().to_owned(), directory.path().join("missing")] {
        let output = in_time(command(&fake, &["stocks", "--output", "csv"]).env("TMPDIR", temporary).output()).await;
        let csv = text(&output.unwrap().stdout);
        let listed = csv.lines().skip(1).map(|line| line.split(',').next().unwrap());
        assert!(listed.eq(stocks.iter().map(|stock| stock.name.as_str())));
    }
}

#[tokio::test]
async fn follow_reads_a_long_backlog_in_pages_and_streams_the_rest() {
    let fake = Fake::start().await;
    fake.make_orders(MANY);
    fake.state().orders.iter_mut().for_each(|order| order.returned = Some(0));
    fake.state().orders[6].name = "Rare".parse().unwrap();
    let args = ["orders", "--follow", "--after", "0", "--stock", "Rare", "--limit", "2", "--output", "json"];
    let child = command(&fake, &args).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    until(|| fake.state().streams.len() > 1).await;
    {
        let mut state = fake.state();
        let new = OrderView { number: MANY as u64 + 1, returned: None, ..state.orders[6].clone() };
        state.orders.push(new);
    }
    let output = text(&in_time(child.wait_with_output()).await.unwrap().stdout);
    let orders: Vec<Value> = output.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(Value::from_iter(orders.iter().map(|it| it["cursor"].clone())), json!(["7", (MANY + 1).to_string()]));
    assert!(!output.contains("returned"), "{output}");
    assert!(fake.state().streams.iter().all(|after| *after >= MANY as u64), "no stream carries the backlog");

    // If a page fails, the stream takes over.
    fake.state().lists_fail_after = Some(PAGE_ORDERS_MAX as u64);
    let (csv, notes) = run(&fake, &format!("orders --follow --after 0 --limit {MANY} --output csv")).await;
    assert!(notes.starts_with(&format!("disconnected after order {PAGE_ORDERS_MAX} (status 502")), "{notes}");
    assert_eq!(numbers(&csv), Vec::from_iter(1..=MANY));
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs the script command of util-linux")]
async fn an_export_and_a_check_show_their_progress_only_on_a_terminal() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    fake.make_orders(MANY);
    for (line, progress) in
        [("orders --all --output json", "2000 orders written"), (&format!("check --config {config}"), "checking order")]
    {
        assert!(!run(&fake, line).await.1.contains(progress));
        let inner = format!("'{}' {line} --url {} >/dev/null", env!("CARGO_BIN_EXE_bazaar"), fake.url());
        let mut script = tokio::process::Command::new("script");
        script.args(["-qec", &format!("stty cols 80 rows 24; {inner}"), "/dev/null"]).env("TERM", "xterm");
        let output = in_time(script.env_remove("NO_COLOR").stdin(Stdio::null()).output()).await.unwrap();
        assert!(output.status.success() && text(&output.stdout).contains(progress), "{line}: {output:?}");
    }
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs the script command of util-linux")]
async fn a_terminal_gets_hints_but_no_progress_among_the_rows() {
    let fake = Fake::start().await;
    fake.make_orders(MANY);
    for (flags, shown) in [
        ("--all | head -n 3", "ORDER"),
        ("--after 0 --limit 1001 --output csv", "number,time"),
        ("--follow --after 2000 --limit 1", "waiting for orders after 2000; press Ctrl-C to stop"),
    ] {
        let inner = format!("'{}' orders --url {} {flags}", env!("CARGO_BIN_EXE_bazaar"), fake.url());
        let mut script = tokio::process::Command::new("script");
        script.args(["-qec", &format!("stty cols 80 rows 24; {inner}"), "/dev/null"]).env("TERM", "xterm");
        let output = in_time(script.env_remove("NO_COLOR").stdin(Stdio::null()).output()).await.unwrap();
        let screen = text(&output.stdout);
        assert!(screen.contains(shown) && !screen.contains("written"), "{output:?}");
    }
}
