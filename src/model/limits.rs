//! Every limit of the store, each with the reason for its number (design rule 11: nothing is unbounded). Here are those of data and
//! clusters, and in the files below all others, under the same path.

mod access;
mod clients;
mod nodes;
mod objects;
mod storage;

pub use access::*;
pub use clients::*;
pub use nodes::*;
pub use objects::*;
pub use storage::*;

/// Region, node and cluster names: they are parts of DNS labels (63) in certificates and of every dot, so short.
pub const LABEL_BYTES_MAX: usize = 24;

/// Namespace names, by the HTTP contract (they fit a DNS label, as bucket names must later).
pub const NAMESPACE_BYTES_MIN: usize = 2;
/// See [`NAMESPACE_BYTES_MIN`].
pub const NAMESPACE_BYTES_MAX: usize = 63;

/// Keys, members and fields, by the HTTP contract (the limit of S3 keys, so that objects fit later).
pub const KEY_BYTES_MAX: usize = 1024;

/// Register and field values, by the HTTP contract; larger things are objects.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;

/// Arrays and objects inside each other in the value of a map's field. A map is read as a whole, with two more around each value,
/// and parsers stop at 127 levels (ours among them) or soon after; nobody nests documents that deeply.
pub const JSON_DEPTH_MAX: usize = 100;

/// `Content-Type` of a register. Real ones are under 100 bytes; the row must not grow by a header.
pub const CONTENT_TYPE_BYTES_MAX: usize = 256;

/// Days that a remote stamp may be ahead of this node's time: ten years. Clocks are wrong by a time zone, a year or a typing
/// error; stamps end in 2106, and what was taken in pulls all others ahead for good.
pub const STAMP_AHEAD_DAYS_MAX: u64 = 3650;

/// Partitions of a cluster. Each costs a digest (16 KiB) and a vector in heartbeats; 1024 serve hundreds of nodes.
pub const PARTITIONS_MAX: u16 = 1024;

/// Regions of a cluster. Every vector has an entry for each; full-mesh links grow with the square.
pub const REGIONS_MAX: usize = 32;

/// Bytes of `regions.toml`: [`REGIONS_MAX`] regions of [`NODES_PER_REGION_MAX`] nodes, generously commented.
pub const CONFIG_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Nodes of a region, so that configuration and status stay readable.
pub const NODES_PER_REGION_MAX: usize = 256;

/// Replicas of a partition in a region: 7 survive the loss of three nodes at once, and every write waits for four.
pub const REPLICATION_FACTOR_MAX: usize = 7;

/// Nodes that `atoll dev` runs in each region, at most: their ports are 100 apart.
pub const DEV_NODES_MAX: usize = 9;

/// Operations of one request on a set or map: keeps a commit under [`COMMIT_BYTES_MAX`] with keys of full length.
pub const OPERATIONS_PER_REQUEST_MAX: usize = 1000;

/// Changes in one commit. Larger ones gain nothing: one fsync is already shared by that many.
pub const COMMIT_CHANGES_MAX: usize = 1024;

/// Bytes of payload and keys in one commit: one request's largest body plus as much again for grouping.
/// A commit is the unit of every queue and frame, so this bounds them.
pub const COMMIT_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum stored bytes of the rows that one transaction touches, unless it touches only one row.
/// Four times [`COMMIT_BYTES_MAX`], so a batch can replace what several regions wrote concurrently.
pub const TRANSACTION_READ_BYTES_MAX: usize = 4 * COMMIT_BYTES_MAX;

/// Stored bytes that an entry reads before further transactions and commits wait for the next
/// entry. The rows stay in memory until the entry is built.
pub const ENTRY_READ_BUDGET_BYTES: usize = TRANSACTION_READ_BYTES_MAX;

/// Stored bytes per second that one client's writes may read beyond their own size. Reading and
/// decoding this much takes a fraction of a CPU core.
pub const WRITE_READ_BYTES_PER_SECOND: u64 = 256 * 1024 * 1024;

/// Burst allowance for [`WRITE_READ_BYTES_PER_SECOND`], short enough that the writes queued behind
/// a burst do not time out.
pub const WRITE_READ_BURST_MS: u64 = 1000;

/// `Idempotency-Key`, by the HTTP contract: a UUID has 36.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 128;
/// How long the outcome of a request with an idempotency key is remembered, by the HTTP contract: a day.
pub const IDEMPOTENCY_SECONDS: u64 = 24 * 60 * 60;
/// Outcomes that a partition remembers; over it writes with a key get 503 until some have expired. One tenant alone may have half of
/// them: with 64 partitions 700 such writes a second all day long.
pub const IDEMPOTENCY_RECORDS_MAX: u64 = 2 * 1024 * 1024;
/// The same in bytes, since the outcome of a batch has an entry for each operation: 250 bytes for each outcome.
pub const IDEMPOTENCY_BYTES_MAX: u64 = 512 * 1024 * 1024;
/// Expired outcomes that one entry of a partition forgets, each second: as many as a commit may have changes, so that
/// no client waits longer behind it than behind other writes. With 64 partitions 65 000 a second, more than are made.
pub const IDEMPOTENCY_SWEEP_MAX: usize = COMMIT_CHANGES_MAX;

/// Life of a register in seconds, at most: ten years of 365 days. Longer is for ever in practice, and probably
/// milliseconds by mistake.
pub const TTL_SECONDS_MAX: u64 = 10 * 365 * 24 * 60 * 60;

/// Versions that one register row keeps under the policy `siblings` (lesson 4): 32 regions writing at once.
pub const SIBLINGS_MAX: usize = 64;

/// Versions that one write says it has seen: no register has more, since each region stops its own writers at
/// [`SIBLINGS_MAX`].
pub const CONTEXT_VERSIONS_MAX: usize = REGIONS_MAX * SIBLINGS_MAX;

/// Entries of the conflict ledger that a node keeps. Above this number, the tenants with the most
/// entries lose their oldest ones.
pub const LEDGER_ENTRIES_MAX: u64 = 1_000_000;

/// Leaves of a partition's digest, as a power of two: at 10 M rows in 64 partitions a leaf covers 150 rows, and all
/// leaves of a node take 1 MiB.
pub const DIGEST_LEAF_BITS: u32 = 10;
