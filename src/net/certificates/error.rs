//! Certificate errors. Messages name the affected file and the command that fixes the problem.

use std::io;
use std::path::PathBuf;

use atoll_core::model::ids::{ClusterName, NameError, NodeId};

/// An error creating, reading, writing or validating a certificate or key. The `subject` fields
/// identify the certificate, either by its path or as `the peer's certificate`.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("{path} does not exist: create it with `{command}`")]
    Missing { path: PathBuf, command: String },
    #[error("cannot read {path}")]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot write {path}")]
    Write { path: PathBuf, source: io::Error },
    #[error(
        "{path} already exists: pass --force to replace it (replacing a CA invalidates its \
         certificates; rotate it with --add instead)"
    )]
    Exists { path: PathBuf },
    #[error("{path} contains no {expected} in PEM format: replace it with `{command}`")]
    NotPem {
        path: PathBuf,
        expected: &'static str,
        command: String,
    },
    /// The certificate cannot be parsed or is missing the names that Atoll requires.
    #[error("{subject} is not an Atoll cluster certificate: {detail}")]
    Malformed { subject: String, detail: String },
    #[error("{subject} contains an invalid name")]
    Name { subject: String, source: NameError },
    #[error("{path} expired at {expired}: renew it with `{command}` and restart")]
    Expired {
        path: PathBuf,
        expired: String,
        command: String,
    },
    /// The CA has expired, so any certificate it issued would be rejected.
    #[error(
        "the CA in {path} expired at {expired}: create a new CA with `{command}` and reissue all \
         node certificates"
    )]
    CaExpired {
        path: PathBuf,
        expired: String,
        command: String,
    },
    /// The certificate is not valid yet. Either the local clock is behind, or the issuing machine's
    /// clock was ahead.
    #[error("{path} is not valid until {from}: check this machine's clock")]
    NotYetValid { path: PathBuf, from: String },
    #[error("{path} was not issued by the CA in {authority}: reissue it with `{command}`")]
    UnknownIssuer {
        path: PathBuf,
        authority: PathBuf,
        command: String,
    },
    #[error("the private key in {key} does not match {path}: reissue both with `{command}`")]
    KeyMismatch {
        path: PathBuf,
        key: PathBuf,
        command: String,
    },
    #[error("{path} belongs to cluster {found}, not {expected}: use a separate directory for each cluster")]
    ClusterMismatch {
        path: PathBuf,
        found: ClusterName,
        expected: ClusterName,
    },
    #[error(
        "{path} is the certificate of {found}, but this is {expected}: install the correct \
         certificate (create it with `atoll certs issue`), or correct regions.toml"
    )]
    NodeMismatch {
        path: PathBuf,
        found: String,
        expected: String,
    },
    /// The name cannot be used in a certificate because it is not a valid host name or DNS label.
    #[error(
        "{name:?} cannot be used in a certificate: it must be a valid host name, and no label \
         may end with '-'"
    )]
    NotAHostName { name: String },
    #[error("a certificate cannot be valid for {days} days: use 1 to {max}")]
    ValidDays { days: u32, max: u32 },
    #[error("cannot create the certificate")]
    Create {
        #[from]
        source: rcgen::Error,
    },
    #[error(
        "the private key in {path} is encrypted: remove the passphrase, for example with \
         `openssl pkey -in {path} -out FILE`"
    )]
    KeyEncrypted { path: PathBuf },
    /// The CA key is in a format that works for TLS but not for issuing certificates.
    #[error(
        "the private key in {path} has an unsupported format for signing: convert it with \
         `openssl pkcs8 -topk8 -nocrypt -in {path} -out FILE`"
    )]
    KeyFormat { path: PathBuf },
    #[error("{name:?} is neither a node name nor a SHA-256 certificate fingerprint (64 hex digits)")]
    InvalidRevocationTarget { name: String },
    #[error("{path} contains the invalid revocation line {line:?}: correct or remove it")]
    InvalidRevocationLine { path: PathBuf, line: String },
    #[error("other nodes reject {path} because it was revoked in {authority}: reissue it with `{command}`")]
    Revoked {
        path: PathBuf,
        authority: PathBuf,
        command: String,
    },
    #[error("automatic renewal changes the fingerprint of a certificate: revoke the node by name")]
    FingerprintChanges,
    #[error("ATOLL_CERTIFICATE_LIFETIME is {value:?}: use a duration from 30s to 365d")]
    Lifetime { value: String },
    #[error(
        "the certificate of {node} was revoked and cannot be renewed: issue a new certificate \
         with `atoll certs issue --force` only if the machine is trusted"
    )]
    RenewalRevoked { node: NodeId },
    #[error(
        "the certificate was not issued by the CA whose key is in ca.key: complete the CA rotation \
         (see docs/operations/certificates.md)"
    )]
    OtherIssuer,
    #[error(
        "{path} is not the key of a CA in ca.pem: copy the file from another node, or move it \
         aside to run without the CA key"
    )]
    UnusableCaKey { path: PathBuf },
    #[error("the renewed certificate is not valid on this node: check the clocks of both nodes")]
    RenewalInvalid,
    /// The old CAs cannot be retired because certificates in the directory still depend on them.
    #[error("{names} would no longer be trusted: reissue them first, for example with `{command}`")]
    CaInUse { names: String, command: String },
    /// The certificate fails TLS verification.
    #[error("other nodes would reject {path}: reissue it with `{command}`")]
    Rejected {
        path: PathBuf,
        command: String,
        source: rustls::Error,
    },
}
