//! Commands for credentials, certificates, encryption and the audit log.

pub mod audit;
pub mod certs;
pub mod encryption;
pub mod key;
pub mod kms;
pub mod login;
