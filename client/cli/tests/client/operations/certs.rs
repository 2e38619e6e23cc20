//! `bazaar certs` on a directory of files.

use std::{fs, io::Write as _, os::unix::fs::MetadataExt as _, process::Command, thread};

use bazaar_runtime::security::tls::hosts::names_of;
use rcgen::{CertificateParams, KeyPair, date_time_ymd};
use time::{Duration, OffsetDateTime};

use super::scripted::{Scripted, printed};
use crate::support::ended;

#[tokio::test]
async fn each_rotation_step_needs_the_one_before_and_can_be_repeated() {
    let cluster = Scripted::start().await;
    ended(&cluster.run("certs init").await, 0, "");
    let read = |file| fs::read_to_string(cluster.path("certs").join(file)).unwrap();
    let first_ca = read("ca.pem");
    for (line, code, message, authorities, has_new_keys) in [
        ("init", 0, "all certificates already exist; nothing changed", 1, false),
        ("rotate sign", 1, "there is no new CA; start with the 'trust' step", 1, false),
        ("rotate trust", 0, "continue with the 'sign' step", 2, false),
        ("rotate trust", 0, "continue with the 'sign' step", 2, false),
        ("rotate retire", 1, "the old CA is still in use", 2, false),
        ("rotate sign", 0, "continue with the 'retire' step", 2, true),
        ("rotate sign", 0, "continue with the 'retire' step", 2, true),
        ("rotate retire", 0, "Existing connections stay open", 1, false),
        ("rotate retire", 0, "Existing connections stay open", 1, false),
    ] {
        let key = read("replica-1.key");
        ended(&cluster.run(&format!("certs {line}")).await, code, message);
        assert_eq!(read("ca.pem").matches("BEGIN CERTIFICATE").count(), authorities, "{line}");
        assert_eq!(read("replica-1.key") != key, has_new_keys, "{line}");
        for path in fs::read_dir(cluster.path("certs")).unwrap().map(|entry| entry.unwrap().path()) {
            if fs::read_to_string(&path).unwrap().contains("PRIVATE KEY") {
                assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600, "{line}: {}", path.display());
            }
        }
    }
    assert_ne!(read("ca.pem").trim(), first_ca.trim());
}

#[tokio::test]
async fn an_expired_certificate_fails_the_list_but_not_a_rotation() {
    let cluster = Scripted::start().await;
    let dir = cluster.path("").canonicalize().unwrap().join("certs");
    let dir = dir.display();
    let all = "frontend, catalog, replica-1, replica-2, replica-3, operator, monitor";
    let created = format!(
        "created a CA, and keys and certificates for {all}, in {dir}\n\n\
         Add this to cluster.toml, then restart all processes:\n\n\
         [tls]\nca = \"{dir}/ca.pem\"\ncertificate = \"{dir}/{{process}}.pem\"\nkey = \"{dir}/{{process}}.key\"\n\n\
         Move {dir}/ca.key to a safe place"
    );
    printed(&cluster.run("certs init").await, 0, &created);
    let replaced = format!("replaced the keys and certificates of {all} in {dir}\n");
    printed(&cluster.run("certs renew --days 1").await, 0, &replaced);
    // A certificate with less than a day left has not expired.
    printed(&cluster.run("certs init").await, 0, "ca.key is here too");
    fs::rename(cluster.path("certs/ca.key"), cluster.path("ca.key")).unwrap();
    assert!(cluster.plain(&cluster.run("certs show").await.stdout).ends_with("\nreplica-3.pem 0"));
    fs::rename(cluster.path("ca.key"), cluster.path("certs/ca.key")).unwrap();
    let mut expired = CertificateParams::default();
    expired.not_before = date_time_ymd(2000, 1, 1);
    expired.not_after = OffsetDateTime::now_utc() - Duration::MINUTE;
    let expired = expired.self_signed(&KeyPair::generate().unwrap()).unwrap();
    let expired = pem::encode(&pem::Pem::new("CERTIFICATE", expired.der().to_vec()));
    fs::write(cluster.path("certs/catalog.pem"), &expired).unwrap();
    let output = cluster.run("certs show").await;
    cluster.ended(&output, 1, "catalog.pem has expired; replace it with: bazaar certs renew --dir ");
    printed(&output, 1, " -1\n");
    fs::write(cluster.path("certs/ca.pem"), &expired).unwrap();
    let rotate = "ca.pem has expired; rotate the CA, starting with: bazaar certs rotate trust --dir ";
    cluster.ended(&cluster.run("certs show").await, 1, rotate);
    ended(&cluster.run("certs rotate trust").await, 0, "continue with the 'sign' step");
}

#[tokio::test]
async fn a_renewal_without_the_key_of_the_ca_suggests_what_works() {
    let cluster = Scripted::start().await;
    ended(&cluster.run("certs init --dir other").await, 0, "");
    let output = cluster.run("certs renew").await;
    ended(&output, 1, "there is no CA in certs; choose the certificate directory with --dir");
    assert!(!cluster.plain(&output.stderr).contains("certs init"), "{output:?}");

    fs::remove_file(cluster.path("other/ca.key")).unwrap();
    let rotate = "if it is lost, rotate the CA, starting with: bazaar certs rotate trust --dir ";
    cluster.ended(&cluster.run("certs renew --dir other").await, 1, rotate);
    for line in ["rotate trust", "rotate sign", "rotate retire", "renew"] {
        ended(&cluster.run(&format!("certs {line} --dir other")).await, 0, "");
    }
}

#[tokio::test]
async fn a_certificate_gets_only_hosts_that_a_client_can_match() {
    let cluster = Scripted::start().await;
    for host in ["shop.example:8080", "https://shop.example", "a,b", "[::1]", "", "bücher.example"] {
        ended(&cluster.run(&format!("certs init --host={host}")).await, 2, "expected one ASCII host name");
    }
    assert!(!cluster.path("certs").exists());
    ended(&cluster.run("certs init --host *.shop.example --host ::1 --host my_till").await, 0, "");
    ended(&cluster.run("certs rotate trust").await, 0, "");
    ended(&cluster.run("certs rotate sign --host four.example --days 7").await, 0, "");
    let certificate = pem::parse(fs::read(cluster.path("certs/frontend.pem")).unwrap()).unwrap();
    let names = names_of(certificate.contents()).unwrap();
    assert!(["*.shop.example", "::1", "my_till", "four.example"].iter().all(|host| names.contains(*host)), "{names:?}");
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate.contents()).unwrap();
    assert_eq!((parsed.validity().not_after - parsed.validity().not_before).unwrap().whole_days(), 7);
}

#[tokio::test]
async fn a_renewal_replaces_no_key_if_one_is_a_directory() {
    let cluster = Scripted::start().await;
    ended(&cluster.run("certs init").await, 0, "");
    fs::remove_file(cluster.path("certs/replica-3.key")).unwrap();
    fs::create_dir(cluster.path("certs/replica-3.key")).unwrap();
    let keys = || ["frontend", "replica-1"].map(|name| fs::read(cluster.path(&format!("certs/{name}.key"))).unwrap());
    let before = keys();
    ended(&cluster.run("certs renew").await, 1, "replica-3.key is a directory");
    assert_eq!(keys(), before);
}

#[tokio::test]
async fn only_one_command_at_a_time_writes_a_certificate_directory() {
    let cluster = Scripted::start().await;
    fs::create_dir(cluster.path("bundles")).unwrap();
    let deploy_script = fs::File::open(cluster.path("bundles")).unwrap();
    deploy_script.lock().unwrap();
    for (dir, key, lines) in [
        ("certs", "operator.key", ["certs init", "certs renew", "certs rotate trust", "certs rotate sign"]),
        ("bundles/operator", "../ca.key", ["setup a.example", "setup", "setup --rotate trust", "setup --rotate sign"]),
    ] {
        fs::create_dir(cluster.path(dir)).unwrap();
        let other_command = fs::File::open(cluster.path(dir)).unwrap();
        let read_key = || fs::read(cluster.path(dir).join(key)).ok();
        for line in lines {
            let before = read_key();
            other_command.lock().unwrap();
            ended(&cluster.run(line).await, 1, &format!("another command is writing to {dir}; "));
            assert_eq!(read_key(), before, "{line}");
            other_command.unlock().unwrap();
            ended(&cluster.run(line).await, 0, "");
        }
    }
}

#[tokio::test]
async fn a_command_that_starts_halfway_through_a_renewal_waits_for_the_new_certificate() {
    let cluster = Scripted::start().await;
    ended(&cluster.run("certs init").await, 0, "");
    let (certificate, new) = (cluster.path("certs/operator.pem"), cluster.path("certs/operator.pem.new"));
    let old = fs::read(&certificate).unwrap();
    ended(&cluster.run("certs renew").await, 0, "");
    fs::rename(&certificate, &new).unwrap();
    let line = "stocks --ca certs/ca.pem --certificate certs/operator.pem --certificate-key certs/operator.key";
    fs::write(&certificate, &old).unwrap();
    ended(&cluster.run(line).await, 1, "operator.key does not match the certificate");

    // With a pipe in its place, the renewal ends exactly when the command has opened the old certificate.
    fs::remove_file(&certificate).unwrap();
    assert!(Command::new("mkfifo").arg(&certificate).status().unwrap().success());
    thread::spawn(move || {
        let mut pipe = fs::File::options().write(true).open(&certificate).unwrap();
        fs::rename(&new, &certificate).unwrap();
        pipe.write_all(&old).unwrap();
    });
    printed(&cluster.run(line).await, 0, "GameStart");
}
