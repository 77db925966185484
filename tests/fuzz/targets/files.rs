//! Targets for files that are parsed before any integrity check: write-ahead logs, markers and
//! certificates.

use std::cell::OnceCell;
use std::fs;
use std::path::Path;

use atoll_net::certificates::{ca_cluster, identity_of};
use tempfile::TempDir;

use super::Verdict;
use crate::entry_points;

thread_local! {
    /// Per-thread scratch directory. Each input replaces the previous file.
    static TEMP_DIR: OnceCell<TempDir> = const { OnceCell::new() };
}

fn with_file<T>(name: &str, input: &[u8], read: impl FnOnce(&Path) -> T) -> T {
    TEMP_DIR.with(|dir| {
        let dir = dir
            .get_or_init(|| tempfile::tempdir().expect("failed to create a temporary directory"))
            .path();
        // Truncating instead of removing makes some file systems wait for the disk on every input.
        let _ = fs::remove_file(dir.join(name));
        fs::write(dir.join(name), input).expect("failed to write the input file");
        read(dir)
    })
}

/// Checks that reading a write-ahead log terminates and only reports offsets within the file.
pub(super) fn write_ahead_log(input: &[u8]) -> Verdict {
    let scan = with_file("000007.log", input, entry_points::read_logs).expect("the directory is readable");
    let size = input.len() as u64;
    if let Some(tail) = &scan.truncated {
        assert!(tail.bytes <= size, "{tail:?}");
    }
    for (_, offset) in scan.corrupt_tail.iter().chain(&scan.first_corruption) {
        assert!(*offset < size);
    }
    let is_intact =
        scan.truncated.is_none() && scan.corrupt_tail.is_none() && scan.first_corruption.is_none();
    Verdict::accepted_if(is_intact)
}

/// Checks that a torn-tail marker is recognized even if the marker itself is incomplete.
pub(super) fn torn_tail_mark(input: &[u8]) -> Verdict {
    let mark = with_file("torn-tail", input, entry_points::torn_tail_mark);
    assert_eq!(mark.is_some(), std::str::from_utf8(input).is_ok());
    Verdict::accepted_if(mark.is_some_and(|mark| mark.bytes > 0))
}

/// Parses a DER certificate, which is accepted if it has valid node or CA names.
pub(super) fn certificate(input: &[u8]) -> Verdict {
    let is_node = identity_of(input).is_ok();
    let is_ca = ca_cluster("ca.pem", input).is_ok();
    Verdict::accepted_if(is_node || is_ca)
}
