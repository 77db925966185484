//! Envelope encryption of a node's data directory (decision 0087).
//!
//! A random *data key* encrypts the store, the chunks and the copies of placements. The file
//! `data-key` holds it, wrapped by the *root key*. The data key stays in memory, so a running node
//! does not depend on the root key.

mod files;
mod root_key;
mod vault;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

pub use self::files::{KeyDirectories, KeyFiles};
pub use self::root_key::{KeyError, add_root_key};
use atoll_core::config::{ClusterConfig, DiskConfig, EncryptionConfig};
use atoll_core::inject_bug;
use atoll_core::model::ids::RegionId;
use atoll_crypto::{Cipher, KeyBytes, random};
use atoll_runtime::env::error_chain;
use atoll_runtime::supervision::{Activity, Failure, Schedule, Spec, Supervisor, Throttle, external};
use atoll_services::admin::{EncryptionAdmin, EncryptionView, RewrapMode};
use atoll_storage::{DATA_KEY_COPY, DATA_KEY_FILE, FileChunks, FileShards};

use self::root_key::{RootKey, WrappedKey};
use crate::metrics::page::MetricsPage;

/// Interval between checks of the root key. Each check sends two requests to Vault.
const ROOT_KEY_INTERVAL: Duration = Duration::from_secs(60);
/// Time limit for a check that an operator requests. Shorter than the timeout of the CLI.
const REWRAP_TIMEOUT: Duration = Duration::from_millis(2500);
/// Interval between checks for unencrypted segments, which the start of a placement can add.
const SEGMENT_INTERVAL: Duration = Duration::from_secs(10);

/// The contents of the file `data-key`.
#[derive(serde::Serialize, serde::Deserialize)]
struct DataKeyFile {
    /// Lets `atoll verify` resolve the placeholder `{region}` before it can read the node's identity.
    region: RegionId,
    #[serde(flatten)]
    wrapped: WrappedKey,
}

impl DataKeyFile {
    /// Returns the data key that a former data directory has left on one of the node's disks.
    async fn read_copy(
        files: &dyn KeyFiles,
        data: &Path,
        disks: &[DiskConfig],
    ) -> Result<Option<Self>, KeyError> {
        inject_bug!(IgnoreDataKeyCopy, return Ok(None));
        let mut result = Ok(None);
        for disk in disks {
            match Self::read(files, &data.join(&disk.path).join(DATA_KEY_COPY)).await {
                Ok(Some(copy)) => return Ok(Some(copy)),
                Ok(None) => {}
                Err(error) => result = Err(error),
            }
        }
        result
    }

    async fn read(files: &dyn KeyFiles, path: &Path) -> Result<Option<Self>, KeyError> {
        let file = files.read(path).await?.map(|text| serde_json::from_str(&text));
        file.transpose().map_err(|_| KeyError::InvalidDataKey)
    }
}

/// A decrypted data key.
struct UnwrappedKey {
    key: KeyBytes,
    /// Whether only the previous root key can unwrap the data key.
    needs_previous: bool,
}

/// The result of the checks of the root key.
#[derive(Clone)]
struct RootKeyStatus {
    /// Name of the root key that wraps the stored data key.
    root_key: String,
    /// Error of the last check.
    error: Option<String>,
}

/// The configured root keys of a data directory.
struct RootKeys {
    current: Box<dyn RootKey>,
    previous: Option<Box<dyn RootKey>>,
}

impl RootKeys {
    fn new(config: &EncryptionConfig, region: RegionId, directories: &KeyDirectories) -> Self {
        let build = |config| root_key::from_config(config, region, directories);
        Self {
            current: build(&config.root_key),
            previous: config.previous.as_ref().map(build),
        }
    }

    /// Decrypts the data key with the current root key, or else with the previous root key.
    async fn unwrap(&self, wrapped: &WrappedKey) -> Result<UnwrappedKey, KeyError> {
        let error = match self.current.unwrap(wrapped).await {
            Ok(key) => {
                return Ok(UnwrappedKey {
                    key,
                    needs_previous: false,
                });
            }
            Err(error) => error,
        };
        let Some(previous) = &self.previous else {
            return Err(error);
        };
        match previous.unwrap(wrapped).await {
            Ok(key) => Ok(UnwrappedKey {
                key,
                needs_previous: true,
            }),
            Err(other) if matches!(error, KeyError::WrongRootKey { .. }) => Err(other),
            Err(_) => Err(error),
        }
    }
}

/// Returns the cipher of a stopped node's data directory.
///
/// # Errors
/// Fails if the data key cannot be unwrapped.
pub async fn load_cipher(
    config: &EncryptionConfig,
    data: &Path,
    certificates: &Path,
) -> Result<Arc<Cipher>, KeyError> {
    let directories = KeyDirectories::local(data, certificates);
    let file = DataKeyFile::read(directories.files.as_ref(), &data.join(DATA_KEY_FILE)).await?;
    let file = file.ok_or(KeyError::InvalidDataKey)?;
    let UnwrappedKey { key, .. } = RootKeys::new(config, file.region, &directories)
        .unwrap(&file.wrapped)
        .await?;
    Ok(Arc::new(Cipher::new(&key)))
}

/// The data key of a running node.
pub struct ActiveDataKey {
    pub cipher: Arc<Cipher>,
    key: KeyBytes,
    files: Arc<dyn KeyFiles>,
    path: PathBuf,
    region: RegionId,
    root_keys: RootKeys,
    /// Serializes the updates of the file.
    rewrapping: tokio::sync::Mutex<()>,
    status: Mutex<RootKeyStatus>,
    /// The chunk stores of the node and of its placements.
    chunks: Mutex<Vec<Weak<FileChunks>>>,
    /// Their shard stores, whose sweeps encrypt old shards.
    shards: Mutex<Vec<Weak<FileShards>>>,
}

impl ActiveDataKey {
    /// Unwraps the node's data key or creates one, and starts the workers. Returns `None` if
    /// encryption is not configured.
    pub async fn start(
        cluster: &ClusterConfig,
        region: RegionId,
        directories: &KeyDirectories,
        disks: &[DiskConfig],
        storage: &Supervisor,
    ) -> Result<Option<Arc<Self>>, KeyError> {
        let Some(config) = &cluster.encryption else {
            return Ok(None);
        };
        let files = directories.files.as_ref();
        let data = &directories.data;
        let root_keys = RootKeys::new(config, region, directories);
        let path = data.join(DATA_KEY_FILE);
        let (key, root_key) = match DataKeyFile::read(files, &path).await? {
            Some(file) => (
                root_keys.unwrap(&file.wrapped).await?.key,
                Some(file.wrapped.root_key),
            ),
            None if files.is_encrypted(data) => return Err(KeyError::InvalidDataKey),
            None => match DataKeyFile::read_copy(files, data, disks).await? {
                Some(copy) => (root_keys.unwrap(&copy.wrapped).await?.key, None),
                None => (random(), None),
            },
        };
        let is_new = root_key.is_none();
        let encryption = Arc::new(Self {
            cipher: Arc::new(Cipher::new(&key)),
            key,
            files: Arc::clone(&directories.files),
            path,
            region,
            root_keys,
            rewrapping: tokio::sync::Mutex::default(),
            status: Mutex::new(RootKeyStatus {
                root_key: root_key.unwrap_or_default(),
                error: None,
            }),
            chunks: Mutex::default(),
            shards: Mutex::default(),
        });
        if is_new {
            encryption
                .store(encryption.root_keys.current.wrap(&key).await?)
                .await?;
        }
        encryption.spawn_workers(storage);
        Ok(Some(encryption))
    }

    /// Starts the workers that follow rotations of the root key and encrypt old segments.
    fn spawn_workers(self: &Arc<Self>, storage: &Supervisor) {
        let schedule = Schedule::every(ROOT_KEY_INTERVAL).first_after(Duration::ZERO);
        storage.spawn_periodic(
            Spec::new("root-key"),
            schedule,
            Arc::clone(self),
            |this, _| async move {
                // Clients are not affected, so a failure must not take the node out of service.
                this.check_root_key(RewrapMode::IfOutdated)
                    .await
                    .map_err(external)
            },
        );
        let spec = Spec::new("encryption");
        let schedule = Schedule::every(SEGMENT_INTERVAL);
        storage.spawn_periodic(spec, schedule, Arc::clone(self), Self::encrypt_segments);
    }

    /// Includes an engine's stores in the encryption of old data.
    pub(super) fn register(&self, chunks: &Arc<FileChunks>, shards: &Arc<FileShards>) {
        let mut registered = self.shards.lock();
        registered.retain(|shards| shards.strong_count() > 0);
        registered.push(Arc::downgrade(shards));
        let mut registered = self.chunks.lock();
        registered.retain(|chunks| chunks.strong_count() > 0);
        registered.push(Arc::downgrade(chunks));
    }

    fn chunk_stores(&self) -> Vec<Arc<FileChunks>> {
        self.chunks.lock().iter().filter_map(Weak::upgrade).collect()
    }

    fn unencrypted_bytes(&self) -> u64 {
        self.chunk_stores()
            .iter()
            .map(|chunks| chunks.unencrypted_bytes())
            .sum()
    }

    fn unencrypted_shard_bytes(&self) -> u64 {
        let stores = self.shards.lock();
        stores
            .iter()
            .filter_map(Weak::upgrade)
            .map(|shards| shards.unencrypted_bytes())
            .sum()
    }

    async fn encrypt_segments(self: Arc<Self>, activity: Activity) -> Result<(), Failure> {
        let total = self.unencrypted_bytes();
        let mut remaining = total;
        while remaining > 0 {
            let started = Instant::now();
            for chunks in self.chunk_stores() {
                chunks.encrypt_some().await.map_err(external)?;
            }
            let before = remaining;
            remaining = self.unencrypted_bytes();
            if remaining == before {
                return Err(external(
                    "an unencrypted segment has a corrupt chunk: run `atoll verify`",
                ));
            }
            activity.set_progress(total.saturating_sub(remaining), Some(total));
            Throttle::HALF.pause(started).await;
        }
        Ok(())
    }

    /// Replaces the file, after checking that the node could restart with the new contents.
    async fn store(&self, wrapped: WrappedKey) -> Result<(), KeyError> {
        if self.root_keys.current.unwrap(&wrapped).await? != self.key {
            return Err(KeyError::InvalidDataKey);
        }
        let region = self.region;
        let root_key = wrapped.root_key.clone();
        let text = serde_json::to_string_pretty(&DataKeyFile { region, wrapped });
        self.files
            .write(&self.path, text.expect("the fields are strings") + "\n")
            .await?;
        tracing::info!(%root_key, "wrapped the data key");
        self.status.lock().root_key = root_key;
        Ok(())
    }

    /// Checks that the node could restart, and moves the data key to the current root key.
    async fn check_root_key(&self, mode: RewrapMode) -> Result<(), KeyError> {
        let _guard = self.rewrapping.lock().await;
        let checking = async {
            let wrapped = self.root_keys.current.wrap(&self.key).await?;
            if mode == RewrapMode::Always {
                return self.store(wrapped).await;
            }
            let stored = match DataKeyFile::read(self.files.as_ref(), &self.path).await {
                Ok(Some(stored)) => stored,
                // The file may be intact, so the root key cannot be checked against it now.
                Err(KeyError::Read(path, error)) if error.kind() != io::ErrorKind::InvalidData => {
                    return Err(KeyError::Read(path, error));
                }
                // The key in memory replaces a file that was deleted or corrupted.
                Ok(None) | Err(_) => return self.store(wrapped).await,
            };
            // A canceled check may have replaced the file.
            self.status.lock().root_key.clone_from(&stored.wrapped.root_key);
            inject_bug!(AdoptMistakenRootKey, return self.store(wrapped).await);
            // A root key that cannot unwrap the file may have been installed by mistake, and is not
            // adopted. Reverting the mistake would otherwise lock the node out.
            let unwrapped = self.root_keys.unwrap(&stored.wrapped).await?;
            if unwrapped.needs_previous || stored.wrapped.root_key != wrapped.root_key {
                inject_bug!(RewrapOnlyInMemory, {
                    self.status.lock().root_key = wrapped.root_key;
                    return Ok(());
                });
                self.store(wrapped).await?;
            }
            Ok(())
        };
        let result = checking.await;
        self.status.lock().error = result.as_ref().err().map(|error| error_chain(error));
        result
    }
}

#[async_trait]
impl EncryptionAdmin for ActiveDataKey {
    fn view(&self) -> EncryptionView {
        let RootKeyStatus { root_key, error } = self.status.lock().clone();
        EncryptionView {
            root_key,
            error,
            unencrypted_bytes: self.unencrypted_bytes() + self.unencrypted_shard_bytes(),
        }
    }

    async fn rewrap(&self, mode: RewrapMode) {
        // The check records its own errors.
        if timeout(REWRAP_TIMEOUT, self.check_root_key(mode)).await.is_err() {
            self.status.lock().error =
                Some("the check of the root key timed out: check that Vault is reachable".to_owned());
        }
    }
}

pub(super) fn render_encryption(page: &mut MetricsPage, view: Option<&EncryptionView>) {
    page.help("Whether the node encrypts its data at rest")
        .gauge("encryption_enabled", u8::from(view.is_some()));
    page.help("Whether the last check of the root key failed, so that the node might not restart")
        .gauge(
            "encryption_root_key_failing",
            u8::from(view.is_some_and(|view| view.error.is_some())),
        );
    page.help("Object data from before encryption was enabled that has not been encrypted yet")
        .gauge(
            "encryption_pending_bytes",
            view.map_or(0, |view| view.unencrypted_bytes),
        );
}

#[cfg(test)]
mod tests {
    use super::DataKeyFile;

    #[test]
    fn golden_bytes_of_a_data_key_file() {
        let text = r#"{"region":"us","root_key":"a","ciphertext":"b"}"#;
        let file: DataKeyFile = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&file).unwrap(), text);
    }
}
