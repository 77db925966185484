//! Limits on a node's storage.

use crate::model::limits::{BATCH_BYTES_MAX, SIBLINGS_MAX, VALUE_BYTES_MAX};

/// Bytes of keys and values that a background scan reads per page. This is about a millisecond of
/// work, during which client requests may wait for the CPU.
pub const PAGE_BYTES: usize = 256 * 1024;
/// Bytes of records per snapshot chunk, and per write during snapshot installation. Equals the
/// inter-region batch size. Sender and receiver each buffer a few chunks.
pub const SNAPSHOT_CHUNK_BYTES: usize = BATCH_BYTES_MAX;
/// Maximum key size of a snapshot record. The longest key, that of a set member, is slightly over 2
/// KiB.
pub(crate) const SNAPSHOT_KEY_BYTES_MAX: usize = 4 * 1024;
/// Maximum value size of a snapshot record: twice the size of a register with [`SIBLINGS_MAX`]
/// values of [`VALUE_BYTES_MAX`].
pub(crate) const SNAPSHOT_VALUE_BYTES_MAX: usize = 2 * SIBLINGS_MAX * VALUE_BYTES_MAX;

/// Maximum number of write sets queued at the committer: one per partition, plus log, trim and
/// cursor writes.
pub const COMMIT_QUEUE_SETS_MAX: usize = 8192;
/// Maximum bytes queued at the committer. Together with
/// [`ADMITTED_BYTES_MAX`](super::ADMITTED_BYTES_MAX) of request bodies, this bounds the data
/// waiting for the disk.
pub const COMMIT_QUEUE_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Maximum size of a commit batch, unless a single write set is larger. Takes 16 ms at 1 GB/s,
/// which limits how long large values delay small writes.
pub const COMMIT_BATCH_BYTES_MAX: usize = 16 * 1024 * 1024;

/// A node in a multi-node region steps down as leader when writing one batch to disk takes this
/// long. A batch normally takes 1 to 20 ms, or a second or two under I/O contention. The value
/// equals the default request timeout. New leaders take over about two seconds later.
pub(crate) const DISK_STALL_MS: u64 = 5_000;
/// Time without further disk faults before a node may lead partitions again after repeated stalls
/// or an unreadable row. A disk that takes seconds per batch stalls and recovers constantly, which
/// would otherwise make leadership flap.
pub const DISK_STABILIZATION_MS: u64 = 30_000;

/// Maximum size of a write set that is treated as cleanup of old data. Cleanup writes may use most
/// of the reserved disk space. The limit fits a range deletion and a few cursor updates, but not a
/// batch of commits.
pub const TRIM_BYTES_MAX: usize = 16 * 1024;

/// How long a measurement of free disk space is cached. Short enough that writes cannot use up a
/// one-gigabyte disk reserve between checks.
pub const DISK_CHECK_INTERVAL_MS: u64 = 100;
/// Bytes written by this store after which free disk space is checked again.
pub const DISK_CHECK_BYTES: u64 = 4 * 1024 * 1024;

/// Maximum number of restarts of a partition actor within [`PARTITION_FAILURES_WINDOW_MS`]. One
/// more failure stops the partition, to avoid a crash loop.
pub const PARTITION_FAILURES_MAX: usize = 5;
/// Window over which failures count toward [`PARTITION_FAILURES_MAX`].
pub(crate) const PARTITION_FAILURES_WINDOW_MS: u64 = 60_000;
/// Delay before restarting a failed partition. Short enough that clients barely notice, but long
/// enough to avoid a busy loop.
pub const PARTITION_RESTART_DELAY_MS: u64 = 100;
/// Time for which a partition stays stopped before it is retried. Its earlier failures then no
/// longer count.
pub const PARTITION_RETRY_DELAY_MS: u64 = PARTITION_FAILURES_WINDOW_MS;

/// Interval between attempts to reopen the store after a failed write. Each attempt replays the
/// write-ahead log.
pub const STORE_REOPEN_INTERVAL_MS: u64 = 1000;
/// Time for which reopening the store waits for in-flight scans. Kept short because reads are
/// blocked in the meantime.
pub const STORE_REOPEN_WAIT_MS: u64 = 2000;

/// Maximum number of open store views. Each view uses a thread and pins deleted data on disk.
/// Enough to serve each lagging node a few partitions at a time.
pub const STORE_VIEWS_MAX: usize = 16;
/// Idle timeout of a store view. It far exceeds the time allowed for transferring one chunk of a
/// partition.
pub const STORE_VIEW_MS_MAX: u64 = 2 * 60 * 1000;

/// Maximum number of commits whose traces are retained until shipping. A busy node creates a few
/// hundred commits per second, and 1% of requests are traced.
pub const TRACED_COMMITS_MAX: usize = 1024;
/// Maximum number of request traces retained per commit. A limit is needed because any number of
/// no-op writes can attach their traces to the latest commit.
pub const TRACES_PER_COMMIT_MAX: usize = 16;

/// Write-ahead log size at which the oldest column family is flushed. Bounds crash recovery, which
/// replays small random keys at only about 15 MB/s. A lower limit would shrink the flushes of the
/// default memtables (decision 0150).
pub const STORE_WAL_BYTES_MAX: u64 = 128 * 1024 * 1024;

/// Number of range tombstones at which a memtable is flushed. Readers block while the tombstones
/// are sorted.
pub const STORE_RANGE_TOMBSTONES_MAX: u32 = 1024;

/// Number of files that a store may keep open under any open file limit. Keeps the three regions of
/// `atoll dev` under the common limit of 1024 descriptors.
pub const STORE_OPEN_FILES_MIN: u64 = 256;

/// Maximum number of concurrent flushes and compactions. More would starve foreground work on small
/// machines.
pub const STORE_BACKGROUND_JOBS_MAX: i32 = 2;

/// Size of every chunk of an object except the last. Large enough for full disk throughput, and
/// small enough that a chunk takes a few milliseconds and range reads have little read
/// amplification.
pub const CHUNK_BYTES_MAX: usize = 1024 * 1024;
/// Size at which a new segment file is started. A terabyte takes 4000 segments. Compacting a
/// segment copies at most 128 MiB, which fits in the reserve of a full disk.
pub const CHUNK_SEGMENT_BYTES: u64 = 256 * 1024 * 1024;
/// Maximum bytes of chunks queued for writing. Further writers wait. The limit is several times the
/// amount needed to saturate a disk with 1 GB/s throughput and 10 ms fsyncs.
pub const CHUNK_QUEUE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Minimum size charged for a queued chunk. Accounts for per-chunk memory overhead and limits the
/// queue to 16,384 chunks.
pub const CHUNK_QUEUE_BYTES_MIN: usize = 4 * 1024;
/// Maximum bytes of chunks that share one fsync, unless a single chunk is larger. Equals
/// [`COMMIT_BATCH_BYTES_MAX`].
pub const CHUNK_BATCH_BYTES_MAX: usize = COMMIT_BATCH_BYTES_MAX;
/// Maximum number of chunks that share one fsync. Keeps their index entries under
/// [`TRIM_BYTES_MAX`], so chunks can be moved while the disk is full.
pub const CHUNK_BATCH_MAX: usize = 128;
/// Maximum time that a chunk batch waits for more chunks, in microseconds. The wait is also capped
/// at a quarter of the fsync latency. Without it, writers would split into two groups that wait for
/// each other's fsync.
pub const CHUNK_BATCH_DELAY_US_MAX: u64 = 1000;
/// Maximum number of concurrent chunk reads. Each uses a file descriptor and a thread, and this
/// many saturate any disk.
pub const CHUNK_READS_MAX: usize = 32;
/// Number of chunk index entries read per page: about a millisecond of work.
pub const CHUNK_PAGE_MAX: usize = 1024;
/// Maximum number of chunks removed per batch. Each needs a few microseconds of index and reference
/// lookups, during which chunk writes are blocked.
pub const CHUNK_REMOVALS_MAX: usize = 128;
/// Size up to which compressing a chunk costs about as much as a handoff to another thread.
pub const INLINE_COMPRESSION_BYTES_MAX: usize = 32 * 1024;
/// When space is low, a segment or pack is rewritten once one part in this many is garbage. Bounds
/// the bytes copied per byte freed.
pub const LOW_SPACE_GARBAGE_DIVISOR: u64 = 32;
/// Maximum number of segments per compaction, totaling 2 GiB.
pub const CHUNK_COMPACTION_SEGMENTS_MAX: usize = 8;
/// Maximum number of chunks that one compaction moves. Their locations take 5 MB of memory. The
/// limit is rarely reached, because only the last chunk of an object is small.
pub const CHUNK_COMPACTION_MOVES_MAX: u64 = 65_536;
/// Maximum number of chunks that compaction moves concurrently. The moves share an fsync and leave
/// most of each write batch free for client uploads.
pub const CHUNK_MOVES_MAX: usize = 16;
/// Maximum number of corrupt chunk locations that are tracked. Any further corrupt chunk is assumed
/// to be intact until it is read again.
pub const CORRUPT_CHUNKS_MAX: usize = 65_536;

/// Maximum number of log lines queued for standard error. Further lines are dropped. A node with
/// many failures logs tens of lines per second, so this covers minutes and takes about a megabyte.
pub const LOG_LINES_QUEUED_MAX: usize = 8192;

/// Maximum size of one of the storage engine's diagnostic log files (`LOG`, `LOG.old.*`).
pub const STORE_LOG_FILE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum number of the storage engine's diagnostic log files.
pub const STORE_LOG_FILES_MAX: usize = 4;

/// Bytes charged to the owner of a chunk in addition to its length, for the record header and the
/// index entries. Without this charge, tiny chunks would be almost free.
pub const CHUNK_OVERHEAD_BYTES: u64 = 256;
/// Storage overhead charged for each version in a row, in addition to its key and value. Accounts
/// for the dot, the timestamp and the fixed parts of the storage key.
pub const ROW_OVERHEAD_BYTES: u64 = 64;
/// Bytes added to a quota to compute its [allowance](crate::model::namespaces::usage::allowance) for
/// bookkeeping data. Even a tiny quota then leaves room for a few thousand tombstones or
/// idempotency records.
pub(crate) const ALLOWANCE_BYTES_MIN: u64 = 1024 * 1024;
/// Maximum bytes by which one upload may exceed a namespace's quota. A single register write can
/// exceed the quota by the same amount.
pub const UPLOAD_OVERSHOOT_BYTES_MAX: u64 = VALUE_BYTES_MAX as u64;
/// Headroom added to the chunk storage limit of each tenant or bucket. Even with a tiny quota,
/// there is then room for an upload that exceeds the quota by the permitted amount.
pub(crate) const CHUNK_HEADROOM_BYTES: u64 = 4 * 1024 * 1024;
/// Cap on the slack in a tenant's or bucket's allowance for unreferenced chunks. The allowance is
/// the quota (or the usage, if higher) plus a slack of three times that amount. Early garbage
/// collection frees this space about every two seconds, so an owner with a 10 MiB quota can
/// overwrite roughly 20 MiB per second.
pub(crate) const CHUNK_SLACK_BYTES_MAX: u64 = 32 * 1024 * 1024;
