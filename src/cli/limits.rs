//! Limits of the command-line client. Server-side limits are in [`atoll_core::model::limits`].

use std::time::Duration;

use atoll_core::model::limits;

/// TCP connect timeout. A node that takes more than three seconds for a handshake is unusable.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Extra time that the client waits beyond the server-side timeout. This allows the node's 504
/// response to arrive, which reports whether the write was committed.
pub(crate) const TIMEOUT_GRACE: Duration = Duration::from_secs(2);

/// Per-request timeout when `status` and `digest` query all nodes, so that one unreachable region
/// does not hold up the whole report.
pub(crate) const SURVEY_TIMEOUT: Duration = Duration::from_secs(3);

/// Server-side timeout for a `status` or `digest` query that a node forwards to another region. It
/// is shorter than [`SURVEY_TIMEOUT`], so that the node's error response arrives before the client
/// times out.
pub(crate) const SURVEY_NODE_TIMEOUT_MS: u64 = 2_500;

/// Minimum server-side timeout of `upgrade finalize` and `kms reseal`, which follow restarts and
/// reloads. The node waits for its links during at most half of this time.
pub(crate) const AFTER_RESTART_TIMEOUT_MS: u64 = 15_000;

/// Timeout for `health`. Probes are served from memory and run every few seconds, so they should
/// fail fast.
pub(crate) const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum total size of the members in one `set add` or `set remove` request. JSON escaping can
/// expand text sixfold, and the body must fit in [`limits::REQUEST_BODY_BYTES_MAX`].
pub(crate) const MEMBER_BATCH_BYTES_MAX: usize = limits::REQUEST_BODY_BYTES_MAX / 8;

/// Maximum number of connections for `atoll load`. Additional connections would not improve
/// throughput against one node, and would hit the usual open file limit.
pub(crate) const CONNECTIONS_MAX: u16 = 512;

/// Maximum length of an input line. Large enough for a maximum-size key and value, even if every
/// byte is written as a six-byte JSON escape.
pub(crate) const LINE_BYTES_MAX: usize = 6 * (limits::VALUE_BYTES_MAX + limits::KEY_BYTES_MAX) + 4096;

/// Maximum number of records queued per `load` connection. Enough to keep one connection busy while
/// another is slow.
pub(crate) const QUEUED_RECORDS_MAX: usize = 16;

/// Maximum total size of buffered records across all connections. Fits several maximum-length
/// lines.
pub(crate) const IN_FLIGHT_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Default number of retries per record in `atoll load`. With the backoff capped at
/// five seconds, the retries take about 20 seconds in total, which outlasts a node restart.
pub(crate) const RETRIES_DEFAULT: u32 = 10;
/// Maximum configurable number of retries. At five seconds per retry, they take over an hour
/// in total.
///
/// Rate-limited writes may always be retried this many times, regardless of `--retries`. Those
/// retries take at least 15 minutes in total.
pub(crate) const RETRIES_MAX: u32 = 1000;
/// Maximum number of errors that `load` prints. Further errors are only counted, so that loading
/// the wrong file does not flood the terminal.
pub(crate) const ERRORS_PRINTED_MAX: u64 = 20;
/// Default number of errors after which `atoll load` stops. Reaching this limit suggests that the
/// user specified the wrong file or node.
pub(crate) const ERRORS_DEFAULT: u64 = 1000;

/// Object bytes transferred per request. Above the S3 minimum part size of 5 MiB, but small enough
/// that a retry after a broken connection is cheap.
pub(crate) const OBJECT_PART_BYTES: u64 = 8 * 1024 * 1024;
/// Default number of concurrent object requests. Enough to saturate an intercontinental link.
pub(crate) const OBJECT_REQUESTS_DEFAULT: u16 = 8;
/// Maximum number of concurrent object requests. Each request buffers one part, so a higher limit
/// would use more memory without improving throughput.
pub(crate) const OBJECT_REQUESTS_MAX: u16 = 64;
/// Base timeout of an object request, excluding the transfer time.
pub(crate) const OBJECT_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum transfer rate assumed when computing the timeout of an object request. Nodes also
/// disconnect clients that are slower than this rate.
pub(crate) const OBJECT_BYTES_PER_SECOND_MIN: u64 = 8 * 1024;

/// Time allowed for in-flight requests to finish after Ctrl-C.
pub(crate) const STOP_GRACE: Duration = Duration::from_secs(1);
