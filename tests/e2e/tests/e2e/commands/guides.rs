//! Runs the `sh` blocks of the README and of the guides as they are written. Only the ports are
//! replaced, by free ones.

use std::{fs, os::unix::fs::symlink, process::Command};

use anyhow::{Context, Result, bail, ensure};
use bazaar_tests::{
    ports::Ports,
    process::{binary, program},
    project,
};
use regex::{Captures, Regex};
use tempfile::TempDir;

use crate::commands::local_cluster::run;

/// Blocks with these words cannot run in a test. All others do.
const NOT_RUN: [&str; 2] = ["sudo systemctl ", "docker compose "];
/// Blocks in these languages are not commands.
const DATA_LANGUAGES: [&str; 4] = ["json", "toml", "yaml", "text"];

/// For sections of the operations guide: the heading, commands that create the situation which the section assumes, and
/// commands that check its result.
const SITUATIONS: [(&str, &str, &str); 5] = [
    (
        "Start and stop",
        "leader() { curl -s http://127.0.0.1:8080/leader | jq .data.leader; }
         while [ \"$(leader)\" = 2 ]; do bazaar cluster restart 2; done",
        "until [ \"$(leader)\" = 2 ]; do sleep 0.1; done",
    ),
    ("Stocks", "printf 'name,price,quantity,max_quantity\\nCsvCo,1.50,10,20\\n' >stocks.csv", "bazaar query CsvCo"),
    // The text, not a block, says to delete the removed replica from the configuration.
    ("Members", "", "head -n -5 config/cluster.toml >shorter; mv shorter config/cluster.toml"),
    (
        "One survivor of three",
        "bazaar check; for id in 1 2 3; do bazaar cluster kill $id; done; rm -r data/replica-[23]",
        "",
    ),
    ("All addresses changed", "sed -i 's/127.0.0.1:/127.0.0.2:/' config/cluster.toml", ""),
];

/// The heading and the commands of each section that has any. Fails for a block that may hide commands.
fn sections(text: &str) -> Result<Vec<(&str, String)>> {
    let mut sections = vec![("", String::new())];
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        if let Some(heading) = line.strip_prefix("## ") {
            sections.push((heading, String::new()));
        }
        let Some((indent, language)) = line.split_once("```") else { continue };
        let block = lines.by_ref().take_while(|line| line.trim() != "```");
        let block: String = block.flat_map(|line| [line.strip_prefix(indent).unwrap_or(line), "\n"]).collect();
        let (heading, commands) = sections.last_mut().expect("there is a first section");
        match language {
            "sh" if NOT_RUN.iter().any(|words| block.contains(words)) => println!("not run, in '{heading}':\n{block}"),
            "sh" => commands.push_str(&block),
            _ if DATA_LANGUAGES.contains(&language) => {}
            _ => bail!("a block in '{heading}' has the unknown language '{language}'; mark commands with 'sh'"),
        }
    }
    sections.retain(|(_, commands)| !commands.is_empty());
    Ok(sections)
}

/// A copy of the repository's configuration and scripts, with the built programs. Dropping it stops its clusters.
struct Checkout {
    folder: TempDir,
    ports: Ports,
}

impl Checkout {
    fn new() -> Result<Self> {
        let this = Self { folder: TempDir::new()?, ports: Ports::take()? };
        let path = |name: &str| this.folder.path().join(name);
        ["config", "scripts", "target"].into_iter().try_for_each(|name| fs::create_dir(path(name)))?;
        for file in ["config/cluster.toml", "config/stocks.toml"] {
            fs::write(path(file), this.with_own_ports(&fs::read_to_string(project().join(file))?)?)?;
        }
        symlink(binary("bazaar").parent().context("the program is in no folder")?, path("target/release"))?;
        for script in ["scripts/cluster", "scripts/test"] {
            symlink(project().join(script), path(script))?;
        }
        // The programs are built already, and this test must not start the tests again.
        let library = fs::read_to_string(project().join("scripts/lib.sh"))?;
        let done = "install_missing() { :; }; install_for_tests() { :; }; build() { :; }; run_tests() { exit 0; }\n";
        fs::write(path("scripts/lib.sh"), library + done)?;
        // Otherwise curl succeeds with any status.
        fs::write(path(".curlrc"), "fail-with-body\n")?;
        Ok(this)
    }

    /// Keeps the distances between the ports of replicas, because the guide calculates with them.
    fn with_own_ports(&self, text: &str) -> Result<String> {
        let own = |found: &Captures| {
            let offset = match found[0].parse::<u16>().expect("the pattern matches only ports") {
                port @ 16_006..=16_030 => port - 16_006,
                port @ 8_080..=8_082 => port - 8_080 + 25,
                8_087 => 28,
                port => panic!("port {port} has no replacement"),
            };
            self.ports.get(offset).to_string()
        };
        Ok(Regex::new(r"\b(808\d|160\d\d)\b")?.replace_all(text, own).into_owned())
    }

    /// Runs commands in one shell, in which each must succeed. Returns their output.
    fn run(&self, commands: &str) -> Result<String> {
        let mut shell = Command::new("bash");
        shell.args(["-euxo", "pipefail", "-c", &self.with_own_ports(commands)?]).current_dir(self.folder.path());
        shell.env_clear().env("PATH", std::env::var("PATH")?).env("HOME", self.folder.path());
        // In place of a reader who presses Enter.
        shell.env("BAZAAR_TOUR_YES", "true");
        let done = run(shell)?;
        ensure!(done.status.success(), "a command failed:\n{}\n{}", done.out, done.err);
        Ok(done.out)
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        let _ = self.run("for run in */run; do target/release/bazaar cluster stop --data \"${run%/run}\" || :; done");
    }
}

#[test]
fn the_commands_of_the_readme_work() -> Result<()> {
    let text = fs::read_to_string(project().join("README.md"))?;
    let commands: String = sections(&text)?.into_iter().map(|(_, commands)| commands).collect();
    for command in ["scripts/test", "bazaar workload", "scripts/cluster kill leader", "/admin/raft", "bazaar check"] {
        ensure!(commands.contains(command), "the README does not show '{command}'");
    }
    let output = Checkout::new()?.run(&commands)?;
    for shown in [
        "the cluster is ready, replica 3 leads",
        "\"membership\":",
        "\"key\":\"my-first-trade\"",
        "\"state\":\"confirmed\"",
    ] {
        ensure!(output.contains(shown), "{shown} is missing in:\n{output}");
    }
    Ok(())
}

#[test]
fn the_shop_guide_prints_what_it_shows() -> Result<()> {
    if program("jq").is_none() {
        println!("skipped: jq is not installed");
        return Ok(());
    }
    let text = fs::read_to_string(project().join("docs/guides/shop.md"))?;
    let commands: String = sections(&text)?.into_iter().map(|(_, commands)| commands).collect();
    // The guide shows a rejection, so curl must accept any status. The comments have the expected responses.
    let output = Checkout::new()?.run(&format!("rm .curlrc\n{commands}"))?;
    let mut printed = output.lines();
    for shown in commands.lines().filter_map(|line| line.strip_prefix("# ")) {
        ensure!(printed.any(|line| line == shown), "{shown} is missing in:\n{output}");
    }
    Ok(())
}

#[test]
fn the_lab_shows_hits_misses_and_both_ways_to_catch_up() -> Result<()> {
    if program("jq").is_none() {
        println!("skipped: jq is not installed");
        return Ok(());
    }
    let text = fs::read_to_string(project().join("docs/guides/lab.md"))?;
    let commands: String = sections(&text)?.into_iter().map(|(_, commands)| commands).collect();
    // A background job in place of each terminal.
    let commands =
        Regex::new(r"(?m)^(bazaar-.*?) +# terminal \d$")?.replace_all(&commands, "$1 >>terminals.log 2>&1 &");
    // Each of the loops in the lab sleeps, so this ends them all, and no process is left.
    let bounded = "trap 'kill -9 $(jobs -p) || :' EXIT; sleep() { [ $SECONDS -lt 240 ] && command sleep $1; }";
    let output = Checkout::new()?.run(&format!("{bounded}\n{commands}"))?;
    let mut printed = output.lines();
    let cache = ["x-cache: miss", "x-cache: hit", "x-cache: miss"];
    for shown in cache.into_iter().chain(["mismatches: 0", "\"snapshot\":null", "installed a snapshot"]) {
        ensure!(printed.any(|line| line.contains(shown)), "{shown} is missing in:\n{output}");
    }
    Ok(())
}

#[test]
fn the_commands_of_the_operations_guide_work_and_lose_no_order() -> Result<()> {
    if program("jq").is_none() {
        println!("skipped: jq is not installed");
        return Ok(());
    }
    let text = fs::read_to_string(project().join("docs/guides/operations.md"))?;
    let sections = sections(&text)?;
    for (heading, ..) in SITUATIONS {
        ensure!(sections.iter().any(|(found, _)| *found == heading), "no commands under '{heading}'");
    }
    let [("", introduction), sections @ ..] = &sections[..] else { bail!("the introduction does not set the path") };
    for (heading, commands) in sections {
        let (_, before, after) = SITUATIONS.into_iter().find(|(known, ..)| known == heading).unwrap_or_default();
        let script = format!(
            "{introduction}bazaar cluster start\nbazaar workload --requests 60\n\
             bazaar orders --limit 60 --output json | jq 'del(.cluster_id)' >orders.json\n\
             {before}\n{commands}{after}\n\
             bazaar orders --limit 100 --output json | jq 'del(.cluster_id, (.orders[] | select(.account)))' | diff orders.json -\n\
             bazaar trade sell GameStart 1\nbazaar check"
        );
        Checkout::new()?.run(&script).with_context(|| format!("in the section '{heading}'"))?;
    }
    Ok(())
}

/// Buys with a new connection each time, so that every certificate is used, and repeats each trade.
const TRADER: &str = r#"
trade() {
  bazaar buy GameStart 1 --key "load-$1" --token "$(cat client.token)" --output json | jq --exit-status ".number == $1 + 1"
}
(set +x; n=0; until [ -e stop ]; do n=$((n + 1)); trade $n >/dev/null; trade $n >/dev/null; sleep 0.1; done; echo $n >trades) &
"#;

#[test]
fn tokens_certificates_and_the_authority_are_replaced_while_a_client_trades() -> Result<()> {
    let text = fs::read_to_string(project().join("docs/guides/security.md"))?;
    let [("TLS", tls), ("Tokens", tokens), ("Replace credentials", rotation)] = &sections(&text)?[..] else {
        bail!("the guide has other sections than this test knows");
    };
    let output = Checkout::new()?.run(&format!(
        r#"export PATH=$PWD/target/release:$PATH; bazaar cluster start
        ({tls})
        {tokens}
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
        until bazaar status --output json | jq --exit-status '.warnings[] | contains("tokens.toml")'; do sleep 0.2; done"#
    ))?;
    println!("{}", output.lines().find(|line| line.starts_with("trades: ")).context("the trader has not ended")?);
    Ok(())
}

#[test]
fn no_block_is_overlooked() -> Result<()> {
    ensure!(sections("## New\n1. Step\n   ```sh\n   false\n   ```\n")? == [("New", "false\n".to_owned())]);
    ensure!(sections("```\nfalse\n```\n").is_err() && sections("```bash\nfalse\n```\n").is_err());
    Ok(())
}
