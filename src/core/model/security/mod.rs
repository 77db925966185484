//! Roles, access keys, policies and rate limits.

pub mod access;
pub mod network;
pub mod policy;
pub mod rate_limit;
