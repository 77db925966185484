//! A node's backup port: a client of the simulated S3 service, and temporary databases in memory.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use atoll_core::config::BackupTarget;
use atoll_runtime::env::blocking::BlockingWork;
use atoll_services::backup::{BackupError, BackupIo, ScratchStore};
use atoll_storage::MemoryStore;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    Attributes, CopyOptions, Error, Extensions, GetOptions, GetResult, GetResultPayload, ListResult,
    MultipartUpload, ObjectMeta, ObjectStore, PutMode, PutMultipartOptions, PutOptions, PutPayload,
    PutResult,
};

use super::external::{ExternalStore, File, Update};

#[derive(Clone)]
pub(super) struct ExternalClient {
    pub service: ExternalStore,
    pub sender: String,
}

impl BackupIo for ExternalClient {
    /// Derives the secret from the path, so that all nodes have the same key files.
    fn read_secret<'a>(&'a self, path: &'a std::path::Path) -> BoxFuture<'a, Result<Vec<u8>, BackupError>> {
        let secret = blake3::hash(path.as_os_str().as_encoded_bytes());
        Box::pin(async move { Ok(secret.as_bytes().to_vec()) })
    }

    fn open_bucket<'a>(
        &'a self,
        _: &'a BackupTarget,
        bucket: &'a str,
    ) -> BoxFuture<'a, Result<Arc<dyn ObjectStore>, BackupError>> {
        let store: Arc<dyn ObjectStore> = Arc::new(PrefixStore::new(self.clone(), bucket));
        Box::pin(async move { Ok(store) })
    }

    fn create_scratch(&self, _: &std::path::Path, _: u64) -> Result<ScratchStore, BackupError> {
        Ok(ScratchStore {
            store: Box::new(MemoryStore::new()),
            directory: None,
        })
    }

    /// Divides the larger restores into slices.
    fn image_bytes_max(&self) -> u64 {
        16 << 10
    }

    fn blocking(&self) -> BlockingWork {
        BlockingWork::Inline
    }
}

fn failed(reason: impl fmt::Debug) -> Error {
    Error::Generic {
        store: "S3",
        source: format!("{reason:?}").into(),
    }
}

fn metadata(path: &str, file: &File) -> ObjectMeta {
    ObjectMeta {
        location: Path::parse(path).expect("the client has encoded the path"),
        last_modified: file.modified_at.into(),
        size: file.bytes.len() as u64,
        e_tag: Some(file.e_tag.clone()),
        version: None,
    }
}

fn directory_prefix(directory: Option<&Path>) -> String {
    directory.map(|path| format!("{path}/")).unwrap_or_default()
}

impl ExternalClient {
    async fn update(&self, path: &Path, bytes: Option<Bytes>, mode: PutMode) -> Result<(), Error> {
        let update = Update {
            sender: self.sender.clone(),
            path: path.to_string(),
            bytes,
            mode,
        };
        self.service.update(update).await.map_err(failed)
    }
}

impl fmt::Display for ExternalClient {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "S3 client of {}", self.sender)
    }
}

impl fmt::Debug for ExternalClient {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

#[async_trait]
impl ObjectStore for ExternalClient {
    async fn put_opts(
        &self,
        location: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult, Error> {
        self.update(location, Some(payload.into()), options.mode).await?;
        Ok(PutResult {
            e_tag: None,
            version: None,
            extensions: Extensions::new(),
        })
    }

    async fn put_multipart_opts(
        &self,
        _: &Path,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>, Error> {
        Err(failed("multipart uploads are not simulated"))
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult, Error> {
        let path = location.to_string();
        let files = self.service.query(&path).await.map_err(failed)?;
        let Some(file) = files.get(&path) else {
            return Err(Error::NotFound {
                path,
                source: "NoSuchKey".into(),
            });
        };
        let meta = metadata(&path, file);
        let range = match options.range {
            Some(range) => range.as_range(meta.size).map_err(failed)?,
            None => 0..meta.size,
        };
        let body = self
            .service
            .download(file.bytes.slice(range.start as usize..range.end as usize));
        Ok(GetResult {
            payload: GetResultPayload::Stream(stream::iter([Ok::<_, Error>(body)]).boxed()),
            meta,
            range,
            attributes: Attributes::new(),
            extensions: Extensions::new(),
        })
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path, Error>>,
    ) -> BoxStream<'static, Result<Path, Error>> {
        let client = self.clone();
        let deletions = locations.and_then(move |location| {
            let client = client.clone();
            async move {
                client.update(&location, None, PutMode::Overwrite).await?;
                Ok::<_, Error>(location)
            }
        });
        deletions.boxed()
    }

    fn list(&self, directory: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta, Error>> {
        let service = self.service.clone();
        let prefix = directory_prefix(directory);
        let listing = async move {
            let files = service.query(&prefix).await.map_err(failed)?;
            let entries: Vec<Result<ObjectMeta, Error>> = files
                .iter()
                .map(|(path, file)| Ok(metadata(path, file)))
                .collect();
            Ok::<_, Error>(stream::iter(entries))
        };
        stream::once(listing).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, directory: Option<&Path>) -> Result<ListResult, Error> {
        let prefix = directory_prefix(directory);
        let mut directories = BTreeSet::new();
        let mut objects = Vec::new();
        for (path, file) in self.service.query(&prefix).await.map_err(failed)? {
            if let Some((name, _)) = path[prefix.len()..].split_once('/') {
                directories.insert(Path::parse(format!("{prefix}{name}"))?);
            } else {
                objects.push(metadata(&path, &file));
            }
        }
        Ok(ListResult {
            common_prefixes: directories.into_iter().collect(),
            objects,
            extensions: Extensions::new(),
        })
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<(), Error> {
        Err(failed("copies are not simulated"))
    }
}
