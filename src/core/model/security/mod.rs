//! Roles, access keys, policies and rate limits.
//!
//! These modules decide whether a principal may perform a request. Higher crates verify the
//! credentials and enforce the decision.
//!
//! - `access`: roles, grants, access keys and principals (decision 0032).
//! - `policy`: AWS-style policies and ACLs (decisions 0040 and 0042).
//! - `network`: IP networks for policy conditions, trusted proxies and DNS routing.
//! - `rate_limit`: a token bucket for request rates.

mod access;
mod network;
pub mod policy;
mod rate_limit;

pub use access::{
    AccessKeyId, AccessKeyRecord, ChosenKeyError, ChosenKeyId, Grant, KeySecret, LimitLocked, Principal,
    Resource, Revocation, RevocationScope, RevokedSessions, Role, RuleId, SealedSecret, SessionOwner,
    SessionSelector, UserId, UserPrincipal,
};
pub use network::{IpNetwork, network_of};
pub use rate_limit::{RateLimit, take_token};
