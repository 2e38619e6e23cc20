//! Every route of every listener × every kind of caller, in every configuration that the binaries accept.
//!
//! The tables state what docs/reference/permissions.md guarantees. The routes are discovered from the running servers,
//! so a new route fails these tests until it has a row.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    process::Command,
};

use anyhow::{Context, Result, bail, ensure};
use bazaar_harness::{
    Cluster, Name, cluster::REPLICAS, process::binary, project, refusal::read_error, tokens::tokens_file,
    wait::WAIT_MAX,
};
use bazaar_order_raft::{
    network::messages::{LinkKind, PeerHello},
    raft::types::RaftId,
};
use bazaar_protocol::ErrorKind;
use bazaar_runtime::{
    CallError,
    link::Dialer,
    security::tls::{Connector, Identity, Stream},
};
use regex::Regex;
use reqwest::Method;
use serde_json::Value;
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use self::{Certificate::*, Scope::*};

/// Routes, the certificates that permit them, and the scope that they need. `GET` includes `HEAD`.
type Rule = (&'static [&'static str], &'static [Certificate], Option<Scope>);

const ANYONE: &[Certificate] = &[Missing, Foreign, Frontend, Catalog, Replica2, Replica3, Operator, Monitor];
const CLUSTER: &[Certificate] = &[Frontend, Catalog, Replica2, Replica3, Operator];
const METRICS: Rule = (&["GET /metrics"], &[Frontend, Catalog, Replica2, Replica3, Operator, Monitor], None);
const REPLICA: &[Certificate] = &[Replica2, Replica3];
const PROBES: &[&str] = &["GET /livez", "GET /readyz", "GET /openapi.json"];

const FRONTEND_PUBLIC: &[Rule] = &[
    (PROBES, ANYONE, None),
    (&["GET /docs", "GET /docs/", "GET /docs/{file}"], ANYONE, None),
    (&["GET /", "GET /ui", "GET /ui/", "GET /ui/page.css", "GET /ui/page.js"], ANYONE, None),
    (&["GET /ui/api.js", "GET /ui/dom.js", "GET /ui/market.js"], ANYONE, None),
    (&["GET /ui/entry.js", "GET /ui/playground.js", "GET /ui/replay.js"], ANYONE, None),
    (&["GET /ui/events", "GET /ui/log/{replica}/{index}", "GET /leader"], ANYONE, Some(Read)),
    (&["GET /stocks", "GET /stocks/{name}", "GET /stocks?stock_name=S1", "GET /lookup?stock=S1"], ANYONE, Some(Lookup)),
    (&["GET /orders", "GET /orders/{number}", "GET /orders/by-key/{key}", "GET /orders/stream"], ANYONE, Some(Read)),
    (&["GET /stocks/"], ANYONE, Some(Lookup)),
    (&["GET /orders/by-key/"], ANYONE, Some(Read)),
    (&["GET /orders?order_no=1", "GET /order?order_number=1"], ANYONE, Some(Read)),
    (&["POST /orders", "POST /orders/batch", "POST /order", "POST /ui/control"], ANYONE, Some(Trade)),
    (&["GET /baskets", "GET /baskets/{id}", "GET /token"], ANYONE, Some(Read)),
    (&["GET /accounts/{id}", "GET /baskets?account=1"], ANYONE, Some(AnyAccount)),
    (&["GET /orders?account=1", "GET /orders/stream?account=1"], ANYONE, Some(AnyAccount)),
    (&["GET /events", "GET /events/stream"], ANYONE, Some(Read)),
    (&["GET /events?account=1", "GET /events/stream?account=1"], ANYONE, Some(AnyAccount)),
    (&["POST /admin/stocks", "POST /admin/stocks/batch"], ANYONE, Some(Manage)),
    (&["POST /baskets"], ANYONE, Some(Trade)),
    (&["POST /baskets/{id}/change", "POST /baskets/{id}/returns"], ANYONE, Some(TradeOrAdmin)),
    (
        &["POST /baskets/{id}/confirm", "POST /baskets/{id}/cancel", "POST /orders/{number}/returns"],
        ANYONE,
        Some(TradeOrAdmin),
    ),
];
const FRONTEND_INTERNAL: &[Rule] =
    &[(PROBES, CLUSTER, None), (&["POST /invalidation/{name}", "GET /rm?stock_name=S1"], &[Catalog, Operator], None)];
const FRONTEND_ADMIN: &[Rule] = &[(PROBES, CLUSTER, None), METRICS];
const CATALOG: &[Rule] = &[
    (PROBES, CLUSTER, None),
    METRICS,
    (&["GET /stocks", "GET /stocks/{name}", "GET /query?stock_name=S1"], CLUSTER, None),
    (&["GET /frontends"], CLUSTER, None),
    (&["GET /link"], &[Frontend], None),
    (&["POST /admin/stocks", "POST /admin/stocks/batch"], &[Operator], Some(Admin)),
];
const REPLICA_SERVICE: &[Rule] = &[
    (PROBES, CLUSTER, None),
    (&["GET /health", "GET /ping"], CLUSTER, None),
    (&["GET /orders", "GET /orders/{number}"], &[Frontend, Operator], None),
    (&["POST /orders"], &[Frontend], None),
    (&["GET /link"], &[Frontend, Catalog], None),
    (&["GET /link/catalog"], &[Catalog], None),
];
const RESTORE: &[Rule] = &[
    (&["GET /admin/restore"], &[Operator], None),
    (&["POST /admin/restore", "POST /admin/restore/backup"], &[Operator], Some(Admin)),
];
const REPLICA_ADMIN: &[Rule] = &[
    (PROBES, CLUSTER, None),
    METRICS,
    (&["GET /health", "GET /ping"], CLUSTER, None),
    (&["GET /admin/raft", "GET /admin/events", "GET /admin/log", "GET /admin/digest"], &[Frontend, Operator], None),
    (&["GET /admin/inventory", "GET /admin/audit"], &[Operator], None),
    (&["POST /admin/backup", "GET /admin/members", "GET /admin/bootstrap"], &[Operator], None),
    RESTORE[0],
    RESTORE[1],
    (&["POST /admin/snapshot", "POST /admin/transfer"], &[Operator], Some(Admin)),
    (&["POST /admin/members", "POST /admin/finalize", "POST /admin/bootstrap"], &[Operator], Some(Admin)),
    (&["POST /admin/join", "POST /admin/rejoin", "POST /admin/state", "GET /admin/read-index"], REPLICA, None),
];
const JOINING_SERVICE: &[Rule] = &[
    (&["GET /livez", "GET /readyz", "GET /health"], CLUSTER, None),
    METRICS,
    (&["GET /link", "GET /link/catalog", "GET /link/peer"], CLUSTER, None),
];
const JOINING_ADMIN: &[Rule] = &[
    JOINING_SERVICE[0],
    METRICS,
    (&["GET /admin/bootstrap"], &[Operator], None),
    (&["POST /admin/bootstrap"], &[Operator], Some(Admin)),
    (&["POST /admin/join"], REPLICA, None),
    RESTORE[0],
    RESTORE[1],
];

/// The replica waiting to join.
const JOINING: u64 = 4;
const PLAYGROUND_TOKEN: &str = "0123456789abcdef0123456789abcdef";
/// What a caller can send as its token, and the scopes that it gets.
const TOKENS: [(Option<&str>, &[Scope]); 8] = [
    (None, &[]),
    (Some("unknown"), &[]),
    (Some("expired"), &[]),
    (Some("guest"), &[Read, AnyAccount]),
    (Some("till"), &[Read, AnyAccount, Trade, TradeOrAdmin]),
    (Some("keeper"), &[Read, AnyAccount, Trade, TradeOrAdmin, Manage]),
    (Some("alice"), &[Read, Trade, TradeOrAdmin]),
    (Some("boss"), &[Read, AnyAccount, Admin, TradeOrAdmin]),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Certificate {
    /// The caller does not use TLS.
    Plain,
    Missing,
    /// Another cluster's operator certificate.
    Foreign,
    Frontend,
    Catalog,
    Replica2,
    Replica3,
    Operator,
    Monitor,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// Like `Read`, but `anonymous_reads` permits it without a token.
    Lookup,
    Read,
    /// Reading with a token that is not bound to an account.
    AnyAccount,
    Trade,
    Admin,
    TradeOrAdmin,
    /// Nobody has it while tokens are off.
    Manage,
}

/// How a request is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    Direct,
    /// A cross-site `POST` from a browser (CSRF).
    OtherSite,
    /// DNS rebinding: another site's name resolves to the listener. With TLS, the browser would reject the certificate.
    OtherName,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    /// The request reached its handler, which may have found it invalid.
    Served,
    Unauthenticated,
    Forbidden,
    Disconnected,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Settings {
    tls: bool,
    tokens: bool,
    anonymous_reads: bool,
    insecure: bool,
}

impl Settings {
    const RECOMMENDED: Self = Self { tls: true, tokens: true, anonymous_reads: false, insecure: false };
    const DEFAULT: Self = Self { tls: false, tokens: false, ..Self::RECOMMENDED };

    fn all() -> impl Iterator<Item = Self> {
        let of = |bits: u8| {
            let [tls, tokens, anonymous_reads, insecure] = [1, 2, 4, 8].map(|bit| bits & bit != 0);
            Self { tls, tokens, anonymous_reads, insecure }
        };
        (0..16).map(of).filter(|settings| settings.tokens || !settings.anonymous_reads)
    }

    fn is_accepted(self) -> bool {
        self.tls || !self.tokens
    }

    /// The tokens are written to `directory`.
    fn prepare(self, directory: &TempDir) -> Result<Cluster> {
        let mut config = format!("insecure = {}\n", self.insecure);
        if self.tokens {
            config += &format!("{}anonymous_reads = {}\n", tokens_file(directory)?, self.anonymous_reads);
        }
        let mut cluster = Cluster::prepare(&config)?;
        if self.tls {
            cluster.write_config(&[1, 2, 3, JOINING])?;
            cluster.enable_tls()?;
        }
        Ok(cluster)
    }

    fn expected(self, (_, permitted, scope): Rule, certificate: Certificate, token: usize, way: Way) -> Verdict {
        let (token, scopes) = TOKENS[token];
        if self.tls && !permitted.contains(&certificate) {
            let is_stranger = matches!(certificate, Plain | Missing | Foreign);
            return if is_stranger { Verdict::Disconnected } else { Verdict::Forbidden };
        }
        match scope.filter(|_| self.tokens) {
            _ if way != Way::Direct => Verdict::Forbidden,
            None if scope == Some(Manage) => Verdict::Forbidden,
            None => Verdict::Served,
            Some(Lookup) if scopes.contains(&Read) || (self.anonymous_reads && token.is_none()) => Verdict::Served,
            Some(scope) if scopes.contains(&scope) => Verdict::Served,
            Some(_) if scopes.is_empty() => Verdict::Unauthenticated,
            Some(_) => Verdict::Forbidden,
        }
    }
}

/// Starts a cluster that exposes every route, including the dashboard controls and a replica waiting to join.
async fn start(settings: Settings, directory: &TempDir) -> Result<Cluster> {
    let mut cluster = settings.prepare(directory)?;
    fs::write(directory.path().join("playground-token"), PLAYGROUND_TOKEN)?;
    let playground = format!("BAZAAR_PLAYGROUND={}", directory.path().display());
    cluster.launch_all_with_env(&[&playground, "BAZAAR_PLAYGROUND_SCRIPT=false"]).await?;
    cluster.write_config(&[1, 2, 3, JOINING])?;
    cluster.launch(Name::Replica(JOINING))?;
    cluster.wait_role(JOINING, "joining").await?;
    Ok(cluster)
}

fn connectors(cluster: &Cluster, settings: Settings) -> Result<Vec<(Certificate, Connector)>> {
    let mut all = vec![(Plain, Connector::default())];
    if settings.tls {
        let other = Cluster::prepare("")?;
        other.make_certificates("init")?;
        let files = |owner: &Cluster, name: &str| {
            Some((owner.certificate(&format!("{name}.pem")), owner.certificate(&format!("{name}.key"))))
        };
        for (certificate, files) in [
            (Missing, None),
            (Foreign, files(&other, "operator")),
            (Frontend, files(cluster, "frontend")),
            (Catalog, files(cluster, "catalog")),
            (Replica2, files(cluster, "replica-2")),
            (Replica3, files(cluster, "replica-3")),
            (Operator, files(cluster, "operator")),
            (Monitor, files(cluster, "monitor")),
        ] {
            all.push((certificate, Connector::load(cluster.certificate("ca.pem"), files)?));
        }
    }
    Ok(all)
}

/// Adds the matches of the first capture group of `path` in a directory's source files.
fn add_paths(directory: &Path, path: &Regex, paths: &mut BTreeSet<String>) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let file = entry?.path();
        if file.is_dir() {
            add_paths(&file, path, paths)?;
        } else if file.extension().is_some_and(|extension| extension == "rs") && !file.ends_with("tests.rs") {
            let text = fs::read_to_string(file)?;
            let code = text.split("mod tests {").next().unwrap_or_default();
            paths.extend(path.captures_iter(code).map(|found| filled(&found[1])));
        }
    }
    Ok(())
}

/// Replaces each path parameter with 1, which is a valid number, name and key.
fn filled(path: &str) -> String {
    path.split('/').map(|part| if part.starts_with('{') { "1" } else { part }).collect::<Vec<_>>().join("/")
}

/// The routes of a listener. Its description omits some, such as legacy forms, so all paths in the server's source are
/// tried as well. No route has the method `TRACE`, so a path that exists responds with its methods.
async fn find_routes(cluster: &Cluster, url: &str, source: &str) -> Result<BTreeSet<String>> {
    let description: Value = cluster.client().get(format!("{url}/openapi.json")).send().await?.json().await?;
    let mut paths = description["paths"].as_object().into_iter().flatten().map(|(path, _)| filled(path)).collect();
    add_paths(&project().join(source).join("src"), &Regex::new(r#""(/[\w/.{}*-]*)""#)?, &mut paths)?;
    // Shared code also mentions paths of other servers, which a route with a parameter would match.
    add_paths(
        &project().join("common/runtime/src"),
        &Regex::new(r#"(?:\.route\(\s*|, path = )"([^"]*)""#)?,
        &mut paths,
    )?;
    add_paths(&project().join("common/protocol/src"), &Regex::new(r#"PATH: &str = "([^"]*)""#)?, &mut paths)?;
    let mut routes = BTreeSet::new();
    for path in paths {
        let response = cluster.client().request(Method::TRACE, format!("{url}{path}")).send().await?;
        let Some(methods) = response.headers().get("allow") else {
            read_error(response, ErrorKind::NotFound, "path not found").await?;
            continue;
        };
        let methods = methods.to_str()?.split(',').filter(|method| *method != "HEAD");
        routes.extend(methods.map(|method| format!("{method} {path}")));
    }
    Ok(routes)
}

/// Every `POST` has a trade as its body. Routes that expect something else reject it, so they change nothing.
fn request(route: &str, address: &str, token: Option<&str>, way: Way) -> String {
    let host = if way == Way::OtherName { "other.example" } else { address };
    let mut head = format!("{} HTTP/1.1\r\nhost: {host}\r\n", filled(route));
    head.extend(token.map(|token| format!("authorization: Bearer {token}\r\n")));
    match way {
        Way::OtherSite => head += "origin: https://other.example\r\n",
        _ if route == "POST /ui/control" => {
            head += &format!("origin: https://{address}\r\nx-playground-token: {PLAYGROUND_TOKEN}\r\n");
        }
        Way::Direct | Way::OtherName => {}
    }
    let trade = r#"{"name":"S1","type":"buy","quantity":1}"#;
    if route.starts_with("POST") {
        format!("{head}content-length: {}\r\n\r\n{trade}", trade.len())
    } else {
        head + "\r\n"
    }
}

/// Sends bytes on a new connection. Returns the start of the response, which is empty if the listener disconnects.
async fn exchange(connector: &Connector, address: &str, bytes: &[u8]) -> Result<Vec<u8>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let mut response = Vec::with_capacity(4_096);
    let exchanged = async {
        let mut stream: Stream = connector.to_host(stream, "127.0.0.1").await?;
        stream.write_all(bytes).await?;
        stream.flush().await?;
        stream.read_buf(&mut response).await
    };
    let _ = timeout(WAIT_MAX, exchanged).await.with_context(|| format!("{address} does not respond"))?;
    Ok(response)
}

fn http_verdict(response: &[u8]) -> Result<Verdict> {
    let text = String::from_utf8_lossy(response);
    Ok(match text.split(' ').nth(1) {
        None => Verdict::Disconnected,
        Some("400") if text.contains("requires TLS") => Verdict::Disconnected,
        Some("401") => Verdict::Unauthenticated,
        Some("403") => Verdict::Forbidden,
        Some(status) if status == "405" || text.contains("path not found") => bail!("no such route: {text}"),
        Some(_) => Verdict::Served,
    })
}

/// The cells of one configuration.
struct Table {
    settings: Settings,
    connectors: Vec<(Certificate, Connector)>,
    /// Whether to try all tokens even where they should not matter.
    is_complete: bool,
    routes: usize,
    counts: BTreeMap<Verdict, usize>,
    wrong: Vec<String>,
}

impl Table {
    fn record(&mut self, cell: &str, found: Verdict, expected: Verdict) {
        *self.counts.entry(found).or_default() += 1;
        if found != expected {
            self.wrong.push(format!("{cell}: {found:?}, expected {expected:?}"));
        }
    }

    async fn try_route(&mut self, listener: &str, address: &str, route: &str, rule: Rule) -> Result<()> {
        self.routes += 1;
        let head = route.replacen("GET", "HEAD", 1);
        let second = if head == route { (route, Way::OtherSite) } else { (head.as_str(), Way::Direct) };
        let third = (!self.settings.tls).then_some((route, Way::OtherName));
        let tokens = if self.is_complete || rule.2.is_some() { TOKENS.len() } else { 1 };
        for (certificate, connector) in self.connectors.clone() {
            for (number, (token, _)) in TOKENS.into_iter().enumerate().take(tokens) {
                for (route, way) in [(route, Way::Direct), second].into_iter().chain(third) {
                    let response =
                        exchange(&connector, address, request(route, address, token, way).as_bytes()).await?;
                    let cell = format!("{listener}, {route}, {way:?}, certificate {certificate:?}, token {token:?}");
                    self.record(
                        &cell,
                        http_verdict(&response)?,
                        self.settings.expected(rule, certificate, number, way),
                    );
                }
            }
        }
        Ok(())
    }

    /// Each caller claims to be replica 2. A peer listener reads no call before it has accepted the hello.
    async fn try_peer_listener(&mut self, cluster: &Cluster, id: u64) -> Result<()> {
        let address = cluster.reached_at(Name::Replica(id), true)?.to_string();
        let raft_id = |replica| {
            let identity = fs::read(cluster.data(Name::Replica(replica)).join("identity.json"))?;
            let identity: serde_json::Value = serde_json::from_slice(&identity)?;
            anyhow::Ok(RaftId { replica, incarnation: identity["incarnation"].as_u64().context("no incarnation")? })
        };
        let hello = PeerHello { from: raft_id(2)?, to: raft_id(id)?, kind: LinkKind::Bulk };
        self.routes += 1;
        for (certificate, connector) in self.connectors.clone() {
            let mut dialer = Dialer::new(connector, Identity::Replica(2), Identity::Replica(id), address.clone());
            let is_served = match dialer.dial(hello, Some(&cluster.created_id().parse().unwrap())).await {
                Ok(_) => true,
                Err(CallError::Api(error)) if error.kind == ErrorKind::Forbidden => false,
                Err(CallError::Api(error)) if error.kind == ErrorKind::MembershipConflict && id == JOINING => false,
                // An untrusted caller gets no further than the TLS handshake.
                Err(_) if self.settings.tls && matches!(certificate, Plain | Missing | Foreign) => false,
                Err(error) => bail!("peers of replica {id}, {certificate:?}: {error:?}"),
            };
            let expected = self.settings.expected((&[], &[Replica2], None), certificate, 0, Way::Direct);
            let verdict = |is_served| if is_served { Verdict::Served } else { Verdict::Forbidden };
            let expected = verdict(expected == Verdict::Served && id != JOINING);
            self.record(&format!("peers of replica {id}, {certificate:?}"), verdict(is_served), expected);
        }
        Ok(())
    }
}

async fn check_table(settings: Settings, is_complete: bool) -> Result<()> {
    let directory = TempDir::new()?;
    let cluster = start(settings, &directory).await?;
    let connectors = connectors(&cluster, settings)?;
    let mut table = Table { settings, connectors, is_complete, routes: 0, counts: BTreeMap::new(), wrong: Vec::new() };
    let processes: [(Name, &str, &[&[Rule]]); 4] = [
        (Name::Frontend(1), "frontend", &[FRONTEND_PUBLIC, FRONTEND_INTERNAL, FRONTEND_ADMIN]),
        (Name::Catalog, "catalog", &[CATALOG]),
        (Name::Replica(cluster.leader().await?), "order-raft", &[REPLICA_SERVICE, REPLICA_ADMIN]),
        (Name::Replica(JOINING), "order-raft", &[JOINING_SERVICE, JOINING_ADMIN]),
    ];
    for (name, source, tables) in processes {
        for (url, rules) in cluster.http_urls(name).iter().zip(tables) {
            let listener = format!("{name} at {url}");
            let rows = || rules.iter().flat_map(|rule| rule.0.iter().map(move |route| (*route, *rule)));
            let known: BTreeSet<_> = rows().filter_map(|(route, _)| route.split('?').next().map(filled)).collect();
            let found = find_routes(&cluster, url, source).await?;
            table.wrong.extend(found.difference(&known).map(|route| format!("{listener}: add a rule for {route}")));
            // The frontend strips a trailing slash, so its source need not list such a path. `try_route` fails if it is
            // gone.
            let missing = known.difference(&found).filter(|route| !route.ends_with('/'));
            table.wrong.extend(missing.map(|route| format!("{listener}: {route} was not found")));
            let (_, address) = url.split_once("://").context("the URL has no scheme")?;
            for (route, rule) in rows() {
                table.try_route(&listener, address, route, rule).await?;
            }
        }
    }
    for id in [REPLICAS[0], JOINING] {
        table.try_peer_listener(&cluster, id).await?;
    }
    let Table { routes, counts, wrong, .. } = table;
    let cells: usize = counts.values().sum();
    println!("{settings:?}: {routes} routes, {cells} cells, {} wrong, {counts:?}", wrong.len());
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

#[tokio::test]
async fn every_route_serves_only_its_callers() -> Result<()> {
    check_table(Settings::DEFAULT, false).await?;
    check_table(Settings::RECOMMENDED, false).await
}

#[tokio::test]
#[cfg_attr(not(feature = "long"), ignore = "needs --long")]
async fn every_route_serves_only_its_callers_in_every_configuration() -> Result<()> {
    for settings in Settings::all().filter(|settings| settings.is_accepted()) {
        check_table(settings, true).await?;
    }
    Ok(())
}

#[test]
fn every_program_refuses_tokens_without_tls() -> Result<()> {
    let directory = TempDir::new()?;
    tokens_file(&directory)?;
    for settings in Settings::all() {
        let cluster = settings.prepare(&directory)?;
        for name in [Name::Frontend(1), Name::Catalog, Name::Replica(1)] {
            for variable in [None, Some(("BAZAAR_TOKENS", directory.path().join("tokens.toml")))] {
                let settings = Settings { tokens: settings.tokens || variable.is_some(), ..settings };
                let (program, arguments) = cluster.arguments(name);
                let output = Command::new(binary(program)).args(arguments).arg("--check").envs(variable).output()?;
                let error = String::from_utf8_lossy(&output.stderr);
                ensure!(output.status.success() == settings.is_accepted(), "{name}, {settings:?}: {error}");
                ensure!(settings.is_accepted() || error.contains("tokens need TLS"), "{name}: {error}");
            }
        }
    }
    Ok(())
}
