//! The schema of `regions.toml`: field names and TOML types, with the source span of each value.
//!
//! Numbers are read as `i64`, so that -1 is reported as out of range instead of as a type error.
//! These types are private to `config`.

use serde::Deserialize;
use toml::Spanned;

use super::link::{Bandwidth, Milliseconds, Percent};
use super::options::{HttpsOptions, ProxyOptions};
use super::source::RawTable;
use crate::config::cors::RawCors;
use crate::config::destinations::{RawBackup, RawSink};
use crate::config::dns::RawDns;
use crate::config::encryption::RawEncryption;
use crate::config::oidc::RawOidc;
use crate::config::public::{RawPublicUrls, RawWebsiteDomains};
use crate::config::storage::{RawCold, RawDisk};

/// The top-level table.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawCluster {
    pub(super) cluster: Spanned<String>,
    pub(super) partitions: Option<Spanned<i64>>,
    /// The `[[region]]` entries. Defaults to empty, so that a missing list and an empty list
    /// produce the same error.
    #[serde(default)]
    pub(super) region: Vec<Spanned<RawRegion>>,
    #[serde(default)]
    pub(super) link: Vec<Spanned<RawLink>>,
    #[serde(default)]
    pub(super) replication: RawTable,
    #[serde(default)]
    pub(super) clock: RawTable,
    #[serde(default)]
    pub(super) storage: RawTable,
    #[serde(default)]
    pub(super) http: RawTable,
    pub(super) https: Option<HttpsOptions>,
    #[serde(default)]
    pub(super) proxy: ProxyOptions,
    #[serde(default)]
    pub(super) cors: RawCors,
    #[serde(default)]
    pub(super) public_url: RawPublicUrls,
    #[serde(default)]
    pub(super) website_domains: RawWebsiteDomains,
    #[serde(default)]
    pub(super) health: RawTable,
    #[serde(default)]
    pub(super) auth: RawAuth,
    #[serde(default)]
    pub(super) audit: RawAudit,
    #[serde(default)]
    pub(super) objects: RawObjects,
    #[serde(default)]
    pub(super) backup: Vec<RawBackup>,
    #[serde(default)]
    pub(super) sink: Vec<RawSink>,
    #[serde(default)]
    pub(super) oidc: Vec<RawOidc>,
    pub(super) dns: Option<RawDns>,
    pub(super) encryption: Option<Spanned<RawEncryption>>,
}

/// Unvalidated contents of the `[auth]` table.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawAuth {
    pub(super) anonymous: Option<Spanned<String>>,
    pub(super) anonymous_rate: Option<Spanned<i64>>,
    pub(super) anonymous_burst: Option<Spanned<i64>>,
    pub(super) max_iam_age_ms: Option<Spanned<i64>>,
}

/// Unvalidated contents of the `[audit]` table.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawAudit {
    #[serde(default)]
    pub(super) data: bool,
    pub(super) keep_days: Option<Spanned<i64>>,
}

/// Unvalidated contents of the `[objects]` table.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawObjects {
    pub(super) domain: Option<Spanned<String>>,
    #[serde(default)]
    pub(super) global_names: bool,
    #[serde(default)]
    pub(super) acls: bool,
    pub(super) garbage_grace_ms: Option<Spanned<i64>>,
    pub(super) lifecycle_interval_ms: Option<Spanned<i64>>,
    pub(super) lifecycle_day_ms: Option<Spanned<i64>>,
    pub(super) transition_min_bytes: Option<Spanned<i64>>,
    pub(super) access_log_interval_ms: Option<Spanned<i64>>,
    pub(super) access_log_bytes: Option<Spanned<i64>>,
}

/// Unvalidated contents of a `[[region]]` entry.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawRegion {
    pub(super) id: Spanned<String>,
    pub(super) replication_factor: Option<Spanned<i64>>,
    pub(super) hubs: Option<Spanned<Vec<Spanned<String>>>>,
    pub(super) role: Option<Spanned<String>>,
    pub(super) primary: Option<Spanned<String>>,
    pub(super) takeover_after_ms: Option<Spanned<i64>>,
    pub(super) erasure_coding: Option<Spanned<String>>,
    pub(super) cold: Option<RawCold>,
    #[serde(default)]
    pub(super) public_url: RawPublicUrls,
    /// The `[[region.node]]` entries. Defaults to empty, so that a missing list and an empty list
    /// produce the same error.
    #[serde(default)]
    pub(super) node: Vec<Spanned<RawNode>>,
}

/// Unvalidated contents of a `[[region.node]]` entry.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawNode {
    pub(super) id: Spanned<String>,
    pub(super) http: Spanned<String>,
    pub(super) quic: Spanned<String>,
    pub(super) http_listen: Option<Spanned<String>>,
    pub(super) quic_listen: Option<Spanned<String>>,
    pub(super) quic_inside: Option<Spanned<String>>,
    pub(super) s3: Option<Spanned<String>>,
    pub(super) s3_listen: Option<Spanned<String>>,
    pub(super) zone: Option<Spanned<String>>,
    #[serde(default)]
    pub(super) disks: Vec<RawDisk>,
}

/// Unvalidated contents of a `[[link]]` entry.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawLink {
    pub(super) between: Option<Spanned<Vec<Spanned<String>>>>,
    pub(super) from: Option<Spanned<String>>,
    pub(super) to: Option<Spanned<String>>,
    pub(super) round_trip_ms: Option<Milliseconds>,
    pub(super) jitter_ms: Option<Milliseconds>,
    pub(super) loss_percent: Option<Percent>,
    pub(super) reorder_percent: Option<Percent>,
    pub(super) bandwidth_mbit: Option<Bandwidth>,
    pub(super) cut: Option<bool>,
}
