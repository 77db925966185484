//! Targets for files that are parsed before any integrity check: write-ahead logs, markers and
//! certificates.

use std::cell::OnceCell;
use std::fs;
use std::path::Path;

use atoll::fuzzing;
use atoll::transport::certificates::{cluster_of_authority, identity_of};
use tempfile::TempDir;

use super::Verdict;

thread_local! {
    /// Per-thread scratch directory. Each input replaces the previous file.
    static FOLDER: OnceCell<TempDir> = const { OnceCell::new() };
}

fn with_file<T>(name: &str, input: &[u8], read: impl FnOnce(&Path) -> T) -> T {
    FOLDER.with(|folder| {
        let folder = folder
            .get_or_init(|| tempfile::tempdir().expect("failed to create a temporary directory"))
            .path();
        // Truncating instead of removing makes some file systems wait for the disk on every input.
        let _ = fs::remove_file(folder.join(name));
        fs::write(folder.join(name), input).expect("failed to write the input file");
        read(folder)
    })
}

/// Checks that reading a write-ahead log terminates and only reports offsets within the file.
pub(super) fn write_ahead_log(input: &[u8]) -> Verdict {
    let reading = with_file("000007.log", input, fuzzing::read_logs).expect("the directory is readable");
    let size = input.len() as u64;
    if let Some(tail) = &reading.truncated {
        assert!(tail.bytes <= size, "{tail:?}");
    }
    for (_, offset) in reading.damaged_tail.iter().chain(&reading.first_damage) {
        assert!(*offset < size);
    }
    let is_whole =
        reading.truncated.is_none() && reading.damaged_tail.is_none() && reading.first_damage.is_none();
    Verdict::of(is_whole)
}

/// Checks that a torn-tail marker is recognized even if the marker itself is incomplete.
pub(super) fn torn_tail_mark(input: &[u8]) -> Verdict {
    let mark = with_file("torn-tail", input, fuzzing::torn_tail_mark);
    assert_eq!(mark.is_some(), std::str::from_utf8(input).is_ok());
    Verdict::of(mark.is_some_and(|mark| mark.bytes > 0))
}

/// Parses a DER certificate, which is accepted if it has valid node or CA names.
pub(super) fn certificate(input: &[u8]) -> Verdict {
    let of_node = identity_of(input).is_ok();
    let of_authority = cluster_of_authority("ca.pem", input).is_ok();
    Verdict::of(of_node || of_authority)
}
