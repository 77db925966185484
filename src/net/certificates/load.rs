//! Loads a node's certificate, key and trusted CAs, and applies the same checks as its peers will.
//!
//! Errors found here name the file and the command that fixes it, whereas a failed handshake would
//! only yield a TLS alert. Files from other tools are supported, including multiple CAs,
//! intermediate certificates and text around the PEM sections.

use std::collections::HashSet;
use std::path::Path;
use std::time::SystemTime;

use atoll_runtime::env::PeerIdentity;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::files::{read_certificates, read_key};
use super::identity::{check_ca, has_online_issuer, parse_identity, validity_of};
use super::{CertificateDir, CertificateError, CertificateFiles, NodeName, Validity, verify};

/// A node's certificate chain, key and trusted CAs, checked for consistency and validity at load
/// time.
#[derive(Debug, PartialEq, Eq)]
pub struct NodeCertificates {
    /// The trusted CAs. Never empty, and contains several during CA rotation.
    pub cas: Vec<CertificateDer<'static>>,
    /// Expired CAs from the bundle. They remain trusted only for existing connections.
    pub expired_cas: Vec<CertificateDer<'static>>,
    /// The node certificate, followed by any intermediate certificates.
    pub chain: Vec<CertificateDer<'static>>,
    /// The node's private key. Its `Debug` output is redacted.
    pub key: PrivateKeyDer<'static>,
    /// The identity in the node certificate.
    pub identity: PeerIdentity,
}

impl NodeCertificates {
    /// Loads and validates the node's certificate, private key and CA bundle.
    pub fn load(files: &CertificateFiles, now: SystemTime) -> Result<Self, CertificateError> {
        let dir = files.dir();
        let (cas, expired_cas) = load_cas(&files.ca, now, &dir)?;
        // One invalid line disables all new revocations, and prevents the node from starting.
        files.revoked()?;

        let subject = files.certificate.display().to_string();
        let mut chain = read_certificates(&files.certificate, &dir.issue_command(None))?;
        let region_and_node = chain.iter().find_map(|certificate| {
            let identity = parse_identity(&subject, certificate).ok()?;
            Some((identity.region, identity.node))
        });
        let reissue = || format!("{} --force", dir.issue_command(region_and_node));
        let key = read_key(&files.key, &reissue())?;
        // Some tools write the intermediates first, but TLS requires the leaf certificate first.
        let Some(leaf_index) = verify::index_matching_key(&chain, &key) else {
            return Err(CertificateError::KeyMismatch {
                path: files.certificate.clone(),
                key: files.key.clone(),
                command: reissue(),
            });
        };
        chain[..=leaf_index].rotate_right(1);
        let mut identity = parse_identity(&subject, &chain[0])?;
        check_validity(&files.certificate, &chain[0], now, reissue)?;
        verify_as_peer(files, &cas, &chain, &identity, now, reissue)?;
        for issuer in chain.iter().skip(1).chain(verify::anchor(&cas, &chain, now)) {
            // The certificate becomes unusable as soon as any of its issuers expires.
            let until = validity_of(&subject, issuer)?.until;
            identity.certificate_expires = identity.certificate_expires.min(until);
        }
        Ok(Self {
            cas,
            expired_cas,
            chain,
            key,
            identity,
        })
    }

    /// Returns whether `other` is the same, apart from an automatic renewal.
    pub fn is_equivalent(&self, other: &Self) -> bool {
        let is_renewal = self.key == other.key && self.cas == other.cas && has_online_issuer(&other.chain[0]);
        is_renewal || self == other
    }
}

/// Loads a CA bundle and returns two lists: the currently valid CAs, and the CAs that are expired
/// or not yet valid. Fails if no CA is valid.
fn load_cas(
    path: &Path,
    now: SystemTime,
    dir: &CertificateDir,
) -> Result<(Vec<CertificateDer<'static>>, Vec<CertificateDer<'static>>), CertificateError> {
    let mut cas = read_certificates(path, &dir.init_command(None))?;
    for (number, ca) in cas.iter().enumerate() {
        check_ca(&format!("certificate {} in {}", number + 1, path.display()), ca)?;
    }
    let renew = || format!("{} --force", dir.init_command(None));
    let validity = |ca: &CertificateDer<'_>| check_validity(path, ca, now, renew);
    // An expired CA stays in the bundle until an operator removes it, and must not invalidate the
    // other CAs.
    let first = validity(&cas[0]);
    let mut seen = HashSet::new();
    cas.retain(|ca| seen.insert(ca.clone()));
    let (valid, expired): (Vec<_>, Vec<_>) = cas.into_iter().partition(|ca| validity(ca).is_ok());
    if valid.is_empty() {
        first?;
    }
    Ok((valid, expired))
}

/// Verifies the node certificate for both client and server authentication, using the same checks
/// that peers apply during a handshake.
fn verify_as_peer(
    files: &CertificateFiles,
    cas: &[CertificateDer<'static>],
    chain: &[CertificateDer<'static>],
    identity: &PeerIdentity,
    now: SystemTime,
    command: impl Fn() -> String,
) -> Result<(), CertificateError> {
    use rustls::{CertificateError as TlsError, Error};
    let name = NodeName::from_identity(identity).dns_name();
    verify::check_node(cas, chain, &name, now).map_err(|source| match source {
        // A CA with the same name but a different key causes a bad signature.
        Error::InvalidCertificate(TlsError::UnknownIssuer | TlsError::BadSignature) => {
            CertificateError::UnknownIssuer {
                path: files.certificate.clone(),
                authority: files.ca.clone(),
                command: command(),
            }
        }
        source => CertificateError::Rejected {
            path: files.certificate.clone(),
            command: command(),
            source,
        },
    })
}

pub(super) fn check_validity(
    path: &Path,
    certificate: &CertificateDer<'_>,
    now: SystemTime,
    command: impl Fn() -> String,
) -> Result<(), CertificateError> {
    let Validity { from, until } = validity_of(&path.display().to_string(), certificate)?;
    let rfc3339 = |time| humantime::format_rfc3339_seconds(time).to_string();
    // Both bounds are inclusive (RFC 5280, 4.1.2.5).
    if now > until {
        return Err(CertificateError::Expired {
            path: path.to_owned(),
            expired: rfc3339(until),
            command: command(),
        });
    }
    if now < from {
        return Err(CertificateError::NotYetValid {
            path: path.to_owned(),
            from: rfc3339(from),
        });
    }
    Ok(())
}
