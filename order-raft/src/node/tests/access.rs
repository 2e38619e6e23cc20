//! Route authorisation by certificate and token.

use std::fs;

use bazaar_protocol::config::{AuthConfig, TlsConfig};
use bazaar_runtime::{
    CallError,
    link::Dialer,
    security::{
        auth::tokens::hash,
        tls::{
            Connector,
            Identity::{self as Process, Catalog, Frontend, Monitor, Operator, Replica},
        },
    },
};
use bazaar_test_support::certificates;
use serde_json::Value;
use tempfile::TempDir;

use super::*;
use crate::{
    network::messages::{LinkKind, PeerHello},
    startup::{Listeners, joining},
};

const PROCESSES: [Process; 5] = [Frontend, Catalog, Replica(1), Operator, Monitor];
const CHANGES: &[&str] = &[
    "POST /admin/snapshot",
    "POST /admin/transfer",
    "POST /admin/members",
    "POST /admin/finalize",
    "POST /admin/bootstrap",
    "POST /admin/restore",
    "POST /admin/restore/backup",
];
const RULES: [(&[&str], &[Process]); 9] = [
    (&["GET /orders", "GET /orders/1"], &[Frontend, Operator]),
    (&["POST /orders"], &[Frontend]),
    (&["GET /link"], &[Frontend, Catalog]),
    (&["GET /link/catalog"], &[Catalog]),
    (&["GET /admin/raft", "GET /admin/events", "GET /admin/log", "GET /admin/digest"], &[Frontend, Operator]),
    (&["GET /admin/inventory", "GET /admin/audit", "POST /admin/backup"], &[Operator]),
    (&["GET /admin/members", "GET /admin/bootstrap", "GET /admin/restore"], &[Operator]),
    (CHANGES, &[Operator]),
    (&["POST /admin/join", "POST /admin/rejoin", "POST /admin/state", "GET /admin/read-index"], &[Replica(1)]),
];

/// A service listener and an admin listener with TLS and tokens. Each token is named after its scope.
struct Guarded {
    service: SocketAddr,
    admin: SocketAddr,
    tls: TlsConfig,
    _directory: TempDir,
    _cluster: Option<Cluster>,
}

impl Guarded {
    fn credentials() -> (TempDir, TlsConfig, Tls, Auth) {
        let directory = TempDir::new().unwrap();
        let file = |name: &str| directory.path().join(name).display().to_string();
        certificates::write(directory.path(), PROCESSES.into_iter().chain([Replica(LEADER)])).unwrap();
        let config = TlsConfig {
            ca: file("ca.pem"),
            certificate: file("{process}.pem"),
            key: file("{process}.key"),
            public_certificate: None,
            public_key: None,
        };
        let tls = Tls::load(Some(&config), Replica(LEADER)).unwrap();
        let entry = |scope| format!("[[token]]\nname = {scope:?}\nhash = {:?}\nscopes = [{scope:?}]\n", hash(scope));
        fs::write(file("tokens.toml"), ["read", "trade", "manage", "admin"].map(entry).concat()).unwrap();
        let auth = Auth::load(Some(&AuthConfig { tokens: file("tokens.toml"), anonymous_reads: true })).unwrap();
        (directory, config, tls, auth)
    }

    /// The listeners of a replica that is waiting to join a cluster.
    async fn joining() -> Self {
        let (directory, config, tls, auth) = Self::credentials();
        let listeners = Listeners { service: listen().await, peers: listen().await, admin: listen().await };
        let [service, admin] = [&listeners.service, &listeners.admin].map(|it| it.local_addr().unwrap());
        let data = directory.path().to_owned();
        let identity = Identity::establish(&data, LEADER).unwrap();
        let restorer = restorer(&data);
        tokio::spawn(async move {
            joining::wait(&listeners, &tls, &auth, &restorer, identity, data, &CancellationToken::new()).await
        });
        Self { service, admin, tls: config, _directory: directory, _cluster: None }
    }

    /// A second pair of listeners on a leader.
    async fn start() -> Self {
        let cluster = Cluster::start(0).await;
        cluster.release(u64::MAX);
        let (directory, config, tls, auth) = Self::credentials();
        let replica = &cluster.replica;
        let start = async |routes| {
            let listener = listen().await;
            let address = listener.local_addr().unwrap();
            tokio::spawn(serve(tls.internal(listener), routes, HttpLimits::default(), CancellationToken::new()));
            address
        };
        let service = start(service::routes(Arc::clone(replica), &tls, CancellationToken::new())).await;
        let admin = start(admin::routes(Arc::clone(replica), &restorer(&replica.data), &tls, &auth)).await;
        Self { service, admin, tls: config, _directory: directory, _cluster: Some(cluster) }
    }

    fn client(&self, process: Process) -> Caller {
        Tls::load(Some(&self.tls), process).unwrap().caller()
    }

    /// Sends a request without a body. Returns the error message if the sender is denied access.
    async fn refusal(&self, client: &Caller, route: &str, token: Option<&str>) -> Option<String> {
        let (method, path) = route.split_once(' ').unwrap();
        let address = if path.starts_with("/admin") { self.admin } else { self.service };
        let request = client.http().request(method.parse().unwrap(), format!("https://{address}{path}"));
        let request = token.into_iter().fold(request, reqwest::RequestBuilder::bearer_auth);
        let response = in_time(request.send()).await.unwrap();
        if ![401, 403].contains(&response.status().as_u16()) {
            return None;
        }
        Some(response.json::<Value>().await.unwrap()["error"]["message"].as_str().unwrap().to_owned())
    }
}

async fn check_certificates(guarded: &Guarded, rules: &[(&[&str], &[Process])]) {
    for process in PROCESSES {
        let client = guarded.client(process);
        let why = if process == Monitor { "permits only GET /metrics" } else { "does not permit this request" };
        for &(routes, permitted) in rules {
            let expected = (!permitted.contains(&process)).then(|| format!("the {process} certificate {why}"));
            for route in routes {
                assert_eq!(guarded.refusal(&client, route, Some("admin")).await, expected, "{route} from {process}");
            }
        }
    }
}

async fn check_tokens(guarded: &Guarded, changes: &[&str]) {
    let client = guarded.client(Operator);
    for route in changes {
        let refusal = async |token| guarded.refusal(&client, route, token).await.unwrap_or_default();
        assert!(refusal(None).await.starts_with("missing token"), "{route}");
        for token in ["read", "trade", "manage"] {
            assert_eq!(refusal(Some(token)).await, format!("the token '{token}' lacks the scope 'admin'"), "{route}");
        }
        assert_eq!(refusal(Some("admin")).await, "", "{route}");
    }
}

#[tokio::test]
async fn each_route_is_open_to_exactly_the_processes_that_need_it() {
    check_certificates(&Guarded::start().await, &RULES).await;
}

#[tokio::test]
async fn an_operator_changes_a_replica_only_with_the_token_of_an_admin() {
    check_tokens(&Guarded::start().await, CHANGES).await;
}

/// Such a replica permanently joins the first cluster that asks.
#[tokio::test]
async fn a_new_replica_is_invited_only_by_a_replica_and_bootstrapped_only_by_an_operator_who_is_an_admin() {
    let guarded = Guarded::joining().await;
    let changes = ["POST /admin/bootstrap", "POST /admin/restore", "POST /admin/restore/backup"];
    let bootstrap = [&changes[..], &["GET /admin/bootstrap", "GET /admin/restore"]].concat();
    check_certificates(&guarded, &[(&["POST /admin/join"], &[Replica(1)]), (&bootstrap, &[Operator])]).await;
    check_tokens(&guarded, &changes).await;
}

/// A certificate authenticates only the process that opens the link, and Raft trusts the id in the greeting.
#[tokio::test]
async fn no_process_opens_a_link_in_the_name_of_another_replica() {
    let cluster = Cluster::start(0).await;
    let address = cluster.config.replica(LEADER).unwrap().peers.to_string();
    let dial = async |process| {
        let hello = PeerHello { from: RaftId::initial(2), to: cluster.node.view.raft_id(), kind: LinkKind::Control };
        let mut dialer = Dialer::new(Connector::default(), process, Replica(LEADER), address.clone());
        dialer.dial(hello, Some(&CLUSTER.parse().unwrap())).await.map(drop)
    };
    for process in [Replica(1), Frontend, Catalog] {
        let Err(CallError::Api(error)) = dial(process).await else { panic!("{process} is not refused") };
        assert_eq!((error.kind, error.message), (ErrorKind::Forbidden, format!("{process} is not replica 2")));
    }
    dial(Replica(2)).await.unwrap();
}
