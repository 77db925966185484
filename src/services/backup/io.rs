//! The port through which backups and the cold store perform I/O, and its production implementation
//! (decision 0132).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::config::BackupTarget;
use atoll_crypto::{Cipher, random};
use atoll_net::https::{ClientTls, HttpClient, http_client};
use atoll_runtime::env::blocking::BlockingWork;
use atoll_runtime::env::error_chain;
use atoll_runtime::env::store::Store;
use atoll_storage::{RocksConfig, RocksStore};
use futures_util::future::BoxFuture;
use http_body_util::BodyExt as _;
use object_store::aws::AmazonS3Builder;
use object_store::client::{
    HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpService,
};
use object_store::{ClientOptions, ObjectStore, RetryConfig};
use parking_lot::Mutex;
use tempfile::TempDir;

use crate::backup::error::BackupError;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for one S3 request, which transfers at most about 16 MiB.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of times that the S3 client repeats a failed request.
const RETRIES_MAX: usize = 5;
/// Size of a temporary database's memtables, and of its block cache.
const SCRATCH_MEMORY_BYTES: usize = 32 << 20;
/// Default of [`BackupIo::image_bytes_max`]. Most restores are smaller, and read their rows only once.
const IMAGE_BYTES_MAX: u64 = 16 << 30;

/// Provides the secrets, S3 buckets, temporary databases and threads of backups and the cold store.
pub trait BackupIo: Send + Sync + 'static {
    /// Reads a key file, without surrounding whitespace.
    fn read_secret<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, Result<Vec<u8>, BackupError>>;

    /// Creates a client for a bucket, without contacting the service.
    fn open_bucket<'a>(
        &'a self,
        config: &'a BackupTarget,
        bucket: &'a str,
    ) -> BoxFuture<'a, Result<Arc<dyn ObjectStore>, BackupError>>;

    /// Creates an empty database below `parent` that leaves `reserve_bytes` free. May block.
    fn create_scratch(&self, parent: &Path, reserve_bytes: u64) -> Result<ScratchStore, BackupError>;

    /// Returns the uncompressed size of rows above which a restore image is divided into slices.
    fn image_bytes_max(&self) -> u64 {
        IMAGE_BYTES_MAX
    }

    /// Returns the executor for compression, encryption and access to temporary databases.
    fn blocking(&self) -> BlockingWork;
}

/// A temporary database.
pub struct ScratchStore {
    pub store: Box<dyn Store>,
    /// Deletes the database's files, if it has any. Must be dropped after `store`.
    pub directory: Option<TempDir>,
}

/// Returns the implementation that uses real files, S3 services and threads.
pub fn system_io() -> Arc<dyn BackupIo> {
    Arc::new(SystemIo)
}

struct SystemIo;

impl BackupIo for SystemIo {
    fn read_secret<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, Result<Vec<u8>, BackupError>> {
        Box::pin(read_secret(path))
    }

    fn open_bucket<'a>(
        &'a self,
        config: &'a BackupTarget,
        bucket: &'a str,
    ) -> BoxFuture<'a, Result<Arc<dyn ObjectStore>, BackupError>> {
        Box::pin(async move {
            let built = s3_builder(config).await?.with_bucket_name(bucket).build();
            let client = built.map_err(|error| BackupError::access("open", &config.location, &error))?;
            let store: Arc<dyn ObjectStore> = Arc::new(client);
            Ok(store)
        })
    }

    fn create_scratch(&self, parent: &Path, reserve_bytes: u64) -> Result<ScratchStore, BackupError> {
        let directory = std::fs::create_dir_all(parent)
            .and_then(|()| tempfile::tempdir_in(parent))
            .map_err(|error| BackupError::access("create a directory in", parent.display(), &error))?;
        let config = RocksConfig {
            block_cache_bytes: SCRATCH_MEMORY_BYTES,
            memtable_bytes: SCRATCH_MEMORY_BYTES,
            disk_reserve_bytes: reserve_bytes,
            ..RocksConfig::default()
        };
        // The key is never stored, so files that a crash leaves behind are unreadable.
        let cipher = Arc::new(Cipher::new(&random()));
        let (store, _) = RocksStore::open_with(directory.path(), config, Some(cipher))?;
        Ok(ScratchStore {
            store: Box::new(store),
            directory: Some(directory),
        })
    }

    fn blocking(&self) -> BlockingWork {
        BlockingWork::Threads
    }
}

async fn read_secret(path: &Path) -> Result<Vec<u8>, BackupError> {
    let bytes = tokio::fs::read(path)
        .await
        .map_err(|error| BackupError::access("read", path.display(), &error))?;
    Ok(bytes.trim_ascii().to_vec())
}

async fn s3_builder(config: &BackupTarget) -> Result<AmazonS3Builder, BackupError> {
    let transport = Transport {
        ca_file: config.ca_file.clone(),
        clients: Arc::default(),
    };
    let retry = RetryConfig {
        max_retries: RETRIES_MAX,
        ..RetryConfig::default()
    };
    let mut builder = AmazonS3Builder::from_env();
    if let Some(path) = &config.s3_credentials_file {
        let text = String::from_utf8(read_secret(path).await?).unwrap_or_default();
        let invalid = || {
            BackupError::Rejected(format!(
                "{} must contain ACCESS_KEY_ID:SECRET_ACCESS_KEY",
                path.display()
            ))
        };
        let (id, secret) = text.split_once(':').ok_or_else(invalid)?;
        builder = AmazonS3Builder::new()
            .with_access_key_id(id)
            .with_secret_access_key(secret);
    }
    if let Some(endpoint) = &config.s3_endpoint {
        builder = builder.with_endpoint(endpoint).with_allow_http(true);
    }
    if let Some(region) = &config.s3_region {
        builder = builder.with_region(region);
    }
    Ok(builder.with_http_connector(transport).with_retry(retry))
}

/// Sends the requests of `object_store` with Atoll's HTTP client, which avoids a second TLS stack.
#[derive(Debug, Clone)]
struct Transport {
    ca_file: Option<PathBuf>,
    /// One client per TLS server name, because credentials can come from another host.
    clients: Arc<Mutex<BTreeMap<Option<String>, HttpClient<HttpRequestBody>>>>,
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<object_store::client::HttpClient> {
        Ok(object_store::client::HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // Every request of a backup is idempotent, so all failures are reported as retryable.
        fn failed(error: impl std::error::Error + 'static) -> HttpError {
            HttpError::new_boxed(HttpErrorKind::Request, error_chain(&error).into())
        }
        let host = request
            .uri()
            .host()
            .filter(|_| request.uri().scheme_str() == Some("https"))
            .map(str::to_owned);
        let client = match self.clients.lock().entry(host) {
            Entry::Occupied(entry) => entry.get().clone(),
            Entry::Vacant(entry) => {
                let tls = entry
                    .key()
                    .as_ref()
                    .map(|host| ClientTls::new(host, self.ca_file.as_deref()));
                entry
                    .insert(http_client(tls.transpose().map_err(failed)?, CONNECT_TIMEOUT))
                    .clone()
            }
        };
        let exchange = async {
            let (head, body) = client.request(request).await.map_err(failed)?.into_parts();
            Ok(HttpResponse::from_parts(
                head,
                body.collect().await.map_err(failed)?.to_bytes().into(),
            ))
        };
        tokio::time::timeout(REQUEST_TIMEOUT, exchange)
            .await
            .map_err(failed)?
    }
}
