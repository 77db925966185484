//! Access to the files of a backup, in a directory or in an S3 bucket.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_core::config::{BackupLocation, BackupTarget};
use atoll_core::format::codec;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::local::LocalFileSystem;
use object_store::prefix::PrefixStore;
use object_store::{GetOptions, ObjectStore, ObjectStoreExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::backup::envelope::{BlobCipher, BlobOpenError};
use crate::backup::error::{BackupError, find_source};
use crate::backup::io::BackupIo;

const KEY_BYTES_MIN: usize = 32;

/// An open backup target. Paths are relative to its root. Cloning is cheap.
#[derive(Clone)]
pub struct Target {
    pub(super) store: Arc<dyn ObjectStore>,
    pub(super) location: Arc<BackupLocation>,
    pub(super) envelope: BlobCipher,
    pub(super) io: Arc<dyn BackupIo>,
}

impl Target {
    /// Reads the key and the credentials. Does not contact an S3 service yet.
    pub async fn open(io: &Arc<dyn BackupIo>, config: &BackupTarget) -> Result<Self, BackupError> {
        let location = &config.location;
        let mut envelope = BlobCipher::default();
        if let Some(path) = &config.key_file {
            let secret = io.read_secret(path).await?;
            if secret.len() < KEY_BYTES_MIN {
                return Err(BackupError::Rejected(format!(
                    "the key in {} is shorter than {KEY_BYTES_MIN} bytes: create one with `openssl rand -hex 32`",
                    path.display()
                )));
            }
            envelope = BlobCipher::encrypting(&secret);
        }
        let failed = |error| BackupError::access("open", location, &error);
        let store: Arc<dyn ObjectStore> = match location {
            BackupLocation::Directory(path) if !tokio::fs::try_exists(path).await.unwrap_or(true) => {
                return Err(BackupError::NoBackup(location.to_string()));
            }
            BackupLocation::Directory(path) => Arc::new(
                LocalFileSystem::new_with_prefix(path)
                    .map_err(failed)?
                    .with_fsync(true),
            ),
            BackupLocation::S3 { bucket, prefix } => {
                let bucket = io.open_bucket(config, bucket).await?;
                Arc::new(PrefixStore::new(bucket, prefix.as_str()))
            }
        };
        Ok(Self {
            store,
            location: Arc::new(location.clone()),
            envelope,
            io: Arc::clone(io),
        })
    }

    /// Returns the path of a file on this machine, or `None` if the target is remote.
    pub(super) fn local_path(&self, path: &str) -> Option<PathBuf> {
        match &*self.location {
            BackupLocation::Directory(root) => Some(root.join(path)),
            BackupLocation::S3 { .. } => None,
        }
    }

    pub(super) fn describe(&self, path: &str) -> String {
        format!("{}/{path}", self.location.to_string().trim_end_matches('/'))
    }

    pub(super) fn corrupt(&self, path: &str, reason: impl std::fmt::Display) -> BackupError {
        BackupError::Corrupt {
            file: self.describe(path),
            reason: reason.to_string(),
        }
    }

    /// Reads a file, or a range of it.
    pub(super) async fn get(&self, path: &str, range: Option<Range<u64>>) -> Result<Bytes, BackupError> {
        let end = range.as_ref().map(|range| range.end);
        let options = GetOptions {
            range: range.map(Into::into),
            ..GetOptions::default()
        };
        let reading = async { self.store.get_opts(&path.into(), options).await?.bytes().await };
        match reading.await {
            Ok(bytes) => Ok(bytes),
            Err(object_store::Error::NotFound { .. }) => Err(BackupError::Missing(self.describe(path))),
            Err(error) if is_unreadable_sector(&error) => Err(self.corrupt(path, error)),
            Err(error) => {
                if let Some(end) = end
                    && self
                        .store
                        .head(&path.into())
                        .await
                        .is_ok_and(|file| file.size < end)
                {
                    return Err(self.corrupt(path, "it is truncated"));
                }
                Err(BackupError::access("read", self.describe(path), &error))
            }
        }
    }

    /// Creates or replaces a file atomically and durably.
    pub async fn put(&self, path: &str, bytes: Bytes) -> Result<(), BackupError> {
        let written = self.store.put(&path.into(), bytes.into()).await;
        written
            .map(drop)
            .map_err(|error| BackupError::access("write", self.describe(path), &error))
    }

    /// Returns the names of the subdirectories of a directory.
    pub(super) async fn list(&self, path: &str) -> Result<Vec<String>, BackupError> {
        let listing = self.store.list_with_delimiter(Some(&path.into())).await;
        let listing = listing.map_err(|error| BackupError::access("list", self.describe(path), &error))?;
        Ok(listing
            .common_prefixes
            .iter()
            .filter_map(|prefix| Some(prefix.filename()?.to_owned()))
            .collect())
    }

    /// Removes a directory with all its files, including those of interrupted writes.
    pub(super) async fn remove(&self, path: &str) -> Result<(), BackupError> {
        if let Some(directory) = self.local_path(path) {
            return remove_directory(&directory).await;
        }
        let files = self.store.list(Some(&path.into())).map_ok(|file| file.location);
        let deleted = self
            .store
            .delete_stream(Box::pin(files))
            .try_collect::<Vec<_>>()
            .await;
        deleted
            .map(drop)
            .map_err(|error| BackupError::access("delete", self.describe(path), &error))
    }

    /// Opens the blob that starts at `offset` in a file.
    pub(super) fn open_blob(&self, path: &str, offset: u64, stored: &[u8]) -> Result<Bytes, BackupError> {
        self.envelope
            .open(&format!("{path}@{offset}"), stored)
            .map_err(|error| match error {
                BlobOpenError::Corrupt(reason) => {
                    self.corrupt(path, format!("{reason} in the block at byte {offset}"))
                }
                BlobOpenError::UnknownFormat(format) => BackupError::Rejected(format!(
                    "the backup file {} has format {format}, which this version of Atoll cannot \
                     read: use the version that wrote the backup, or a newer one",
                    self.describe(path)
                )),
                BlobOpenError::WrongKey(state) => BackupError::WrongKey {
                    file: self.describe(path),
                    state,
                },
            })
    }

    /// Appends a blob to `file`, which holds the contents of `path`.
    pub(super) fn append_blob(&self, path: &str, plain: &[u8], file: &mut Vec<u8>) {
        self.envelope.seal(&format!("{path}@{}", file.len()), plain, file);
    }

    /// Returns the contents of a file that holds one value.
    pub fn encode(&self, path: &str, value: &impl Serialize) -> Bytes {
        let mut file = Vec::new();
        self.append_blob(path, &codec::encode(value), &mut file);
        file.into()
    }

    /// Reads a file that was written with [`Self::encode`].
    pub async fn get_value<T: DeserializeOwned>(&self, path: &str) -> Result<T, BackupError> {
        self.decode(path, &self.get(path, None).await?)
    }

    /// Reverses [`Self::encode`].
    pub(super) fn decode<T: DeserializeOwned>(&self, path: &str, stored: &[u8]) -> Result<T, BackupError> {
        let plain = self.open_blob(path, 0, stored)?;
        codec::decode("its content", &plain).map_err(|error| self.corrupt(path, error))
    }
}

fn is_unreadable_sector(error: &object_store::Error) -> bool {
    const EIO: i32 = 5;
    find_source::<std::io::Error>(error).and_then(std::io::Error::raw_os_error) == Some(EIO)
}

/// Removes a local directory if it exists.
pub(super) async fn remove_directory(path: &Path) -> Result<(), BackupError> {
    match tokio::fs::remove_dir_all(path).await {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(BackupError::access("delete", path.display(), &error))
        }
        _ => Ok(()),
    }
}
