//! Limits of what a node stores, and of how.

use crate::model::limits::{BATCH_BYTES_MAX, SIBLINGS_MAX, VALUE_BYTES_MAX};

/// Bytes of keys and values that are read at a time for no client: a millisecond's work, in which a client may wait for the processor.
pub const PAGE_BYTES: usize = 256 * 1024;
/// Bytes of records in one chunk of a snapshot, and of one write of its installation: as a batch between regions. Both
/// sides hold a few of them.
pub const SNAPSHOT_CHUNK_BYTES: usize = BATCH_BYTES_MAX;
/// Key of one record of a snapshot: the longest, of a member, has 2 KiB and a little.
pub const SNAPSHOT_KEY_BYTES_MAX: usize = 4 * 1024;
/// Value of one record of a snapshot: a register of [`SIBLINGS_MAX`] values of [`VALUE_BYTES_MAX`], twice over.
pub const SNAPSHOT_VALUE_BYTES_MAX: usize = 2 * SIBLINGS_MAX * VALUE_BYTES_MAX;

/// Write sets that wait at the committer: one for each partition with log, trim and cursor work beside it.
pub const COMMIT_QUEUE_SETS_MAX: usize = 8192;
/// The same in bytes: with [`ADMITTED_BYTES_MAX`](super::ADMITTED_BYTES_MAX) of bodies this bounds what waits for the disk.
pub const COMMIT_QUEUE_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Bytes of one batch (a single larger set still goes): 16 ms at 1 GB/s, so that a batch of large values does not
/// hold up the small ones behind it for long.
pub const COMMIT_BATCH_BYTES_MAX: usize = 16 * 1024 * 1024;

/// How long the disk may be at one batch, in milliseconds, until a node of several gives up what it leads. That takes 1 to 20 ms, and where
/// something else keeps the disk busy a second or two. Requests wait as long by default, and two seconds later others lead.
pub const DISK_HANG_MS: u64 = 5_000;
/// How long a disk must not have hung, in milliseconds, until its node gets back what it should lead. One that takes some seconds for each batch
/// hangs and goes on all the time, and leaders would come and go with it.
pub const DISK_CALM_MS: u64 = 30_000;

/// Bytes of a write set that counts as a trim of old data and may use half of the disk reserve: a range and a few
/// cursors are well under it, a batch of commits is not.
pub const TRIM_BYTES_MAX: usize = 16 * 1024;

/// How long a reading of the volume's free space holds, in milliseconds. Nothing fills a gigabyte of reserve in it.
pub const DISK_CHECK_INTERVAL_MS: u64 = 100;
/// The same in bytes written by this store.
pub const DISK_CHECK_BYTES: u64 = 4 * 1024 * 1024;

/// Failures of a partition's actor within [`PARTITION_FAILURES_WINDOW_MS`] after which it is started again; one more stops
/// it: what fails at once each time would fail for ever.
pub const PARTITION_FAILURES_MAX: usize = 5;
/// See [`PARTITION_FAILURES_MAX`]. A minute.
pub const PARTITION_FAILURES_WINDOW_MS: u64 = 60_000;
/// Before a failed partition is started again, in milliseconds: short for its clients, long for a processor.
pub const PARTITION_RESTART_DELAY_MS: u64 = 100;

/// Pause between attempts to reopen the store after a failed write, in milliseconds: each replays the write-ahead log.
pub const STORE_REOPEN_INTERVAL_MS: u64 = 1000;
/// How long reopening waits for scans under way, in milliseconds; reads wait for as long, so it is short.
pub const STORE_REOPEN_WAIT_MS: u64 = 2000;

/// Views of a store that are open at a time. Each has a thread, and what is removed meanwhile takes space: one for each
/// node that is behind, of few partitions at a time.
pub const STORE_VIEWS_MAX: usize = 16;
/// How long a view of a store is kept of which nobody reads, in milliseconds: much longer than a piece of a partition may take on
/// its way.
pub const STORE_VIEW_MS_MAX: u64 = 2 * 60 * 1000;

/// Commits whose traces are remembered until they are shipped: under load a node makes some hundred in a second, and a percent of
/// the requests is traced.
pub const TRACED_COMMITS_MAX: usize = 1024;
/// Traces that are remembered of one commit: writes that change nothing count for the last one, however many they are.
pub const TRACES_OF_COMMIT_MAX: usize = 16;

/// Write-ahead log that the store keeps before it flushes the oldest family: replayed at start after a kill, at
/// 100 MB/s or more, so 3 of the 5 seconds that a restart may take.
pub const STORE_WAL_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// Removed ranges that a memtable holds before it is flushed. Readers wait while they are sorted.
pub const STORE_RANGE_TOMBSTONES_MAX: u32 = 1024;

/// Files that one store keeps open: three regions of `atoll dev` stay under the usual limit of 1024 descriptors. What is
/// needed of a file's index stays in the block cache, so that opening one again is cheap.
pub const STORE_OPEN_FILES_MAX: i32 = 256;

/// Flushes and compactions at a time: with more, they starve the foreground on small machines.
pub const STORE_BACKGROUND_JOBS_MAX: i32 = 2;

/// Bytes of a chunk of an object; only the last one is shorter. Large objects are read and written at the speed of the disk, a client waits for
/// a few milliseconds of it, and a range that is asked for reads little beside it.
pub const CHUNK_BYTES_MAX: usize = 1024 * 1024;
/// Bytes of a segment file, after which the next one begins: a terabyte has four thousand, and making room in one copies 128 MiB at most,
/// which a full disk still has in its reserve.
pub const CHUNK_SEGMENT_BYTES: u64 = 256 * 1024 * 1024;
/// Chunks that wait for the disk, in bytes; who brings more waits. It keeps a disk busy that writes 1 GB/s and takes 10 ms for an fsync,
/// several times over.
pub const CHUNK_QUEUE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// What a small chunk counts there: the memory that it takes beside its bytes, so that no more than 16 384 wait.
pub const CHUNK_QUEUE_BYTES_MIN: usize = 4 * 1024;
/// Chunks that share one fsync, in bytes (a single larger one still goes): as [`COMMIT_BATCH_BYTES_MAX`].
pub const CHUNK_BATCH_BYTES_MAX: usize = COMMIT_BATCH_BYTES_MAX;
/// Their number. Their entries in the index then have less than [`TRIM_BYTES_MAX`], so that chunks can be moved while the disk is full.
pub const CHUNK_BATCH_MAX: usize = 128;
/// How long chunks wait at most, in microseconds, for those that usually come with them: a quarter of an fsync, where that is less. Without
/// that, writers would split into two groups that wait for each other's fsync.
pub const CHUNK_GATHERING_US_MAX: u64 = 1000;
/// Reads of chunks at a time: each has a file open and a thread, and as many keep any disk busy.
pub const CHUNK_READS_MAX: usize = 32;
/// Entries of the index of chunks that are read at a time: a millisecond's work.
pub const CHUNK_PAGE_MAX: usize = 1024;
/// Chunks that are removed at a time. Each is looked for in the index and among the references, for some microseconds, and meanwhile no
/// chunk is written.
pub const CHUNK_REMOVALS_MAX: usize = 64;
/// Segments in which one compaction makes room: 2 GiB of them.
pub const CHUNK_COMPACTION_SEGMENTS_MAX: usize = 8;
/// Chunks that one compaction moves: 5 MB of places in the index, which are in memory meanwhile. Chunks are large, but for the last one of
/// an object, so that these segments hardly have as many.
pub const CHUNK_COMPACTION_MOVES_MAX: u64 = 65_536;
/// Those of them that are on their way at a time: they share an fsync, and leave most of each batch to clients.
pub const CHUNK_MOVES_MAX: usize = 16;
/// Places of damaged chunks that are remembered. Over it a chunk counts as there until it is read again.
pub const CHUNK_DAMAGES_MAX: usize = 65_536;

/// Log lines that wait for whoever reads standard error; later ones are lost. A node with trouble on all sides writes some tens a
/// second, so this is minutes, and about a megabyte.
pub const LOG_LINES_WAITING_MAX: usize = 8192;

/// Size and number of the storage engine's own diagnostic logs (`LOG`, `LOG.old.*`).
pub const STORE_LOG_FILE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// See [`STORE_LOG_FILE_BYTES_MAX`].
pub const STORE_LOG_FILES_MAX: usize = 4;

/// Bytes charged to the owner of a chunk in addition to its length, for the record header and the
/// index entries. Without this charge, tiny chunks would be almost free.
pub const CHUNK_OVERHEAD_BYTES: u64 = 256;
/// Bytes charged for each version in a row in addition to its key and value: the dot, the timestamp
/// and the fixed parts of the storage key.
pub const ROW_OVERHEAD_BYTES: u64 = 64;
/// Added to a byte quota to get its [allowance](crate::model::usage::allowance), so that even a
/// tiny quota leaves room for some thousand tombstones or idempotency records.
pub const ALLOWANCE_BYTES_MIN: u64 = 1024 * 1024;
/// Bytes by which one upload may take a namespace over its quota, the same as for one register
/// write.
pub const UPLOAD_OVERSHOOT_BYTES_MAX: u64 = VALUE_BYTES_MAX as u64;
/// Added to every chunk budget, so that even a tiny quota has room for an overshooting upload.
pub const CHUNK_HEADROOM_BYTES: u64 = 4 * 1024 * 1024;
/// Upper bound of the extra room for unreferenced chunks. Early collection frees this room about
/// once every two seconds, so an owner with a quota of 10 MiB can overwrite roughly 20 MiB per
/// second.
pub const CHUNK_SLACK_BYTES_MAX: u64 = 32 * 1024 * 1024;
