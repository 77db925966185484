//! Keeps a data directory accessible to its owner only.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use rustix::fs::Mode;
use rustix::process::{geteuid, umask};

/// Permission bits for the group and for other users.
const SHARED: u32 = 0o077;
const STICKY: u32 = 0o1000;
/// The files and subdirectories that Atoll creates in a data directory. The directory may also
/// contain unrelated entries, for example if it is a mount point.
const ENTRIES: [&str; 10] = [
    "db",
    "placements",
    "backup-scratch",
    "chunks",
    "shards",
    "shards-encrypted",
    "disks.json",
    "audit",
    "torn-tail",
    "data-key",
];

/// Sets the process umask so that new files and directories are accessible only to their owner. The
/// umask is used because RocksDB has no option for file modes.
pub fn create_private_files() {
    umask(Mode::from_raw_mode(SHARED as _));
}

/// Removes group and world access from an existing data directory, such as a restored backup.
///
/// A failure is only logged, because a volume may belong to another user or may not support modes.
pub fn restrict(directory: &Path) {
    let Ok(metadata) = fs::metadata(directory) else {
        return;
    };
    // A sticky directory such as /tmp is meant to be shared.
    let root = (metadata.mode() & STICKY == 0).then(|| restrict_one(directory, &metadata));
    let entries = ENTRIES.map(|name| {
        let path = directory.join(name);
        // These entries may be symbolic links to other volumes.
        fs::metadata(&path).map_or(Ok(()), |metadata| restrict_tree(&path, &metadata))
    });
    if let Some(error) = root.into_iter().chain(entries).find_map(Result::err) {
        let directory = directory.display();
        tracing::warn!(%directory, %error, "cannot restrict the data directory to its owner; check its permissions");
    }
}

/// Skips the contents of a private directory, which other users cannot reach. Every start would
/// otherwise inspect millions of shard files.
fn restrict_tree(path: &Path, metadata: &Metadata) -> io::Result<()> {
    restrict_one(path, metadata)?;
    if metadata.is_dir() && metadata.mode() & SHARED != 0 {
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            restrict_tree(&entry.path(), &entry.metadata()?)?;
        }
    }
    Ok(())
}

fn restrict_one(path: &Path, metadata: &Metadata) -> io::Result<()> {
    if metadata.mode() & SHARED == 0 || metadata.is_symlink() {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(metadata.mode() & !SHARED))
}

/// Checks that the current user owns the database in `directory`. Opening the database as a
/// different user would create private files that the node cannot read later.
///
/// # Errors
/// [`io::ErrorKind::PermissionDenied`] if another user owns the database.
pub fn check_owner(directory: &Path) -> io::Result<()> {
    let owner = fs::metadata(directory.join("db")).map(|metadata| metadata.uid());
    let advice = match owner {
        Ok(owner) if owner != geteuid().as_raw() => format!("run this command with `sudo -u '#{owner}'`"),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            "run this command as that user".to_owned()
        }
        _ => return Ok(()),
    };
    let message = format!("{} belongs to another user: {advice}", directory.display());
    Err(io::Error::new(io::ErrorKind::PermissionDenied, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shared_directories_are_traversed() {
        for (directory_mode, expected) in [(0o755, 0o600), (0o700, 0o644)] {
            let data = tempfile::tempdir().unwrap();
            let shards = data.path().join("shards");
            let file = shards.join("file");
            fs::create_dir(&shards).unwrap();
            fs::write(&file, "").unwrap();
            fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
            fs::set_permissions(&shards, Permissions::from_mode(directory_mode)).unwrap();
            restrict(data.path());
            let modes = [shards, file].map(|path| path.metadata().unwrap().mode() & 0o777);
            assert_eq!(modes, [0o700, expected]);
        }
    }
}
