//! The key files of a machine: the root key, the wrapped data key and `auth.key`.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_auth::AuthKey;
use atoll_cluster::metadata::AccessRules;
use atoll_core::config::{ClusterConfig, DiskConfig};
use atoll_core::model::objects::Tier;
use atoll_crypto::Cipher;
use atoll_node::{ActiveDataKey, KeyDirectories, KeyError, KeyFiles};
use atoll_runtime::supervision::Supervisor;
use atoll_services::admin::EncryptionAdmin;
use atoll_storage::{DATA_KEY_COPY, DATA_KEY_FILE};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::disk::SimDisk;
use super::process::Machine;

/// Duration of the write of a key file. The file is replaced halfway through.
pub const KEY_WRITE_TIME: Duration = Duration::from_millis(20);

#[derive(Default)]
struct Files {
    contents: Mutex<BTreeMap<PathBuf, String>>,
    is_encrypted: AtomicBool,
    fails_next_write: AtomicBool,
}

impl KeyFiles for Files {
    fn read<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, Result<Option<String>, KeyError>> {
        let text = self.contents.lock().get(path).cloned();
        Box::pin(std::future::ready(Ok(text)))
    }

    fn write<'a>(&'a self, path: &'a Path, text: String) -> BoxFuture<'a, Result<(), KeyError>> {
        Box::pin(async move {
            if self.is_encrypted(path) && self.fails_next_write.swap(false, Ordering::Relaxed) {
                return Err(KeyError::Write(
                    path.to_owned(),
                    io::ErrorKind::StorageFull.into(),
                ));
            }
            sleep(KEY_WRITE_TIME / 2).await;
            self.contents.lock().insert(path.to_owned(), text);
            sleep(KEY_WRITE_TIME / 2).await;
            Ok(())
        })
    }

    fn is_encrypted(&self, _: &Path) -> bool {
        self.is_encrypted.load(Ordering::Relaxed)
    }
}

/// A machine's keys, which persist across restarts. Disk snapshots do not include them.
#[derive(Default)]
pub struct Keys {
    files: Arc<Files>,
    /// The data key of the latest process.
    data_key: Mutex<Option<Arc<ActiveDataKey>>>,
}

impl Keys {
    /// Returns the contents of a file, which are empty if the file does not exist.
    pub fn read(&self, name: &str) -> String {
        self.files
            .contents
            .lock()
            .get(Path::new(name))
            .cloned()
            .unwrap_or_default()
    }

    pub fn install(&self, name: &str, text: &str) {
        self.files.contents.lock().insert(name.into(), text.to_owned());
    }

    /// Makes the next replacement of the wrapped data key fail.
    pub fn fail_next_write(&self) {
        self.files.fails_next_write.store(true, Ordering::Relaxed);
    }

    /// Removes the wrapped data key. An object disk that has survived keeps a copy.
    fn on_data_directory_lost(&self, disk: &Arc<SimDisk>) {
        self.files.is_encrypted.store(false, Ordering::Relaxed);
        let mut contents = self.files.contents.lock();
        if let Some(wrapped) = contents.remove(Path::new(DATA_KEY_FILE)) {
            contents.insert(DATA_KEY_COPY.into(), wrapped);
        }
        let is_empty = |disk: &Arc<SimDisk>| disk.chunks().ids().is_empty() && disk.shards.ids().is_empty();
        if disk.with_copies().iter().all(is_empty) {
            contents.remove(Path::new(DATA_KEY_COPY));
            *self.data_key.lock() = None;
        }
    }

    /// Copies the files for another machine.
    pub(super) fn duplicate(&self) -> Self {
        let copy = Self::default();
        *copy.files.contents.lock() = self.files.contents.lock().clone();
        copy
    }

    /// Returns the cipher of the data directory, or `None` if the directory is not encrypted.
    pub fn cipher(&self) -> Option<Arc<Cipher>> {
        self.data_key.lock().as_ref().map(|key| Arc::clone(&key.cipher))
    }

    pub(super) fn admin(&self) -> Option<Arc<dyn EncryptionAdmin>> {
        let key: Arc<ActiveDataKey> = self.data_key.lock().clone()?;
        Some(key)
    }

    /// Returns rules that verify access keys if the machine has `auth.key`. Requests without
    /// credentials always have admin access.
    pub(super) fn access_rules(&self, cluster: &ClusterConfig) -> AccessRules {
        let name = atoll_auth::FILE_NAME;
        AccessRules {
            auth_key: AuthKey::parse(Path::new(name), &self.read(name))
                .ok()
                .map(Arc::new),
            max_iam_age: cluster.auth.max_iam_age,
            ..AccessRules::default()
        }
    }
}

/// Unwraps or creates the data key of a booting machine, if encryption is configured. A failure is
/// a violation, because the data on a real disk would be lost.
pub(super) async fn unlock(machine: &Machine, supervisor: &Supervisor) {
    let Machine {
        keys, site, cluster, ..
    } = machine;
    if cluster.encryption.is_none() {
        return;
    }
    let is_empty = matches!(
        atoll_storage::read(machine.disk.as_ref(), Path::new("simulated")),
        Ok(None)
    );
    if is_empty {
        keys.on_data_directory_lost(&machine.disk);
    }
    let directories = KeyDirectories {
        files: Arc::<Files>::clone(&keys.files),
        data: PathBuf::new(),
        certificates: PathBuf::new(),
    };
    let disks = [DiskConfig {
        path: PathBuf::new(),
        class: Tier::Hot,
        is_draining: false,
    }];
    let started = ActiveDataKey::start(cluster, site.region, &directories, &disks, supervisor).await;
    let fingerprint = || keys.cipher().map(|cipher| cipher.fingerprint().to_owned());
    let previous = fingerprint();
    let recorder = &machine.fabric.recorder;
    match started {
        Ok(key) => *keys.data_key.lock() = key,
        Err(error) => recorder.report_violation("safety", format!("{site} cannot decrypt its disk: {error}")),
    }
    if previous.is_some() && previous != fingerprint() {
        recorder.report_violation(
            "safety",
            format!("{site} has replaced the key of its existing data"),
        );
    }
    machine.disk.set_cipher(keys.cipher().as_ref());
    keys.files.is_encrypted.store(true, Ordering::Relaxed);
}
