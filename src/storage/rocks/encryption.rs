//! Marks a database as encrypted, and encrypts an existing database (decision 0087).
//!
//! Encryption changes the stored keys and their comparator, so the database is copied instead of
//! being rewritten in place. The copy also guarantees that no old file remains.
//!
//! | step | state after a crash | next start |
//! |---|---|---|
//! | Copy `db` to `db.encrypting/db` | `db` is intact | Starts over |
//! | Rename `db` to `db.plaintext` | The copy is complete | Continues |
//! | Rename the copy to `db` | The plaintext remains | Deletes the plaintext |

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_crypto::Cipher;
use atoll_runtime::env::store::{Durability, Family, Store as _, StoreError, WriteSet};

use super::open::database_dir;
use super::options::RocksConfig;
use crate::identity;
use crate::rocks::RocksStore;

/// File in the database directory that holds the fingerprint of the data key.
const MARKER: &str = "ENCRYPTED";
/// Sorts after every key. A chunk reference can start with 48 arbitrary bytes.
const KEYS_END: [u8; 64] = [u8::MAX; 64];
/// The limit of Linux, which also ends a cycle of links.
const SYMLINKS_MAX: usize = 40;
const BATCH_BYTES: usize = 4 * 1024 * 1024;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

fn failed(dir: &Path, action: &str, error: &dyn Display) -> StoreError {
    StoreError::Engine {
        path: dir.to_owned(),
        detail: format!("cannot {action}: {error}"),
    }
}

/// Returns whether the database in the data directory `dir` is encrypted.
#[must_use]
pub fn is_encrypted(dir: &Path) -> bool {
    database_dir(dir).join(MARKER).exists()
}

/// Makes the database in `dir` match `cipher`, so that it can be opened or created.
///
/// # Errors
/// Returns [`StoreError::WrongKey`] if the database is encrypted and `cipher` is missing or has
/// another key.
pub(crate) fn prepare(
    dir: &Path,
    config: RocksConfig,
    cipher: Option<&Arc<Cipher>>,
) -> Result<(), StoreError> {
    let paths = Paths::new(dir);
    let finish = || {
        paths
            .finish()
            .map_err(|error| failed(dir, "replace the unencrypted database", &error))
    };
    finish()?;
    let exists = paths.database.join("CURRENT").exists();
    let fingerprint = match fs::read_to_string(paths.database.join(MARKER)) {
        Ok(fingerprint) => Some(fingerprint),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => return Err(failed(dir, "read db/ENCRYPTED", &error)),
    };
    let detail = match (cipher, fingerprint) {
        (None, None) => return Ok(()),
        (Some(cipher), Some(fingerprint)) if fingerprint == cipher.fingerprint() => return Ok(()),
        // A crash during the creation of the database can leave an incomplete marker.
        (Some(cipher), _) if !exists => {
            return mark(&paths.database, cipher).map_err(|error| failed(dir, "write db/ENCRYPTED", &error));
        }
        (Some(cipher), None) => {
            let (source, _) = RocksStore::open_prepared(dir, config, None)?;
            // The version that wrote an unsupported format must still be able to open it.
            identity::read(&source, dir).map_err(|error| failed(dir, "encrypt the database", &error))?;
            let copied = copy(&source, &paths.staging, config, cipher);
            drop(source);
            let rename_source = || {
                fs::rename(&paths.database, &paths.plaintext)
                    .map_err(|error| failed(dir, "rename db", &error))
            };
            if let Err(error) = copied.and_then(|()| rename_source()) {
                // Free the space, so that the node can run without encryption again.
                let _ = fs::remove_dir_all(&paths.staging);
                return Err(match error {
                    StoreError::DiskFull { .. } => {
                        failed(dir, "encrypt the database", &"the disk is too full for a copy")
                    }
                    error => error,
                });
            }
            return finish();
        }
        (Some(_), Some(_)) => "its data key differs from the key in the file data-key: restore that file",
        (None, Some(_)) => {
            "no root key is configured: specify the regions.toml that has the [encryption] table"
        }
    };
    let path = dir.to_owned();
    Err(StoreError::WrongKey { path, detail })
}

fn mark(database: &Path, cipher: &Cipher) -> io::Result<()> {
    fs::create_dir_all(database)?;
    let mut file = File::create(database.join(MARKER))?;
    file.write_all(cipher.fingerprint().as_bytes())?;
    file.sync_all()?;
    let database = std::path::absolute(database)?;
    let mut directories = database.ancestors().take(3);
    directories.try_for_each(|directory| File::open(directory)?.sync_all())
}

/// Renames a directory durably.
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    File::open(to.join(".."))?.sync_all()
}

fn remove_if_present(directory: &Path) -> io::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Copies all entries of `source` to a new encrypted database in the data directory `staging`.
fn copy(
    source: &RocksStore,
    staging: &Path,
    config: RocksConfig,
    cipher: &Arc<Cipher>,
) -> Result<(), StoreError> {
    remove_if_present(staging).map_err(|error| failed(staging, "delete an incomplete copy", &error))?;
    let (target, _) = RocksStore::open_with(staging, config, Some(Arc::clone(cipher)))?;
    tracing::info!(copy = %staging.display(), "encrypting the database; the node starts afterward");
    let view = source.view()?;
    let mut entries = 0;
    let mut reported_at = Instant::now();
    for family in Family::ALL {
        let mut from = Vec::new();
        loop {
            let page = view.page(family, &from, &KEYS_END, BATCH_BYTES)?;
            let mut set = WriteSet::new();
            page.entries
                .iter()
                .for_each(|(key, value)| set.put(family, key, value));
            target.write(&[set], Durability::Synced)?;
            entries += page.entries.len();
            if reported_at.elapsed() >= PROGRESS_INTERVAL {
                tracing::info!(entries, family = family.name(), "encrypting the database");
                reported_at = Instant::now();
            }
            match page.entries.last() {
                Some((last, _)) if !page.is_last => from = [last, &[0][..]].concat(),
                _ => break,
            }
        }
    }
    tracing::info!(entries, "encrypted the database");
    Ok(())
}

/// The directories that take part in the encryption of a database.
struct Paths {
    database: PathBuf,
    staging: PathBuf,
    plaintext: PathBuf,
}

impl Paths {
    fn new(dir: &Path) -> Self {
        // If `db` is a symbolic link to another volume, the copy stays on that volume.
        // The link dangles between the two renames, so `canonicalize` would fail.
        let mut database = database_dir(dir);
        for _ in 0..SYMLINKS_MAX {
            let Ok(target) = fs::read_link(&database) else {
                break;
            };
            database.pop();
            database.push(target);
        }
        Self {
            staging: database.with_added_extension("encrypting"),
            plaintext: database.with_added_extension("plaintext"),
            database,
        }
    }

    /// Installs a complete copy and deletes the plaintext. Does nothing if there is no such copy.
    fn finish(&self) -> io::Result<()> {
        if !self.plaintext.try_exists()? {
            return Ok(());
        }
        // Something else may have created an empty directory, which the rename replaces.
        if !self.database.join("CURRENT").try_exists()? {
            rename(&database_dir(&self.staging), &self.database)?;
        }
        // Otherwise `plaintext` is not from this module, or is the only copy of the data.
        if self.staging.try_exists()? && self.database.join(MARKER).try_exists()? {
            fs::remove_dir_all(&self.plaintext)?;
            fs::remove_dir_all(&self.staging)?;
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "encryption_test.rs"]
mod tests;
