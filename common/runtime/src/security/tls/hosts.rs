//! The hosts for which a certificate is valid.

use std::{collections::BTreeSet, net::IpAddr};

use anyhow::{Result, ensure};
use rustls::{
    client::verify_server_name,
    pki_types::{CertificateDer, ServerName},
    server::ParsedCertificate,
};
use x509_parser::{extensions::GeneralName, parse_x509_certificate};

/// Fails unless a client that connects to any of these `hosts` would accept the names in `certificate`.
pub(super) fn require<'a>(certificate: &CertificateDer<'_>, hosts: impl IntoIterator<Item = &'a String>) -> Result<()> {
    let names = names_of(certificate)?;
    let parsed = ParsedCertificate::try_from(certificate)?;
    // A wildcard is not a host, so only the same wildcard covers it.
    let is_covered = |host: &str| {
        names.contains(host) || ServerName::try_from(host).is_ok_and(|host| verify_server_name(&parsed, &host).is_ok())
    };
    let missing: Vec<&str> = hosts.into_iter().map(String::as_str).filter(|host| !is_covered(host)).collect();
    ensure!(missing.is_empty(), "it is not valid for {}", missing.join(", "));
    Ok(())
}

/// The host names and IP addresses for which a certificate in DER format is valid (its subject alternative names).
pub fn names_of(certificate: &[u8]) -> Result<BTreeSet<String>> {
    let (_, parsed) = parse_x509_certificate(certificate)?;
    let Some(names) = parsed.subject_alternative_name()? else { return Ok(BTreeSet::new()) };
    Ok(names.value.general_names.iter().filter_map(name_text).collect())
}

/// Returns a DNS name or an IP address as text, and `None` for other kinds of names.
fn name_text(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            let v6 = <[u8; 16]>::try_from(bytes).map(IpAddr::from);
            Some(v4.or(v6).ok()?.to_string())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, SanType};

    use super::*;

    #[test]
    fn only_dns_names_and_ip_addresses_are_hosts() {
        let hosts = ["shop.example", "127.0.0.1", "::1"].map(String::from);
        let mut params = CertificateParams::new(hosts.clone()).unwrap();
        params.subject_alt_names.push(SanType::Rfc822Name("mail.example".try_into().unwrap()));
        params.subject_alt_names.push(SanType::URI("uri.example".try_into().unwrap()));
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        assert_eq!(names_of(certificate.der()).unwrap(), hosts.into());
        let error = require(certificate.der(), &["mail.example", "shop.example", "uri.example"].map(String::from));
        assert_eq!(error.unwrap_err().to_string(), "it is not valid for mail.example, uri.example");
    }
}
