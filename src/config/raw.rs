//! The shape of `regions.toml`: field names and TOML types, each value with its place in the text.
//!
//! Numbers are read as signed 64-bit, so that -1 is reported as out of range and not as a wrong type. Nothing here
//! leaves `config`.

use std::collections::BTreeMap;

use serde::Deserialize;
use toml::Spanned;

use super::link::{Bandwidth, Milliseconds, Percent};
use super::options::{HttpsOptions, ProxyOptions};

/// A table that has only numbers: who reads it knows their names.
pub(super) type RawTable = BTreeMap<Spanned<String>, Spanned<i64>>;

/// Top level.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawCluster {
    pub(super) cluster: Spanned<String>,
    pub(super) partitions: Option<Spanned<i64>>,
    /// Absent means empty, so that both end in the same message.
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
    pub(super) health: RawTable,
    #[serde(default)]
    pub(super) auth: RawAuth,
    #[serde(default)]
    pub(super) audit: RawAudit,
    #[serde(default)]
    pub(super) objects: RawObjects,
}

/// `[auth]`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawAuth {
    pub(super) anonymous: Option<Spanned<String>>,
    pub(super) anonymous_rate: Option<Spanned<i64>>,
    pub(super) anonymous_burst: Option<Spanned<i64>>,
    pub(super) max_iam_age_ms: Option<Spanned<i64>>,
}

/// `[audit]`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawAudit {
    #[serde(default)]
    pub(super) data: bool,
    pub(super) keep_days: Option<Spanned<i64>>,
}

/// `[objects]`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawObjects {
    pub(super) domain: Option<Spanned<String>>,
    #[serde(default)]
    pub(super) global_names: bool,
    #[serde(default)]
    pub(super) acls: bool,
    pub(super) garbage_grace_ms: Option<Spanned<i64>>,
}

/// `[[region]]`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawRegion {
    pub(super) id: Spanned<String>,
    pub(super) replication_factor: Option<Spanned<i64>>,
    /// Absent means empty, so that both end in the same message.
    #[serde(default)]
    pub(super) node: Vec<Spanned<RawNode>>,
}

/// `[[region.node]]`.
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
}

/// `[[link]]`.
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
