use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, anyhow};
use bazaar_protocol::config::TlsConfig;
use bazaar_runtime::{
    Tls,
    security::tls::{Connector, Peer},
};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use x509_parser::extensions::ParsedExtension;

use super::*;

const CONFIG: &str = r#"
[frontend]
[[replica]]
id = 1
service = "10.0.0.1:1"
peers = "peers.example:2"
admin = "0.0.0.0:3"
"#;

fn subject_of(identity: Identity) -> Subject {
    let all = subjects(&ClusterConfig::parse(CONFIG).unwrap(), &["more.example".into()]);
    all.into_iter().find(|subject| subject.identity == identity).unwrap()
}

#[test]
fn certificates_have_all_hosts_of_their_process() {
    let hosts = |identity| subject_of(identity).hosts.into_iter().collect::<Vec<_>>().join(" ");
    assert_eq!(hosts(Identity::Frontend), "127.0.0.1 localhost more.example");
    assert_eq!(hosts(Identity::Replica(1)), "10.0.0.1 more.example peers.example");
    assert_eq!(hosts(Identity::Operator), "", "an operator is only a client");
    assert_eq!(hosts(Identity::Monitor), "", "a monitor must not pass for a server");
}

fn arguments(dir: &Path) -> IssueArgs {
    IssueArgs { directory: DirectoryArgs { dir: dir.join("certs") }, hosts: Vec::new(), days: 90 }
}

fn initialised(dir: &Path) -> Result<Issued> {
    init(&ClusterConfig::parse(CONFIG)?, &arguments(dir))
}

#[test]
fn keys_are_private_and_nothing_is_overwritten() {
    let dir = TempDir::new().unwrap();
    initialised(dir.path()).unwrap();
    let certs = dir.path().join("certs");
    let mode = |name: &str| std::fs::metadata(certs.join(name)).unwrap().permissions().mode() & 0o777;
    for name in ["ca.key", "frontend.key", "catalog.key", "replica-1.key", "operator.key", "monitor.key"] {
        assert_eq!(mode(name), 0o600, "{name}");
    }
    // The services run as another user. A plain directory shows what the umask permits.
    std::fs::create_dir(certs.join("plain")).unwrap();
    assert_eq!([mode(""), mode("ca.pem"), mode("catalog.pem")], [0o755, 0o644, 0o644].map(|it| it & mode("plain")));
    let before = std::fs::read(certs.join("replica-1.key")).unwrap();
    let refused = format!("{:#}", initialised(dir.path()).unwrap_err());
    assert!(refused.starts_with(&format!("{} already has a CA", certs.display())), "{refused}");
    assert_eq!(std::fs::read(certs.join("replica-1.key")).unwrap(), before);
}

#[test]
fn keys_use_the_curve_with_fast_handshakes() {
    let dir = TempDir::new().unwrap();
    initialised(dir.path()).unwrap();
    for name in ["certs/ca.key", "certs/frontend.key"] {
        let key = KeyPair::from_pem(&std::fs::read_to_string(dir.path().join(name)).unwrap()).unwrap();
        assert_eq!(key.algorithm(), &PKCS_ECDSA_P256_SHA256, "{name}");
    }
}

/// The CA's key is often stored elsewhere, so a directory without it may be in use.
#[test]
fn a_directory_with_other_certificates_is_not_changed() {
    let dir = TempDir::new().unwrap();
    let certs = dir.path().join("certs");
    std::fs::create_dir(&certs).unwrap();
    std::fs::write(certs.join("catalog.key"), "in use").unwrap();
    let refused = format!("{:#}", initialised(dir.path()).unwrap_err());
    assert!(refused.contains("catalog.key already exists"), "{refused}");
    let names: Vec<_> = std::fs::read_dir(&certs).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(names, ["catalog.key"]);
}

#[test]
fn a_failed_renewal_changes_nothing_and_links_stay_links() {
    let dir = TempDir::new().unwrap();
    initialised(dir.path()).unwrap();
    let certs = dir.path().join("certs");
    let key = certs.join("frontend.key");
    let elsewhere = dir.path().join("elsewhere.key");
    std::fs::rename(&key, &elsewhere).unwrap();
    std::os::unix::fs::symlink(&elsewhere, &key).unwrap();
    let renewed = || renew(&ClusterConfig::parse(CONFIG).unwrap(), &arguments(dir.path()));
    let before = std::fs::read(&elsewhere).unwrap();
    // Makes the last file fail. The error names its real path, and the temporary directory may be behind a symlink.
    let blocked = certs.canonicalize().unwrap().join("monitor.pem.new");
    std::fs::create_dir(&blocked).unwrap();
    assert_eq!(renewed().unwrap_err().to_string(), format!("cannot create {}", blocked.display()));
    assert_eq!(std::fs::read(&elsewhere).unwrap(), before);
    assert!(!dir.path().join("elsewhere.key.new").exists());
    std::fs::remove_dir(&blocked).unwrap();
    renewed().unwrap();
    assert!(key.is_symlink() && std::fs::read(&elsewhere).unwrap() != before);
}

#[test]
fn a_renewed_key_stays_readable_by_its_group_but_never_by_all() {
    let dir = TempDir::new().unwrap();
    initialised(dir.path()).unwrap();
    let key = dir.path().join("certs/monitor.key");
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o644)).unwrap();
    renew(&ClusterConfig::parse(CONFIG).unwrap(), &arguments(dir.path())).unwrap();
    assert_eq!(key.metadata().unwrap().permissions().mode() & 0o777, 0o640);
}

#[test]
fn new_certificates_can_be_loaded_and_show_when_they_expire() {
    let dir = TempDir::new().unwrap();
    initialised(dir.path()).unwrap();
    let certs = dir.path().join("certs");
    let shown = show::read(&certs, std::time::SystemTime::now()).unwrap();
    let days = |name: &str| shown.certificates.iter().find(|row| row.file == name).unwrap().days_left;
    assert_eq!((days("operator.pem"), days("ca.pem")), (89, 3_649), "the last day has begun");
    assert!(shown.has_ca_key);
    let later = show::read(&certs, std::time::SystemTime::now() + std::time::Duration::from_secs(185 * 12 * 3_600));
    assert_eq!(later.unwrap().certificates.last().unwrap().days_left, -3, "it expired two and a half days before");
    let pem = pem::parse(std::fs::read(certs.join(&shown.certificates[0].file)).unwrap()).unwrap();
    let not_after = x509_parser::parse_x509_certificate(pem.contents()).unwrap().1.validity().not_after;
    assert_eq!(shown.certificates[0].not_after_unix_s, not_after.timestamp() as u64);
    let file = |name: &str| certs.join(name).to_string_lossy().into_owned();
    let pair = |certificate, key| Some((file(certificate), file(key)));
    Connector::load(file("ca.pem"), pair("operator.pem", "operator.key")).unwrap();
    let mixed = Connector::load(file("ca.pem"), pair("operator.pem", "catalog.key")).unwrap_err();
    assert!(format!("{mixed:#}").contains("does not match"), "{mixed:#}");
}

#[tokio::test]
async fn clients_trust_renewed_certificates_but_not_those_of_another_ca() {
    let dir = TempDir::new().unwrap();
    initialised(dir.path()).unwrap();
    let file = |name: &str| dir.path().join("certs").join(name).to_string_lossy().into_owned();
    let pair = (file("operator.pem"), file("operator.key"));
    let connector = Connector::load(file("ca.pem"), Some(pair)).unwrap();
    let config = TlsConfig {
        ca: file("ca.pem"),
        certificate: file("{process}.pem"),
        key: file("{process}.key"),
        public_certificate: None,
        public_key: None,
    };
    renew(&ClusterConfig::parse(CONFIG).unwrap(), &arguments(dir.path())).unwrap();
    assert_eq!(connect(&connector, &config).await.unwrap(), Some(Peer(Identity::Operator)));
    let other = TempDir::new().unwrap();
    initialised(other.path()).unwrap();
    let foreign = other.path().join("certs").join("ca.pem").to_string_lossy().into_owned();
    let stranger = Connector::load(foreign, None).unwrap();
    let error = format!("{:#}", connect(&stranger, &config).await.unwrap_err());
    assert!(error.contains("invalid peer certificate"), "{error}");
}

#[test]
fn renewed_certificates_keep_their_hosts_and_get_new_ones() {
    let dir = TempDir::new().unwrap();
    let config = ClusterConfig::parse(CONFIG).unwrap();
    let with = |hosts: &[&str]| {
        let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
        IssueArgs { hosts, ..arguments(dir.path()) }
    };
    let certs = dir.path().join("certs");
    let names = |process: &str| {
        let names = issue::names_of_file(&certs.join(format!("{process}.pem"))).unwrap();
        names.into_iter().collect::<Vec<_>>().join(" ")
    };
    init(&config, &with(&["more.example", "192.0.2.7", "2001:db8::7"])).unwrap();
    let before = "10.0.0.1 192.0.2.7 2001:db8::7 more.example peers.example replica-1.bazaar.internal";
    assert_eq!(names("replica-1"), before);
    renew(&config, &with(&[])).unwrap();
    assert_eq!(names("replica-1"), before);
    assert_eq!(names("operator"), "operator.bazaar.internal");
    renew(&config, &with(&["shop.example"])).unwrap();
    assert_eq!(names("replica-1"), format!("{before} shop.example"));
    std::fs::write(certs.join("catalog.pem"), "no certificate").unwrap();
    let corrupt = renew(&config, &with(&[])).unwrap_err();
    assert!(
        format!("{corrupt:#}").contains(&format!("no certificate in {}", certs.join("catalog.pem").display())),
        "{corrupt:#}"
    );
}

/// Connects to a catalog with these files. Returns the client that the catalog sees.
async fn connect(connector: &Connector, config: &TlsConfig) -> Result<Option<Peer>> {
    let tls = Tls::load(Some(config), Identity::Catalog)?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let stream = TcpStream::connect(listener.local_addr()?).await?;
    let door = tls.internal(listener);
    let opening = async {
        door.acceptor()
            .context("no TLS")?
            .accept(door.accept().await?.0, std::time::Duration::MAX)
            .await
            .map_err(|_| anyhow!("shut"))
    };
    let (opened, connected) = tokio::join!(opening, connector.to_host(stream, "catalog.bazaar.internal"));
    connected?;
    Ok(opened?.1)
}

/// Without `--dir`, a suggested `certs renew` would replace the keys in another directory.
#[test]
fn hints_name_the_directory_of_the_failed_command() {
    let dir = TempDir::new().unwrap();
    let certs = dir.path().join("certs");
    std::fs::create_dir(&certs).unwrap();
    let empty = show::read(&certs, std::time::SystemTime::now()).unwrap_err();
    assert!(empty.to_string().starts_with(&format!("no certificates in {}; ", certs.display())), "{empty}");
    initialised(dir.path()).unwrap();
    let with_ca = initialised(dir.path()).unwrap_err();
    let key = certs.join(CA_KEY);
    std::fs::remove_file(&key).unwrap();
    let without_key = renew(&ClusterConfig::parse(CONFIG).unwrap(), &arguments(dir.path())).unwrap_err();
    let unreadable = format!(
        "cannot read the CA's key {}: {}; put it back for this command, or renew bundles with {};",
        key.display(),
        std::fs::read(&key).unwrap_err(),
        hint::quoted("setup")
    );
    assert!(without_key.to_string().starts_with(&unreadable), "{without_key}");
    for error in [empty, with_ca, without_key] {
        assert!(error.to_string().ends_with(&format!("--dir {}", hint::path_word(&certs))), "{error}");
    }
}

#[test]
fn a_p_521_key_is_reported_as_unsupported() {
    let dir = TempDir::new().unwrap();
    initialised(dir.path()).unwrap();
    let file = |name: &str| dir.path().join("certs").join(name).to_string_lossy().into_owned();
    // Our libraries cannot generate one. This is an ECPrivateKey (RFC 5915): the version, the secret and the curve.
    let der = [&[0x30, 80, 2, 1, 1, 4, 66][..], &[1; 66], &[0xa0, 7, 6, 5, 0x2b, 0x81, 4, 0, 0x23]].concat();
    std::fs::write(file("operator.key"), pem::encode(&pem::Pem::new("EC PRIVATE KEY", der))).unwrap();
    let error = Connector::load(file("ca.pem"), Some((file("operator.pem"), file("operator.key")))).unwrap_err();
    assert!(format!("{error:#}").contains("unsupported type; use P-256"), "{error:#}");
}

#[test]
fn a_certificate_permits_only_what_its_holder_needs_and_is_valid_on_a_slow_clock() {
    let dir = TempDir::new().unwrap();
    let now = || time::OffsetDateTime::now_utc().unix_timestamp();
    let before = now();
    initialised(dir.path()).unwrap();
    let [ca, own] = ["certs/ca.pem", "certs/catalog.pem"]
        .map(|name| pem::parse(std::fs::read(dir.path().join(name)).unwrap()).unwrap());
    let [ca, own] = [&ca, &own].map(|pem| x509_parser::parse_x509_certificate(pem.contents()).unwrap().1);
    assert_eq!(
        [ca.subject(), own.issuer(), own.subject()].map(ToString::to_string),
        ["CN=stock bazaar CA", "CN=stock bazaar CA", "CN=catalog"]
    );
    let constraints = ca.basic_constraints().unwrap().unwrap().value;
    assert_eq!((constraints.ca, constraints.path_len_constraint, own.is_ca()), (true, Some(0), false));
    let usages = [&ca, &own].map(|it| it.key_usage().unwrap().unwrap().value.to_string());
    assert_eq!(usages, ["Key Cert Sign, CRL Sign", "Digital Signature"]);
    let purposes = own.extended_key_usage().unwrap().unwrap().value;
    assert!(purposes.server_auth && purposes.client_auth && !purposes.any);
    // During a rotation, two CAs have the same name.
    assert!(
        own.extensions().iter().any(|it| matches!(it.parsed_extension(), ParsedExtension::AuthorityKeyIdentifier(_)))
    );
    assert!((before..=now()).contains(&(own.validity().not_before.timestamp() + 3_600)));
}

#[test]
fn a_local_cluster_gets_what_it_lacks_from_the_same_ca() {
    let dir = TempDir::new().unwrap();
    let config = ClusterConfig::parse(CONFIG).unwrap();
    let path = |name| dir.path().join(name);
    provide(&config, dir.path()).unwrap();
    assert!(!is_provided(&ClusterConfig::parse(&CONFIG.replace("10.0.0.1", "10.0.0.2")).unwrap(), dir.path()));
    let names = issue::names_of_file(&path("replica-1.pem")).unwrap();
    assert!(["localhost", "127.0.0.1", "::1"].iter().all(|host| names.contains(*host)), "{names:?}");
    let shown = show::read(dir.path(), std::time::SystemTime::now()).unwrap();
    assert_eq!(shown.certificates.last().unwrap().days_left, 364, "a year, whose first day has begun");
    let ca = std::fs::read(path(CA)).unwrap();
    for name in ["catalog.key", "monitor.pem"] {
        std::fs::remove_file(path(name)).unwrap();
        assert!(!is_provided(&config, dir.path()), "{name}");
        provide(&config, dir.path()).unwrap();
        assert!(is_provided(&config, dir.path()), "{name}");
    }
    assert_eq!(std::fs::read(path(CA)).unwrap(), ca);
    std::fs::remove_file(path(CA)).unwrap();
    assert!(!is_provided(&config, dir.path()));
}

#[test]
fn a_failed_creation_removes_only_what_it_has_created() {
    let dir = TempDir::new().unwrap();
    let certs = dir.path().join("certs");
    let files = ["first", "missing/second"].map(|name| NewFile::secret(certs.join(name), "key".into()));
    let fails = || assert!(files::create(&certs, &files).unwrap_err().to_string().ends_with("missing/second"));
    fails();
    assert!(!certs.exists());
    std::fs::create_dir(&certs).unwrap();
    fails();
    assert_eq!(std::fs::read_dir(&certs).unwrap().count(), 0);
}

#[test]
fn an_interrupted_trust_step_must_be_repeated_and_can_be() {
    let dir = TempDir::new().unwrap();
    initialised(dir.path()).unwrap();
    let path = |name| dir.path().join("certs").join(name);
    std::fs::write(path("ca.next.key"), Issuer::new().unwrap().key_pem()).unwrap();
    std::fs::write(path("ca.pem.new"), "half").unwrap();
    let apply = |step: rotate::Step| step.apply(&path(CA_KEY), &path(CA));
    assert_eq!(apply(rotate::Step::Sign).unwrap_err().to_string(), "the 'trust' step was interrupted; rerun it");
    apply(rotate::Step::Trust).unwrap();
    apply(rotate::Step::Sign).unwrap();
}
