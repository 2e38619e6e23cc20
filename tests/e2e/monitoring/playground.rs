//! The dashboard of a local cluster in a real browser: its fault controls and replays.

use std::{env, fs, path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, cluster::REPLICAS, project, wait_until};
use serde_json::json;

use super::page::{CLUSTER_VIEW, ENTER, WIDE, check_console};
use crate::{browser::Browser, commands::local_cluster::Local};

/// If set, screenshots and the frames of a recording are saved in this directory.
const SCREENSHOTS: &str = "BAZAAR_SCREENSHOTS";
/// The README's recording is narrow, so that its text can be read on that page.
const README_WIDTH: u64 = 1_280;
/// `scripts/pictures/screenshots` plays the frames at the same rate.
const FRAME_EVERY: Duration = Duration::from_millis(400);
const SELECTED: &str = "#part-cluster [aria-pressed=true]";
const SUGGESTS_KILL: &str = "!!document.querySelector('.primary[data-verb=kill]')";
const SHOWS_HEADLINE: &str = "((title, { x, y } = title.getBoundingClientRect()) =>
    title.contains(document.elementFromPoint(x + 9, y + 9)))(document.querySelector('.title, #outage'))";

/// A local cluster, and a browser showing its dashboard with the controls.
struct Playground {
    page: Browser,
    local: Local,
    screenshots: Option<PathBuf>,
}

impl Playground {
    async fn start() -> Result<Self> {
        let screenshots = env::var_os(SCREENSHOTS).map(PathBuf::from);
        let mut prepared = Cluster::prepare("")?;
        if screenshots.is_some() {
            // The screenshots show how long the failover took.
            prepared = prepared.with_product_timeouts()?;
        }
        let local = Local { prepared };
        fs::copy(project().join("config/stocks.toml"), local.prepared.directory().join("stocks.toml"))?;
        let page = Browser::open(local.prepared.directory()).await?;
        let started = local.succeeds(&["start"])?;
        let url = started.lines().find_map(|line| line.trim().strip_prefix("dashboard:")).context("no dashboard")?;
        page.set_appearance(WIDE, "light").await?;
        page.go(url.trim()).await?;
        page.wait_for("the leader is selected", "!!document.querySelector('.leader[aria-pressed=true]')").await?;
        Ok(Self { page, local, screenshots })
    }

    /// Waits until the selected process has exactly these buttons.
    async fn offers(&self, verbs: &str) -> Result<()> {
        let buttons = "[...document.querySelectorAll('#controls button:not([aria-disabled])')]";
        self.page.wait_for(verbs, &format!("{buttons}.map((it) => it.dataset.verb).join(' ') === '{verbs}'")).await
    }

    /// Presses a button once the previous command finishes. The pointer leaves it, so that the selection can move.
    async fn press(&self, verb: &str) -> Result<()> {
        self.page.click(&format!("[data-verb={verb}]:not([aria-disabled])")).await?;
        self.page.move_pointer_away().await
    }

    async fn start_trading(&self) -> Result<()> {
        self.page.click("#slow-trades").await?;
        self.page.wait_for("the page trades", "document.querySelectorAll('#log .lane a.cell').length === 63").await
    }

    /// Replays the step of the newest story that has this `text`, and checks the label of its arrow.
    async fn replay(&self, text: &str, label: &str) -> Result<()> {
        self.page.wait_for_text("div.failover", text).await?;
        let step = format!("[...document.querySelectorAll('.step')].find((step) => step.innerText.includes({text:?}))");
        self.page.eval(&format!("{step}.click()")).await?;
        self.page.wait_for_text("#replay", label).await
    }

    /// Checks that the diagram, the logs, the headline and its last step are visible without scrolling.
    async fn check_single_screen(&self) -> Result<()> {
        let bottom = |css| format!("document.querySelector('{css}').getBoundingClientRect().bottom");
        let [log, step, list] = ["#log", "div.failover li:last-child", "#part-failovers"].map(bottom);
        self.page.wait_for("the headline is in view", SHOWS_HEADLINE).await?;
        self.page.wait_for("all fits", &format!("{log} + scrollY <= innerHeight && {step} <= {list} + 1")).await
    }

    /// Records a scene for the README, if screenshots are enabled.
    async fn film(&self, scene: u32, frames: u32) -> Result<()> {
        let Some(directory) = &self.screenshots else { return Ok(()) };
        let mut ticks = tokio::time::interval(FRAME_EVERY);
        for frame in 0..frames {
            ticks.tick().await;
            self.page.screenshot_of_window(&directory.join(format!("frame-{scene}-{frame:02}.png"))).await?;
        }
        Ok(())
    }

    /// Waits until the page shows exactly these replicas, each with the state and the log that it reports itself.
    /// `absent` is the state of a replica that is not expected to respond, or to know its state.
    async fn wait_agrees(&self, replicas: &[u64], absent: Option<(u64, &str)>) -> Result<()> {
        const SHOWN: &str = "[...document.querySelectorAll('body:not(.stale) .lane')].map((lane) => [
            document.querySelector(`#part-cluster [data-node='${lane.dataset.replica}']`).ariaLabel.replace(/, no \\w+/, ''),
            lane.querySelector('small').innerText,
            [...lane.querySelectorAll('.cell[title]')].at(-1)?.title.split(',')[0] ?? null,
        ]).map((row) => /term/.test(row[0]) ? row : [row[0]])";
        let cluster = &self.local.prepared;
        let compare = async || {
            let mut expected = Vec::new();
            for &id in replicas {
                if let Some((_, state)) = absent.filter(|(other, _)| *other == id) {
                    expected.push(json!([format!("replica {id}, {state}")]));
                    continue;
                }
                let health = cluster.health(id).await?;
                let cut = if health.isolated { ", cut off" } else { "" };
                let node = format!("replica {id}, {}, term {}{cut}", health.role_name(), health.term);
                if health.has_no_data() {
                    expected.push(json!([node, "no data", null]));
                    continue;
                }
                let log = cluster.raft(id).await?.log;
                let committed = log.committed.context("nothing is committed")?.index;
                let last = log.last.and_then(|last| log.entry(last)).map(|last| format!("entry {}", last.index));
                expected.push(json!([node, format!("commit index {committed}"), last]));
            }
            let shown = self.page.eval(SHOWN).await?;
            ensure!(shown == json!(expected), "the page shows {shown}, and not {}", json!(expected));
            Ok(())
        };
        match wait_until("the page agrees", || async { compare().await.ok() }).await {
            Ok(()) => Ok(()),
            Err(_) => compare().await,
        }
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "browser"), ignore = "needs a browser")]
async fn a_playground_replays_an_election_and_both_kinds_of_catch_up() -> Result<()> {
    let playground = Playground::start().await?;
    let page = &playground.page;
    page.set_appearance(README_WIDTH, "light").await?;
    playground.start_trading().await?;
    playground.film(1, 5).await?;
    let killed = playground.local.leader().await?;
    // The failover is faster than the page's slow trades, so only a continuous load is sure to be interrupted.
    let load = async {
        for number in 0_u64..100_000 {
            playground.local.prepared.trade(&format!("load-{number}"), "GameStart", "buy", 1).await?;
        }
        anyhow::Ok(())
    };
    let kill = async {
        playground.press("kill").await?;
        playground.film(2, 8).await
    };
    tokio::select! {
        result = load => result?,
        result = kill => result?,
    }
    page.wait_for_text(SELECTED, "down").await?;
    page.wait_for("the rest of its log is unknown", "!!document.querySelector('.lane.stale .unknown')").await?;
    playground.offers("restart").await?;
    playground.press("restart").await?;
    page.wait_for_text("div.failover", "by replaying").await?;
    playground.film(3, 7).await?;
    playground.check_single_screen().await?;
    page.click("#slow-trades").await?;
    let successor = playground.local.leader().await?;
    let term = playground.local.prepared.health(successor).await?.term;
    let steps = [
        ("asked for votes", "RequestVote"),
        ("voted for", "vote granted"),
        ("confirms that", "Health checks"),
        ("by replaying", "log entries"),
    ];
    let has_new_term = |replica| {
        format!("!!document.querySelector('#replay-log [data-replica=\"{replica}\"] [title*=\"term {term},\"]')")
    };
    for (scene, (text, label)) in (4..).zip(steps) {
        playground.replay(text, label).await?;
        let shown = page.eval(&format!("[{}, {}]", has_new_term(successor), has_new_term(killed))).await?;
        let expected = json!([!text.contains("vote"), text == "by replaying"]);
        ensure!(shown == expected, "at '{text}', the logs of the new and the old leader have term {term}: {shown}");
        playground.film(scene, 5).await?;
    }
    page.click("#replay-end").await?;

    page.click("#slow-trades").await?;
    page.wait_for("the leader is selected again", SUGGESTS_KILL).await?;
    page.click("#part-cluster .follower").await?;
    playground.press("kill").await?;
    page.wait_for("it misses entries", "document.querySelectorAll('.lane.stale .unknown').length > 3").await?;
    playground.press("compact").await?;
    page.wait_for_text("#log", "compacted into a snapshot").await?;
    playground.press("restart").await?;
    playground.replay("installed a snapshot", "InstallSnapshot").await?;
    if let Some(directory) = &playground.screenshots {
        page.screenshot_of_window(&directory.join("replay.png")).await?;
    }
    check_console(page).await
}

#[tokio::test]
#[cfg_attr(not(feature = "browser"), ignore = "needs a browser")]
async fn a_playground_isolates_and_pauses_the_selected_process() -> Result<()> {
    let playground = Playground::start().await?;
    let page = &playground.page;
    if let Some(directory) = &playground.screenshots {
        go_shopping(page).await?;
        page.screenshot(WIDE, &directory.join("market.png")).await?;
        page.click(CLUSTER_VIEW).await?;
    }
    playground.start_trading().await?;
    page.send_keys("[data-verb=isolate]", ENTER).await?;
    playground.offers("kill pause restart heal").await?;
    page.wait_for("the old leader's entry conflicts", "!!document.querySelector('#log .cell.conflicting')").await?;
    page.wait_for_text(SELECTED, "no quorum").await?;
    playground.check_single_screen().await?;
    page.click("#hold").await?;
    page.click("#log .cell.conflicting").await?;
    page.wait_for_text("#entry", "does not know it to be committed").await?;
    playground.press("heal").await?;
    page.wait_for_text("#failovers", "from its log").await?;
    ensure!(page.eval("!!document.querySelector('#log .cell.conflicting')").await? == true, "the logs have moved");
    page.click("#hold").await?;
    page.wait_for("the entry is overwritten", "!document.querySelector('#log .cell.conflicting')").await?;
    page.wait_for("its place is marked", "!!document.querySelector('#part-log td.overwritten .committed')").await?;
    page.wait_for_text("#entry", "This overwrote the entry of term").await?;

    page.wait_for("the leader is selected again", SUGGESTS_KILL).await?;
    for (process, running) in [("1", "kill pause restart isolate"), ("catalog", "kill pause restart")] {
        let node = format!("#part-cluster [data-node='{process}']");
        page.send_keys(&node, ENTER).await?;
        playground.offers(running).await?;
        playground.press("pause").await?;
        playground.offers("kill resume restart").await?;
        page.wait_for_text(&node, "paused").await?;
        page.wait_for_text(".sentence", "paused").await?;
        playground.press("resume").await?;
        page.wait_for("the leader is selected again", SUGGESTS_KILL).await?;
    }
    check_console(page).await
}

#[tokio::test]
#[cfg_attr(not(feature = "browser"), ignore = "needs a browser")]
async fn an_open_page_agrees_with_the_cluster_after_every_command() -> Result<()> {
    let playground = Playground::start().await?;
    let Playground { page, local, .. } = &playground;
    let after = async |command: &str, replicas: &[u64], absent| {
        match command.split(' ').collect::<Vec<_>>().as_slice() {
            ["cluster", arguments @ ..] => local.succeeds(arguments)?,
            arguments => local.prepared.run_bazaar("members", arguments).await?,
        };
        playground.wait_agrees(replicas, absent).await.with_context(|| format!("after '{command}'"))
    };
    for (command, absent) in [
        ("members transfer 2", None),
        ("cluster pause 1", Some((1, "paused"))),
        ("cluster resume 1", None),
        ("cluster isolate 1", None),
        ("cluster heal", None),
        ("cluster stop 1", Some((1, "down"))),
        ("cluster start", None),
        ("cluster kill 1", Some((1, "down"))),
    ] {
        after(command, &REPLICAS, absent).await?;
    }
    fs::remove_dir_all(local.data().join("replica-1"))?;
    for command in ["cluster restart 1", "members replace 1", "cluster compact", "cluster replace 3"] {
        after(command, &REPLICAS, None).await?;
    }

    let four = [1, 2, 3, 4];
    local.prepared.write_config(&four)?;
    local.succeeds(&["start"])?;
    after("members add 4", &four, None).await?;
    after("members remove 4", &four, Some((4, "removed"))).await?;
    after("cluster stop 4", &REPLICAS, None).await?;
    local.prepared.write_config(&REPLICAS)?;

    page.click("#log a.cell[tabindex='0']").await?;
    page.wait_for_text("#entry", "Entry").await?;
    page.click("#slow-trades").await?;
    page.wait_for_text("#slow-trades-result", "order").await?;
    // Without a frontend, the page is marked as stale and so claims nothing.
    after("cluster reset --yes", &[], None).await?;
    after("cluster start", &REPLICAS, None).await?;
    page.wait_for_text("#locked", "its token is wrong").await?;
    ensure!(page.eval("document.querySelector('#slow-trades').checked").await? == false);
    ensure!(local.prepared.health(local.leader().await?).await?.orders == 0, "the old page trades in the new cluster");
    page.wait_for_text("#failovers", "No failover yet").await?;
    ensure!(page.eval("document.querySelector('#entry').innerText").await? == "", "an entry has survived the reset");
    check_console(page).await
}

#[tokio::test]
#[cfg_attr(not(feature = "browser"), ignore = "needs a browser")]
async fn the_page_suggests_the_cure_for_faults_from_a_terminal() -> Result<()> {
    let Playground { page, local, .. } = &Playground::start().await?;
    let suggests = async |verb: &str, id: u64| {
        let button = format!("#controls[data-process='{id}'] .primary[data-verb={verb}]");
        page.wait_for(&format!("the page suggests to {verb} {id}"), &format!("!!document.querySelector({button:?})"))
            .await
    };
    let leader = local.leader().await?;
    let other = if leader == 1 { 2 } else { 1 };
    suggests("kill", leader).await?;
    local.succeeds(&["kill", &leader.to_string()])?;
    suggests("restart", leader).await?;
    page.wait_for_text("div.failover .title", "took over").await?;
    page.wait_for_text("#experiments[open] .done", "Elect a new leader").await?;
    ensure!(page.eval("document.querySelector('#replay-next').checkVisibility()").await? == false);

    local.succeeds(&["pause", &other.to_string()])?;
    page.wait_for_text("#outage", "No quorum").await?;
    // The election is no longer the newest entry.
    page.eval("document.querySelector('.failover[data-key^=term] .step').click()").await?;
    page.click("#replay-next").await?;
    page.wait_for_text("#replay", "step 2 of").await?;
    page.click("#replay-end").await?;
    local.succeeds(&["restart", &leader.to_string()])?;
    suggests("resume", other).await?;
    page.wait_for("the outage is over", "!document.querySelector('#outage')").await?;
    page.wait_for_text("#next-step", "is paused").await?;
    let command = page.eval("document.querySelector('#next-step code').textContent").await?;
    ensure!(command == format!("bazaar cluster resume {other}"), "{command}");
    ensure!(page.eval("document.querySelector('.risky').checkVisibility()").await? == false);
    page.eval("document.querySelector('#next-step button').click()").await?;
    page.wait_for_text("#banner", "Healthy").await?;
    check_console(page).await
}

#[tokio::test]
#[cfg_attr(not(feature = "browser"), ignore = "needs a browser")]
async fn a_second_click_reaches_neither_another_button_nor_another_process() -> Result<()> {
    /// Clicks the same button again as soon as the response to a command has arrived, and counts the commands.
    const CLICK_AGAIN: &str = "((real) => { window.commands = 0; window.fetch = async (path, options) => {
        const response = await real(path, options);
        if (!options.body?.includes('verb')) return response;
        const [result, button] = [await response.json(), document.activeElement];
        if (++commands < 9) setTimeout(() => button.click());
        return Object.assign(response, { json: async () => result });
    } })(window.fetch)";
    const PLACES: &str = "[...document.querySelectorAll('#controls button')].map((it) => it.offsetLeft)";
    let playground = Playground::start().await?;
    let page = &playground.page;
    page.click("#part-cluster .follower").await?;
    let follower = page.eval("document.querySelector('#controls').dataset.process").await?;
    let places = page.eval(PLACES).await?;
    page.eval(CLICK_AGAIN).await?;
    for (verb, offered) in [("kill", "restart"), ("restart", "kill pause restart isolate")] {
        page.click(&format!("#controls [data-verb={verb}]")).await?;
        playground.offers(offered).await?;
        ensure!(page.eval(PLACES).await? == places, "the buttons have moved after '{verb}'");
    }
    page.wait_for_text("#banner", "Healthy").await?;
    // Right after a kill, a process can be gone although its last health check has succeeded. It then has no commands.
    let pid_file = playground.local.data().join(format!("run/replica-{}.pid", follower.as_str().context("no id")?));
    let pid = fs::read(&pid_file)?;
    fs::remove_file(&pid_file)?;
    playground.offers("").await?;
    fs::write(&pid_file, pid)?;
    playground.offers("kill pause restart isolate").await?;
    let state = page.eval("[commands, document.querySelector('#controls').dataset.process]").await?;
    ensure!(state == json!([2, follower]), "commands and selected process: {state}");
    page.move_pointer_away().await?;
    page.wait_for("the leader is selected again", SUGGESTS_KILL).await?;

    page.click("#slow-trades").await?;
    page.click("#views a[href$=market]").await?;
    page.click("#stop-trading").await?;
    ensure!(page.eval("document.querySelector('#slow-trades').checked").await? == false);
    page.go(&format!("{}/ui#token=wrong", playground.local.prepared.url())).await?;
    page.wait_for_text("#locked", "its token is wrong").await?;
    ensure!(page.eval("document.querySelector('#slow-trades').checkVisibility()").await? == false);
    check_console(page).await
}

#[tokio::test]
#[cfg_attr(not(feature = "browser"), ignore = "needs a browser")]
async fn the_page_tells_a_silent_leader_and_isolated_followers_as_they_are() -> Result<()> {
    let playground = Playground::start().await?;
    let Playground { page, local, .. } = &playground;
    let paused = local.leader().await?;
    local.succeeds(&["pause", &paused.to_string()])?;
    playground.replay("confirms that it leads", &format!("{paused} is silent")).await?;
    page.click("#replay-end").await?;
    local.succeeds(&["resume", &paused.to_string()])?;
    page.wait_for_text("#banner", "Healthy").await?;
    // The timeline is now longer than its panel.
    page.eval("document.querySelector('#failovers').style.maxHeight = '22rem'").await?;
    page.eval("document.querySelector('div.failover li:last-child > .step').click()").await?;
    page.wait_for("the panel has scrolled", "document.querySelector('#part-failovers').scrollTop > 0").await?;
    page.wait_for("the headline is in view", SHOWS_HEADLINE).await?;
    page.click("#replay-end").await?;

    page.click("#slow-trades").await?;
    let leader = local.leader().await?;
    for follower in REPLICAS.into_iter().filter(|id| *id != leader) {
        local.succeeds(&["isolate", &follower.to_string()])?;
    }
    page.wait_for_text("#outage", "No quorum").await?;
    page.wait_for("the headline is in view", SHOWS_HEADLINE).await?;
    check_console(page).await
}

/// Fills every panel of the market, for its screenshot.
async fn go_shopping(page: &Browser) -> Result<()> {
    let choose =
        async |action: &str, name: &str| page.click(&format!("[data-key={name}] [data-action={action}]")).await;
    page.click("#views a[href$=market]").await?;
    page.send_keys("#account", "alice").await?;
    page.replace_text("#quantity", "2").await?;
    for (names, action, panel) in
        [(["BoarCo", "NorthMill"], "order", "#orders"), (["GameStart", "MenhirCo"], "hold", "#holds")]
    {
        choose("add", names[0]).await?;
        choose("add", names[1]).await?;
        page.click(&format!("[data-action={action}]")).await?;
        page.wait_for_text(panel, names[0]).await?;
    }
    choose("add", "AcornWorks").await?;
    choose("add", "TinWhistle").await?;
    choose("buy", "HarborLight").await?;
    page.wait_for_text("#orders", "HarborLight").await?;
    page.wait_for_text("#positions", "HarborLight").await
}
