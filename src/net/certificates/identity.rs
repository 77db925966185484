//! Encodes and parses the identities in certificates.
//!
//! All input is untrusted, since it comes from a peer or from disk. This module does not verify
//! signatures.

use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_core::model::ids::{ClusterName, NameError, NodeId, RegionId};
use atoll_runtime::env::PeerIdentity;
use data_encoding::HEXLOWER;
use derive_more::derive::Display;
use rustls::pki_types::SubjectPublicKeyInfoDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;

use super::{CertificateError, Validity};

/// Scheme of the URI that carries a node's full name.
const URI_SCHEME: &str = "atoll://";

/// Prefix of a CA's common name, followed by the cluster name.
const CA_NAME_PREFIX: &str = "Atoll cluster ";

/// Organizational unit that marks the name of an online CA.
pub(super) const ONLINE_UNIT: &str = "Atoll online CA";

/// The fully qualified node name in a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display)]
#[display("node {node} of region {region} in cluster {cluster}")]
pub struct NodeName {
    pub cluster: ClusterName,
    pub region: RegionId,
    pub node: NodeId,
}

impl NodeName {
    /// Returns `NODE.REGION.CLUSTER.atoll`, the server name that TLS verifies when the node is
    /// dialed.
    pub(crate) fn dns_name(&self) -> String {
        format!("{}.{}.{}.atoll", self.node, self.region, self.cluster)
    }

    /// Returns `atoll://CLUSTER/REGION/NODE`, the URI that carries the node's identity.
    pub fn uri(&self) -> String {
        format!("{URI_SCHEME}{}/{}/{}", self.cluster, self.region, self.node)
    }

    pub(crate) fn from_identity(identity: &PeerIdentity) -> Self {
        Self {
            cluster: identity.cluster,
            region: identity.region,
            node: identity.node,
        }
    }

    /// Checks that the certificate loaded from `path` was issued to this node.
    pub fn check(&self, found: &PeerIdentity, path: &Path) -> Result<(), CertificateError> {
        let found = Self::from_identity(found);
        if found == *self {
            return Ok(());
        }
        Err(CertificateError::NodeMismatch {
            path: path.to_owned(),
            found: found.to_string(),
            expected: self.to_string(),
        })
    }
}

pub(super) fn ca_common_name(cluster: ClusterName) -> String {
    format!("{CA_NAME_PREFIX}{cluster}")
}

/// Parses the identity claimed by a peer's certificate.
pub fn identity_of(der: &[u8]) -> Result<PeerIdentity, CertificateError> {
    parse_identity("the peer's certificate", der)
}

/// Like [`identity_of`], but error messages refer to the certificate as `subject`.
pub(super) fn parse_identity(subject: &str, der: &[u8]) -> Result<PeerIdentity, CertificateError> {
    let certificate = parse(subject, der)?;
    let names = certificate
        .subject_alternative_name()
        .map_err(|error| malformed(subject, error))?
        .ok_or_else(|| malformed(subject, "it has no alternative names"))?;
    let mut uris = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) => uri.strip_prefix(URI_SCHEME),
        _ => None,
    });
    let uri = uris
        .next()
        .ok_or_else(|| malformed(subject, "it has no atoll:// name"))?;
    if uris.next().is_some() {
        return Err(malformed(subject, "it has more than one atoll:// name"));
    }
    let parts: Vec<&str> = uri.split('/').collect();
    let [cluster, region, node] = parts[..] else {
        return Err(malformed(
            subject,
            "its atoll:// name is not of the form atoll://CLUSTER/REGION/NODE",
        ));
    };
    let name_error = |source| name_error(subject, source);
    Ok(PeerIdentity {
        cluster: cluster.parse().map_err(name_error)?,
        region: region.parse().map_err(name_error)?,
        node: node.parse().map_err(name_error)?,
        certificate_expires: system_time(certificate.validity().not_after.timestamp()),
    })
}

/// Parses the cluster name from a CA certificate. `subject` names the certificate in errors.
pub fn ca_cluster(subject: &str, der: &[u8]) -> Result<ClusterName, CertificateError> {
    let certificate = parse(subject, der)?;
    check_is_ca(subject, &certificate)?;
    let common_name = certificate
        .subject()
        .iter_common_name()
        .next()
        .and_then(|name| name.as_str().ok());
    common_name
        .and_then(|name| name.strip_prefix(CA_NAME_PREFIX))
        .ok_or_else(|| malformed(subject, "its common name is not of the form 'Atoll cluster NAME'"))?
        .parse()
        .map_err(|source| name_error(subject, source))
}

/// Checks that `der` is a CA certificate. The CA's name is not checked, because node certificates
/// already identify the cluster. An external CA may therefore have any name.
pub(super) fn check_ca(subject: &str, der: &[u8]) -> Result<(), CertificateError> {
    check_is_ca(subject, &parse(subject, der)?)
}

fn check_is_ca(subject: &str, certificate: &X509Certificate<'_>) -> Result<(), CertificateError> {
    if certificate.is_ca() {
        return Ok(());
    }
    Err(malformed(subject, "it is not a CA certificate"))
}

/// Returns a CA's abbreviated fingerprint, for display, and its expiry time. The certificate must
/// already have been validated.
pub(crate) fn ca_summary(der: &[u8]) -> (String, SystemTime) {
    let expires = validity_of("", der).map_or(UNIX_EPOCH, |validity| validity.until);
    (fingerprint_of(der)[..16].to_owned(), expires)
}

/// Returns a certificate's SHA-256 fingerprint as 64 hex digits.
pub fn fingerprint_of(der: &[u8]) -> String {
    HEXLOWER.encode(ring::digest::digest(&ring::digest::SHA256, der).as_ref())
}

/// Returns whether a certificate names an online CA as its issuer. That includes the CA itself.
pub(super) fn has_online_issuer(der: &[u8]) -> bool {
    let Ok(certificate) = parse("", der) else {
        return false;
    };
    let mut units = certificate.issuer().iter_organizational_unit();
    units.any(|unit| unit.as_str().ok() == Some(ONLINE_UNIT))
}

/// Returns the host names and IP addresses that a certificate is valid for.
pub(super) fn hosts_of(subject: &str, der: &[u8]) -> Result<Vec<String>, CertificateError> {
    let certificate = parse(subject, der)?;
    let names = certificate
        .subject_alternative_name()
        .map_err(|error| malformed(subject, error))?;
    let mut hosts = Vec::new();
    for name in names.iter().flat_map(|names| &names.value.general_names) {
        match name {
            GeneralName::DNSName(name) => hosts.push((*name).to_owned()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                let v6 = <[u8; 16]>::try_from(*bytes).map(IpAddr::from);
                hosts.extend(v4.or(v6).ok().map(|address| address.to_string()));
            }
            _ => {}
        }
    }
    Ok(hosts)
}

/// Returns a certificate's public key, including the algorithm identifier.
pub(super) fn public_key_of(der: &[u8]) -> Option<SubjectPublicKeyInfoDer<'static>> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    Some(certificate.public_key().raw.to_vec().into())
}

/// Returns the start and end of a certificate's validity period.
pub(super) fn validity_of(subject: &str, der: &[u8]) -> Result<Validity, CertificateError> {
    let certificate = parse(subject, der)?;
    let validity = certificate.validity();
    Ok(Validity {
        from: system_time(validity.not_before.timestamp()),
        until: system_time(validity.not_after.timestamp()),
    })
}

fn parse<'a>(subject: &str, der: &'a [u8]) -> Result<X509Certificate<'a>, CertificateError> {
    let (_, certificate) = X509Certificate::from_der(der).map_err(|error| malformed(subject, error))?;
    Ok(certificate)
}

pub(super) fn malformed(subject: &str, detail: impl fmt::Display) -> CertificateError {
    CertificateError::Malformed {
        subject: subject.to_owned(),
        detail: detail.to_string(),
    }
}

fn name_error(subject: &str, source: NameError) -> CertificateError {
    CertificateError::Name {
        subject: subject.to_owned(),
        source,
    }
}

/// Converts Unix seconds to a `SystemTime`. Times before 1970 are clamped to the Unix epoch, which
/// does not affect certificate validity checks.
fn system_time(unix_seconds: i64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(u64::try_from(unix_seconds).unwrap_or(0))
}
