//! What a process tells its operator about certificates: warnings, metrics and refusals.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
};

use bazaar_protocol::config::ClusterConfig;
use bazaar_runtime::{
    Tls,
    security::tls::Identity,
    telemetry::{
        self,
        warnings::{self, Topic},
    },
};
use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyPair};
use rustls::HandshakeKind;
use time::{Duration, OffsetDateTime};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_util::either::Either;

use crate::{
    metric,
    testing::{alone, logged, wait_until},
    tls::{Directory, get_path, served},
};

const CATALOG: &str = "catalog.bazaar.internal";

/// Checks that the process has exactly one warning for each of these parts, in this order.
#[track_caller]
fn assert_warnings(parts: &[&str]) {
    let all = warnings::all();
    assert!(all.len() == parts.len() && all.iter().zip(parts).all(|(text, part)| text.contains(part)), "{all:#?}");
}

fn load(directory: &Directory) -> Tls {
    Tls::load(Some(&directory.config()), Identity::Catalog).unwrap()
}

#[test]
fn the_first_ca_to_expire_is_announced_thirty_days_ahead_and_a_broken_one_is_skipped() {
    alone(async || {
        telemetry::begin(&[]);
        let directory = Directory::new();
        directory.sign_catalog();
        let file = directory.file("ca.pem");
        let own = fs::read_to_string(&file).unwrap();
        let now = OffsetDateTime::now_utc();
        let add_ca = |days, more: &str| {
            let mut params = CertificateParams::new([]).unwrap();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.not_after = now + Duration::days(days) + Duration::hours(1);
            fs::write(&file, own.clone() + &params.self_signed(&KeyPair::generate().unwrap()).unwrap().pem() + more)
                .unwrap();
            Some(params.not_after.unix_timestamp() as f64)
        };
        let series = format!("bazaar_tls_certificate_not_after_seconds{{file=\"{file}\"}}");

        let end = add_ca(29, "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n");
        let tls = load(&directory);
        let expires = format!("ca.pem expires at {}T", (now + Duration::days(29) + Duration::hours(1)).date());
        assert_warnings(&[&expires, "ca.pem was loaded without 1 of its entries: invalid CA certificate"]);
        assert_eq!([Topic::Certificate, Topic::File].map(|topic| warnings::of(topic).len()), [1, 1]);
        assert_eq!(metric(&series), end);
        let end = add_ca(30, "");
        tls.reload();
        // This one finds no change.
        tls.reload();
        assert_warnings(&[]);
        assert_eq!(metric(&series), end);
        assert_eq!(logged().concat().matches("reloaded the").count(), 1, "the key has not changed");
    });
}

#[test]
fn a_certificate_that_others_reject_is_a_warning_and_any_files_may_replace_it() {
    alone(async || {
        let [directory, next] = [Directory::new(), Directory::new()];
        directory.sign_with("catalog", &[CATALOG, "old.example"], |params| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        });
        let tls = load(&directory);
        let rejected =
            format!("other processes will reject this process's certificate: the CA {}", directory.file("ca.pem"));
        let rejected = rejected.as_str();
        assert_warnings(&[rejected]);
        assert_eq!(warnings::of(Topic::Certificate), warnings::all());
        next.sign_catalog();
        for (files, expected) in [(&["ca.pem"][..], &[rejected][..]), (&["catalog.pem", "catalog.key"], &[])] {
            for file in files {
                fs::copy(next.file(file), directory.file(file)).unwrap();
            }
            tls.reload();
            assert_warnings(expected);
        }
    });
}

#[test]
fn a_certificate_must_cover_the_configured_host_and_keep_its_wildcards() {
    alone(async || {
        let directory = Directory::new();
        let sign = |name| directory.sign("catalog", &[CATALOG, name]);
        let load_at = |host: &str| {
            let replica = "[[replica]]\nid = 1\nservice = 'h:1'\npeers = 'h:2'\nadmin = 'h:3'";
            let mut config = ClusterConfig::parse(replica).unwrap();
            config.catalog.service = format!("{host}:1").parse().unwrap();
            config.tls = Some(directory.config());
            Tls::of_server(&config, Identity::Catalog).unwrap()
        };
        sign("*.shop.example");
        for host in ["other.example", "192.0.2.1"] {
            load_at(host);
            assert_warnings(&[&format!("it is not valid for {host}")]);
        }
        load_at("0.0.0.0");
        assert_warnings(&[]);
        let tls = load_at("a.shop.example");
        sign("*.shop.example");
        tls.reload();
        assert_warnings(&[]);
        sign("a.shop.example");
        tls.reload();
        assert_warnings(&["it is not valid for *.shop.example"]);
    });
}

#[test]
fn a_replica_needs_a_certificate_for_all_its_listeners_and_a_frontend_for_no_configured_host() {
    alone(async || {
        let directory = Directory::new();
        let replica = "[[replica]]\nid = 1\nservice = 'a.example:1'\npeers = 'b.example:2'\nadmin = 'c.example:3'";
        let mut config = ClusterConfig::parse(replica).unwrap();
        config.tls = Some(directory.config());
        for (process, expected) in [
            (Identity::Frontend, &[][..]),
            (Identity::Replica(1), &["it is not valid for a.example, b.example, c.example"]),
        ] {
            directory.sign(&process.to_string(), &[&process.dns_name()]);
            Tls::of_server(&config, process).unwrap();
            assert_warnings(expected);
        }
    });
}

#[test]
fn a_key_that_others_can_read_is_a_warning_but_root_may_share_it_with_its_group() {
    alone(async || {
        let directory = Directory::new();
        directory.sign_catalog();
        for (mode, warns) in
            [(0o600, false), (0o604, true), (0o620, true), (0o640, !rustix::process::geteuid().is_root())]
        {
            fs::set_permissions(directory.file("catalog.key"), Permissions::from_mode(mode)).unwrap();
            load(&directory);
            assert_eq!(logged().concat().contains("other users can read this private key"), warns, "{mode:o}");
        }
    });
}

#[test]
fn a_rejected_certificate_is_in_the_audit_log_and_a_broken_handshake_is_not() {
    alone(async || {
        let [directory, other] = [Directory::new(), Directory::new()];
        directory.sign_catalog();
        let served = served(&directory).await;
        let refusals = || logged().into_iter().filter(|line| line.contains("access refused"));
        let mut stream = TcpStream::connect(&served.address).await.unwrap();
        stream.write_all(&[0x16, 3, 1, 0, 4, 9, 0, 0, 0]).await.unwrap();
        let _ = stream.read_to_end(&mut Vec::new()).await;
        for (pair, reason) in [
            (None, "peer sent no certificates"),
            (Some(other.sign("peer", &[CATALOG])), "invalid peer certificate"),
            (Some(directory.sign("peer", &["shop.example"])), "does not identify a process"),
        ] {
            let mut lines = Vec::from_iter(refusals());
            get_path(&directory.connector(pair), &served, "/look").await.unwrap_err();
            wait_until("the refusal is logged", || {
                lines.extend(refusals());
                !lines.is_empty()
            })
            .await;
            assert!(
                matches!(&lines[..], [line] if line.contains("TLS handshake") && line.contains(reason)),
                "{lines:?}"
            );
        }
    });
}

#[tokio::test]
async fn the_monitor_may_only_read_metrics_and_resumes_no_session() {
    let directory = Directory::new();
    directory.sign_catalog();
    let served = served(&directory).await;
    let connector = directory.connector(Some(directory.sign("monitor", &["monitor.bazaar.internal"])));
    // This listener has no metrics, so a permitted request is not found.
    for (line, status) in [("GET /metrics", 404), ("HEAD /metrics", 404), ("POST /metrics", 403), ("GET /look", 403)] {
        let stream = TcpStream::connect(&served.address).await.unwrap();
        let Either::Right(mut stream) = connector.to_host(stream, CATALOG).await.unwrap() else { panic!("no TLS") };
        stream.write_all(format!("{line} HTTP/1.1\r\nhost: x\r\n\r\n").as_bytes()).await.unwrap();
        let mut start = [0; 12];
        stream.read_exact(&mut start).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&start), format!("HTTP/1.1 {status}"), "{line}");
        assert_eq!(stream.get_ref().1.handshake_kind(), Some(HandshakeKind::Full));
    }
}
