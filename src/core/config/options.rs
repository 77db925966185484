//! The optional tables of `regions.toml`, with the meaning, range and default of each option.
//!
//! All regions of a cluster should use the same options. However, no option affects conflict
//! resolution, so regions with different options still converge.

use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;

use super::error::ConfigError;
use super::source::{RawTable, Source, Table};
use crate::model::health::HealthThresholds;
use crate::model::limits;
use crate::model::objects::quarantine::QUARANTINE_DAYS;
use crate::model::security::{IpNetwork, RateLimit, Role};

pub(super) const MIB: u64 = 1024 * 1024;
pub(super) const GIB: u64 = 1024 * MIB;
const TIB: u64 = 1024 * GIB;
pub(super) const MINUTE_MS: u64 = 60 * 1000;
pub(super) const HOUR_MS: u64 = 60 * MINUTE_MS;
pub(super) const DAY_MS: u64 = 24 * HOUR_MS;
pub(super) const ACCESS_LOG_INTERVAL_MS_DEFAULT: u64 = MINUTE_MS;
pub(super) const ACCESS_LOG_BYTES_DEFAULT: u64 = MIB;
pub(super) const TRANSITION_BYTES_MIN: u64 = 128 * 1024;

/// `[replication]`: log shipping between regions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicationOptions {
    /// `batch_delay_ms`, default 10, 0 to 1000: maximum time that a change waits to be batched
    /// while the link is busy. An idle link sends immediately. More than a second would add
    /// needless lag.
    pub batch_delay: Duration,
    /// `batch_changes`, default 100, 1 to 10,000: number of changes at which a batch is sent
    /// without further delay. Even at the maximum, six batches fit within the limit on
    /// unacknowledged changes per peer.
    pub batch_changes: usize,
    /// `lanes`, default 4, 1 to 16: number of QUIC streams to each peer. Partitions are spread
    /// across lanes, so a lost packet or an entry that cannot be applied blocks only one lane. More
    /// than 16 would only fragment batches.
    pub lanes: u8,
    /// `heartbeat_interval_ms`, default 300, 10 to 10,000: interval at which an idle link sends its
    /// version vectors. Lag measurements, staleness estimates and failure detection are updated at
    /// least this often.
    pub heartbeat_interval: Duration,
    /// `compression_level`, default 1, 1 to 19: zstd level for batches. Level 1 is faster than
    /// almost any network, and higher levels pay off on low-bandwidth links. Levels above 19 need
    /// disproportionate memory.
    pub compression_level: i32,
    /// `log_retention_bytes`, default 8 GiB, 64 MiB to 16 TiB: maximum log size that each node
    /// retains for lagging peers. Beyond this limit the oldest entries are truncated to protect the
    /// disk, and peers that still need them are shown as `resync`.
    pub log_retention_bytes: u64,
    /// Time for which log entries are retained for change feeds.
    pub feed_retention: Duration,
    /// Size of a node's logs above which they are no longer retained for feeds and other consumers.
    pub consumer_retention_bytes: u64,
}

impl ReplicationOptions {
    pub(super) fn read(table: &mut Table<'_>) -> Result<Self, ConfigError> {
        let log_retention_bytes = table.number("log_retention_bytes", 64 * MIB..=16 * TIB, 8 * GIB)?;
        Ok(Self {
            batch_delay: table.milliseconds("batch_delay_ms", 0..=1000, 10)?,
            batch_changes: table.number("batch_changes", 1..=10_000, 100)?,
            lanes: table.number("lanes", 1..=16, 4)?,
            heartbeat_interval: table.milliseconds("heartbeat_interval_ms", 10..=10_000, 300)?,
            compression_level: table.number("compression_level", 1..=19, 1)?,
            // Less than 64 MiB would not hold the data that can be in flight to one peer
            // (`UNACKED_BYTES_MAX`).
            log_retention_bytes,
            feed_retention: table.milliseconds("feed_retention_ms", 0..=365 * DAY_MS, HOUR_MS)?,
            consumer_retention_bytes: table.number(
                "consumer_retention_bytes",
                MIB..=log_retention_bytes,
                log_retention_bytes / 4,
            )?,
        })
    }
}

impl Default for ReplicationOptions {
    fn default() -> Self {
        defaults(Self::read)
    }
}

/// `[clock]`: tolerance for clock skew.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClockOptions {
    /// `max_clock_drift_ms`, default 500, 1 to 60,000: maximum disagreement between nodes about
    /// when data expires. If a node's clock differs from the cluster's median time by more than
    /// half this value, the node uses the median time instead. For comparison, NTP keeps clocks
    /// within a few milliseconds.
    pub max_clock_drift: Duration,
}

impl ClockOptions {
    pub(super) fn read(table: &mut Table<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            max_clock_drift: table.milliseconds("max_clock_drift_ms", 1..=MINUTE_MS, 500)?,
        })
    }
}

/// `[storage]`: per-node disk and memory settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageOptions {
    /// `disk_reserve_bytes`, default 256 MiB, 1 MiB to 1 PiB: minimum free disk space. Below it,
    /// writes fail with 503 while reads continue. Compaction needs this headroom to reclaim space.
    pub disk_reserve_bytes: u64,
    /// `block_cache_bytes`, default 64 MiB, 1 MiB to 1 TiB: memory for blocks read from disk.
    pub block_cache_bytes: u64,
    /// `memtable_bytes`, default 64 MiB, 1 MiB to 16 GiB: total memory, across all column families,
    /// for writes that have not been flushed to SST files. This also limits how much of the
    /// write-ahead log is replayed on restart.
    pub memtable_bytes: u64,
    /// `scrub_interval_ms`, default 1,209,600,000 (14 days), 1000 to 31,536,000,000 (one year):
    /// period in which a node reads all its rows and object data once to detect silent corruption.
    pub scrub_interval: Duration,
    /// `cold_scrub_period_ms`, default 2,592,000,000 (30 days), 1000 to 315,360,000,000 (ten
    /// years): period in which a region downloads all of its cold data once to detect corruption.
    pub cold_scrub_period: Duration,
    /// `purge_interval_ms`, default 5000, 50 to 86,400,000: pause between rounds of purging
    /// tombstones and expired values. It never affects whether a purge is safe. The TTL of a collection
    /// or counter must be longer than this pause to also expire concurrent writes of other regions.
    pub purge_interval: Duration,
    /// `conflict_log_retention_ms`, default 2,592,000,000 (30 days), 1000 to 315,360,000,000 (ten
    /// years): time for which losing versions remain in the conflict log.
    pub conflict_log_retention: Duration,
    /// `idempotency_retention_ms`, default 86,400,000 (one day), 1000 to 2,592,000,000 (30 days):
    /// time for which a retry with the same `Idempotency-Key` receives the original outcome.
    pub idempotency_retention: Duration,
    /// `compression_level`, default 1, 0 to 19: zstd level for object data. 0 disables compression.
    pub compression_level: i32,
    /// `pack_after_ms`, default 600,000 (ten minutes), 0 to 2,592,000,000 (30 days): age at which
    /// replicated object data is erasure-coded or moved to its tier. Short-lived data never is.
    pub pack_after: Duration,
    /// `pack_interval_ms`, default 60,000, 100 to 86,400,000: minimum pause between the scans that
    /// pack, compact, repair and sweep object data.
    pub pack_interval: Duration,
    /// `repair_after_ms`, default 600,000 (ten minutes), 0 to 2,592,000,000 (30 days): time for
    /// which a node may be unreachable before its shards are rebuilt on other nodes.
    pub repair_after: Duration,
    /// `read_cache_bytes`, default 64 MiB, 0 to 1 TiB: memory for warm and cold chunks.
    pub read_cache_bytes: u64,
    /// `unsharded_catalog_rows`, default 10,000, 0 to 1,000,000: size up to which every node stores
    /// the whole pack catalog, so that locating a chunk needs no request.
    pub unsharded_catalog_rows: u64,
}

impl StorageOptions {
    pub(super) fn read(table: &mut Table<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            disk_reserve_bytes: table.number("disk_reserve_bytes", MIB..=1024 * TIB, 256 * MIB)?,
            block_cache_bytes: table.number("block_cache_bytes", MIB..=TIB, 64 * MIB)?,
            memtable_bytes: table.number("memtable_bytes", MIB..=16 * GIB, 64 * MIB)?,
            scrub_interval: table.milliseconds("scrub_interval_ms", 1000..=365 * DAY_MS, 14 * DAY_MS)?,
            cold_scrub_period: table.milliseconds(
                "cold_scrub_period_ms",
                1000..=3650 * DAY_MS,
                30 * DAY_MS,
            )?,
            purge_interval: table.milliseconds("purge_interval_ms", 50..=DAY_MS, 5000)?,
            conflict_log_retention: table.milliseconds(
                "conflict_log_retention_ms",
                1000..=3650 * DAY_MS,
                30 * DAY_MS,
            )?,
            idempotency_retention: {
                let default_ms = limits::IDEMPOTENCY_SECONDS * 1000;
                table.milliseconds("idempotency_retention_ms", 1000..=30 * DAY_MS, default_ms)?
            },
            compression_level: table.number("compression_level", 0..=19, 1)?,
            pack_after: table.milliseconds("pack_after_ms", 0..=30 * DAY_MS, 10 * MINUTE_MS)?,
            pack_interval: table.milliseconds("pack_interval_ms", 100..=DAY_MS, MINUTE_MS)?,
            repair_after: table.milliseconds("repair_after_ms", 0..=30 * DAY_MS, 10 * MINUTE_MS)?,
            read_cache_bytes: table.number("read_cache_bytes", 0..=TIB, 64 * MIB)?,
            unsharded_catalog_rows: table.number("unsharded_catalog_rows", 0..=1_000_000, 10_000)?,
        })
    }
}

impl Default for StorageOptions {
    fn default() -> Self {
        defaults(Self::read)
    }
}

/// `[http]`: client request and connection settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpOptions {
    /// `request_timeout_ms`, default 5000, 1 to 600,000: timeout for requests that have no
    /// `Atoll-Timeout-Ms` header.
    pub request_timeout: Duration,
    /// `drain_ms`, default 2000, 0 to 600,000: time that a node keeps serving after SIGTERM while
    /// its probes return 503. The default suits a load balancer that probes every 500 ms and reacts
    /// after three failures. Increase it for slower health checks.
    pub drain: Duration,
    /// `shutdown_grace_ms`, default 6000, 0 to 600,000: time that a stopping node waits for
    /// in-flight requests after `drain_ms`. 0 does not wait.
    ///
    /// The default exceeds `request_timeout_ms` so that all requests finish. Together with
    /// `drain_ms`, it leaves time to close the store within Docker's 10 s stop timeout.
    pub shutdown_grace: Duration,
    /// `max_staleness_ms`, default 0, 0 to 86,400,000: staleness bound for `eventual` and
    /// `local_quorum` reads without an `Atoll-Max-Staleness-Ms` header. Scaled by
    /// `staleness_percent` while the region is degraded. 0 means unbounded: reads are served no
    /// matter how long other regions have been unreachable.
    pub max_staleness: Duration,
    /// `max_connections`, default 8192, 16 to 1,000,000: maximum client connections per node,
    /// reduced if the open file limit is too low ([`limits::NODE_FILES`]). Each connection carries
    /// one request at a time, so at most [`limits::ADMITTED_REQUESTS_MAX`] connections can be
    /// active at once.
    pub max_connections: usize,
    /// `max_connections_per_address`, default 6144, 1 to 1,000,000: maximum connections per client
    /// address (per /64 network for IPv6). The default is high because all clients behind a load
    /// balancer count as one address, unless the load balancer is listed in `[proxy] trusted`.
    pub max_connections_per_address: usize,
    /// `idle_timeout_ms`, default 75,000, 1000 to 3,600,000: time after which an idle connection is
    /// closed. The default exceeds the common load balancer timeout of 60 s, so that the node does
    /// not close a connection that the load balancer is about to reuse.
    pub idle_timeout: Duration,
}

impl HttpOptions {
    pub(super) fn read(table: &mut Table<'_>) -> Result<Self, ConfigError> {
        let connections = limits::ADMITTED_REQUESTS_MAX as u64;
        Ok(Self {
            request_timeout: table.milliseconds("request_timeout_ms", 1..=10 * MINUTE_MS, 5000)?,
            drain: table.milliseconds("drain_ms", 0..=10 * MINUTE_MS, 2000)?,
            shutdown_grace: table.milliseconds("shutdown_grace_ms", 0..=10 * MINUTE_MS, 6000)?,
            max_staleness: table.milliseconds("max_staleness_ms", 0..=limits::STALENESS_MS_MAX, 0)?,
            // Probes, metrics and the CLI alone need several connections.
            max_connections: table.number("max_connections", 16..=1_000_000, connections)?,
            max_connections_per_address: {
                let default_limit = connections / 4 * 3;
                table.number("max_connections_per_address", 1..=1_000_000, default_limit)?
            },
            idle_timeout: table.milliseconds("idle_timeout_ms", 1000..=HOUR_MS, 75_000)?,
        })
    }
}

impl Default for HttpOptions {
    fn default() -> Self {
        defaults(Self::read)
    }
}

/// `[https]`: serves HTTPS instead of plain HTTP on the client port (see [`HttpOptions`]). Relative
/// paths are resolved against the node's certificate directory, so nodes can share a configuration
/// and still use separate files.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HttpsOptions {
    /// `certificate`, default `https.pem`: the server certificate, followed by any intermediate
    /// certificates.
    pub certificate: PathBuf,
    /// `key`, default `https.key`: the private key of the server certificate.
    pub key: PathBuf,
    /// `plain_http`, default `never`.
    pub plain_http: PlainHttp,
}

/// Determines when an HTTPS port also accepts plain HTTP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PlainHttp {
    Never,
    /// For connections from a loopback address, which do not cross a network.
    Loopback,
    Always,
}

impl Default for HttpsOptions {
    fn default() -> Self {
        Self {
            certificate: "https.pem".into(),
            key: "https.key".into(),
            plain_http: PlainHttp::Never,
        }
    }
}

/// `[proxy]`: load balancers in front of the nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ProxyOptions {
    /// `trusted`, default empty: addresses and networks that may report the client's address with
    /// the PROXY protocol or `X-Forwarded-For`.
    pub trusted: Vec<IpNetwork>,
}

/// `[auth]`: client authentication.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthOptions {
    /// `anonymous`: role of requests without an access key, one of `admin`, `writer`, `reader` or
    /// `none`.
    ///
    /// If this option is unset, a node with an `auth.key` denies anonymous access. A node without
    /// an `auth.key` grants full access, but fails to start if it is reachable from other machines.
    pub anonymous: Option<Option<Role>>,
    /// `anonymous_rate` and `anonymous_burst`, default 0, 0 to 1,000,000: requests per second and
    /// burst size for all anonymous clients of a region combined. A rate of 0 means unlimited, and
    /// a burst of 0 means the same as the rate.
    pub anonymous_limit: Option<RateLimit>,
    /// `max_iam_age_ms`, default 0, 0 to 2,592,000,000 (30 days): time that an
    /// isolated region keeps accepting its known access keys. After that it rejects them, because
    /// they may have been revoked. 0 means no limit.
    pub max_iam_age: Duration,
}

/// `[audit]`: per-node audit log settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditOptions {
    /// `data`, default false: whether to log data requests in addition to admin operations. Each
    /// entry takes about 400 bytes.
    pub data: bool,
    /// `keep_days`, default 365, 1 to 3650: minimum retention of audit entries. Most compliance
    /// rules require one year.
    pub retention: Duration,
}

pub(super) const AUDIT_DAYS: u64 = 365;

impl Default for AuditOptions {
    fn default() -> Self {
        Self {
            data: false,
            retention: Duration::from_millis(AUDIT_DAYS * DAY_MS),
        }
    }
}

/// `[objects]`: bucket settings and retention of object data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectsOptions {
    /// `domain`, unset by default: base domain for virtual-hosted-style requests, such as
    /// `photos.s3.example.org`. Path-style requests always work.
    pub domain: Option<String>,
    /// `global_names`, default false: whether bucket names are unique across the cluster, as in
    /// Amazon S3, instead of per tenant. This lets tenants access each other's buckets where
    /// permitted.
    pub global_names: bool,
    /// `acls`, default false: whether ACLs are enabled on buckets created without an object
    /// ownership setting. Amazon S3 has disabled them by default since 2023.
    pub acls: bool,
    /// `garbage_grace_ms`, default 86,400,000 (one day), 600,000 (ten minutes) to 2,592,000,000 (30
    /// days): time that unreferenced chunks are kept before their disk space is reclaimed.
    ///
    /// Other regions and nodes may receive an object's record before its data, and the delay gives
    /// them time to fetch the data. In a multi-node region, an upload must finish within half of
    /// this period.
    pub garbage_grace: Duration,
    /// Running time for which unknown data is kept: seven days of `lifecycle_day_ms`, or
    /// `garbage_grace_ms` if that is longer. Not an option.
    pub quarantine: Duration,
    /// `lifecycle_interval_ms`, default 3,600,000 (one hour), 1,000 to 86,400,000 (one day):
    /// interval between the scans that apply bucket lifecycle rules.
    pub lifecycle_interval: Duration,
    /// `lifecycle_day_ms`, default 86,400,000, 1,000 to 86,400,000: length of a day in lifecycle
    /// rules, restores and `INTELLIGENT_TIERING`. Shorten it only for tests. The minimum of
    /// `garbage_grace_ms` is at most one such day.
    pub lifecycle_day: Duration,
    /// `transition_min_bytes`, default 131,072, 0 to 1 GiB: size below which a lifecycle rule
    /// without a size filter does not transition an object. The default is that of Amazon S3.
    pub transition_min_bytes: u64,
    /// `access_log_interval_ms`, default 60,000, 100 to 3,600,000: time for which a node collects
    /// access log records before it writes them to the target bucket.
    pub access_log_interval: Duration,
    /// `access_log_bytes`, default 1,048,576, 1,024 to 4,194,304: size at which a log object is
    /// written before the interval has passed.
    pub access_log_bytes: usize,
}

impl Default for ObjectsOptions {
    fn default() -> Self {
        Self {
            domain: None,
            global_names: false,
            acls: false,
            garbage_grace: Duration::from_millis(DAY_MS),
            quarantine: Duration::from_millis(DAY_MS) * QUARANTINE_DAYS,
            lifecycle_interval: Duration::from_millis(limits::LIFECYCLE_INTERVAL_MS),
            lifecycle_day: Duration::from_millis(DAY_MS),
            transition_min_bytes: TRANSITION_BYTES_MIN,
            access_log_interval: Duration::from_millis(ACCESS_LOG_INTERVAL_MS_DEFAULT),
            access_log_bytes: ACCESS_LOG_BYTES_DEFAULT as usize,
        }
    }
}

/// Reads the `[health]` table. [`HealthThresholds`] documents each threshold, its default and its
/// range.
pub(super) fn read_health(table: &mut Table<'_>) -> Result<HealthThresholds, ConfigError> {
    let HealthThresholds {
        peer_phi,
        quorum_lost_ms,
        commit_slow_ms,
        commit_stalled_ms,
        lag_degraded_ms,
        log_degraded_percent,
        clock_error_ms,
        grace_period_ms,
        stabilization_ms,
        recovering_lag_ms,
        recovering_silence_ms,
        recovering_stalled_ms,
        staleness_percent,
    } = HealthThresholds::default();
    Ok(HealthThresholds {
        peer_phi: table.number("peer_phi", 1..=16, peer_phi)?,
        quorum_lost_ms: table.number("quorum_lost_ms", 0..=HOUR_MS, quorum_lost_ms)?,
        commit_slow_ms: table.number("commit_slow_ms", 1..=MINUTE_MS, commit_slow_ms)?,
        commit_stalled_ms: table.number("commit_stalled_ms", 10..=10 * MINUTE_MS, commit_stalled_ms)?,
        lag_degraded_ms: table.number("lag_degraded_ms", 100..=HOUR_MS, lag_degraded_ms)?,
        log_degraded_percent: table.number("log_degraded_percent", 1..=100, log_degraded_percent)?,
        clock_error_ms: table.number("clock_error_ms", 1..=MINUTE_MS, clock_error_ms)?,
        grace_period_ms: table.number("grace_period_ms", 0..=MINUTE_MS, grace_period_ms)?,
        stabilization_ms: table.number("stabilization_ms", 1000..=10 * MINUTE_MS, stabilization_ms)?,
        recovering_lag_ms: table.number("recovering_lag_ms", 0..=10 * MINUTE_MS, recovering_lag_ms)?,
        recovering_silence_ms: table.number(
            "recovering_silence_ms",
            0..=10 * MINUTE_MS,
            recovering_silence_ms,
        )?,
        recovering_stalled_ms: table.number("recovering_stalled_ms", 100..=HOUR_MS, recovering_stalled_ms)?,
        staleness_percent: table.number("staleness_percent", 100..=10_000, staleness_percent)?,
    })
}

/// Returns the default options by calling `read` on an empty TOML table.
fn defaults<T>(read: fn(&mut Table<'_>) -> Result<T, ConfigError>) -> T {
    let source = Source {
        file_name: "",
        text: "",
    };
    source
        .table("", &RawTable::new(), read)
        .expect("defaults are within their ranges")
}
