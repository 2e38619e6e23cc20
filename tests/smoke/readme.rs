//! The README commands work as written.

use std::fs;

use anyhow::{Result, ensure};
use bazaar_harness::{
    checkout::{Checkout, sections},
    project,
    refusal::check_reason,
};

#[test]
fn the_commands_of_the_readme_work() -> Result<()> {
    let text = fs::read_to_string(project().join("README.md"))?;
    let commands: String = sections(&text)?.into_iter().map(|(_, commands)| commands).collect();
    for command in ["scripts/test", "bazaar workload", "bazaar cluster kill leader", "/admin/raft", "bazaar check"] {
        ensure!(commands.contains(command), "the README does not show '{command}'");
    }
    let checkout = Checkout::new()?;
    let output = checkout.run(&commands)?;
    let before_tour = output.split("This tour").next().unwrap_or_default();
    for shown in
        ["confirms that it leads term", "by replaying entr", "replica 3 installed a snapshot", "committed  blank"]
    {
        ensure!(before_tour.contains(shown), "{shown} is missing in:\n{output}");
    }
    for shown in [
        "the cluster is ready, replica 3 leads",
        "an entry without a majority is overwritten",
        "killed replica-",
        "was elected, and leads term",
        "mismatches: 0",
        "\"membership\":",
        "\"key\":\"my-first-trade\"",
        "\"state\":\"confirmed\"",
    ] {
        ensure!(output.contains(shown), "{shown} is missing in:\n{output}");
    }
    replace_spares_a_replica_that_the_quorum_needs(&checkout)
}

/// Needs a healthy cluster from `scripts/cluster start`.
fn replace_spares_a_replica_that_the_quorum_needs(checkout: &Checkout) -> Result<()> {
    let commands = r#"
        export PATH="$PWD/target/release:$PATH"
        bazaar cluster kill 1
        pid=$(cat data/run/replica-2.pid)
        if bazaar cluster replace 2 2>&1; then exit 1; fi
        [ "$(cat data/run/replica-2.pid)" = "$pid" ]
        [ ! -e data/replica-2.replaced-1 ]
        bazaar buy GameStart 1"#;
    let output = checkout.run(commands)?;
    check_reason(&output, "cannot stop replica 2")?;
    check_reason(&output, "voters would be healthy, which is not a majority")
}

#[test]
fn no_block_is_overlooked() -> Result<()> {
    ensure!(sections("## New\n1. Step\n   ```sh\n   false\n   ```\n")? == [("New", "false\n".to_owned())]);
    for language in ["", "bash"] {
        let text = format!("```{language}\nfalse\n```\n");
        check_reason(&format!("{:?}", sections(&text)), &format!("has the unknown language '{language}'"))?;
    }
    Ok(())
}
