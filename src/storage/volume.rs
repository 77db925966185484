//! Measures the usable space of a volume, which a shortage of inodes can also limit.

use std::io::{self, ErrorKind};
use std::path::Path;

use atoll_runtime::env::store::DiskSpace;

/// Number of free inodes that correspond to the disk reserve. A flush creates one file per column
/// family, which still fits into the last eighth.
const RESERVED_INODES: u64 = 256;
/// Number of free inodes below which they limit the usable space. Covers more than two reserves,
/// because shards stop arriving at twice the reserve.
const SCARCE_INODES: u64 = 3 * RESERVED_INODES;

/// Returns the size and the usable space of the volume that contains `directory`.
///
/// If the volume has nearly run out of inodes, each inode counts as a fraction of `reserve_bytes`.
/// The reserve then protects the last inodes as it protects the last bytes (decision 0100).
pub(crate) fn measure(directory: &Path, reserve_bytes: u64) -> io::Result<DiskSpace> {
    let volume = rustix::fs::statvfs(directory)?;
    let free_bytes = volume.f_bavail.saturating_mul(volume.f_frsize);
    let free_inodes = free_inodes(directory, volume.f_files, volume.f_favail);
    Ok(DiskSpace {
        total_bytes: volume.f_blocks.saturating_mul(volume.f_frsize),
        available_bytes: usable_bytes(free_bytes, free_inodes, reserve_bytes),
    })
}

/// Returns the number of free inodes, or `None` if the file system does not limit them.
///
/// Such a file system reports either no inodes at all, like Btrfs, or that all inodes are in use,
/// like some versions of CephFS.
fn free_inodes(directory: &Path, reported_total: u64, reported_free: u64) -> Option<u64> {
    let is_limited = reported_total > 0 && (reported_free > 0 || rejects_new_files(directory));
    is_limited.then_some(reported_free)
}

fn rejects_new_files(directory: &Path) -> bool {
    tempfile::tempfile_in(directory)
        .is_err_and(|error| matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded))
}

fn usable_bytes(free_bytes: u64, free_inodes: Option<u64>, reserve_bytes: u64) -> u64 {
    match free_inodes {
        Some(inodes) if inodes < SCARCE_INODES => {
            let bytes_per_inode = reserve_bytes / RESERVED_INODES;
            free_bytes.min(inodes.saturating_mul(bytes_per_inode))
        }
        _ => free_bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_scarce_inodes_limit_the_space() {
        let reserve_bytes = 2560;
        for (free_bytes, free_inodes, expected) in [
            (50_000, None, 50_000),
            (50_000, Some(SCARCE_INODES), 50_000),
            (50_000, Some(RESERVED_INODES), reserve_bytes),
            (50_000, Some(RESERVED_INODES / 2), reserve_bytes / 2),
            (50_000, Some(0), 0),
            (100, Some(RESERVED_INODES), 100),
        ] {
            let usable = usable_bytes(free_bytes, free_inodes, reserve_bytes);
            assert_eq!(usable, expected, "{free_bytes} bytes, {free_inodes:?} inodes");
        }
    }

    /// Trusting these counts would reject every write, as in minio/minio#2425.
    #[test]
    fn meaningless_inode_counts_are_ignored() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(free_inodes(directory.path(), 0, 0), None);
        assert_eq!(free_inodes(directory.path(), 5000, 0), None);
        assert_eq!(free_inodes(directory.path(), 5000, 7), Some(7));
    }
}
