//! Loads a node's certificate, key and trusted CAs, and applies the same checks as its peers will.
//!
//! Errors found here name the file and the command that fixes it, whereas a failed handshake would
//! only yield a TLS alert. Files from other tools are supported, including multiple CAs,
//! intermediate certificates and text around the PEM sections.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::ports::link::PeerIdentity;

use super::files::{read_certificates, read_key, read_revoked};
use super::identity::{check_authority, identity_in, public_key_of, validity_of};
use super::{CertificateError, CertificateFolder, NodeName, Revoked, verify};

/// Paths of a node's TLS files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The bundle of trusted CA certificates.
    pub authority: PathBuf,
    /// The node certificate and any intermediate certificates.
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// A node's certificate chain, key and trusted CAs, checked for consistency and validity at load
/// time.
#[derive(Debug, PartialEq, Eq)]
pub struct NodeCertificates {
    /// The trusted CAs. Never empty, and contains several during CA rotation.
    pub authorities: Vec<CertificateDer<'static>>,
    /// Expired CAs from the bundle. They remain trusted only for existing connections.
    pub expired_authorities: Vec<CertificateDer<'static>>,
    /// The node certificate, followed by any intermediate certificates.
    pub chain: Vec<CertificateDer<'static>>,
    /// The node's private key. Its `Debug` output is redacted.
    pub key: PrivateKeyDer<'static>,
    /// The identity in the node certificate.
    pub identity: PeerIdentity,
}

impl CertificateFiles {
    /// Reads the revocation list from the CA bundle.
    pub(in crate::transport) fn revoked(&self) -> Result<Revoked, CertificateError> {
        read_revoked(&self.authority, &self.folder().init_command(None))
    }

    /// Returns the directory containing the node certificate, for the commands suggested in errors.
    fn folder(&self) -> CertificateFolder {
        CertificateFolder::new(self.certificate.parent().unwrap_or(Path::new(".")))
    }

    /// Returns the error reporting that this node's certificate was revoked.
    pub(in crate::transport) fn own_is_revoked(&self, own: &PeerIdentity) -> CertificateError {
        let command = self.folder().issue_command(Some((own.region, own.node)));
        CertificateError::Revoked {
            path: self.certificate.clone(),
            authority: self.authority.clone(),
            command: format!("{command} --force"),
        }
    }
}

impl NodeCertificates {
    /// Loads and checks the files.
    pub fn load(files: &CertificateFiles, now: SystemTime) -> Result<Self, CertificateError> {
        let folder = files.folder();
        let (authorities, expired_authorities) = load_authorities(&files.authority, now, &folder)?;

        let subject = files.certificate.display().to_string();
        let mut chain = read_certificates(&files.certificate, &folder.issue_command(None))?;
        let named = chain.iter().find_map(|certificate| {
            let identity = identity_in(&subject, certificate).ok()?;
            Some((identity.region, identity.node))
        });
        let reissue = || format!("{} --force", folder.issue_command(named));
        let key = read_key(&files.key, &reissue())?;
        // Some tools write the intermediates first, but TLS requires the leaf certificate first.
        let Some(own) = place_of_key(&chain, &key) else {
            return Err(CertificateError::KeyMismatch {
                path: files.certificate.clone(),
                key: files.key.clone(),
                command: reissue(),
            });
        };
        chain[..=own].rotate_right(1);
        let mut identity = identity_in(&subject, &chain[0])?;
        check_validity(&files.certificate, &chain[0], now, reissue)?;
        check_as_peers_do(files, (&authorities, &chain), &identity, now, reissue)?;
        for issuer in chain
            .iter()
            .skip(1)
            .chain(verify::anchor(&authorities, &chain, now))
        {
            // The certificate becomes unusable as soon as any of its issuers expires.
            let (_, until) = validity_of(&subject, issuer)?;
            identity.certificate_expires = identity.certificate_expires.min(until);
        }
        Ok(Self {
            authorities,
            expired_authorities,
            chain,
            key,
            identity,
        })
    }
}

/// Loads a CA bundle and returns the currently valid CAs and the rest. Fails if no CA is valid.
fn load_authorities(
    path: &Path,
    now: SystemTime,
    folder: &CertificateFolder,
) -> Result<(Vec<CertificateDer<'static>>, Vec<CertificateDer<'static>>), CertificateError> {
    let mut authorities = read_certificates(path, &folder.init_command(None))?;
    for (number, authority) in authorities.iter().enumerate() {
        check_authority(
            &format!("certificate {} in {}", number + 1, path.display()),
            authority,
        )?;
    }
    let renew = || format!("{} --force", folder.init_command(None));
    let validity = |authority: &CertificateDer<'_>| check_validity(path, authority, now, renew);
    // An expired CA stays in the bundle until an operator removes it, and must not invalidate the
    // other CAs.
    let first = validity(&authorities[0]);
    let mut seen = HashSet::new();
    authorities.retain(|authority| seen.insert(authority.clone()));
    let (valid, expired): (Vec<_>, Vec<_>) = authorities
        .into_iter()
        .partition(|authority| validity(authority).is_ok());
    if valid.is_empty() {
        first?;
    }
    Ok((valid, expired))
}

/// Returns the index of the certificate that matches `key`.
pub(super) fn place_of_key(certificates: &[CertificateDer<'_>], key: &PrivateKeyDer<'_>) -> Option<usize> {
    let public_key = verify::public_key(key)?;
    certificates
        .iter()
        .position(|certificate| public_key_of(certificate).as_ref() == Some(&public_key))
}

/// Verifies the node certificate as both a client and a server certificate, as peers will.
fn check_as_peers_do(
    files: &CertificateFiles,
    (authorities, chain): (&[CertificateDer<'static>], &[CertificateDer<'static>]),
    identity: &PeerIdentity,
    now: SystemTime,
    command: impl Fn() -> String,
) -> Result<(), CertificateError> {
    use rustls::{CertificateError as Refusal, Error};
    let name = NodeName::of(identity).dns_name();
    verify::check_node(authorities, chain, &name, now).map_err(|source| match source {
        // A CA with the same name but a different key causes a bad signature.
        Error::InvalidCertificate(Refusal::UnknownIssuer | Refusal::BadSignature) => {
            CertificateError::NotOfAuthority {
                path: files.certificate.clone(),
                authority: files.authority.clone(),
                command: command(),
            }
        }
        source => CertificateError::Refused {
            path: files.certificate.clone(),
            command: command(),
            source,
        },
    })
}

fn check_validity(
    path: &Path,
    certificate: &CertificateDer<'_>,
    now: SystemTime,
    command: impl Fn() -> String,
) -> Result<(), CertificateError> {
    let (from, until) = validity_of(&path.display().to_string(), certificate)?;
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
