//! Authentication, authorization and auditing of S3 requests.

pub(super) mod access;
pub(super) mod acl;
pub(super) mod audit;
pub(super) mod auth;
pub(crate) mod guard;
pub(super) mod permissions;
pub(super) mod signature;
mod signature_v2;
pub(super) mod sts;
