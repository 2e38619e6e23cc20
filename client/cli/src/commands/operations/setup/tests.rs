use std::{collections::BTreeMap, fs, os::unix::fs::PermissionsExt as _};

use clap::Parser;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use tempfile::TempDir;

use super::*;
use crate::commands::operations::certs::issue::names_of_file;

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    args: SetupArgs,
}

fn run_in(dir: &TempDir, arguments: &str) -> Result<SetupReport> {
    let words = ["setup", "--dir", dir.path().to_str().unwrap()].into_iter().chain(arguments.split_whitespace());
    setup(&CommandLine::try_parse_from(words)?.args)
}

/// The contents of all files below a directory.
fn contents(dir: &Path) -> BTreeMap<PathBuf, String> {
    let mut all = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            all.extend(contents(&path));
        } else {
            all.insert(path.clone(), fs::read_to_string(path).unwrap());
        }
    }
    all
}

fn secrets(dir: &TempDir) -> BTreeMap<PathBuf, String> {
    let mut files = contents(dir.path());
    files.retain(|_, text| text.contains("PRIVATE KEY") || text.contains("\"bazaar_"));
    files
}

fn edit(dir: &TempDir, file: &str, from: &str, to: &str) {
    let path = dir.path().join(OPERATOR).join(file);
    fs::write(&path, fs::read_to_string(&path).unwrap().replace(from, to)).unwrap();
}

#[test]
fn each_secret_is_private_and_in_one_bundle() {
    let dir = TempDir::new().unwrap();
    run_in(&dir, "10.0.0.1=A.example. [fd00:0::2]").unwrap();
    let secrets = secrets(&dir);
    let names: Vec<_> = secrets.keys().map(|path| path.strip_prefix(&dir).unwrap().to_str().unwrap()).collect();
    assert_eq!(
        names.join(" "),
        "ca.key host-1/certs/catalog.key host-1/certs/frontend.key host-1/certs/replica-1.key \
         host-2/certs/frontend.key host-2/certs/replica-2.key monitor/certs/monitor.key operator/certs/operator.key \
         operator/operator.toml"
    );
    assert_eq!(secrets.values().collect::<BTreeSet<_>>().len(), secrets.len());
    assert!(secrets.keys().all(|path| path.metadata().unwrap().permissions().mode() & 0o777 == 0o600));
    let hosts = |file| Vec::from_iter(names_of_file(&dir.path().join(file)).unwrap());
    assert_eq!(hosts("host-1/certs/replica-1.pem"), ["10.0.0.1", "a.example", "replica-1.bazaar.internal"]);
    assert_eq!(hosts("host-2/certs/replica-2.pem"), ["fd00::2", "replica-2.bazaar.internal"]);
    for (bundle, name) in
        [("host-1", "catalog"), ("host-2", "frontend"), ("operator", "operator"), ("monitor", "monitor")]
    {
        let file = dir.path().join(format!("{bundle}/certs/{name}.pem"));
        assert!(names_of_file(&file).unwrap().contains(&format!("{name}.bazaar.internal")), "{name}");
        let pem = pem::parse(fs::read(file).unwrap()).unwrap();
        let (_, parsed) = x509_parser::parse_x509_certificate(pem.contents()).unwrap();
        assert_eq!((parsed.validity().not_after - parsed.validity().not_before).unwrap().whole_days(), 365, "{name}");
    }
    assert!(read(&dir, "host-1/tokens.toml").ends_with("scopes = [\"admin\", \"trade\"]\n"));
}

#[test]
fn keys_use_the_curve_with_fast_handshakes() {
    let dir = TempDir::new().unwrap();
    run_in(&dir, "a").unwrap();
    for name in ["ca.key", "host-1/certs/frontend.key"] {
        let key = KeyPair::from_pem(&fs::read_to_string(dir.path().join(name)).unwrap()).unwrap();
        assert_eq!(key.algorithm(), &PKCS_ECDSA_P256_SHA256, "{name}");
    }
}

#[test]
fn later_runs_apply_changes_and_keep_all_secrets() {
    let dir = TempDir::new().unwrap();
    run_in(&dir, "a b c").unwrap();
    let all = contents(dir.path());
    let mut before = secrets(&dir);
    let exists = format!("already exists; edit it and run {} without hosts", hint::quoted("setup"));
    assert!(run_in(&dir, "a b d").unwrap_err().to_string().contains(&exists));
    assert_eq!(contents(dir.path()), all);

    edit(&dir, CONFIG, "\"c:", "\"d:");
    edit(&dir, CONFIG, "a:8087", "b:8087");
    run_in(&dir, "").unwrap();
    let mut after = secrets(&dir);
    after.remove(&dir.path().join("host-2/certs/catalog.key")).unwrap();
    before.remove(&dir.path().join("host-1/certs/catalog.key")).unwrap();
    assert_eq!(after, before);
    assert!(names_of_file(&dir.path().join("host-3/certs/replica-3.pem")).unwrap().contains("d"));
    assert!(!dir.path().join("host-1/certs/catalog.pem").exists());
}

#[test]
fn invalid_arguments_write_nothing() {
    let dir = TempDir::new().unwrap();
    let no_host = "expected a host name or an IP address";
    for (arguments, reason) in [
        ("", "does not exist; specify the hosts"),
        ("a A", "two hosts are called a"),
        ("a=p b=p", "two hosts are called p"),
        ("a:80", "expected a host name or an IP address, without user or port, got 'a:80'"),
        ("root@a", no_host),
        ("a,b", no_host),
        ("0.0.0.0", "0.0.0.0 is not a unicast address"),
        ("224.0.0.1", "is not a unicast address"),
        ("10.0.0.256", no_host),
        ("a=", no_host),
        ("a'b", no_host),
        ("a --allow 10.0.0.0/33", "expected an IP address or a network, such as 10.0.0.0/24, got '10.0.0.0/33'"),
    ] {
        let error = run_in(&dir, arguments).unwrap_err().to_string();
        assert!(error.contains(reason), "{arguments}: {error}");
        assert!(contents(dir.path()).is_empty(), "{arguments}");
    }
}

#[test]
fn invalid_edits_are_named_and_change_no_bundle() {
    for (file, from, to, reason) in [
        (CONFIG, "b:16016", "d:16016", "replica 2: service, peers and admin have different hosts"),
        (CONFIG, "b:16026", "d:16026", "replica 2: service, peers and admin have different hosts"),
        (CONFIG, "b:160", "c:170", "2 replicas are on c;"),
        (CONFIG, "\"c:", "\"224.0.0.1:", "replica 3: 224.0.0.1 is not a unicast address"),
        (CONFIG, "a:8087", "d:8087", "catalog.service: expected a replica's host, got d"),
        (OPERATOR_FILE, "\"p\"", "\"P\"", "public: write P as p"),
        (OPERATOR_FILE, "\"a\"", "\"d\"", "public: expected a replica's host, got d"),
        (OPERATOR_FILE, "10.0.0.9", "'; reboot", "allow: expected an IP address or a network"),
        (TOKENS, "admin", "root", "root"),
        (STOCKS, "price", "cost", "cost"),
    ] {
        let dir = TempDir::new().unwrap();
        run_in(&dir, "a=p b c --allow 10.0.0.9").unwrap();
        edit(&dir, file, from, to);
        let before = contents(dir.path());
        for arguments in ["", "--rotate trust"] {
            let error = run_in(&dir, arguments).unwrap_err();
            assert!(error.to_string().ends_with(file) && format!("{error:#}").contains(reason), "{to}: {error:#}");
        }
        assert_eq!(contents(dir.path()), before);
    }
}

#[test]
fn a_setup_can_be_repeated_but_not_with_the_key_of_another_ca() {
    let dir = TempDir::new().unwrap();
    run_in(&dir, "a b c").unwrap();
    run_in(&dir, "a b c").unwrap();
    assert!(run_in(&dir, "a b c --allow 10.0.0.9").unwrap_err().to_string().contains("already exists"));
    fs::write(dir.path().join(CA_KEY), Issuer::new().unwrap().key_pem()).unwrap();
    let before = contents(dir.path());
    let foreign = format!("ca.key is not the key of a CA in {},", dir.path().join("operator/certs/ca.pem").display());
    assert!(run_in(&dir, "").unwrap_err().to_string().contains(&foreign));
    assert_eq!(contents(dir.path()), before);
}

fn read(dir: &TempDir, file: &str) -> String {
    fs::read_to_string(dir.path().join(file)).unwrap()
}

#[test]
fn each_bundle_says_where_its_host_listens_and_what_it_runs() {
    let dir = TempDir::new().unwrap();
    run_in(&dir, "10.0.0.1 10.0.0.2=b.example --allow 10.0.0.9/32,fd00::/128").unwrap();
    edit(&dir, CONFIG, "[frontend]", "[frontend]\npublic_name = 'shop.example'");
    run_in(&dir, "").unwrap();
    let hosts = "1 10.0.0.1 https://10.0.0.1:8080 https://10.0.0.1:8087\n2 b.example https://b.example:8080\n";
    assert_eq!(read(&dir, "hosts"), hosts);
    for (id, any, catalog) in [(1, "0.0.0.0", "catalog"), (2, "[::]", "")] {
        let listeners = format!(
            "BAZAAR_ORDER_SERVICE={any}:16006\nBAZAAR_ORDER_PEERS={any}:16016\nBAZAAR_ORDER_ADMIN={any}:16026\n\
             BAZAAR_CATALOG_SERVICE={any}:8087\n"
        );
        assert!(read(&dir, &format!("host-{id}/{LISTEN_ENVIRONMENT}")).ends_with(&listeners), "{id}");
        let settings = format!("id='{id}'\ncatalog='{catalog}'\nallow='10.0.0.9/32 fd00::/128'\n");
        assert!(read(&dir, &format!("host-{id}/install")).contains(&settings), "{id}");
    }
    assert_eq!(
        Vec::from_iter(names_of_file(&dir.path().join("host-2/certs/frontend.pem")).unwrap()),
        ["10.0.0.2", "127.0.0.1", "::1", "b.example", "frontend.bazaar.internal", "localhost", "shop.example"]
    );
    let named = "# The certificates are for 10.0.0.2 and b.example.\n";
    assert!(read(&dir, &format!("host-2/{LISTEN_ENVIRONMENT}")).starts_with(named));
    assert_eq!(read(&dir, "monitor/certs/ca.pem"), read(&dir, "operator/certs/ca.pem"));
    assert_ne!(dir.path().join(DEPLOY).metadata().unwrap().permissions().mode() & 0o100, 0);
    // A plain directory shows what the umask permits.
    fs::create_dir(dir.path().join("plain")).unwrap();
    let mode = |name| dir.path().join(name).metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(mode("host-1/install"), 0o755 & mode("plain"));
}

#[test]
fn each_change_adds_a_revision_even_if_it_restores_earlier_contents() {
    let dir = TempDir::new().unwrap();
    let revisions = |arguments| {
        run_in(&dir, arguments).unwrap();
        assert_eq!(read(&dir, "host-1/revisions"), read(&dir, REVISIONS));
        Vec::from_iter(read(&dir, REVISIONS).lines().map(str::to_owned))
    };
    let first = revisions("a");
    assert_eq!(revisions(""), first);
    for (from, to) in [("[[token]]", "[[token]] # mine"), (" # mine", "")] {
        edit(&dir, TOKENS, from, to);
        revisions("");
    }
    let all = revisions("");
    assert!(all.len() == 3 && all[..1] == first && all[2] != all[0], "{all:?}");
}

#[test]
fn a_change_of_any_setting_or_of_the_trusted_cas_adds_a_revision() {
    let dir = TempDir::new().unwrap();
    let revisions = |arguments| {
        run_in(&dir, arguments).unwrap();
        read(&dir, "host-1/revisions").lines().count()
    };
    assert_eq!(["a", "--rotate trust", "--rotate sign", "--rotate retire"].map(revisions), [1, 2, 2, 3]);
    for (file, expected) in [(CONFIG, 4), (OPERATOR_FILE, 5)] {
        edit(&dir, file, "# ", "# Edited. ");
        assert_eq!(revisions(""), expected, "{file}");
    }
}

#[test]
fn a_rotation_leaves_no_old_private_key_in_use() {
    let dir = TempDir::new().unwrap();
    run_in(&dir, "a").unwrap();
    let before = secrets(&dir);
    run_in(&dir, "--rotate trust").unwrap();
    run_in(&dir, "--rotate sign").unwrap();
    let mut kept = secrets(&dir);
    assert!(kept.keys().eq(before.keys()));
    kept.retain(|_, text| before.values().any(|old| old == text));
    // This file has the operator's token, and no key.
    assert_eq!(Vec::from_iter(kept.into_keys()), [dir.path().join(OPERATOR).join(OPERATOR_FILE)]);
}

#[test]
fn only_the_stocks_may_be_larger_than_a_file_of_settings() {
    let dir = TempDir::new().unwrap();
    run_in(&dir, "a").unwrap();
    let stocks =
        read(&dir, "operator/stocks.toml").replace("\n[[stock]]", &format!("\n#{}\n[[stock]]", "-".repeat(150_000)));
    assert!(stocks.len() > 1 << 20);
    fs::write(dir.path().join(OPERATOR).join(STOCKS), &stocks).unwrap();
    run_in(&dir, "").unwrap();
    assert!(read(&dir, "host-1/stocks.toml") == stocks);
}
