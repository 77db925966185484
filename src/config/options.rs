//! The optional tables of `regions.toml`: what each option means, its name, range and default.
//!
//! Options of one cluster should be equal in all regions, but nothing here decides how a conflict is resolved, so
//! regions that differ still converge (design rule 8).

use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;

use super::error::ConfigError;
use super::raw::RawTable;
use super::source::{Source, Table};
use crate::model::access::Role;
use crate::model::health::HealthThresholds;
use crate::model::limits;
use crate::model::network::IpNetwork;
use crate::model::rate_limit::RateLimit;

const MIB: u64 = 1024 * 1024;
const GIB: u64 = 1024 * MIB;
const TIB: u64 = 1024 * GIB;
pub(super) const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// `[replication]`: how changes travel to the other regions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicationOptions {
    /// `batch_delay_ms`, default 10, 0 to 1000: how long a change waits for others while the link is busy. An idle
    /// link sends at once. More than a second would be lag that nobody asked for.
    pub batch_delay: Duration,
    /// `batch_changes`, default 100, 1 to 10 000: a batch of that many changes goes out without waiting. 10 000 are a
    /// sixth of what a peer may leave unacknowledged, so several batches can still be on their way.
    pub batch_changes: usize,
    /// `lanes`, default 4, 1 to 16: QUIC streams to each peer; partitions are spread over them, so that a lost packet
    /// or an entry that cannot be applied stops only its lane. More than 16 only splits batches.
    pub lanes: u8,
    /// `heartbeat_interval_ms`, default 300, 10 to 10 000: how often an idle link tells its vectors. It bounds how old
    /// lag, staleness and failure detection can be.
    pub heartbeat_interval: Duration,
    /// `compression_level`, default 1, 1 to 19: zstd level of batches. Level 1 is faster than the network nearly
    /// everywhere; higher ones pay off on thin links. Above 19 zstd needs memory out of proportion.
    pub compression_level: i32,
    /// `log_retention_bytes`, default 8 GiB, 64 MiB to 16 TiB, per node: log kept for peers that have not taken it.
    /// Over it the oldest entries go instead of filling the disk, and every peer that lacks them shows as `resync`.
    pub log_retention_bytes: u64,
}

impl ReplicationOptions {
    pub(super) fn read(table: &mut Table<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            batch_delay: table.milliseconds("batch_delay_ms", 0..=1000, 10)?,
            batch_changes: table.number("batch_changes", 1..=10_000, 100)?,
            lanes: table.number("lanes", 1..=16, 4)?,
            heartbeat_interval: table.milliseconds("heartbeat_interval_ms", 10..=10_000, 300)?,
            compression_level: table.number("compression_level", 1..=19, 1)?,
            // Less than 64 MiB would not hold what may be on its way to one peer (UNACKED_BYTES_MAX).
            log_retention_bytes: table.number("log_retention_bytes", 64 * MIB..=16 * TIB, 8 * GIB)?,
        })
    }
}

impl Default for ReplicationOptions {
    fn default() -> Self {
        defaults(Self::read)
    }
}

/// `[clock]`: how clocks are held against each other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClockOptions {
    /// `max_clock_drift_ms`, default 500, 1 to 60 000: by how much nodes may disagree on what has expired. One whose clock is
    /// more than half of it from the middle of all goes by the middle. NTP keeps clocks within a few milliseconds.
    pub max_clock_drift: Duration,
}

impl ClockOptions {
    pub(super) fn read(table: &mut Table<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            max_clock_drift: table.milliseconds("max_clock_drift_ms", 1..=60_000, 500)?,
        })
    }
}

/// `[storage]`: disk and memory of each node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageOptions {
    /// `disk_reserve_bytes`, default 256 MiB, 1 MiB to 1 PiB: with less free space than this, writes get 503 while
    /// reads go on. It is the room that compaction needs to make space again.
    pub disk_reserve_bytes: u64,
    /// `block_cache_bytes`, default 64 MiB, 1 MiB to 1 TiB: memory for blocks read from disk.
    pub block_cache_bytes: u64,
    /// `memtable_bytes`, default 64 MiB, 1 MiB to 16 GiB: memory for writes that are not yet in sorted files, all
    /// column families together. It also bounds how much log a restart replays.
    pub memtable_bytes: u64,
    /// `scrub_interval_ms`, default 3 600 000 (an hour), 1000 to 2 592 000 000 (30 days): in which a node reads all its rows once, to find
    /// those that have changed without being written. Where they do not fit into memory, each round reads the disk.
    pub scrub_interval: Duration,
}

impl StorageOptions {
    pub(super) fn read(table: &mut Table<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            disk_reserve_bytes: table.number("disk_reserve_bytes", MIB..=1024 * TIB, 256 * MIB)?,
            block_cache_bytes: table.number("block_cache_bytes", MIB..=TIB, 64 * MIB)?,
            memtable_bytes: table.number("memtable_bytes", MIB..=16 * GIB, 64 * MIB)?,
            scrub_interval: table.milliseconds("scrub_interval_ms", 1000..=30 * DAY_MS, 3_600_000)?,
        })
    }
}

impl Default for StorageOptions {
    fn default() -> Self {
        defaults(Self::read)
    }
}

/// `[http]`: how clients are served.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpOptions {
    /// `request_timeout_ms`, default 5000, 1 to 600 000: the deadline of a request that sends no `Atoll-Timeout-Ms`.
    pub request_timeout: Duration,
    /// `drain_ms`, default 2000, 0 to 600 000: how long a node that is told to stop by SIGTERM goes on serving while its
    /// probes answer 503. The default is enough for a balancer that looks each half second and believes the third answer;
    /// one that looks more seldom needs more.
    pub drain: Duration,
    /// `shutdown_grace_ms`, default 6000, 0 to 600 000: how long a stopping node waits for requests in progress, after
    /// `drain_ms`. Longer than `request_timeout_ms`, so that all are finished; both together leave time to close the store
    /// within the 10 s that Docker gives before it kills. 0 does not wait.
    pub shutdown_grace: Duration,
    /// `max_staleness_ms`, default 0, 0 to 86 400 000: how old what a read at `eventual` or `local_quorum` shows may be
    /// where the request sends no `Atoll-Max-Staleness-Ms`; `staleness_percent` of that while the region is degraded. 0
    /// is any age: reads are answered, however long the other regions were silent.
    pub max_staleness: Duration,
    /// `max_connections`, default 8192, 16 to 1 000 000: connections of clients to one node; fewer where the system lets the
    /// process open fewer files ([`limits::NODE_FILES`]). Each has one request at a time, so more than
    /// [`limits::ADMITTED_REQUESTS_MAX`] could only be idle.
    pub max_connections: usize,
    /// `max_connections_per_address`, default 6144, 1 to 1 000 000: how many of them one address may have (of IPv6, one network of
    /// 64 bits). The default is high because a load balancer that is not in `[proxy] trusted`
    /// counts as one address.
    pub max_connections_per_address: usize,
    /// `idle_timeout_ms`, default 75 000, 1000 to 3 600 000: how long a connection may stand without a request. Longer than
    /// balancers keep theirs (60 s is common), so that they close it and not the node, which may be about to get a request.
    pub idle_timeout: Duration,
}

impl HttpOptions {
    pub(super) fn read(table: &mut Table<'_>) -> Result<Self, ConfigError> {
        let connections = limits::ADMITTED_REQUESTS_MAX as u64;
        Ok(Self {
            request_timeout: table.milliseconds("request_timeout_ms", 1..=600_000, 5000)?,
            drain: table.milliseconds("drain_ms", 0..=600_000, 2000)?,
            shutdown_grace: table.milliseconds("shutdown_grace_ms", 0..=600_000, 6000)?,
            max_staleness: table.milliseconds("max_staleness_ms", 0..=limits::STALENESS_MS_MAX, 0)?,
            // A handful is needed by probes, metrics and the command line alone.
            max_connections: table.number("max_connections", 16..=1_000_000, connections)?,
            max_connections_per_address: {
                let most = connections / 4 * 3;
                table.number("max_connections_per_address", 1..=1_000_000, most)?
            },
            idle_timeout: table.milliseconds("idle_timeout_ms", 1000..=3_600_000, 75_000)?,
        })
    }
}

impl Default for HttpOptions {
    fn default() -> Self {
        defaults(Self::read)
    }
}

/// `[https]`: clients get HTTPS at the port of [`HttpOptions`], and nothing else. Files are in the folder of the node's certificates,
/// unless their path is absolute: so all nodes can read the same configuration, and each has files of its own.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HttpsOptions {
    /// `certificate`, default `https.pem`: what clients see, with the intermediate ones behind it.
    pub certificate: PathBuf,
    /// `key`, default `https.key`.
    pub key: PathBuf,
}

impl Default for HttpsOptions {
    fn default() -> Self {
        Self {
            certificate: "https.pem".into(),
            key: "https.key".into(),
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

/// `[auth]`: who may use the nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthOptions {
    /// `anonymous`: `admin`, `writer`, `reader` or `none`: what may be done without a key. Not given: nothing where a node has an
    /// `auth.key`, and everything where it has none and only its own machine reaches it. Others do not start.
    pub anonymous: Option<Option<Role>>,
    /// `anonymous_rate` and `anonymous_burst`, default 0, 0 to 1 000 000: how many requests a region takes without a key, from all together, in each
    /// second and at once. A rate of 0 is no limit, a burst of 0 as many as in a second.
    pub anonymous_limit: Option<RateLimit>,
    /// `max_iam_age_ms`, default 86 400 000 (a day), 0 to 2 592 000 000 (30 days): for so long a region that hears no other one goes by the
    /// keys that it knows. After that it refuses them, since they may have been revoked. 0 is for ever.
    pub max_iam_age: Duration,
}

/// `[audit]`: what each node logs of who has asked for what.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditOptions {
    /// `data`, default false: requests for data are logged, too, and not only what admins do. Each takes some 400 bytes.
    pub data: bool,
    /// `keep_days`, default 365, 1 to 3650: no line is deleted earlier. A year is what most rules ask for.
    pub keep: Duration,
}

pub(super) const AUDIT_DAYS: u64 = 365;

impl Default for AuditOptions {
    fn default() -> Self {
        Self {
            data: false,
            keep: Duration::from_millis(AUDIT_DAYS * DAY_MS),
        }
    }
}

/// `[objects]`: how buckets are served, and how long the bytes of objects stay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectsOptions {
    /// `domain`, default none: buckets are also host names under this one, such as `photos.s3.example.org`. Paths always work.
    pub domain: Option<String>,
    /// `global_names`, default false: the name of a bucket is given once in the whole cluster, as with Amazon, and not once in each tenant. So
    /// tenants can use buckets of each other, where these let them.
    pub global_names: bool,
    /// `acls`, default false: buckets whose creator says nothing of their ownership take access control lists. S3 has switched that off in 2023.
    pub acls: bool,
    /// `garbage_grace_ms`, default 86 400 000 (a day), 600 000 (ten minutes) to 2 592 000 000 (30 days): for so long chunks stay that nobody
    /// refers to any more. Other regions and nodes may have the record and not the bytes yet; and an upload, in a region of several nodes, may
    /// take half of it. Disks get room so much later.
    pub garbage_grace: Duration,
}

impl Default for ObjectsOptions {
    fn default() -> Self {
        Self {
            domain: None,
            global_names: false,
            acls: false,
            garbage_grace: Duration::from_millis(DAY_MS),
        }
    }
}

/// `[health]`: what the thresholds mean, their defaults and the reasons for their ranges stand at [`HealthThresholds`].
pub(super) fn read_health(table: &mut Table<'_>) -> Result<HealthThresholds, ConfigError> {
    let HealthThresholds {
        peer_phi,
        quorum_lost_ms,
        commit_slow_ms,
        commit_stalled_ms,
        lag_degraded_ms,
        log_degraded_percent,
        clock_error_ms,
        patience_ms,
        calm_ms,
        recovering_lag_ms,
        recovering_silence_ms,
        recovering_stalled_ms,
        staleness_percent,
    } = HealthThresholds::default();
    Ok(HealthThresholds {
        peer_phi: table.number("peer_phi", 1..=16, peer_phi)?,
        quorum_lost_ms: table.number("quorum_lost_ms", 0..=3_600_000, quorum_lost_ms)?,
        commit_slow_ms: table.number("commit_slow_ms", 1..=60_000, commit_slow_ms)?,
        commit_stalled_ms: table.number("commit_stalled_ms", 10..=600_000, commit_stalled_ms)?,
        lag_degraded_ms: table.number("lag_degraded_ms", 100..=3_600_000, lag_degraded_ms)?,
        log_degraded_percent: table.number("log_degraded_percent", 1..=100, log_degraded_percent)?,
        clock_error_ms: table.number("clock_error_ms", 1..=60_000, clock_error_ms)?,
        patience_ms: table.number("patience_ms", 0..=60_000, patience_ms)?,
        calm_ms: table.number("calm_ms", 1000..=600_000, calm_ms)?,
        recovering_lag_ms: table.number("recovering_lag_ms", 0..=600_000, recovering_lag_ms)?,
        recovering_silence_ms: table.number("recovering_silence_ms", 0..=600_000, recovering_silence_ms)?,
        recovering_stalled_ms: table.number(
            "recovering_stalled_ms",
            100..=3_600_000,
            recovering_stalled_ms,
        )?,
        staleness_percent: table.number("staleness_percent", 100..=10_000, staleness_percent)?,
    })
}

/// The options of a file that names none.
fn defaults<T>(read: fn(&mut Table<'_>) -> Result<T, ConfigError>) -> T {
    let source = Source {
        file_name: "",
        text: "",
    };
    source
        .table("", &RawTable::new(), read)
        .expect("defaults are within their ranges")
}
