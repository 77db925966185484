//! Commands for credentials, certificates, encryption and the audit log.

pub(crate) mod audit;
pub(crate) mod certs;
pub(crate) mod encryption;
pub(crate) mod key;
pub(crate) mod key_import;
pub(crate) mod kms;
pub(crate) mod login;
