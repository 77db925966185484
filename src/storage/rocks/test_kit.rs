//! Fixtures for RocksDB store tests: opening, writing, corrupting files and mounting a small
//! volume.
#![allow(clippy::unwrap_used, reason = "only tests call this module")]

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use atoll_runtime::env::store::{Durability, Family, Store, StoreError, WriteSet};
use tempfile::TempDir;

use crate::rocks::open::database_dir;
use crate::{OpenReport, RocksConfig, RocksStore};

pub const CONFIG: RocksConfig = RocksConfig {
    block_cache_bytes: 8 * 1024 * 1024,
    memtable_bytes: 8 * 1024 * 1024,
    disk_reserve_bytes: 0,
    open_files: 256,
};

pub fn open(dir: &Path) -> (RocksStore, OpenReport) {
    RocksStore::open(dir, CONFIG).unwrap()
}

pub fn open_error(dir: &Path) -> StoreError {
    match RocksStore::open(dir, CONFIG) {
        Ok((_, report)) => panic!("opened: {report:?}"),
        Err(error) => error,
    }
}

pub fn single_put(key: &[u8], value: &[u8]) -> WriteSet {
    let mut set = WriteSet::new();
    set.put(Family::Rows, key, value);
    set
}

pub fn put(store: &RocksStore, key: &str, value: &[u8]) {
    store
        .write(&[single_put(key.as_bytes(), value)], Durability::Synced)
        .unwrap();
}

pub fn keys(store: &RocksStore) -> Vec<String> {
    let mut keys = Vec::new();
    let mut visit = |key: &[u8], _: &[u8]| {
        keys.push(String::from_utf8(key.to_vec()).unwrap());
        ControlFlow::Continue(())
    };
    store.scan(Family::Rows, b"", b"\xff", &mut visit).unwrap();
    keys
}

/// Copies the database files to a temporary directory, in the state that killing the process would
/// leave them.
///
/// Retries until no file changes during the copy, because a concurrent flush could leave a manifest
/// that refers to tables missing from the copy. The caller must not write in the meantime, so that
/// background work can finish.
pub fn crash_copy(dir: &Path) -> TempDir {
    let database = database_dir(dir);
    for _ in 0..100 {
        let before = file_lengths(&database);
        if let Some(copy) = try_copy(&database)
            && file_lengths(&database) == before
        {
            return copy;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    panic!("the files of {} keep changing", database.display());
}

/// Returns the length of every file. This is enough to detect changes, because RocksDB creates,
/// appends to and deletes files but never overwrites data.
fn file_lengths(database: &Path) -> BTreeMap<OsString, Option<u64>> {
    let files = fs::read_dir(database).unwrap().map(|entry| entry.unwrap());
    files
        .map(|file| (file.file_name(), file.metadata().ok().map(|found| found.len())))
        .collect()
}

/// Copies the database files. Returns `None` if a file is deleted during the copy.
fn try_copy(database: &Path) -> Option<TempDir> {
    let copy = tempfile::tempdir().unwrap();
    let target = database_dir(copy.path());
    fs::create_dir(&target).unwrap();
    for name in file_lengths(database).keys() {
        match fs::copy(database.join(name), target.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            copied => drop(copied.unwrap()),
        }
    }
    Some(copy)
}

pub fn newest(dir: &Path, extension: &str) -> PathBuf {
    let entries = fs::read_dir(database_dir(dir))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    entries
        .filter(|path| path.extension().is_some_and(|found| found == extension))
        .max()
        .unwrap()
}

pub fn flip(file: &Path, offset: usize) {
    let mut bytes = fs::read(file).unwrap();
    bytes[offset] ^= 0x40;
    fs::write(file, bytes).unwrap();
}

/// A small tmpfs volume. Only available if the process is allowed to mount file systems.
pub struct SmallVolume(TempDir);

impl SmallVolume {
    pub fn mount(mebibytes: u32) -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let size = format!("size={mebibytes}m");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &size, "tmpfs"])
            .arg(dir.path())
            .output();
        mounted
            .is_ok_and(|output| output.status.success())
            .then_some(Self(dir))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for SmallVolume {
    fn drop(&mut self) {
        let unmounted = Command::new("umount").arg("--lazy").arg(self.0.path()).status();
        assert!(unmounted.is_ok_and(|status| status.success()));
    }
}
