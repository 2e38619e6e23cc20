//! The dashboard `/ui` in a real browser.

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, Name, cluster::REPLICAS, faults::disk::SmallDisk, tokens::tokens_file};
use serde_json::json;
use tempfile::TempDir;

use crate::browser::Browser;

pub(super) const CLUSTER_VIEW: &str = "#views a[href$=cluster]";
pub(super) const WIDE: u64 = 1_366;
pub(super) const NARROW: u64 = 400;
pub(super) const ENTER: &str = "\u{e007}";
const ESCAPE: &str = "\u{e00c}";
const LEFT: &str = "\u{e012}";
const RIGHT: &str = "\u{e014}";
const PARTS: [&str; 5] =
    ["#banner .sentence", "#log .lane a.cell", "#part-cluster .node.leader", "#failovers p", "#traffic .chart svg"];

/// A cluster, and a browser that shows its dashboard.
pub(super) struct Fixture {
    // Dropped before the cluster, whose directory contains its files.
    pub(super) browser: Browser,
    pub(super) cluster: Cluster,
}

impl Fixture {
    pub(super) async fn start(extra_config: &str) -> Result<Self> {
        Self::open(Cluster::start_with(extra_config).await?).await
    }

    pub(super) async fn open(cluster: Cluster) -> Result<Self> {
        let browser = Browser::open(cluster.directory()).await?;
        browser.set_appearance(WIDE, "light").await?;
        browser.go(&format!("{}/ui#/market", cluster.url())).await?;
        Ok(Self { cluster, browser })
    }

    async fn wait_healthy(&self) -> Result<()> {
        self.browser.wait_for("the cluster is healthy", "!!document.querySelector('#banner.healthy')").await
    }

    /// Checks that the page does not scroll horizontally.
    pub(super) async fn check_width(&self) -> Result<()> {
        let widths = self.browser.eval("[document.documentElement.scrollWidth, window.innerWidth]").await?;
        ensure!(widths[0].as_u64() <= widths[1].as_u64(), "the page is wider than its window: {widths}");
        Ok(())
    }

    pub(super) async fn check_console(&self) -> Result<()> {
        check_console(&self.browser).await
    }

    /// Waits until the dashboard shows the failure of the leader `lost` and the failover.
    async fn wait_failover_shown(&self, lost: u64) -> Result<()> {
        let page = &self.browser;
        page.wait_for("the banner reports a problem", "!!document.querySelector('#banner.degraded')").await?;
        let named = format!("document.querySelector('.sentence').innerText.includes('replica {lost} is down')");
        page.wait_for("the banner names the replica", &named).await?;
        let gone = format!("document.querySelector('#part-cluster [data-node=\"{lost}\"]').classList.contains('down')");
        page.wait_for("the diagram marks the replica as down", &gone).await?;
        let old = format!("document.querySelector('.lane[data-replica=\"{lost}\"]').classList.contains('stale')");
        page.wait_for("the log of the replica is marked as outdated", &old).await?;
        let first = "document.querySelector('#failovers .failover').innerText";
        let cause = format!("replica {lost}, has exited");
        for part in ["Trades waited", &cause, "voted for", "was elected", "confirms that it leads", "its first trade"] {
            page.wait_for(&format!("the failover shows '{part}'"), &format!("{first}.includes('{part}')")).await?;
        }
        Ok(())
    }

    /// Uses the keyboard to step through the latest failover, in which the leader `lost` was killed.
    async fn replay(&self, lost: u64) -> Result<()> {
        const CURRENT: &str = ".step[aria-current]";
        let page = &self.browser;
        page.send_keys("div.failover .step", ENTER).await?;
        page.wait_for_text("#replay", "Replay: step 1 of").await?;
        page.wait_for_text(&format!("#replay [data-node='{lost}']"), "leader, term").await?;
        ensure!(page.eval("getComputedStyle(document.querySelector('#part-cluster')).visibility").await? == "hidden");
        let mut pictures = String::new();
        let steps = page.eval("document.querySelectorAll('div.failover .step').length").await?;
        for number in 2..=steps.as_u64().context("no steps")? {
            page.send_keys(CURRENT, RIGHT).await?;
            page.wait_for_text("#replay", &format!("step {number} of")).await?;
            pictures += &page.eval("document.querySelector('#replay').textContent").await?.to_string();
        }
        for drawn in ["has exited", "candidate", "RequestVote", "vote granted", "Health checks"] {
            ensure!(pictures.contains(drawn), "no picture has '{drawn}': {pictures}");
        }
        page.click("#replay-play").await?;
        page.wait_for_text("#replay", "step 2 of").await?;
        page.send_keys(CURRENT, ESCAPE).await?;
        page.wait_for("the picture is live again", "document.querySelector('#replay').hidden").await
    }
}

async fn buy(cluster: &Cluster, key: &str) -> Result<()> {
    let (status, body) = cluster.trade(key, "S1", "buy", 1).await?;
    ensure!(status == 200, "{status} {body}");
    Ok(())
}

/// Kills the leader while a trade waits for its response, and returns its id. A failover can take as little as 5 ms, so
/// even a steady load may have no trade in flight.
async fn kill_leader_during_a_trade(cluster: &mut Cluster) -> Result<u64> {
    const SENT_TRADES: &str = "bazaar_frontend_gateway_sent_trades_total";
    let (leader, followers) = cluster.leader_and_followers().await?;
    let signal_followers = |signal| followers.iter().try_for_each(|id| cluster.signal(Name::Replica(*id), signal));
    let sent_before = cluster.metric(Name::Frontend(1), SENT_TRADES).await?;
    // Without its followers, the leader cannot commit the trade.
    signal_followers("STOP")?;
    let failover = async {
        cluster.wait_metric_above(Name::Frontend(1), SENT_TRADES, sent_before).await?;
        cluster.signal(Name::Replica(leader), "KILL")?;
        signal_followers("CONT")
    };
    tokio::try_join!(buy(cluster, "waiting"), failover)?;
    cluster.kill(Name::Replica(leader));
    Ok(leader)
}

#[tokio::test]
#[cfg_attr(not(feature = "browser"), ignore = "needs a browser")]
async fn the_page_shows_a_failover_and_survives_a_restart_of_the_frontend() -> Result<()> {
    let mut fixture = Fixture::start("").await?;
    fixture.browser.click(CLUSTER_VIEW).await?;
    for part in PARTS {
        fixture.browser.wait_for(&format!("{part} exists"), &format!("!!document.querySelector('{part}')")).await?;
    }
    let none = "document.querySelector('#failovers').innerText.includes('No failover yet')";
    fixture.browser.wait_for("a new cluster has no failover", none).await?;
    // Detects a reload: the page must keep working without one.
    fixture.browser.eval("window.isTheSame = true").await?;

    // The page shows 21 entries of each log.
    for number in 0..20 {
        buy(&fixture.cluster, &format!("before-{number}")).await?;
    }
    let full = "document.querySelectorAll('#log .lane a.cell').length === 63";
    fixture.browser.wait_for("the logs are full", full).await?;
    let lost = kill_leader_during_a_trade(&mut fixture.cluster).await?;
    fixture.wait_failover_shown(lost).await?;
    fixture.replay(lost).await?;

    fixture.cluster.restart(Name::Replica(lost)).await?;
    fixture.cluster.check(None).await?;
    fixture.wait_healthy().await?;
    fixture.browser.wait_for_text("div.failover", "Catch-up by log replay").await?;
    for width in [NARROW, WIDE] {
        fixture.browser.set_appearance(width, "light").await?;
        fixture.check_width().await?;
    }
    fixture.check_console().await?;

    fixture.cluster.kill(Name::Frontend(1));
    fixture.browser.wait_for("the page is marked as outdated", "document.body.classList.contains('stale')").await?;
    let message = "document.querySelector('#disconnected').innerText.startsWith('Disconnected')";
    fixture.browser.wait_for("the page says that it is disconnected", message).await?;
    fixture.cluster.restart(Name::Frontend(1)).await?;
    let back = "!document.body.classList.contains('stale') && document.querySelector('#disconnected').hidden";
    fixture.browser.wait_for("the page reconnects", back).await?;
    let shown = format!("document.querySelector('#failovers').innerText.includes('replica {lost}, has exited')");
    fixture.browser.wait_for("the failover is still shown", &shown).await?;
    fixture.wait_healthy().await?;
    ensure!(fixture.browser.eval("window.isTheSame").await? == true, "the page was reloaded");
    fixture.check_console().await
}

#[tokio::test]
#[cfg_attr(not(feature = "browser"), ignore = "needs a browser")]
async fn log_entries_are_decoded_by_keyboard_and_mouse() -> Result<()> {
    let fixture = Fixture::start("").await?;
    let (status, body) = fixture.cluster.trade("k", "S1", "buy", 3).await?;
    ensure!(status == 200, "{status} {body}");
    let page = &fixture.browser;
    fixture.browser.click(CLUSTER_VIEW).await?;
    let index = fixture
        .cluster
        .get(&format!("{}/admin/raft", fixture.cluster.admin_url(fixture.cluster.leader().await?)))
        .await?
        .1;
    let index = index["data"]["log"]["last"].as_u64().context("the log is empty")?;
    let cell = |replica: u64, index: u64| format!("#log a[href='/ui/log/{replica}/{index}']");
    for replica in REPLICAS {
        let arrived = format!("document.querySelector({:?}).classList.contains('committed')", cell(replica, index));
        page.wait_for("the trade is in the logs of all three replicas", &arrived).await?;
    }
    page.send_keys(&cell(1, index), ENTER).await?;
    page.wait_for_text("#entry", "buy 3 S1").await?;
    page.send_keys(&cell(1, index), LEFT).await?;
    let before = format!("document.activeElement.matches({:?})", cell(1, index - 1));
    page.wait_for("the arrow key selects the previous entry", &before).await?;
    page.click(&cell(2, 0)).await?;
    page.wait_for_text("#entry", "membership").await?;
    let path = page.eval("location.pathname").await?;
    ensure!(path == "/ui", "the browser left the page for {path}");
    fixture.check_console().await
}

#[tokio::test]
#[cfg_attr(not(feature = "browser"), ignore = "needs a browser")]
async fn a_visitor_trades_with_a_quantity_and_reads_the_result_in_words() -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    // A trade below must keep waiting, however long the browser takes for two clicks.
    cluster.launch_all_with_env(&["BAZAAR_FRONTEND_TRADE_DEADLINE_MS=120000"]).await?;
    let fixture = Fixture::open(cluster).await?;
    let page = &fixture.browser;
    page.wait_for("the stocks can be bought", "!!document.querySelector('[data-key=S0] [data-action=buy]')").await?;
    page.replace_text("#quantity", "12").await?;
    page.click("[data-key=S0] [data-action=buy]").await?;
    let response = "document.querySelector('#trade-result').innerText";
    page.wait_for(
        "the page shows the order",
        &format!("{response} === 'order 1: bought 12 S0 at 15.99, without an account'"),
    )
    .await?;
    page.wait_for("the stock has fewer left", "document.querySelector('[data-key=S0]').innerText.includes('999,988')")
        .await?;
    let bottom = "document.querySelector('#result').getBoundingClientRect().bottom <= window.innerHeight";
    page.wait_for("the result is in view", bottom).await?;
    page.replace_text("#quantity", "1000000").await?;
    page.click("[data-key=S0] [data-action=buy]").await?;
    let refused = format!("{response} === 'insufficient quantity: 999988 available'");
    page.wait_for("the page shows the error of the API", &refused).await?;

    // Without a majority, the trade waits. A second click does not send another.
    // The page would give up after 15 seconds, so its timeout is turned off.
    page.eval("void (AbortSignal.timeout = () => new AbortController().signal)").await?;
    page.replace_text("#quantity", "1").await?;
    let leader = fixture.cluster.leader().await?;
    let followers = || REPLICAS.into_iter().filter(|id| *id != leader).map(Name::Replica);
    followers().try_for_each(|name| fixture.cluster.signal(name, "STOP"))?;
    page.click("[data-key=S0] [data-action=buy]").await?;
    page.wait_for("the page shows that the trade waits", &format!("{response} === 'buying 1 S0 …'")).await?;
    page.click("[data-key=S0] [data-action=buy]").await?;
    followers().try_for_each(|name| fixture.cluster.signal(name, "CONT"))?;
    page.wait_for(
        "the trade is answered",
        &format!("{response} === 'order 2: bought 1 S0 at 15.99, without an account'"),
    )
    .await?;
    let orders = fixture.cluster.get(&format!("{}/orders", fixture.cluster.url())).await?.1;
    ensure!(orders["data"].as_array().is_some_and(|orders| orders.len() == 2), "{orders}");

    // The controls that kill processes exist only in a playground.
    ensure!(page.eval("document.querySelector('[data-verb]')").await?.is_null(), "the page has playground controls");
    fixture.check_console().await
}

#[tokio::test]
#[cfg_attr(not(feature = "browser"), ignore = "needs a browser")]
async fn the_page_shows_what_the_token_permits() -> Result<()> {
    let directory = TempDir::new()?;
    let cluster = Cluster::start_with_tls(1, &tokens_file(&directory)?).await?;
    let fixture = Fixture::open(cluster).await?;
    let page = &fixture.browser;
    let sign_in = async |token: &str| {
        page.wait_for("the page asks for a token", "!document.querySelector('#sign-in').hidden").await?;
        page.send_keys("#token", &format!("{token}\u{e007}")).await
    };
    let sign_out = async || page.click("#sign-out").await;
    ensure!(
        page.eval("document.querySelector('#main table')").await?.is_null(),
        "the page has content without a token"
    );
    sign_in("nobody").await?;
    let refused = "document.querySelector('#sign-in-error').innerText === 'the token is invalid or has expired'";
    page.wait_for("the page rejects an unknown token", refused).await?;

    sign_in("guest").await?;
    page.wait_for("a reader sees stocks", "!!document.querySelector('[data-key=S0]')?.offsetParent").await?;
    let cannot = "document.querySelector('#sender').innerText === 'guest (cannot trade)' && !document.querySelector('td button')";
    page.wait_for("a reader cannot trade", cannot).await?;
    sign_out().await?;

    sign_in("till").await?;
    page.wait_for("a trader can trade", "!!document.querySelector('[data-action=buy]')?.offsetParent").await?;
    page.click("[data-key=S1] [data-action=sell]").await?;
    let sold =
        "document.querySelector('#trade-result').innerText === 'order 1: sold 1 S1 at 15.99, without an account'";
    page.wait_for("the trade carries the token", sold).await?;
    let kept = page.eval("[document.cookie, localStorage.length, location.href]").await?;
    ensure!(kept == json!(["", 0, format!("{}/ui#/market", fixture.cluster.url())]), "the token is in {kept}");

    // The next user of this tab does not trade for the previous one's account.
    page.replace_text("#account", "ann").await?;
    sign_out().await?;
    sign_in("shop").await?;
    page.click("[data-key=S1] [data-action=sell]").await?;
    page.wait_for_text("#trade-result", "order 2: sold 1 S1 at 15.99, without an account").await?;
    fixture.check_console().await
}

#[tokio::test]
#[cfg_attr(not(feature = "browser"), ignore = "needs a browser")]
async fn the_page_keeps_the_key_of_an_undecided_trade() -> Result<()> {
    const BUY: &str = "[data-key=S0] [data-action=buy]";
    /// The next trade is applied, but its response is lost.
    const LOSE_RESPONSE: &str = "((real) => { window.fetch = async (path, options) => {
        const answer = await real(path, options);
        if (path !== '/orders') return answer;
        window.fetch = real;
        return new Response('{}', { status: 502 });
    } })(window.fetch)";
    let directory = TempDir::new()?;
    let cluster = Cluster::start_with_tls(1, &tokens_file(&directory)?).await?;
    let mut fixture = Fixture::open(cluster).await?;
    let page = &fixture.browser;
    let url = format!("{}/ui#/market", fixture.cluster.url());
    let says = async |text: &str| {
        page.wait_for(text, &format!("document.querySelector('#trade-result').innerText.includes('{text}')")).await
    };
    // As in a new tab, only the local storage is left.
    let reopen = async |token: &str| {
        page.eval("sessionStorage.clear()").await?;
        page.go("about:blank").await?;
        page.go(&url).await?;
        page.wait_for("the page asks for a token", "!document.querySelector('#sign-in').hidden").await?;
        page.send_keys("#token", &format!("{token}\u{e007}")).await?;
        page.wait_for("the buttons are visible", "!!document.querySelector('[data-action=buy]')?.offsetParent").await
    };
    reopen("till").await?;
    page.eval(LOSE_RESPONSE).await?;
    page.click(BUY).await?;
    says("outcome of buying 1 S0 unknown (key ").await?;
    page.click("[data-key=S1] [data-action=buy]").await?;
    says("before you make another trade").await?;
    fixture.cluster.kill(Name::Frontend(1));
    page.click("#trade-again").await?;
    says("no response from the frontend").await?;
    fixture.cluster.restart(Name::Frontend(1)).await?;

    reopen("shop").await?;
    page.click(BUY).await?;
    says("sign in as till").await?;
    reopen("till").await?;
    says("outcome of buying 1 S0 unknown").await?;
    page.click(BUY).await?;
    says("order 1: bought").await?;

    page.eval(LOSE_RESPONSE).await?;
    page.click(BUY).await?;
    says("unknown").await?;
    page.click("#trade-forget").await?;
    page.click(BUY).await?;
    says("order 3: bought").await?;
    fixture.check_console().await
}

#[tokio::test]
#[cfg_attr(not(all(feature = "root", feature = "browser")), ignore = "needs root and a browser")]
async fn the_diagram_marks_the_replicas_whose_disks_are_full() -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    let disks = [1, 2].map(|id| SmallDisk::mount(&cluster.data(Name::Replica(id)), 64));
    let disks = disks.into_iter().collect::<Result<Vec<_>>>()?;
    cluster.launch_all().await?;
    let fixture = Fixture::open(cluster).await?;
    // Dropped before the cluster.
    let disks = disks;
    let _ballast = disks.iter().map(SmallDisk::fill).collect::<Result<Vec<_>>>()?;
    let page = &fixture.browser;
    page.click(CLUSTER_VIEW).await?;
    page.wait_for_text("#outage", "No disk space").await?;
    let marks = "[...document.querySelectorAll('#part-cluster .node:has(.mark) title')].map((it) => it.textContent)";
    let expected = "replica 1's disk is full,replica 2's disk is full";
    page.wait_for("both replicas are marked", &format!("{marks}.join() === {expected:?}")).await?;
    page.wait_for_text("#next-step", "free up disk space").await?;
    ensure!(page.eval("document.querySelector('#next-step code')").await?.is_null(), "the step names a command");
    fixture.check_console().await
}

#[tokio::test]
#[cfg_attr(not(feature = "browser"), ignore = "needs a browser")]
async fn the_prefilled_examples_of_the_api_reference_work() -> Result<()> {
    let cluster = Cluster::start().await?;
    cluster.run_bazaar("add", &["stocks", "add", "GameStart", "--price", "1", "--quantity", "99"]).await?;
    let fixture = Fixture::open(cluster).await?;
    let page = &fixture.browser;
    page.go(&format!("{}/docs", fixture.cluster.url())).await?;
    // Each with a part of its response.
    for (operation, response) in [
        ("create_basket", "held"),
        ("change_basket", "held"),
        ("confirm_basket", "confirmed"),
        ("return_basket", "total"),
        ("stream_orders", "event: start"),
        ("stream_events", "event: start"),
    ] {
        let block = format!(".opblock[id$='-{operation}']");
        page.click(&format!("{block} .opblock-summary-control")).await?;
        page.click(&format!("{block} .try-out__btn")).await?;
        page.click(&format!("{block} .execute")).await?;
        page.wait_for_text(&format!("{block} .live-responses-table .response .response-col_status"), "200").await?;
        page.wait_for_text(&format!("{block} .live-responses-table .response"), response).await?;
    }
    Ok(())
}

pub(super) async fn check_console(page: &Browser) -> Result<()> {
    let errors = page.console_errors().await?;
    ensure!(errors.is_empty(), "the browser's console has errors: {errors:?}");
    Ok(())
}
