//! The root key that wraps a node's data key, and its implementation with a file.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use atoll_core::config::RootKeyConfig;
use atoll_core::model::ids::RegionId;
use atoll_crypto::{Cipher, KeyBytes, random};
use data_encoding::{BASE64, HEXLOWER, HEXLOWER_PERMISSIVE};
use serde::{Deserialize, Serialize};

use super::files::{KeyDirectories, KeyFiles, LocalFiles};
use super::vault::VaultKey;

/// Associated data of a data key that a key file wraps.
const CONTEXT: &[u8] = b"data key";

/// Error from loading, wrapping or storing a key.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("cannot read {}", .0.display())]
    Read(PathBuf, #[source] io::Error),
    #[error("cannot write {}", .0.display())]
    Write(PathBuf, #[source] io::Error),
    #[error(
        "the root key file {} does not exist: restore it, or, if no data is encrypted yet, \
         create it with `atoll encryption new-key`", .0.display()
    )]
    NoKeyFile(PathBuf),
    #[error(
        "{} is not a root key file: each line must have 64 hexadecimal digits, as written by `atoll \
         encryption new-key`", .0.display()
    )]
    MalformedKeyFile(PathBuf),
    #[error(
        "wrong root key: the data key is wrapped by {needed}, which is not in {available}; restore \
         that root key, or configure it as [encryption.previous]"
    )]
    WrongRootKey { needed: String, available: String },
    #[error(
        "the wrapped data key in the file data-key is missing or was modified: restore that file, or \
         replace the node"
    )]
    InvalidDataKey,
    #[error("{url} failed: {detail}; check that Vault is unsealed, and check the key and the token")]
    Vault { url: String, detail: String },
}

/// A data key that a root key has encrypted. Stored as JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct WrappedKey {
    /// Name and version of the root key, such as `file:1f0c6b2e9a7d4c55` or `vault:transit/atoll:v2`.
    pub(super) root_key: String,
    pub(super) ciphertext: String,
}

/// A versioned key that encrypts data keys.
#[async_trait]
pub(super) trait RootKey: Send + Sync {
    /// Encrypts a data key with the current version.
    async fn wrap(&self, key: &KeyBytes) -> Result<WrappedKey, KeyError>;

    /// Decrypts a data key. Returns [`KeyError::WrongRootKey`] if another root key wrapped it.
    async fn unwrap(&self, wrapped: &WrappedKey) -> Result<KeyBytes, KeyError>;
}

/// Returns the root key of a node in `region`.
pub(super) fn from_config(
    config: &RootKeyConfig,
    region: RegionId,
    directories: &KeyDirectories,
) -> Box<dyn RootKey> {
    let base = &directories.certificates;
    let expand = |text: &str| text.replace("{region}", region.as_str());
    match config {
        RootKeyConfig::File(path) => Box::new(KeyFile {
            files: Arc::clone(&directories.files),
            path: base.join(expand(path)),
        }),
        RootKeyConfig::Vault(vault) => Box::new(VaultKey {
            url: expand(vault.url.trim_end_matches('/')),
            mount: vault.mount.trim_matches('/').to_owned(),
            key: expand(&vault.key),
            token_file: base.join(expand(&vault.token_file)),
            namespace: vault.namespace.clone(),
            ca_file: vault.ca_file.as_ref().map(|path| base.join(path)),
        }),
    }
}

/// Adds a new current key to a root key file, which is created if necessary. Returns the key's name.
///
/// # Errors
/// Fails if the file is not a root key file or cannot be written.
pub async fn add_root_key(path: &Path) -> Result<String, KeyError> {
    let file = KeyFile {
        files: Arc::new(LocalFiles),
        path: path.to_owned(),
    };
    let old = file.files.read(path).await?.unwrap_or_default();
    let key = random();
    let text = format!("{}\n{old}", HEXLOWER.encode(&key));
    file.parse(&text)?;
    file.files.write(path, text).await?;
    Ok(name(&Cipher::new(&key)))
}

fn name(key: &Cipher) -> String {
    format!("file:{}", key.fingerprint())
}

/// A file with one key per line, starting with the current key. It is read for every operation.
struct KeyFile {
    files: Arc<dyn KeyFiles>,
    path: PathBuf,
}

impl KeyFile {
    /// Returns at least one key.
    fn parse(&self, text: &str) -> Result<Vec<Cipher>, KeyError> {
        let lines = text.lines().map(str::trim);
        let keys = lines
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
            .map(|line| {
                let key = HEXLOWER_PERMISSIVE.decode(line.as_bytes()).ok()?;
                Some(Cipher::new(&key.try_into().ok()?))
            });
        let keys = keys.collect::<Option<Vec<_>>>().filter(|keys| !keys.is_empty());
        keys.ok_or_else(|| KeyError::MalformedKeyFile(self.path.clone()))
    }

    async fn load(&self) -> Result<Vec<Cipher>, KeyError> {
        let text = self.files.read(&self.path).await?;
        self.parse(&text.ok_or_else(|| KeyError::NoKeyFile(self.path.clone()))?)
    }
}

#[async_trait]
impl RootKey for KeyFile {
    async fn wrap(&self, key: &KeyBytes) -> Result<WrappedKey, KeyError> {
        let keys = self.load().await?;
        let mut sealed = Vec::new();
        keys[0].seal(CONTEXT, key, &mut sealed);
        Ok(WrappedKey {
            root_key: name(&keys[0]),
            ciphertext: BASE64.encode(&sealed),
        })
    }

    async fn unwrap(&self, wrapped: &WrappedKey) -> Result<KeyBytes, KeyError> {
        let keys = self.load().await?;
        let root_key = keys.iter().find(|key| name(key) == wrapped.root_key);
        let root_key = root_key.ok_or_else(|| KeyError::WrongRootKey {
            needed: wrapped.root_key.clone(),
            available: self.path.display().to_string(),
        })?;
        let sealed = BASE64.decode(wrapped.ciphertext.as_bytes()).ok();
        let key = sealed.and_then(|sealed| root_key.open(CONTEXT, sealed)?.try_into().ok());
        key.ok_or(KeyError::InvalidDataKey)
    }
}
