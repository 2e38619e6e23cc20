//! The identity in a certificate: a cluster process, an operator or a monitor.

use std::{fmt, str::FromStr};

use bazaar_protocol::ReplicaId;
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use x509_parser::{extensions::GeneralName, parse_x509_certificate};

/// Certificates name processes in this domain. The names need no DNS entries.
const DOMAIN: &str = ".bazaar.internal";

/// The role that a certificate grants its holder. The role determines which internal requests the holder may make.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Identity {
    /// All frontends have the same identity.
    Frontend,
    Catalog,
    Replica(ReplicaId),
    /// The CLI.
    Operator,
    /// A metrics scraper, such as Prometheus.
    Monitor,
}

/// The identity of the client at the other end of a connection. On an internal listener with TLS, every request carries
/// this value in its extensions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer(pub Identity);

impl Identity {
    /// Returns the DNS name that represents this identity in a certificate, such as `replica-2.bazaar.internal`.
    pub fn dns_name(self) -> String {
        format!("{self}{DOMAIN}")
    }

    /// Reads the identity from the DNS names of a certificate, without verifying the certificate's signature. Returns
    /// `None` if the certificate cannot be parsed, or does not contain exactly one identity.
    pub fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, parsed) = parse_x509_certificate(certificate).ok()?;
        let names = &parsed.subject_alternative_name().ok()??.value.general_names;
        let mut named = names.iter().filter_map(|name| match name {
            GeneralName::DNSName(name) => name.strip_suffix(DOMAIN)?.parse().ok(),
            _ => None,
        });
        match (named.next(), named.next()) {
            (Some(identity), None) => Some(identity),
            _ => None,
        }
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Frontend => f.write_str("frontend"),
            Self::Catalog => f.write_str("catalog"),
            Self::Replica(id) => write!(f, "replica-{id}"),
            Self::Operator => f.write_str("operator"),
            Self::Monitor => f.write_str("monitor"),
        }
    }
}

impl FromStr for Identity {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || "expected frontend, catalog, operator, monitor, or a replica such as replica-1".to_owned();
        match text {
            "frontend" => Ok(Self::Frontend),
            "catalog" => Ok(Self::Catalog),
            "operator" => Ok(Self::Operator),
            "monitor" => Ok(Self::Monitor),
            _ => {
                let id: ReplicaId = text.strip_prefix("replica-").and_then(|id| id.parse().ok()).ok_or_else(wrong)?;
                // Each replica has only one name: replica-01 and replica-+1 are invalid.
                Some(Self::Replica(id)).filter(|parsed| parsed.to_string() == text).ok_or_else(wrong)
            }
        }
    }
}
