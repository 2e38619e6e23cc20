//! The CA certificates that all processes trust, reloaded when their file changes.

use std::{collections::BTreeSet, sync::Arc, time::SystemTime};

use anyhow::{Context, Result, ensure};
use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject as _},
    server::{
        WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};

use super::{Identity, expiry, pem, provider};
use crate::security::{
    agreement,
    reload::{Reloaded, warn_of_skipped},
};
use bazaar_protocol::internal::Shared;

/// Verifies the certificates of servers and clients against the CA certificates of one file.
#[derive(Debug)]
pub(super) struct Ca {
    file: String,
    verifiers: Reloaded<Vec<u8>, Verifiers>,
}

/// The verifiers that were built from one version of the CA file.
#[derive(Debug, Clone)]
struct Verifiers {
    of_servers: Arc<dyn ServerCertVerifier>,
    of_clients: Arc<dyn ClientCertVerifier>,
    /// The earliest expiry among the CA certificates, or `None` if no expiry could be read.
    not_after: Option<SystemTime>,
}

impl Verifiers {
    /// Verifies a chain as a client certificate. If the chain carries an identity, also verifies it as a server
    /// certificate for that identity. `chain` must not be empty.
    fn check(&self, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        // Each process is both a server and a client, so its certificate must be valid for both uses. `chain[0]` is the
        // leaf certificate, the rest are intermediates, and `&[]` means there is no OCSP response.
        if let Some(process) = Identity::of(&chain[0]) {
            let name = ServerName::try_from(process.dns_name()).expect("processes have valid names");
            self.of_servers.verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now())?;
        }
        self.of_clients.verify_client_cert(&chain[0], &chain[1..], UnixTime::now()).map(drop)
    }

    /// Publishes the earliest expiry of the CA certificates in `file` as a metric, and warns if it is near.
    fn report_expiry(&self, file: &str) {
        if let Some(not_after) = self.not_after {
            expiry::report(file, not_after);
        }
    }

    /// Builds the verifiers from the PEM `content` of `file`. Skips invalid certificates with a warning, and fails if
    /// no valid certificate remains.
    fn read(file: &str, content: &[u8]) -> Result<Self> {
        let mut roots = RootCertStore::empty();
        let mut ends = Vec::new();
        let mut mistakes = Vec::new();
        for certificate in CertificateDer::pem_slice_iter(content) {
            let added = certificate.map_err(anyhow::Error::from).and_then(|certificate| {
                ends.extend(expiry::not_after(&certificate).ok());
                Ok(roots.add(certificate)?)
            });
            mistakes.extend(added.context("invalid CA certificate").err());
        }
        ensure!(!roots.is_empty(), "no certificate in {file}");
        warn_of_skipped(file, &mistakes);
        let not_after = ends.into_iter().min();
        let roots = Arc::new(roots);
        let of_servers = WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), provider()).build();
        let of_clients = WebPkiClientVerifier::builder_with_provider(roots, provider()).build();
        Ok(Self {
            of_servers: of_servers.context(file.to_owned())?,
            of_clients: of_clients.context(file.to_owned())?,
            not_after,
        })
    }
}

impl Ca {
    /// Reads the CA certificates from the PEM file at the path `file`, and reports when they expire.
    pub(super) fn load(file: String) -> Result<Self> {
        let content = pem::read(&file)?;
        let verifiers = Verifiers::read(&file, &content)?;
        verifiers.report_expiry(&file);
        note_for_comparison(&content);
        Ok(Self { file, verifiers: Reloaded::new(content, verifiers) })
    }

    /// Fails if a process that trusts this CA would reject the certificate chain.
    pub(super) fn check(&self, chain: &[CertificateDer<'_>]) -> Result<()> {
        self.verifiers.current().check(chain).with_context(|| format!("the CA {} does not accept it", self.file))
    }

    /// Reloads the CA file. `own` is the certificate chain of this process.
    ///
    /// Logs a warning and keeps the previous CA certificates if the file has no valid certificate, or if the file no
    /// longer has the CA that signed `own`. That CA also signed the other processes' certificates, so this process
    /// could not connect to any of them.
    pub(super) fn reload(&self, own: &[CertificateDer<'_>]) {
        let file = self.file.as_str();
        let parse = |content: &Vec<u8>| {
            let new = Verifiers::read(file, content)?;
            // If even the current CA certificates reject `own`, the new ones cannot make things worse, so accept them.
            if self.check(own).is_ok() {
                new.check(own).context(
                    "they would reject this process's certificate; see \"Replace the CA\" in \
                     docs/guides/security.md, or restart all processes",
                )?;
            }
            note_for_comparison(content);
            Ok(new)
        };
        self.verifiers.reload("CA certificates", file, || pem::read(file), parse);
        self.verifiers.current().report_expiry(file);
    }
}

/// Records which CA certificates this process trusts, regardless of their order in the PEM `content`.
fn note_for_comparison(content: &[u8]) {
    let certificates: BTreeSet<Vec<u8>> =
        CertificateDer::pem_slice_iter(content).flatten().map(|one| one.to_vec()).collect();
    agreement::note(Shared::CaCertificates, &Vec::from_iter(certificates).concat());
}

/// Implements the methods that [`ServerCertVerifier`] and [`ClientCertVerifier`] have in common, by calling the current
/// verifier in the named field of [`Verifiers`].
macro_rules! delegate_signatures {
    ($direction:ident) => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.verifiers.current().$direction.verify_tls12_signature(message, cert, dss)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.verifiers.current().$direction.verify_tls13_signature(message, cert, dss)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.verifiers.current().$direction.supported_verify_schemes()
        }
    };
}

impl ServerCertVerifier for Ca {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verifiers.current().of_servers.verify_server_cert(end_entity, intermediates, name, ocsp, now)
    }

    delegate_signatures!(of_servers);
}

impl ClientCertVerifier for Ca {
    /// Sends no CA name hints to clients. Only a client with several certificates needs these hints, and a borrowed
    /// list could not be replaced by a reload.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verifiers.current().of_clients.verify_client_cert(end_entity, intermediates, now)
    }

    delegate_signatures!(of_clients);
}
