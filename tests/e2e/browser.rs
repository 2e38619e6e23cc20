//! A headless Chromium, for dashboard tests.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use bazaar_harness::{
    ports::Ports,
    process::{Process, program, send_signal},
    wait_until,
};
use fantoccini::{Client, ClientBuilder, Locator, elements::Element};
use hyper_util::client::legacy::connect::HttpConnector;
use serde_json::{Map, Value, json};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
const CLICK_ATTEMPTS: usize = 5;
/// The height of a small laptop's screen.
const WINDOW_HEIGHT: u64 = 768;
const SCREENSHOT_HEIGHT_MAX: u64 = 4_000;

/// A browser with one page. Dropping it closes the browser.
#[derive(Debug)]
pub(crate) struct Browser {
    page: Client,
    /// URL of the WebDriver session, for commands that `fantoccini` lacks.
    session: String,
    http: reqwest::Client,
    /// Identifies the browser's processes.
    profile: PathBuf,
    driver: Process,
}

impl Browser {
    /// Starts a browser with its files in `directory`.
    pub(crate) async fn open(directory: &Path) -> Result<Self> {
        let browser = program("chromium").context("chromium not found (Debian: chromium)")?;
        let driver_path = program("chromedriver").context("chromedriver not found (Debian: chromium-driver)")?;
        // With --port=0, chromedriver does not report its port if loopback has no IPv6 address, as in many containers.
        let ports = Ports::take()?;
        let port = ports.get(0);
        let log = directory.join("chromedriver.log");
        let driver = Process::start(&driver_path.to_string_lossy(), [format!("--port={port}")], &log)?;
        wait_until("chromedriver listens", || async { driver.output().find("started successfully") }).await?;
        let url = format!("http://127.0.0.1:{port}");
        let profile = directory.join("chromium");
        let mut builder = ClientBuilder::new(HttpConnector::new());
        let page = builder.capabilities(capabilities(&browser, &profile)).connect(&url).await?;
        let id = page.session_id().await?.context("the session has no id")?;
        let http = bazaar_runtime::security::tls::http_client().timeout(COMMAND_TIMEOUT).build()?;
        Ok(Self { page, session: format!("{url}/session/{id}"), http, profile, driver })
    }

    pub(crate) async fn go(&self, url: &str) -> Result<()> {
        Ok(self.page.goto(url).await?)
    }

    /// Evaluates a JavaScript expression in the page.
    pub(crate) async fn eval(&self, expression: &str) -> Result<Value> {
        let script = format!("return ({expression});");
        self.page.execute(&script, vec![]).await.with_context(|| expression.to_owned())
    }

    /// Waits until a JavaScript expression is true in the page. The error contains the text of the page.
    pub(crate) async fn wait_for(&self, what: &str, expression: &str) -> Result<()> {
        let waited = wait_until(what, || async { self.eval(expression).await.ok().filter(|value| *value == true) });
        let Err(error) = waited.await else { return Ok(()) };
        let shown = self.eval("document.body.innerText").await?;
        Err(error.context(format!("the page contains:\n{}", shown.as_str().unwrap_or_default())))
    }

    /// Waits until an element shows this text, with whitespace collapsed.
    pub(crate) async fn wait_for_text(&self, css: &str, text: &str) -> Result<()> {
        // An SVG element has no `innerText`.
        let content = format!("((it) => it.innerText ?? it.ariaLabel)(document.querySelector({css:?}))");
        let shown = format!(r"{content}.replace(/\s+/g, ' ').includes({text:?})");
        self.wait_for(&format!("{css} shows '{text}'"), &shown).await
    }

    async fn wait_visible(&self, css: &str) -> Result<Element> {
        self.wait_for(&format!("{css} is visible"), &format!("document.querySelector({css:?}).checkVisibility()"))
            .await?;
        Ok(self.page.find(Locator::Css(css)).await?)
    }

    /// Selects an input's text with Ctrl+A and types over it.
    pub(crate) async fn replace_text(&self, css: &str, text: &str) -> Result<()> {
        self.send_keys(css, &format!("\u{e009}a\u{e000}{text}")).await
    }

    /// Types into an element.
    pub(crate) async fn send_keys(&self, css: &str, keys: &str) -> Result<()> {
        Ok(self.wait_visible(css).await?.send_keys(keys).await?)
    }

    /// Clicks an element exactly once, even if the page is changing.
    ///
    /// WebDriver measures the element's position first and clicks there later. If an update has moved the element in
    /// between, the click hits something else without an error. So a listener discards such a click, and it is repeated.
    pub(crate) async fn click(&self, css: &str) -> Result<()> {
        const GUARD: &str = "const [css] = arguments;
            window.pendingClick?.abort();
            window.pendingClick = new AbortController();
            addEventListener('click', (event) => {
                if (event.target.closest(css)) return pendingClick.abort();
                event.preventDefault();
                event.stopImmediatePropagation();
            }, { capture: true, signal: pendingClick.signal });";
        let mut result = Ok(());
        for _ in 0..CLICK_ATTEMPTS {
            let element = self.wait_visible(css).await?;
            self.page.execute(GUARD, vec![css.into()]).await?;
            result = element.click().await;
            // A successful click may load another page, which has no listener or cannot run scripts yet.
            if !self.eval("window.pendingClick?.signal.aborted === false").await.is_ok_and(|missed| missed == true) {
                return Ok(result?);
            }
        }
        result?;
        bail!("{CLICK_ATTEMPTS} clicks have missed {css}")
    }

    /// Moves the pointer to the window's corner.
    pub(crate) async fn move_pointer_away(&self) -> Result<()> {
        self.devtools("Input.dispatchMouseEvent", json!({ "type": "mouseMoved", "x": 0, "y": 0 })).await.map(drop)
    }

    /// Sets the window width and the colour scheme (`light` or `dark`).
    pub(crate) async fn set_appearance(&self, width: u64, scheme: &str) -> Result<()> {
        self.resize(width, WINDOW_HEIGHT).await?;
        let features = json!([
            { "name": "prefers-color-scheme", "value": scheme },
            { "name": "prefers-reduced-motion", "value": "reduce" },
        ]);
        self.devtools("Emulation.setEmulatedMedia", json!({ "features": features })).await.map(drop)
    }

    async fn resize(&self, width: u64, height: u64) -> Result<()> {
        let window = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", window).await.map(drop)
    }

    /// Saves a PNG of the whole page.
    pub(crate) async fn screenshot(&self, width: u64, file: &Path) -> Result<()> {
        let height =
            self.eval("document.documentElement.scrollHeight").await?.as_u64().context("the page has no height")?;
        let height = height.min(SCREENSHOT_HEIGHT_MAX);
        self.resize(width, height).await?;
        self.screenshot_of_window(file).await?;
        self.resize(width, WINDOW_HEIGHT).await
    }

    /// Saves a PNG of the viewport.
    pub(crate) async fn screenshot_of_window(&self, file: &Path) -> Result<()> {
        fs::write(file, self.page.screenshot().await?).with_context(|| format!("cannot write {}", file.display()))
    }

    /// Browser console errors, such as exceptions and CSP violations, excluding failed requests.
    pub(crate) async fn console_errors(&self) -> Result<Vec<String>> {
        let log = self.command("se/log", json!({ "type": "browser" })).await?;
        let log = log.as_array().context("the browser returned no log")?;
        let severe = log.iter().filter(|line| line["level"] == "SEVERE" && line["source"] != "network");
        Ok(severe.map(|line| line["message"].to_string()).collect())
    }

    async fn devtools(&self, command: &str, params: Value) -> Result<Value> {
        self.command("goog/cdp/execute", json!({ "cmd": command, "params": params })).await
    }

    async fn command(&self, path: &str, body: Value) -> Result<Value> {
        let response = self.http.post(format!("{}/{path}", self.session)).json(&body).send().await?;
        let status = response.status();
        let mut body = response.json::<Value>().await?;
        ensure!(status.is_success(), "{path}: {status} {body}");
        Ok(body["value"].take())
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The browser keeps running after its driver is killed.
        self.driver.kill();
        for process in processes_with(&self.profile) {
            let _ = send_signal(process, "KILL");
        }
    }
}

/// PIDs of processes with this path in an argument.
fn processes_with(path: &Path) -> Vec<u32> {
    let wanted = path.to_string_lossy();
    let names = |argument: &[u8]| String::from_utf8_lossy(argument).ends_with(&*wanted);
    let has_it = |id: &u32| {
        let arguments = fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default();
        arguments.split(|byte| *byte == 0).any(names)
    };
    let all = fs::read_dir("/proc").into_iter().flatten();
    let ids = all.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    ids.filter(has_it).collect()
}

fn capabilities(browser: &Path, profile: &Path) -> Map<String, Value> {
    let profile = format!("--user-data-dir={}", profile.display());
    // The sandbox does not work for root, nor in most containers. The browser only opens our own page.
    let mut arguments = vec!["--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", &profile];
    // A screenshot has no scroll bar, so the page is measured without one too.
    arguments.push("--hide-scrollbars");
    // For pages that must seem to come from another machine.
    arguments.push("--host-resolver-rules=MAP shop.example 127.0.0.1");
    let mut wanted = Map::new();
    wanted.insert("goog:chromeOptions".into(), json!({ "binary": browser, "args": arguments }));
    wanted.insert("goog:loggingPrefs".into(), json!({ "browser": "ALL" }));
    // The browser does not trust the test cluster's CA.
    wanted.insert("acceptInsecureCerts".into(), true.into());
    wanted
}

#[tokio::test]
#[cfg_attr(not(feature = "browser"), ignore = "needs a browser")]
async fn a_click_follows_a_button_that_moves_away() -> Result<()> {
    let directory = tempfile::TempDir::new()?;
    let page = Browser::open(directory.path()).await?;
    // As the pointer arrives, the other button takes the place of the wanted one.
    page.go("data:text/html,<body onclick='document.title += event.target.id'>\
        <button id=other hidden>buy</button><button id=wanted onmousemove='other.hidden = false'>buy</button>")
        .await?;
    page.click("#wanted").await?;
    assert_eq!(page.eval("document.title").await?, "wanted");
    Ok(())
}
