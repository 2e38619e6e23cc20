//! The commands in the guides work as written.

use std::fs;

use anyhow::{Context, Result, bail, ensure};
use bazaar_harness::{
    checkout::{Checkout, pasted_again, sections},
    process::program,
    project,
};
use regex::Regex;

/// For each tested section of the operator guides: its heading, setup commands, and commands that check the result.
const SITUATIONS: [(&str, &str, &str); 8] = [
    (
        "Start and stop",
        "leader() { curl -s http://127.0.0.1:8080/leader | jq .data.leader; }
         while [ \"$(leader)\" = 2 ]; do bazaar cluster restart 2; done",
        "until [ \"$(leader)\" = 2 ]; do sleep 0.1; done",
    ),
    ("Restore a backup", "bazaar backup orders.backup; cluster=$(cat data/cluster-id)", ""),
    (
        "Undo a restore",
        "bazaar backup orders.backup
         cluster=$(bazaar restore orders.backup --discard-orders $(cat data/cluster-id) --output json | jq -r .cluster_id)
         bazaar buy GameStart 1",
        "",
    ),
    ("Disk snapshots", "cluster=$(cat data/cluster-id)", ""),
    (
        "Import a file",
        "printf 'name,price,quantity,max_quantity\\nCsvCo,1.50,10,20\\n' >stocks.csv",
        "bazaar query CsvCo",
    ),
    // The guide says in prose, not in a code block, to delete the removed replica from the configuration.
    ("Add and remove replicas", "", "head -n -5 config/cluster.toml >shorter; mv shorter config/cluster.toml"),
    (
        "One survivor of three",
        "bazaar check; for id in 2 3; do bazaar cluster kill $id; done; rm -r data/replica-[23]; cluster=$(cat data/cluster-id)",
        "",
    ),
    ("All addresses changed", "sed -i 's/127.0.0.1:/127.0.0.2:/' config/cluster.toml", ""),
];

#[test]
#[cfg_attr(not(feature = "jq"), ignore = "needs jq")]
fn the_shop_guide_prints_what_it_shows() -> Result<()> {
    program("jq").context("jq not found (Debian: jq)")?;
    let text = fs::read_to_string(project().join("docs/guides/shop.md"))?;
    let commands: String = sections(&text)?.into_iter().map(|(_, commands)| commands).collect();
    // The guide shows a rejection, so curl must accept any status. The text blocks are the expected responses,
    // except for one diagram.
    let output = Checkout::new()?.run(&format!("rm .curlrc\n{commands}"))?;
    let mut printed = output.lines();
    let blocks = text.split("```text\n").skip(1).filter_map(|rest| rest.split("```").next());
    let responses: Vec<&str> = blocks.filter(|block| !block.contains('│')).flat_map(str::lines).collect();
    ensure!(!responses.is_empty(), "the guide shows no response");
    for shown in responses {
        ensure!(printed.any(|line| line == shown), "{shown} is missing in:\n{output}");
    }
    Ok(())
}

#[test]
#[cfg_attr(not(feature = "jq"), ignore = "needs jq")]
fn the_lab_shows_hits_misses_and_both_ways_to_catch_up() -> Result<()> {
    program("jq").context("jq not found (Debian: jq)")?;
    let text = fs::read_to_string(project().join("docs/guides/lab.md"))?;
    let mut written: String = sections(&text)?.into_iter().map(|(_, commands)| commands).collect();
    for (old, new) in [
        // On a busy machine, the lab's workload can end before the crash.
        ("--duration-s 20 ", "--duration-s 600 "),
        // The guide says in prose when to kill replica 3.
        ("wait $!", "trade_more; crash; trade_more; kill $!; wait $!"),
        ("bazaar buy GameStart 1", "crash; bazaar buy GameStart 1"),
        ("scripts/cluster start && scripts/cluster stop", "bazaar cluster start && bazaar cluster stop"),
    ] {
        ensure!(written.contains(old), "the lab does not contain '{old}'");
        written = written.replace(old, new);
    }
    let trade_more = "trade_more() {
        touch data/acknowledged
        local wanted=$(($(wc -l <data/acknowledged) + 100))
        until [ $(wc -l <data/acknowledged) -ge $wanted ]; do sleep 0.1; done
    }
    crash() { kill -9 $(bazaar status | awk '$1 == \"replica-3\" { print $7 }'); }";
    // A background job in place of each terminal.
    let commands = Regex::new(r"(?m)^(bazaar-.*)$")?.replace_all(&written, "$1 >>terminals.log 2>&1 &");
    // Every loop in the lab sleeps, so this ends them all without leaking a process.
    let bounded = "trap 'kill -9 $(jobs -p) || :' EXIT; sleep() { [ $SECONDS -lt 240 ] && command sleep $1; }";
    let output = Checkout::new()?.run(&format!("{bounded}\n{trade_more}\n{commands}"))?;
    let mut printed = output.lines();
    let cache = ["x-cache: miss", "x-cache: hit", "x-cache: miss"];
    for shown in cache.into_iter().chain(["mismatches: 0", "took over from replica 3", "installed a snapshot"]) {
        ensure!(printed.any(|line| line.contains(shown)), "{shown} is missing in:\n{output}");
    }
    Ok(())
}

#[test]
#[cfg_attr(not(feature = "jq"), ignore = "needs jq")]
fn the_commands_of_the_guides_for_operators_work_twice_and_lose_no_order() -> Result<()> {
    run_guides_for_operators("bazaar cluster start", pasted_again)
}

#[test]
#[cfg_attr(not(feature = "jq"), ignore = "needs jq")]
fn the_commands_of_the_guides_for_operators_work_with_tls_and_a_token() -> Result<()> {
    // The situations use curl without credentials.
    let start = r#"bazaar cluster start --secure; . data/cluster-credentials/env
        curl() { command curl --cacert "$BAZAAR_CA" -H "Authorization: Bearer $BAZAAR_TOKEN" "${@/#http:/https:}"; }"#;
    run_guides_for_operators(start, |_| String::new())
}

/// Runs each section on a new cluster, which the commands `start` create. `again` gives what follows its commands.
fn run_guides_for_operators(start: &str, again: fn(&str) -> String) -> Result<()> {
    program("jq").context("jq not found (Debian: jq)")?;
    let mut text = String::new();
    for guide in ["operations.md", "stocks.md", "replicas.md", "backup.md"] {
        text += &fs::read_to_string(project().join("docs/guides").join(guide))?;
    }
    let sections = sections(&text)?;
    for (heading, ..) in SITUATIONS {
        ensure!(sections.iter().any(|(found, _)| *found == heading), "no commands under '{heading}'");
    }
    let [("", introduction), sections @ ..] = &sections[..] else { bail!("the introduction does not set the path") };
    for (heading, commands) in sections {
        let (_, before, after) = SITUATIONS.into_iter().find(|(known, ..)| known == heading).unwrap_or_default();
        let again = again(commands);
        let script = format!(
            "{introduction}{start}\nbazaar workload --requests 60\n\
             bazaar orders --limit 60 --output json | jq 'del(.cluster_id)' >orders.json\n\
             {before}\n{commands}{again}{after}\n\
             bazaar orders --limit 100 --output json | jq 'del(.cluster_id, (.orders[] | select(.account)))' | diff orders.json -\n\
             bazaar trade sell GameStart 1\nbazaar check"
        );
        Checkout::new()?.run(&script).with_context(|| format!("in the section '{heading}'"))?;
    }
    Ok(())
}

/// Buys over a new connection each time, so that every certificate is used, and retries each trade.
const TRADER: &str = r#"
trade() {
  bazaar buy GameStart 1 --key "load-$1" --token "$(cat client.token)" --output json | jq --exit-status ".number == $1 + 1"
}
(set +x; n=0; until [ -e stop ]; do n=$((n + 1)); trade $n >/dev/null; trade $n >/dev/null; sleep 0.1; done; echo $n >trades) &
"#;

#[test]
#[cfg_attr(not(feature = "jq"), ignore = "needs jq")]
fn tokens_certificates_and_the_ca_are_replaced_while_a_client_trades() -> Result<()> {
    program("jq").context("jq not found (Debian: jq)")?;
    let text = fs::read_to_string(project().join("docs/guides/security.md"))?;
    let [("TLS", tls), ("Tokens", tokens), ("Replace credentials", rotation)] = &sections(&text)?[..] else {
        bail!("the guide has other sections than this test knows");
    };
    let again = pasted_again(&format!("{tls}{tokens}"));
    let output = Checkout::new()?.run(&format!(
        r#"export PATH=$PWD/target/release:$PATH; bazaar cluster start
        ({tls})
        {tokens}
        ({again})
        cp -r config/certs old; old=$(cat client.token)
        {TRADER}
        trap 'touch stop' EXIT
        {rotation}
        touch stop; wait $!
        echo "trades: $(cat trades)"
        if bazaar stocks --token "$old"; then exit 1; fi
        if bazaar members list --certificate old/operator.pem --certificate-key old/operator.key; then exit 1; fi
        bazaar cluster restart 3
        bazaar check --token "$(cat client.token)"
        echo 'mistake' >>config/tokens.toml
        until bazaar status --output json | jq --exit-status '.warnings | any(contains("tokens.toml"))'; do sleep 0.2; done"#
    ))?;
    println!("{}", output.lines().find(|line| line.starts_with("trades: ")).context("the trader has not ended")?);
    Ok(())
}

#[test]
fn the_commands_of_the_guide_to_a_local_cluster_work() -> Result<()> {
    let text = fs::read_to_string(project().join("docs/guides/local-cluster.md"))?;
    let commands: String = sections(&text)?.into_iter().map(|(_, commands)| commands).collect();
    // On a busy machine, a link or a lease can be briefly delayed.
    let commands = commands.replace("bazaar cluster status", "until bazaar cluster status; do sleep 0.1; done");
    Checkout::new()?.run(&commands).map(drop)
}

#[test]
#[cfg_attr(not(feature = "jq"), ignore = "needs jq")]
fn an_undo_after_a_rehearsal_brings_back_the_latest_orders() -> Result<()> {
    let text = fs::read_to_string(project().join("docs/guides/backup.md"))?;
    let (_, undo) = sections(&text)?.into_iter().find(|it| it.0 == "Undo a restore").context("no undo in the guide")?;
    let script = format!(
        "export PATH=$PWD/target/release:$PATH; bazaar cluster start
        current() {{ bazaar orders --output json | jq -r .cluster_id; }}
        for round in rehearsal mistake; do
          bazaar backup $round; bazaar buy GameStart 1 --key $round
          bazaar restore $round --discard-orders $(current)
          cluster=$(current)
          {undo}
          bazaar order --key $round
        done"
    );
    Checkout::new()?.run(&script).map(drop)
}
