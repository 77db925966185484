//! All limits of the store, each with the rationale for its value. Nothing is
//! unbounded. This file defines the data and cluster limits, and re-exports the rest from its
//! submodules.

mod access;
mod clients;
mod merges;
mod nodes;
mod objects;
mod storage;

pub use access::*;
pub use clients::*;
pub use merges::*;
pub use nodes::*;
pub use objects::*;
pub use storage::*;

/// Maximum length of region, node and cluster names. They must be short because they appear in
/// every dot and within the 63-byte DNS labels of certificates.
pub const LABEL_BYTES_MAX: usize = 24;

/// Minimum length of a namespace name, set by the HTTP contract.
pub(crate) const NAMESPACE_BYTES_MIN: usize = 2;
/// Maximum length of a namespace name, set by the HTTP contract. A name fits in a DNS label, as
/// bucket names must.
pub(crate) const NAMESPACE_BYTES_MAX: usize = 63;

/// Maximum length of keys, members and fields, set by the HTTP contract. Matches the S3 limit on
/// object keys.
pub const KEY_BYTES_MAX: usize = 1024;

/// Maximum size of a register or field value, set by the HTTP contract. Larger data belongs in
/// objects.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;

/// Maximum JSON nesting depth of a map field value. Reading a whole map adds two levels, and
/// parsers, including ours, stop at about 127. Real documents are far shallower.
pub const JSON_DEPTH_MAX: usize = 100;

/// Maximum length of a register's `Content-Type`. Real values are under 100 bytes, and the header
/// must not bloat the row.
pub const CONTENT_TYPE_BYTES_MAX: usize = 256;

/// Limit on how far a remote timestamp may be ahead of the local clock: ten years. This tolerates a
/// wrong time zone, a wrong year or a typo. A limit is needed because timestamps overflow in 2106,
/// and an accepted timestamp advances all clocks permanently.
pub(crate) const TIMESTAMP_AHEAD_DAYS_MAX: u64 = 3650;

/// Maximum number of partitions in a cluster. Each costs a 16 KiB digest and a version vector in
/// heartbeats. 1024 is enough for hundreds of nodes.
pub(crate) const PARTITIONS_MAX: u16 = 1024;
/// Partition count that `atoll serve` writes into the configuration of a new cluster: the lowest
/// count with which each of 100 nodes leads a partition (decision 0152).
pub const NEW_CLUSTER_PARTITIONS: u32 = 128;

/// Maximum number of regions in a cluster. Every version vector has an entry per region, and the
/// number of full-mesh links grows quadratically.
pub const REGIONS_MAX: usize = 32;

/// Maximum size of `regions.toml`. Fits [`REGIONS_MAX`] regions of [`NODES_PER_REGION_MAX`] nodes
/// with ample comments.
pub(crate) const CONFIG_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Maximum number of nodes in a region. Keeps the configuration and status output readable.
pub const NODES_PER_REGION_MAX: usize = 256;

/// Maximum number of replicas of a partition in a region. Seven replicas tolerate three
/// simultaneous node failures, and every write waits for four.
pub(crate) const REPLICATION_FACTOR_MAX: usize = 7;

/// Maximum number of nodes per region in `atoll dev`, which spaces their ports 100 apart.
pub const DEV_NODES_MAX: usize = 9;

/// Maximum number of operations in one set or map request. Keeps a commit under
/// [`COMMIT_BYTES_MAX`] even with maximum-length keys.
pub const OPERATIONS_PER_REQUEST_MAX: usize = 1000;

/// Maximum number of requested changes in one commit. The fsync is fully amortized at this size, so
/// larger commits gain nothing. Each write can also maintain the TTL of a collection, which at most
/// doubles the number.
pub const COMMIT_CHANGES_MAX: usize = 1024;

/// Maximum size of the payloads and keys in one commit: twice the largest request body, to allow
/// batching. Queues and frames hold whole commits, so this also bounds their size.
pub const COMMIT_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum size of the stored data that one transaction repeats in its commit. A TTL change repeats
/// the value. Together with [`COMMIT_BYTES_MAX`] and [`COMMIT_REPEATED_BYTES`], this fits a frame.
pub const TRANSACTION_REPEATED_BYTES_MAX: usize = 2 * VALUE_BYTES_MAX;

/// Size of the repeated data at which a commit accepts no further transaction.
pub(crate) const COMMIT_REPEATED_BYTES: usize = 256 * 1024;

/// Maximum number of records in one read request, which equals the default size of a page.
pub const RECORDS_PER_READ_MAX: usize = 1000;

/// Maximum total size of the stored rows that one transaction accesses. Single-row transactions are
/// exempt. At four times [`COMMIT_BYTES_MAX`], it lets a batch overwrite values that several
/// regions wrote concurrently.
pub const TRANSACTION_READ_BYTES_MAX: usize = 4 * COMMIT_BYTES_MAX;

/// Limit on the bytes of stored rows read while building one partition entry, because those rows
/// stay in memory until the entry is built. At the limit, further transactions and commits are
/// deferred to the next entry.
pub const ENTRY_READ_BUDGET_BYTES: usize = TRANSACTION_READ_BYTES_MAX;

/// Per-tenant rate limit on the existing data that is read in order to execute writes. Only bytes
/// in excess of a write's own size count. Reading and decoding at this rate takes a fraction of a
/// CPU core.
pub const WRITE_READ_BYTES_PER_SECOND: u64 = 256 * 1024 * 1024;

/// Burst allowance for [`WRITE_READ_BYTES_PER_SECOND`], short enough that the writes queued behind
/// a burst do not time out.
pub const WRITE_READ_BURST_MS: u64 = 1000;

/// Maximum number of rows that one commit purges. Even with the longest keys and the most siblings,
/// the commit stays below [`COMMIT_BYTES_MAX`].
pub const PURGE_ROWS_MAX: usize = COMMIT_CHANGES_MAX / 2;

/// Maximum length of `Idempotency-Key`, set by the HTTP contract. A UUID takes 36 bytes.
pub(crate) const IDEMPOTENCY_KEY_BYTES_MAX: usize = 128;
/// Default retention period of idempotency records, set by the HTTP contract.
pub const IDEMPOTENCY_SECONDS: u64 = 24 * 60 * 60;
/// Time within which SDKs and client libraries retry a write automatically. Covers ten attempts that
/// each take the 60-second timeout and the 20-second maximum backoff of the AWS SDKs.
pub const RETRY_WINDOW_SECONDS: u64 = 15 * 60;
/// Maximum number of idempotency records per partition, for each region of the cluster. At the
/// limit, writes with an idempotency key receive 503 until records expire. A single tenant may use
/// half, which sustains 700 such writes per second and region with 64 partitions.
pub const IDEMPOTENCY_RECORDS_MAX: u64 = 2 * 1024 * 1024;
/// Maximum total size of the idempotency records of a partition, about 250 bytes per record. A size
/// limit is needed because a batch's outcome has one entry per operation.
pub(crate) const IDEMPOTENCY_BYTES_MAX: u64 = 512 * 1024 * 1024;
/// Maximum number of expired idempotency records that a partition purges in one entry, once per
/// second. Equals the commit size limit, so a sweep delays clients no more than other writes do.
/// With 64 partitions this purges 65,000 records per second, which exceeds the creation rate.
pub const IDEMPOTENCY_SWEEP_MAX: usize = COMMIT_CHANGES_MAX;

/// Maximum TTL of a register: ten 365-day years. A longer TTL is effectively infinite, and was
/// probably given in milliseconds by mistake.
pub const TTL_SECONDS_MAX: u64 = 10 * 365 * 24 * 60 * 60;

/// Maximum number of versions in one register row under the `siblings` policy.
/// Accommodates 32 regions writing concurrently.
pub const SIBLINGS_MAX: usize = 64;

/// Maximum number of versions in a write's causal context. No register can have more, because each
/// region rejects local writes at [`SIBLINGS_MAX`].
pub const CONTEXT_VERSIONS_MAX: usize = REGIONS_MAX * SIBLINGS_MAX;

/// Maximum number of conflict log entries per node. Above this limit, entries are evicted oldest
/// first from the tenants that have the most.
pub const CONFLICT_LOG_ENTRIES_MAX: u64 = 1_000_000;

/// Base-2 logarithm of the number of digest leaves per partition. With 10 million rows in 64
/// partitions, a leaf covers 150 rows and a node's leaves take 1 MiB.
pub(crate) const DIGEST_LEAF_BITS: u32 = 10;
