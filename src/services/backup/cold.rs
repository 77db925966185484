//! The cold store, which uses the same S3 client and the same encryption as backups.
//!
//! A pack is a sequence of records, so it can be read without the catalog. Each record is a 32-bit
//! big-endian length and a blob (see `envelope`) that holds a chunk's ID followed by its bytes.

use std::ops::Range;
use std::sync::Arc;

use atoll_core::config::{BackupLocation, BackupTarget};
use atoll_core::inject_bug;
use atoll_core::model::ids::{ClusterName, RegionId};
use atoll_core::model::objects::{Chunk, ChunkId, Extent};
use atoll_runtime::env::{ColdError, ColdStore, parse_records};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::{ObjectStore as _, ObjectStoreExt as _};

use crate::backup::error::BackupError;
use crate::backup::io::BackupIo;
use crate::backup::target::Target;

const LENGTH_BYTES: usize = size_of::<u32>();

fn unavailable(error: impl std::fmt::Display) -> ColdError {
    ColdError::Unavailable(error.to_string())
}

impl From<BackupError> for ColdError {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Missing(file) => Self::Missing(file),
            BackupError::Corrupt { file, reason } => Self::Corrupt(format!("{file}: {reason}")),
            BackupError::WrongKey { file, state } => {
                unavailable(format!("{file} is {state}: check key_file"))
            }
            other => unavailable(other),
        }
    }
}

/// One region's prefix in an S3 bucket.
pub struct S3ColdStore {
    pub(super) target: Target,
}

impl S3ColdStore {
    /// Reads the key and the credentials. Does not contact the store.
    pub async fn open(
        io: &Arc<dyn BackupIo>,
        config: &BackupTarget,
        cluster: ClusterName,
        region: RegionId,
    ) -> Result<Self, ColdError> {
        let mut config = config.clone();
        if let BackupLocation::S3 { prefix, .. } = &mut config.location {
            *prefix = format!("{prefix}/{cluster}/{region}")
                .trim_start_matches('/')
                .to_owned();
        }
        let target = Target::open(io, &config).await?;
        Ok(Self { target })
    }
}

impl ColdStore for S3ColdStore {
    fn put<'a>(
        &'a self,
        path: &'a str,
        chunks: Vec<(ChunkId, Bytes)>,
    ) -> BoxFuture<'a, Result<Vec<Range<u32>>, ColdError>> {
        Box::pin(async move {
            let target = self.target.clone();
            let name = path.to_owned();
            let sealing = self.target.io.blocking().run(move || {
                let mut file = Vec::new();
                let mut ranges = Vec::new();
                for (id, bytes) in chunks {
                    file.extend([0; LENGTH_BYTES]);
                    let start = file.len();
                    target.append_blob(&name, &[&id.to_bytes()[..], &bytes].concat(), &mut file);
                    let range = start as u32..file.len() as u32;
                    file[start - LENGTH_BYTES..start]
                        .copy_from_slice(&(range.end - range.start).to_be_bytes());
                    ranges.push(range);
                }
                (file, ranges)
            });
            let (file, ranges) = sealing.await.map_err(unavailable)?;
            self.target.put(path, file.into()).await?;
            Ok(ranges)
        })
    }

    fn read<'a>(&'a self, path: &'a str, range: Range<u32>) -> BoxFuture<'a, Result<Bytes, ColdError>> {
        Box::pin(async move {
            let stored = self
                .target
                .get(path, Some(range.start.into()..range.end.into()))
                .await?;
            let target = self.target.clone();
            let name = path.to_owned();
            let opening = self
                .target
                .io
                .blocking()
                .run(move || target.open_blob(&name, range.start.into(), &stored));
            let record = opening.await.map_err(unavailable)??;
            Ok(record.slice(ChunkId::BYTES.min(record.len())..))
        })
    }

    fn read_all<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<Vec<(Chunk, Extent)>, ColdError>> {
        Box::pin(async move {
            let object = self.target.get(path, None).await?;
            let downloaded = object.clone();
            let target = self.target.clone();
            let name = path.to_owned();
            let parse = move || {
                parse_records(&object, |offset, record| {
                    Ok(target.open_blob(&name, offset.into(), record)?)
                })
            };
            let chunks = self
                .target
                .io
                .blocking()
                .run(parse)
                .await
                .map_err(unavailable)??;
            let intact_bytes: usize = chunks
                .iter()
                .map(|(_, extent)| LENGTH_BYTES + extent.stored_len as usize)
                .sum();
            inject_bug!(AdoptCorruptDownload, return Ok(chunks));
            // Callers give up the omitted chunks for good, so the corruption must be in the store.
            if intact_bytes < downloaded.len() && self.target.get(path, None).await? != downloaded {
                return Err(unavailable(format!("two downloads of {path} differ")));
            }
            Ok(chunks)
        })
    }

    fn exists<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<bool, ColdError>> {
        Box::pin(async move {
            match self.target.store.head(&path.into()).await {
                Err(object_store::Error::NotFound { .. }) => Ok(false),
                found => found.map(|_| true).map_err(unavailable),
            }
        })
    }

    fn remove<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<(), ColdError>> {
        Box::pin(async move {
            match self.target.store.delete(&path.into()).await {
                Err(object_store::Error::NotFound { .. }) => Ok(()),
                deleted => deleted.map_err(unavailable),
            }
        })
    }

    fn list_after(&self, directory: &str, after: &str) -> BoxStream<'static, Result<String, ColdError>> {
        let objects = self
            .target
            .store
            .list_with_offset(Some(&directory.into()), &after.into());
        objects
            .map_ok(|object| object.location.to_string())
            .map_err(unavailable)
            .boxed()
    }

    fn subdirectories<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, Result<Vec<String>, ColdError>> {
        Box::pin(async move { Ok(self.target.list(directory).await?) })
    }

    fn list(&self, directory: &str) -> BoxStream<'static, Result<String, ColdError>> {
        let objects = self.target.store.list(Some(&directory.into()));
        objects
            .map_ok(|object| object.location.to_string())
            .map_err(unavailable)
            .boxed()
    }
}
