//! The port through which a node reads and writes its key files.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_net::certificates::{Overwrite, write_atomic};
use futures_util::future::BoxFuture;

use super::root_key::KeyError;

/// The file system that holds a node's root key file and its wrapped data key.
pub trait KeyFiles: Send + Sync + 'static {
    /// Returns the contents of a file, or `None` if it does not exist.
    fn read<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, Result<Option<String>, KeyError>>;

    /// Replaces a file atomically and durably. A failed write may still have replaced the file.
    fn write<'a>(&'a self, path: &'a Path, text: String) -> BoxFuture<'a, Result<(), KeyError>>;

    /// Returns whether the database in the data directory `data` is encrypted.
    fn is_encrypted(&self, data: &Path) -> bool;
}

/// The directories that contain a node's keys.
pub struct KeyDirectories {
    pub files: Arc<dyn KeyFiles>,
    pub data: PathBuf,
    /// The base of relative paths in the `[encryption]` table.
    pub certificates: PathBuf,
}

impl KeyDirectories {
    /// Returns directories in the machine's file system.
    pub(crate) fn local(data: &Path, certificates: &Path) -> Self {
        Self {
            files: Arc::new(LocalFiles),
            data: data.to_owned(),
            certificates: certificates.to_owned(),
        }
    }
}

/// The machine's file system.
pub(super) struct LocalFiles;

impl KeyFiles for LocalFiles {
    fn read<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, Result<Option<String>, KeyError>> {
        Box::pin(read_optional(path))
    }

    fn write<'a>(&'a self, path: &'a Path, text: String) -> BoxFuture<'a, Result<(), KeyError>> {
        Box::pin(write_durably(path, text))
    }

    fn is_encrypted(&self, data: &Path) -> bool {
        atoll_storage::is_encrypted(data)
    }
}

async fn read_optional(path: &Path) -> Result<Option<String>, KeyError> {
    match tokio::fs::read_to_string(path).await {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(KeyError::Read(path.to_owned(), error)),
    }
}

/// Writes a private file atomically and durably. An existing file keeps its owner and permissions,
/// and a symbolic link is followed.
async fn write_durably(path: &Path, text: String) -> Result<(), KeyError> {
    let target = path.to_owned();
    let writing = tokio::task::spawn_blocking(move || {
        let target = target.canonicalize().or_else(|_| std::path::absolute(&target))?;
        let old = std::fs::metadata(&target);
        let directory = target.parent().unwrap_or(&target);
        std::fs::create_dir_all(directory)?;
        write_atomic(&target, &text, 0o600, Overwrite::Replace)?;
        if let Ok(old) = old {
            std::os::unix::fs::chown(&target, Some(old.uid()), None)?;
            // Only members of a group can assign it, and the owner keeps access either way.
            if std::os::unix::fs::chown(&target, None, Some(old.gid())).is_ok() {
                std::fs::set_permissions(&target, old.permissions())?;
            }
        }
        std::fs::File::open(directory)?.sync_all()
    });
    let written = writing.await.map_err(io::Error::other).flatten();
    written.map_err(|error| KeyError::Write(path.to_owned(), error))
}
