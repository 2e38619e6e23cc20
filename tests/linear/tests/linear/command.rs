//! Runs the command and checks its output and exit code.

use std::{
    fs,
    process::{Command, Output},
};

const LISTED: &str = r#"{"op":"listed","stock":"S0","answer":{"shown":{"quantity":10,"version":1}}}"#;
const BOUGHT: &str = r#"{"op":"buy","stock":"S0","client":"a","call_us":1,"return_us":5,"quantity":3,"key":"k1","answer":{"accepted":{"version":2}}}"#;
const FRESH: &str = r#"{"op":"lookup","stock":"S0","client":"b","call_us":6,"return_us":7,"answer":{"shown":{"quantity":7,"version":2}}}"#;
const STALE: &str = r#"{"op":"lookup","stock":"S0","client":"b","call_us":8,"return_us":9,"answer":{"shown":{"quantity":10,"version":1}}}"#;

fn check(name: &str, lines: &[&str], arguments: &[&str]) -> (Option<i32>, String) {
    let file = format!("{}/{name}.jsonl", env!("CARGO_TARGET_TMPDIR"));
    fs::write(&file, lines.join("\n")).unwrap();
    let command = Command::new(env!("CARGO_BIN_EXE_bazaar-linear")).arg(file).args(arguments).output();
    let Output { status, stdout, .. } = command.unwrap();
    (status.code(), String::from_utf8(stdout).unwrap())
}

#[test]
fn a_linearizable_history_exits_with_0() {
    let (code, output) = check("good", &[LISTED, BOUGHT, FRESH], &[]);
    assert_eq!(code, Some(0));
    assert!(output.starts_with("S0: ok, 2 operations"), "{output}");
}

#[test]
fn a_violation_exits_with_1_and_is_explained() {
    let (code, output) = check("violation", &[LISTED, BOUGHT, FRESH, STALE], &[]);
    assert_eq!(code, Some(1));
    for part in ["explains the first 2 answers:", "quantity 7, version 2", "Answer 3", "shown, quantity 10, version 1"]
    {
        assert!(output.contains(part), "{output}");
    }
}

#[test]
fn a_reached_limit_exits_with_2() {
    let (code, output) = check("bounded", &[LISTED, BOUGHT, FRESH], &["--entries-max", "0"]);
    assert_eq!(code, Some(2));
    assert!(output.contains("unknown") && output.contains("0 of 2 answers"), "{output}");
}

#[test]
fn an_unreadable_history_exits_with_2() {
    for (name, lines) in [("form", &[LISTED, "{}"]), ("meaning", &[BOUGHT, FRESH])] {
        let (code, output) = check(name, lines, &[]);
        assert_eq!(code, Some(2));
        assert!(output.contains("record "), "{output}");
    }
    let missing = Command::new(env!("CARGO_BIN_EXE_bazaar-linear")).arg("/nowhere").status().unwrap();
    assert_eq!(missing.code(), Some(2));
}

#[test]
fn a_history_of_baskets_is_checked_as_a_whole() {
    let lines = [
        r#"{"call_us":0,"request":{"list":{"stock":"A","quantity":5,"rules":{}}},"response":[1,"done"]}"#,
        r#"{"call_us":2,"request":{"basket":{"key":"k","account":"ann","lines":[["A",2]],"hold":true}}}"#,
        r#"{"call_us":3,"request":{"read_basket":"k"},"response":[4,{"basket":"expired"}]}"#,
        r#"{"call_us":5,"request":{"confirm":"k"},"response":[6,{"basket":"confirmed"}]}"#,
    ];
    assert_eq!(check("expired", &lines[..3], &[]).0, Some(0));
    let (code, output) = check("expired-and-confirmed", &lines, &[]);
    assert_eq!(code, Some(1));
    assert!(output.contains(r#"Confirm("k"): Basket(Confirmed)"#), "{output}");
}
