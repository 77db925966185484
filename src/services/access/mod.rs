//! Access keys, KMS keys, tenant names and audit log heads.

pub mod access_keys;
pub mod audit_head;
pub mod kms_keys;
pub mod tenant_names;
