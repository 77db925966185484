//! Decides when a certificate of an online CA is renewed, and replaces its file.
//!
//! A renewal keeps the private key and replaces one file atomically. A crash or a full disk
//! therefore cannot leave a key and a certificate that do not match.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::ca::host_san;
use super::files::{CERTIFICATE_MODE, certificate_pem, read_certificates, write_file};
use super::identity::{has_online_issuer, hosts_of, malformed, public_key_of, validity_of};
use super::{CertificateDir, CertificateError, Overwrite, Validity, verify};

/// The default and maximum lifetime.
const LIFETIME_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// Leaves time to renew and reload a certificate.
const LIFETIME_MIN: Duration = Duration::from_secs(30);
/// Maximum number of former hosts that an HTTPS certificate keeps when it gains a host. A container
/// can have a new address at each start.
const FORMER_HOSTS_MAX: usize = 100;

/// Names a certificate in errors if its path is unknown.
pub(super) const SUBJECT: &str = "the received certificate";

/// Returns the lifetime of the certificates of an online CA, from `ATOLL_CERTIFICATE_LIFETIME`.
pub fn certificate_lifetime() -> Result<Duration, CertificateError> {
    let value = std::env::var("ATOLL_CERTIFICATE_LIFETIME").unwrap_or_default();
    if value.is_empty() {
        return Ok(LIFETIME_MAX);
    }
    match humantime::parse_duration(&value) {
        Ok(lifetime) if (LIFETIME_MIN..=LIFETIME_MAX).contains(&lifetime) => Ok(lifetime),
        _ => Err(CertificateError::Lifetime { value }),
    }
}

/// A certificate of an online CA that needs renewal.
#[derive(Debug, Clone)]
pub struct DueCertificate {
    path: PathBuf,
    /// The leaf certificate in PEM format.
    pub pem: String,
    validity: Validity,
}

impl DueCertificate {
    /// Returns whether the file contains a certificate of an online CA.
    pub fn is_renewable(path: &Path) -> bool {
        renewable_leaf(path).is_some()
    }

    /// Returns the certificate at `path` if it is renewable and a third of its lifetime has passed,
    /// it is not valid yet, or it is missing one of `hosts`.
    pub fn check(path: &Path, hosts: &[String], now: SystemTime) -> Result<Option<Self>, CertificateError> {
        let Some(leaf) = renewable_leaf(path) else {
            return Ok(None);
        };
        let subject = path.display().to_string();
        let validity = validity_of(&subject, &leaf)?;
        let current_hosts = hosts_of(&subject, &leaf)?;
        let is_missing_hosts = merge_hosts(current_hosts.clone(), hosts) != current_hosts;
        let is_aging = validity.until < now + certificate_lifetime()? * 2 / 3;
        let is_due = is_aging || now < validity.from || is_missing_hosts;
        Ok(is_due.then(|| Self {
            path: path.to_owned(),
            pem: certificate_pem(&leaf),
            validity,
        }))
    }

    /// Returns whether the certificate is valid from `now` until `margin` has passed.
    pub fn is_valid_for(&self, now: SystemTime, margin: Duration) -> bool {
        self.validity.from <= now && now + margin <= self.validity.until
    }

    /// Replaces the file with `renewed`, which must be for the same key and trusted at `now`. Keeps
    /// the file if an operator has replaced it in the meantime.
    pub fn replace(
        &self,
        dir: &CertificateDir,
        renewed: &str,
        now: SystemTime,
    ) -> Result<(), CertificateError> {
        let previous = parse_chain(&self.pem)?;
        let chain = parse_chain(renewed)?;
        if public_key_of(&chain[0]) != public_key_of(&previous[0]) {
            return Err(malformed(SUBJECT, "it is for another key"));
        }
        let cas = read_certificates(&dir.ca_certificate(), &dir.init_command(None))?;
        if !verify::is_trusted_server(&cas, &chain, now) {
            return Err(CertificateError::RenewalInvalid);
        }
        if renewable_leaf(&self.path).as_ref() != previous.first() {
            return Ok(());
        }
        write_file(&self.path, renewed, CERTIFICATE_MODE, Overwrite::Replace)
    }
}

/// Returns the certificate at `path` if an online CA issued it. Unreadable files are reported when
/// they are loaded for TLS.
fn renewable_leaf(path: &Path) -> Option<CertificateDer<'static>> {
    let chain = read_certificates(path, "").ok()?;
    chain.into_iter().next().filter(|leaf| has_online_issuer(leaf))
}

/// Parses a certificate chain. The result is never empty.
pub(super) fn parse_chain(pem: &str) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty());
    chain.ok_or_else(|| malformed(SUBJECT, "it is not in PEM format"))
}

/// Returns `current` if it contains all of `wanted`, and otherwise both lists. Names that cannot
/// appear in a certificate are skipped, because a machine's host name is arbitrary.
pub(super) fn merge_hosts(mut current: Vec<String>, wanted: &[String]) -> Vec<String> {
    let mut merged = Vec::new();
    for host in wanted {
        let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
        let host = address.map_or_else(|_| host.to_ascii_lowercase(), |address| address.to_string());
        if host_san(&host).is_ok() && !merged.contains(&host) {
            merged.push(host);
        }
    }
    if merged.iter().all(|host| current.contains(host)) {
        return current;
    }
    current.retain(|host| !merged.contains(host));
    current.truncate(FORMER_HOSTS_MAX);
    merged.extend(current);
    merged
}
