//! Tests for the RocksDB store: the conformance suite, crashes and corrupt files.

use std::fs;
use std::ops::ControlFlow;

use atoll_core::model::objects::object::ChunkId;
use tempfile::TempDir;

use super::*;
use crate::TruncatedTail;
use crate::conformance::{self, StoreHarness};
use crate::rocks::open::database_dir;
use crate::rocks::test_kit::{CONFIG, crash_copy, flip, keys, newest, open, open_error, put, single_put};

struct RocksHarness {
    dir: TempDir,
    store: Option<RocksStore>,
}

impl StoreHarness for RocksHarness {
    fn store(&self) -> &dyn Store {
        self.store.as_ref().unwrap()
    }

    fn reopen(&mut self) {
        self.dir = crash_copy(self.dir.path());
        self.store = Some(open(self.dir.path()).0);
    }
}

#[test]
fn rocks_store_passes_conformance_suite() {
    conformance::check(&|| {
        let dir = tempfile::tempdir().unwrap();
        let store = Some(open(dir.path()).0);
        Box::new(RocksHarness { dir, store })
    });
}

#[test]
fn open_creates_missing_column_families() {
    for newer in [
        Family::Idempotency,
        Family::Raft,
        Family::Staging,
        Family::Chunks,
        Family::References,
        Family::Search,
        Family::Packs,
    ] {
        check_open_without_family(newer);
    }
}

fn check_open_without_family(newer: Family) {
    let dir = tempfile::tempdir().unwrap();
    let database = database_dir(dir.path());
    fs::create_dir(&database).unwrap();
    let mut options = rocksdb::Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    let older = Family::ALL
        .iter()
        .filter(|family| **family != newer)
        .map(|family| family.name());
    let engine = rocksdb::DB::open_cf(&options, &database, older).unwrap();
    let rows = engine.cf_handle(Family::Rows.name()).unwrap();
    engine.put_cf(rows, "k", "v").unwrap();
    drop(engine);
    let (store, report) = open(dir.path());
    assert!(!report.created);
    assert_eq!(keys(&store), ["k"]);
    let mut set = WriteSet::new();
    set.put(newer, b"key", b"value");
    store.write(&[set], Durability::Synced).unwrap();
    drop(store);
    let (store, _) = open(dir.path());
    let found = store.get(newer, b"key").unwrap();
    assert_eq!(found.as_deref(), Some(&b"value"[..]));
}

#[test]
fn new_dir_is_created_and_reopened() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("a/b");
    let (store, report) = open(&dir);
    assert!(report.created && report.truncated_tail.is_none(), "{report:?}");
    put(&store, "k", b"v");
    drop(store);
    let (store, report) = open(&dir);
    assert!(!report.created && report.truncated_tail.is_none(), "{report:?}");
    assert_eq!(keys(&store), ["k"]);
}

#[test]
fn synced_writes_in_tables_and_logs_survive_kill() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    for round in 0..6 {
        put(&store, &format!("k{round}"), &vec![round; 1024 * 1024 * 2]);
    }
    let db = store.engine().unwrap();
    db.flush_cf(handle(&db, Family::Rows)).unwrap();
    put(&store, "last", b"v");
    let copy = crash_copy(dir.path());
    let (copied, report) = open(copy.path());
    assert_eq!(report.truncated_tail, None);
    assert_eq!(keys(&copied), ["k0", "k1", "k2", "k3", "k4", "k5", "last"]);
    assert_eq!(
        copied.get(Family::Rows, b"k3").unwrap().unwrap(),
        vec![3; 1024 * 1024 * 2]
    );
}

#[test]
fn deferred_writes_survive_a_clean_close() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    store
        .write(&[single_put(b"k", b"v")], Durability::Deferred)
        .unwrap();
    drop(store);
    assert_eq!(keys(&open(dir.path()).0), ["k"]);
}

fn resize(file: &Path, bytes: u64) {
    let file = fs::File::options().write(true).open(file).unwrap();
    file.set_len(bytes).unwrap();
}

#[test]
fn torn_last_write_is_discarded_and_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    put(&store, "a", b"1");
    put(&store, "b", b"2");
    let before = fs::metadata(newest(dir.path(), "log")).unwrap().len();
    // The record spans several log blocks, so truncation can hit headers, payloads and fragment
    // boundaries.
    put(&store, "torn", &vec![7; 100_000]);
    let after = fs::metadata(newest(dir.path(), "log")).unwrap().len();
    let in_header = [before + 1, before + 6, before + 7];
    let in_blocks = [before + 50, 32 * 1024, 32 * 1024 + 3, 65_536 + 9000, after - 1];
    for truncated_len in in_header.into_iter().chain(in_blocks) {
        let copy = crash_copy(dir.path());
        let file = newest(copy.path(), "log");
        resize(&file, truncated_len);
        let (copied, report) = open(copy.path());
        let bytes = truncated_len - before;
        assert_eq!(report.truncated_tail, Some(TruncatedTail { file, bytes }));
        assert_eq!(keys(&copied), ["a", "b"]);
        put(&copied, "c", b"3");
        drop(copied);
        let (copied, again) = open(copy.path());
        assert_eq!(
            again.truncated_tail, report.truncated_tail,
            "a torn tail is reported until its marker is cleared"
        );
        copied.clear_torn_tail().unwrap();
        drop(copied);
        let (copied, report) = open(copy.path());
        assert_eq!((report.truncated_tail, keys(&copied).len()), (None, 3));
    }
}

#[test]
fn preallocated_zeros_in_wal_are_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    put(&store, "a", b"1");
    let copy = crash_copy(dir.path());
    resize(&newest(copy.path(), "log"), 200_000);
    let (copied, report) = open(copy.path());
    assert_eq!((report.truncated_tail, keys(&copied).len()), (None, 1));
}

#[test]
fn corrupt_wal_record_fails_open_with_file_name() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    let mut ends = Vec::new();
    for key in ["a", "b", "c"] {
        put(&store, key, b"a value of some length");
        ends.push(fs::metadata(newest(dir.path(), "log")).unwrap().len());
    }
    for offset in ends[0]..ends[1] {
        let copy = crash_copy(dir.path());
        let log = newest(copy.path(), "log");
        flip(&log, usize::try_from(offset).unwrap());
        let error = open_error(copy.path());
        let mentions_file = error.to_string().contains(log.to_str().unwrap());
        assert!(
            matches!(error, StoreError::Corrupted { .. }) && mentions_file,
            "{error}"
        );
    }
}

#[test]
fn corrupt_table_fails_read_with_file_name() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    put(&store, "k", &vec![7; 20_000]);
    let db = store.engine().unwrap();
    db.flush_cf(handle(&db, Family::Rows)).unwrap();
    drop((db, store));
    let table = newest(dir.path(), "sst");
    flip(&table, 30);
    let (store, _) = open(dir.path());
    let name = table.file_name().unwrap().to_str().unwrap();
    for error in [
        store.get(Family::Rows, b"k").unwrap_err(),
        store
            .scan(Family::Rows, b"", b"\xff", &mut |_, _| ControlFlow::Continue(()))
            .unwrap_err(),
    ] {
        assert!(matches!(error, StoreError::Corrupted { .. }), "{error}");
        assert!(error.to_string().contains(name), "{error}");
    }
}

#[test]
fn missing_or_corrupt_file_fails_open_with_file_name() {
    let current = |dir: &Path| database_dir(dir).join("CURRENT");
    let table = |dir: &Path| newest(dir, "sst");
    let manifest = |dir: &Path| {
        let name = fs::read_to_string(database_dir(dir).join("CURRENT")).unwrap();
        database_dir(dir).join(name.trim())
    };
    let remove = |file: &Path| fs::remove_file(file).unwrap();
    let empty = |file: &Path| fs::write(file, b"").unwrap();
    let shorten = |file: &Path| fs::write(file, b"too short").unwrap();
    let flip_byte = |file: &Path| flip(file, fs::read(file).unwrap().len() / 2);
    type SelectFile = fn(&Path) -> PathBuf;
    type CorruptFile = fn(&Path);
    let cases: [(SelectFile, CorruptFile); 5] = [
        (current, remove),
        (current, empty),
        (table, remove),
        (table, shorten),
        (manifest, flip_byte),
    ];
    for (select_file, corrupt) in cases {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open(dir.path());
        put(&store, "k", b"v");
        let db = store.engine().unwrap();
        db.flush_cf(handle(&db, Family::Rows)).unwrap();
        drop((db, store));
        let file = select_file(dir.path());
        corrupt(&file);
        let error = open_error(dir.path());
        let name = file.file_name().unwrap().to_str().unwrap();
        let mentions_file = error.to_string().contains(name);
        assert!(
            matches!(error, StoreError::Corrupted { .. }) && mentions_file,
            "{name}: {error}"
        );
    }
}

#[test]
fn open_tolerates_unknown_column_families() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path()));
    let codec = crate::rocks::codec::Codec {
        dir: dir.path().into(),
        cipher: None,
    };
    let resources = Resources::new(CONFIG, codec);
    let database = database_dir(dir.path());
    let mut families = resources.families(&[]);
    families.push(rocksdb::ColumnFamilyDescriptor::new(
        "of a newer version",
        rocksdb::Options::default(),
    ));
    drop(DB::open_cf_descriptors(&resources.database(), &database, families).unwrap());
    put(&open(dir.path()).0, "k", b"v");
}

#[test]
fn range_tombstone_limit_triggers_flush() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    for number in 0..limits::STORE_RANGE_TOMBSTONES_MAX + 1 {
        let mut set = WriteSet::new();
        set.trim(Family::Log, &number.to_be_bytes());
        store.write(&[set], Durability::Deferred).unwrap();
    }
    let db = store.engine().unwrap();
    let memtable_entries =
        db.property_int_value_cf(handle(&db, Family::Log), "rocksdb.num-entries-active-mem-table");
    assert_eq!(memtable_entries, Ok(Some(1)));
}

#[test]
fn engine_stats_report_memory_and_disk_usage() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    put(&store, "k", &vec![7; 1024 * 1024]);
    let stats = store.engine_stats().unwrap();
    assert!(
        stats.memtable_bytes > 1024 * 1024 && stats.free_bytes > 0,
        "{stats:?}"
    );
    assert!(
        !stats.is_write_stopped && stats.background_errors == 0 && stats.table_files_bytes == 0,
        "{stats:?}"
    );
}

#[test]
fn open_files_follow_the_descriptors_and_the_cache() {
    for (open_files, expected) in [(2000, 2000), (100_000, 4096)] {
        let dir = tempfile::tempdir().unwrap();
        let config = RocksConfig {
            open_files,
            disk_reserve_bytes: 0,
            ..RocksConfig::default()
        };
        drop(RocksStore::open(dir.path(), config).unwrap());
        let log = fs::read_to_string(database_dir(dir.path()).join("LOG")).unwrap();
        assert!(log.contains(&format!("max_open_files: {expected}\n")));
    }
}

#[test]
fn prefix_filters_hide_no_references() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    let db = store.engine().unwrap();
    let key = |chunk: u8, suffix: &[u8]| [&[chunk; ChunkId::BYTES][..], suffix].concat();
    // Each chunk is in some of two files and the memtable, according to the bits of its number.
    for bit in [1_u8, 2, 4] {
        db.flush_cf(handle(&db, Family::References)).unwrap();
        let mut set = WriteSet::new();
        for chunk in (0..16_u8).filter(|chunk| chunk & bit != 0) {
            set.put(Family::References, &key(chunk, &[bit]), &[]);
        }
        store.write(&[set], Durability::Deferred).unwrap();
    }
    let view = store.view().unwrap();
    for (first, last) in (0..16_u8).flat_map(|chunk| [(chunk, chunk), (chunk, 15)]) {
        let from = key(first, &[]);
        let to = key(last, &[u8::MAX]);
        let is_filtered = store.resources.can_filter_scan(Family::References, &from, &to);
        assert_eq!(is_filtered, first == last);
        let mut found = 0;
        let mut count = |_: &[u8], _: &[u8]| {
            found += 1;
            ControlFlow::Continue(())
        };
        store.scan(Family::References, &from, &to, &mut count).unwrap();
        let page = view
            .page(Family::References, &from, &to, limits::PAGE_BYTES)
            .unwrap();
        let expected: u32 = (first..=last).map(|chunk| (chunk % 8).count_ones()).sum();
        assert_eq!([found, page.entries.len()], [expected as usize; 2]);
    }
}
