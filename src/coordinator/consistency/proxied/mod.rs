//! Preserves release consistency for S3 clients outside a placement (decision 0102).
//!
//! Such a client does not notice when its requests move to another member region. A member
//! therefore reports the changes on which each response depends (`member`). The proxy's region
//! stores those changes and sends them with later requests (`record`).
//!
//! A bucket is *ordered* once it has received a conditional write. A member serves an ordered
//! bucket only after applying the stored changes. Other buckets fail over without waiting, and
//! their changes are stored only until all members have applied them (`cleanup`).

pub(crate) mod cleanup;
pub(crate) mod member;
pub mod record;

/// Key prefix of this module's `_iam` records. The global engine stores the dependencies of
/// proxies, and a placement's engine stores a marker for each ordered bucket.
const PREFIX: &str = "proxied:";
