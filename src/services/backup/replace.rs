//! Conditional replacement of a file, which stops a stalled writer from overwriting its successor.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use atoll_core::inject_bug;
use bytes::Bytes;
use hyper::StatusCode;
use object_store::{ObjectStore as _, ObjectStoreExt as _, PutMode, RetryError, UpdateVersion};
use serde::de::DeserializeOwned;

use crate::backup::error::{BackupError, find_source};
use crate::backup::target::Target;

/// The state of a file when it was read. Contents never repeat, because every blob has a salt.
#[derive(Default)]
pub(super) struct FileVersion {
    bytes: Option<Bytes>,
    e_tag: Option<String>,
}

impl FileVersion {
    pub(super) fn exists(&self) -> bool {
        self.bytes.is_some()
    }

    /// Returns the envelope format, without verifying the checksum.
    pub(super) fn format(&self) -> Option<u8> {
        self.bytes.as_ref()?.first().copied()
    }
}

impl Target {
    /// Reads a file that may be missing.
    pub(super) async fn version(&self, path: &str) -> Result<FileVersion, BackupError> {
        let reading = async {
            let file = self.store.get(&path.into()).await?;
            let e_tag = file.meta.e_tag.clone();
            let bytes = Some(file.bytes().await?);
            Ok(FileVersion { bytes, e_tag })
        };
        match reading.await {
            Err(object_store::Error::NotFound { .. }) => Ok(FileVersion::default()),
            read => read.map_err(|error| BackupError::access("read", self.describe(path), &error)),
        }
    }

    /// Decodes contents that were encoded for `path`.
    pub(super) fn decode_version<T: DeserializeOwned>(
        &self,
        path: &str,
        version: &FileVersion,
    ) -> Result<T, BackupError> {
        let missing = || BackupError::Missing(self.describe(path));
        self.decode(path, version.bytes.as_ref().ok_or_else(missing)?)
    }

    /// Writes a file in the root directory. Fails with [`BackupError::Superseded`] unless the file
    /// is still in the `expected` state.
    pub(super) async fn replace(
        &self,
        name: &str,
        expected: &FileVersion,
        bytes: Bytes,
    ) -> Result<(), BackupError> {
        let is_replaced = if let Some(path) = self.local_path(name) {
            let expected = expected.bytes.clone();
            let replacing = self.io.blocking().run(move || {
                let staged = StagedFile::create(path, &bytes)?;
                Ok::<_, io::Error>(staged.prepare(expected.as_deref())? && staged.commit()?)
            });
            let failed = |error| BackupError::access("write", self.describe(name), &error);
            replacing.await?.map_err(failed)?
        } else {
            self.replace_object(name, expected, bytes).await?
        };
        is_replaced
            .then_some(())
            .ok_or_else(|| BackupError::Superseded(self.location.to_string()))
    }

    async fn replace_object(
        &self,
        name: &str,
        expected: &FileVersion,
        bytes: Bytes,
    ) -> Result<bool, BackupError> {
        inject_bug!(
            OverwriteBackupManifest,
            return self.put(name, bytes).await.map(|()| true)
        );
        let mode = if expected.exists() {
            PutMode::Update(UpdateVersion {
                e_tag: expected.e_tag.clone(),
                version: None,
            })
        } else {
            PutMode::Create
        };
        let written = self
            .store
            .put_opts(&name.into(), bytes.clone().into(), mode.into())
            .await;
        let Err(error) = written else { return Ok(true) };
        // The first of several attempts may have succeeded without a response.
        let current = self.version(name).await?.bytes;
        if current != expected.bytes {
            return Ok(current == Some(bytes));
        }
        // A service without conditional writes allows only the comparison.
        if is_not_implemented(&error) || (expected.exists() && expected.e_tag.is_none()) {
            return self.put(name, bytes).await.map(|()| true);
        }
        Err(BackupError::access("write", self.describe(name), &error))
    }
}

fn is_not_implemented(error: &object_store::Error) -> bool {
    find_source::<RetryError>(error).and_then(RetryError::status) == Some(StatusCode::NOT_IMPLEMENTED)
}

/// The next contents of a local file.
///
/// A writer stages its file, deletes those of all other writers, compares, and renames. Of two
/// concurrent writers, one therefore loses its staged file or fails the comparison. Unlike a lock,
/// this lets a successor proceed while a writer is stalled.
struct StagedFile {
    destination: PathBuf,
    path: PathBuf,
}

impl StagedFile {
    fn create(destination: PathBuf, bytes: &[u8]) -> io::Result<Self> {
        let path = destination.with_added_extension(format!("staged-{}", blake3::hash(bytes)));
        let staged = Self { destination, path };
        let mut file = File::create_new(&staged.path)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        Ok(staged)
    }

    fn directory(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    /// Aborts all other writers, and returns whether the destination has the `expected` contents.
    fn prepare(&self, expected: Option<&[u8]>) -> io::Result<bool> {
        let prefix = format!("{}.staged-", self.destination.display());
        for entry in fs::read_dir(self.directory())? {
            let other = entry?.path();
            if other != self.path && other.to_string_lossy().starts_with(&prefix) {
                if_found(fs::remove_file(other))?;
            }
        }
        Ok(if_found(fs::read(&self.destination))?.as_deref() == expected)
    }

    /// Replaces the destination. Returns `false` if another writer has aborted this one.
    fn commit(&self) -> io::Result<bool> {
        let renamed = if_found(fs::rename(&self.path, &self.destination))?;
        File::open(self.directory())?.sync_all()?;
        Ok(renamed.is_some())
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        // The next writer deletes a file that remains.
        let _ = fs::remove_file(&self.path);
    }
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writer_that_stalls_after_its_comparison_cannot_replace_the_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("manifest");
        let stalled = StagedFile::create(path.clone(), b"stalled").unwrap();
        assert!(stalled.prepare(None).unwrap());
        let successor = StagedFile::create(path.clone(), b"successor").unwrap();
        assert!(successor.prepare(None).unwrap() && successor.commit().unwrap());
        assert!(!stalled.commit().unwrap());
        let late = StagedFile::create(path.clone(), b"late").unwrap();
        assert!(!late.prepare(None).unwrap());
        assert_eq!(fs::read(path).unwrap(), b"successor");
    }
}
