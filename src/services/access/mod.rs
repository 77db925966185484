//! Access keys, KMS keys, tenant names and audit log heads.

mod access_keys;
mod audit_head;
mod imported_keys;
pub(crate) mod kms_keys;
mod refreshes;
mod tenant_names;

pub use access_keys::{AccessKeyAdmin, AccessKeyView, ChangedAccessKey};
pub use audit_head::AuditHeadPublisher;
pub use imported_keys::{ExistingKey, ImportedKey, KeyChange};
pub use kms_keys::{KmsError, KmsKeys};
