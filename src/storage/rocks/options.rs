//! All RocksDB options, with the rationale for each.
//!
//! Invariant 10: no option may put an acknowledged write at risk. RocksDB's resource use is bounded
//! by [`RocksConfig`] and `core/model/limits.rs`.

use std::collections::BTreeSet;

use atoll_core::model::limits;
use atoll_core::model::objects::object::ChunkId;
use atoll_runtime::env::store::Family;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType, DBRecoveryMode,
    Options, WriteBufferManager,
};

use super::codec::Codec;

/// Gives 1% false positives.
const BLOOM_BITS_PER_KEY: f64 = 10.0;

/// Size ratio of adjacent levels in families with random keys. Compared with the default of 10,
/// compactions rewrite less data, but overwritten values can add a third to the size, not a ninth.
const LEVEL_RATIO: f64 = 4.0;
/// Number of level-0 files that are merged at once in the families that every write changes. Each
/// merge rewrites all of the next level, and each file adds a filter probe to a read.
const MERGED_FLUSHES: i32 = 8;
/// Lower bound on the size limit of the level below level 0. The number of levels is fixed, so a
/// smaller limit would make the last level of a large store disproportionate.
const BASE_LEVEL_BYTES_MIN: u64 = 64 * 1024 * 1024;

/// Length of a run of deletion markers that triggers a flush or a compaction.
const DELETION_RUN: usize = 4096;

/// Block cache size per open file. An open file pins the top levels of its index and its filter,
/// which must leave most of the cache to other blocks.
const CACHE_BYTES_PER_FILE: u64 = 64 * 1024;

/// A stalled writer would wait forever for a flush that fails on a full disk.
const STALL_AT_MEMTABLE_LIMIT: bool = false;

/// Operator-configurable RocksDB settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RocksConfig {
    /// Size of the cache for data blocks, indexes and filters, shared by all families.
    pub block_cache_bytes: usize,
    /// Total memtable budget across all families. It may be exceeded slightly during a flush.
    pub memtable_bytes: usize,
    /// Free-space threshold below which writes are rejected. Leaves space for compactions and the
    /// rest of the system.
    pub disk_reserve_bytes: u64,
    /// Number of file descriptors that are available for the store's files.
    pub open_files: u64,
}

impl RocksConfig {
    /// Returns the number of files to keep open, which the block cache also limits.
    fn open_files_max(self) -> i32 {
        let cached = self.block_cache_bytes as u64 / CACHE_BYTES_PER_FILE;
        let files = self.open_files.min(cached).max(limits::STORE_OPEN_FILES_MIN);
        i32::try_from(files).unwrap_or(i32::MAX)
    }
}

/// Returns the length in bytes of the key prefix used for memtable insert hints. Hints apply only
/// to column families that are written sequentially within each prefix, such as a partition's log
/// entries.
fn insert_hint_prefix_len(family: Family) -> Option<usize> {
    match family {
        // The prefix is the partition.
        Family::Log | Family::LogSeqs => Some(2),
        // `Meta` keys start with tag and partition, and every entry rewrites the partition state.
        // In `Raft` keys, the prefix identifies a partition's applied position, which every entry
        // rewrites, or a group, whose entries are sequential.
        Family::Meta | Family::Raft => Some(3),
        _ => None,
    }
}

/// Applies options that can only be set through an option string.
fn with_option_string(options: &mut Options, text: String) -> Options {
    options
        .get_options_from_string(text)
        .expect("RocksDB supports this option")
}

/// Enables memtable insert hints, so that each insert starts searching at the position of the
/// previous insert with the same key prefix. Without hints, a search costs about twenty cache
/// misses, and each write needs several searches.
fn with_insert_hints(options: &mut Options, prefix_bytes: usize) -> Options {
    let hints = format!("memtable_insert_with_hint_prefix_extractor=rocksdb.FixedPrefix.{prefix_bytes}");
    with_option_string(options, hints)
}

/// Configures RocksDB to flush a memtable of any size once it holds too many range tombstones.
/// Tombstones slow down reads, because the first read after each new tombstone sorts all tombstones
/// in the memtable.
fn with_tombstone_limit(options: &mut Options) -> Options {
    let max = limits::STORE_RANGE_TOMBSTONES_MAX;
    with_option_string(options, format!("memtable_max_range_deletions={max}"))
}

impl Default for RocksConfig {
    /// Returns a 256 MiB cache, 128 MiB of memtables and a 1 GiB disk reserve. With these settings,
    /// an idle node with 10 million rows stays under 600 MiB.
    fn default() -> Self {
        Self {
            block_cache_bytes: 256 * 1024 * 1024,
            memtable_bytes: 128 * 1024 * 1024,
            disk_reserve_bytes: 1024 * 1024 * 1024,
            open_files: limits::STORE_OPEN_FILES_MIN,
        }
    }
}

/// The memory pools and the encoding, which are reused when the database is reopened.
pub(crate) struct Resources {
    cache: Cache,
    pub(crate) memtables: WriteBufferManager,
    memtable_bytes: usize,
    open_files_max: i32,
    pub(crate) codec: Codec,
}

impl Resources {
    pub(crate) fn new(config: RocksConfig, codec: Codec) -> Self {
        Self {
            codec,
            cache: Cache::new_lru_cache(config.block_cache_bytes),
            // A family is flushed at 7/8 of the limit, and `set_max_write_buffer_number`
            // stops writers that outpace the flushes.
            memtables: WriteBufferManager::new_write_buffer_manager(
                config.memtable_bytes,
                STALL_AT_MEMTABLE_LIMIT,
            ),
            memtable_bytes: config.memtable_bytes,
            open_files_max: config.open_files_max(),
        }
    }

    pub(crate) fn cache_bytes(&self) -> u64 {
        self.cache.get_usage() as u64
    }

    /// Returns the length of the key prefixes in the Bloom filters of `family`. Reading the
    /// references of a chunk is a scan, which would otherwise load a block from every level.
    fn filtered_prefix_len(&self, family: Family) -> Option<usize> {
        // The encrypted keys of a chunk have no common prefix.
        (family == Family::References && !self.codec.needs_comparator(family)).then_some(ChunkId::BYTES)
    }

    /// Returns whether all keys in `from..to` share a prefix that the Bloom filters cover.
    pub(crate) fn can_filter_scan(&self, family: Family, from: &[u8], to: &[u8]) -> bool {
        let prefix = self.filtered_prefix_len(family).and_then(|len| from.get(..len));
        prefix.is_some_and(|prefix| to.starts_with(prefix))
    }

    /// Returns the database-wide options.
    pub(crate) fn database(&self) -> Options {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_write_buffer_manager(&self.memtables);

        // This is the only recovery mode that tolerates torn writes without losing acknowledged
        // writes to a flipped byte. It discards an incomplete record at the end of the WAL, which
        // was never acknowledged, and fails the open on any other corruption. The default,
        // point-in-time, silently drops everything after the first bad record. `wal_tail` covers
        // the remaining gap: a corrupt length near the end.
        options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
        // Recycled logs end in stale records, which this recovery mode cannot distinguish from
        // corruption.
        options.set_recycle_log_file_num(0);
        // Fail the open if a closed WAL file is missing or too short, instead of leaving a gap.
        options.set_track_and_verify_wals_in_manifest(true);
        options.set_max_total_wal_size(limits::STORE_WAL_BYTES_MAX);
        options.set_paranoid_checks(true);

        options.set_max_open_files(self.open_files_max);
        options.set_max_file_opening_threads(2);
        options.set_max_background_jobs(limits::STORE_BACKGROUND_JOBS_MAX);
        options.set_max_subcompactions(1);
        // Write back incrementally, so that a commit's fsync does not queue behind 64 MiB of
        // compaction output.
        options.set_bytes_per_sync(1024 * 1024);
        // An erasure replaces the manifest by filling it. RocksDB raises this limit in proportion
        // to the number of files.
        options.set_max_manifest_file_size(1024 * 1024);

        // Bound RocksDB's info log and disable its periodic statistics threads. `engine_stats`
        // reads statistics on demand.
        options.set_max_log_file_size(limits::STORE_LOG_FILE_BYTES_MAX);
        options.set_keep_log_file_num(limits::STORE_LOG_FILES_MAX);
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        // Reading every file's statistics would make the open time proportional to the file count.
        options.set_skip_stats_update_on_db_open(true);
        // By default, prefix filters would also hide keys from scans that span several prefixes.
        options = with_option_string(&mut options, "prefix_seek_opt_in_only=true".to_owned());
        // Preallocation takes 40 MiB per store, and does not make a sync any faster.
        with_option_string(&mut options, "allow_fallocate=false".to_owned())
    }

    /// Returns descriptors for all known families and for any unknown families in `existing`. A
    /// directory written by a newer version must open so that the identity check can reject it with
    /// a clear message.
    pub(crate) fn families(&self, existing: &[String]) -> Vec<ColumnFamilyDescriptor> {
        let known: BTreeSet<&str> = Family::ALL.iter().map(|family| family.name()).collect();
        let unknown = existing
            .iter()
            .filter(|name| !known.contains(name.as_str()) && *name != "default");
        Family::ALL
            .iter()
            .map(|family| ColumnFamilyDescriptor::new(family.name(), self.family(*family)))
            .chain(unknown.map(|name| ColumnFamilyDescriptor::new(name, self.base_options())))
            // Required by RocksDB, but unused.
            .chain([ColumnFamilyDescriptor::new("default", self.base_options())])
            .collect()
    }

    fn family(&self, family: Family) -> Options {
        let point_reads = match family {
            // These are read by key before nearly every write, and most new keys are absent, so a
            // Bloom filter saves a disk read.
            Family::Meta
            | Family::LogSeqs
            | Family::Rows
            | Family::Names
            | Family::Idempotency
            | Family::Chunks
            | Family::References
            | Family::Search
            | Family::Packs => true,
            // These are mostly scanned, and point reads target keys that exist.
            Family::Log | Family::ConflictLog | Family::Raft | Family::Staging => false,
        };
        let mut options = with_tombstone_limit(&mut self.base_options());
        if let Some(bytes) = insert_hint_prefix_len(family) {
            options = with_insert_hints(&mut options, bytes);
        }
        if let Some(bytes) = self.filtered_prefix_len(family) {
            let extractor = format!("prefix_extractor=rocksdb.FixedPrefix.{bytes}");
            options = with_option_string(&mut options, extractor);
        }
        if matches!(
            family,
            Family::Rows | Family::Chunks | Family::References | Family::Packs
        ) {
            // Most reads are for keys that the memtable does not contain. A Bloom filter rules out
            // such a key with one probe, whereas a search costs as much as an insert.
            options.set_memtable_whole_key_filtering(true);
            options.set_memtable_prefix_bloom_ratio(0.02);
        }
        if matches!(family, Family::Names | Family::Search | Family::Chunks) {
            // Compact files with long runs of deletion markers, which listings and chunk queues would
            // have to skip. This also covers a namespace that is only a small part of the family.
            options.add_compact_on_deletion_collector_factory(DELETION_RUN, 4000, 0.0);
        }
        if family == Family::Search {
            // Each score change leaves a deletion marker, which reads of the top scores must skip.
            let trigger = format!("memtable_op_scan_flush_trigger={DELETION_RUN}");
            options = with_option_string(&mut options, trigger);
        }
        let mut table = self.table();
        if point_reads {
            let is_block_based = false;
            table.set_bloom_filter(BLOOM_BITS_PER_KEY, is_block_based);
            table.set_optimize_filters_for_memory(true);
        }
        options.set_compression_type(DBCompressionType::Lz4);
        if matches!(family, Family::Rows | Family::Names | Family::ConflictLog) {
            // Most long-lived data is in the last level. Random keys rewrite that level repeatedly,
            // so it uses the fastest regular zstd level.
            options.set_bottommost_compression_type(DBCompressionType::Zstd);
            let level = "bottommost_compression_opts={level=1;enabled=true}";
            options = with_option_string(&mut options, level.to_owned());
        }
        options.set_block_based_table_factory(&table);
        self.size_levels(family, &mut options);
        if self.codec.needs_comparator(family) {
            let codec = self.codec.clone();
            let compare = move |left: &[u8], right: &[u8]| codec.compare(family, left, right);
            // The name is persisted.
            options.set_comparator("atoll.EncryptedSuffix.1", Box::new(compare));
        }
        options
    }

    /// Sizes the levels of the families with random keys in proportion to their flushes (decision
    /// 0150). Every flush of such a family overlaps all of the next level.
    fn size_levels(&self, family: Family, options: &mut Options) {
        // The families share the memtable budget, and rows take most of it.
        let scale = match family {
            Family::Rows => 4,
            Family::Names
            | Family::Idempotency
            | Family::Chunks
            | Family::References
            | Family::Search
            | Family::Packs => 1,
            Family::Meta
            | Family::Log
            | Family::LogSeqs
            | Family::ConflictLog
            | Family::Raft
            | Family::Staging => return,
        };
        let base_bytes = (2 * self.write_buffer_bytes() as u64).max(BASE_LEVEL_BYTES_MIN);
        options.set_max_bytes_for_level_base(scale * base_bytes);
        options.set_max_bytes_for_level_multiplier(LEVEL_RATIO);
        if matches!(family, Family::Rows | Family::Names) {
            options.set_level_zero_file_num_compaction_trigger(MERGED_FLUSHES);
        }
    }

    /// Returns the size limit of one memtable, which is half the budget. Rows and log grow at similar
    /// rates, and a single family should not keep hitting the global limit.
    fn write_buffer_bytes(&self) -> usize {
        (self.memtable_bytes / 2).clamp(1024 * 1024, 128 * 1024 * 1024)
    }

    fn base_options(&self) -> Options {
        let mut options = Options::default();
        options.set_write_buffer_size(self.write_buffer_bytes());
        options.set_max_write_buffer_number(4);
        options.set_target_file_size_base(64 * 1024 * 1024);
        options.set_level_compaction_dynamic_level_bytes(true);
        options.set_block_based_table_factory(&self.table());
        options
    }

    fn table(&self) -> BlockBasedOptions {
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(&self.cache);
        // Charge indexes and filters to the cache, so that memory stays bounded regardless of the
        // row count.
        table.set_cache_index_and_filter_blocks(true);
        table.set_pin_l0_filter_and_index_blocks_in_cache(true);
        // Partition indexes and filters into 4 KiB blocks. A whole-table filter takes hundreds of
        // KiB, so if only some fit in the cache, nearly every point read would load and verify one.
        table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        table.set_partition_filters(true);
        table.set_metadata_block_size(4 * 1024);
        table.set_pin_top_level_index_and_filter(true);
        // 8 KiB blocks halve the index size compared with the 4 KiB default, and keep point reads
        // cheap.
        table.set_block_size(8 * 1024);
        table.set_format_version(6);

        table
    }
}
