//! The cluster's certificate authority (CA) and node certificates.
//!
//! A node certificate has two subject alternative names. TLS verifies the DNS name
//! `NODE.REGION.CLUSTER.atoll` when the node is dialed. [`identity_of`] reads the peer's identity
//! from the URI `atoll://CLUSTER/REGION/NODE`. The CA has the common name `Atoll cluster NAME` and
//! signs only leaf certificates. Of these conventions, certificates from other tools need only the
//! two node names.
//!
//! `ca.pem` may contain several CAs, which allows rotation without downtime: add the new CA on all
//! nodes, reissue the node certificates, then remove the old CA. The same file lists revoked
//! certificates.
//!
//! Clients are served a separate certificate, loaded by [`HttpsCertificate`]. `atoll certs https`
//! issues it from the same CA, but it cannot authenticate a peer because it has no URI and is valid
//! only for servers.
//!
//! The certificates of an [`OnlineCa`] are renewed automatically. No other certificate is modified.
//!
//! Private keys are written with mode 0600 and are overwritten only on request.

mod ca;
mod dev;
mod error;
mod files;
mod https;
mod identity;
mod load;
mod online;
mod reload;
mod renewal;
mod revoked;
mod verify;

pub use ca::{CertificateAuthority, PemPair, Validity, create_ca, create_online_ca};
pub use dev::ensure_dev_certificates;
pub use error::CertificateError;
pub use files::write_atomic;
pub use files::{CertificateDir, CertificateFiles, Overwrite};
pub use https::HttpsCertificate;
pub(super) use identity::ca_summary;
pub use identity::{NodeName, ca_cluster, fingerprint_of, identity_of};
pub use load::NodeCertificates;
pub use online::{CaKey, Enrollment, OnlineCa, PublicKeys, ensure_certificates};
pub(super) use reload::{RELOAD_INTERVAL, ReloadErrors, reload_periodically};
pub use renewal::{DueCertificate, certificate_lifetime};
pub(super) use revoked::RevocationList;
pub(super) use verify::{anchor, client_verifier, provider, roots};

#[cfg(test)]
mod certificates_test;
#[cfg(test)]
mod online_test;
