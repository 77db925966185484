//! The directory of `atoll serve DIR`, which holds all files of one node (decision 0138).
//!
//! The first start creates the file `first-start`, then the configuration and the secrets, and
//! finally `node.toml`. A first start that is interrupted can be repeated, because no data exists
//! before `node.toml` does.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use atoll_core::config::{ConfigError, Setting, Settings};
use atoll_core::model::ids::{ClusterName, NodeId, RegionId};
use atoll_net::certificates::{Overwrite, write_atomic};
use atoll_services::join::SharedStore;
use atoll_storage::permissions;
use serde::{Deserialize, Serialize};

use crate::error::CliError;

const STATE_FILE: &str = "node.toml";
const FIRST_START_MARKER: &str = "first-start";
const LOCK_FILE: &str = "node.lock";

/// Time to wait for the lock, which a killed process or a client command can hold briefly.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The names of a node and its region.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NodeIdentity {
    pub(crate) region: RegionId,
    pub(crate) node: NodeId,
}

/// The contents of `node.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeState {
    pub(crate) region: RegionId,
    pub(crate) node: NodeId,
    /// The advertised host, if it was detected instead of chosen.
    pub(crate) detected_host: Option<String>,
    /// The most recent value of `--plain-http`.
    pub(crate) plain_http: Option<String>,
    /// Whether the node has yet to create the cluster's first access key.
    #[serde(default)]
    pub(crate) needs_first_key: bool,
    /// The ID of the key that `--access-key` created most recently.
    pub(crate) access_key: Option<String>,
    /// A hash of that key's ID and secret. A start replaces the cluster's key only if they differ.
    pub(crate) access_key_hash: Option<String>,
    pub(crate) endpoint: Option<LocalEndpoint>,
    /// The overrides of the most recent start, for commands that read the node's configuration.
    #[serde(default)]
    pub(crate) overrides: Vec<Setting>,
}

/// The HTTP endpoint of the most recent start. Commands do not derive it from `regions.toml`, which
/// may have been edited since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LocalEndpoint {
    pub(super) cluster: ClusterName,
    pub(super) url: String,
    pub(super) advertised: String,
}

impl From<NodeIdentity> for NodeState {
    fn from(identity: NodeIdentity) -> Self {
        Self {
            region: identity.region,
            node: identity.node,
            detected_host: None,
            plain_http: None,
            needs_first_key: false,
            access_key: None,
            access_key_hash: None,
            endpoint: None,
            overrides: Vec::new(),
        }
    }
}

/// The paths of a node's files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeDirectory(PathBuf);

impl NodeDirectory {
    pub(crate) fn new(path: &Path) -> Self {
        Self(std::path::absolute(path).unwrap_or_else(|_| path.to_owned()))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn config(&self) -> PathBuf {
        self.0.join("regions.toml")
    }

    pub(crate) fn certs(&self) -> PathBuf {
        self.0.join("certs")
    }

    pub(crate) fn auth_key(&self) -> PathBuf {
        self.certs().join(atoll_auth::FILE_NAME)
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.0.join("data")
    }

    /// Reads `node.toml`. Returns `None` if the first start has not completed.
    pub(crate) fn state(&self) -> Result<Option<NodeState>, CliError> {
        let path = self.0.join(STATE_FILE);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(self.access_error(error)),
        };
        toml::from_str(&text).map(Some).map_err(|error| {
            CliError::Input(format!(
                "{} is invalid ({}): delete this file, and start the node once with --node NODE",
                path.display(),
                error.message()
            ))
        })
    }

    /// Writes `node.toml`, which completes the first start. An unchanged state needs no disk space.
    pub(crate) fn save(&self, state: &NodeState) -> Result<(), CliError> {
        if self.state()?.as_ref() != Some(state) {
            sync_directory(&self.certs()).map_err(|error| CliError::file("sync", &self.certs(), error))?;
            let text = toml::to_string(state).expect("the state has only strings and Booleans");
            let text = format!("# Maintained by `atoll serve`. Settings belong in regions.toml.\n{text}");
            write_private(&self.0.join(STATE_FILE), &text)?;
        }
        let _ = fs::remove_file(self.0.join(FIRST_START_MARKER));
        Ok(())
    }

    /// Loads the configuration with the overrides of the most recent start.
    pub(crate) fn settings(&self, state: &NodeState) -> Result<Settings, ConfigError> {
        Settings::load(&self.config(), Some(state.node), &state.overrides)
    }

    fn is_in_first_start(&self) -> bool {
        self.0.join(FIRST_START_MARKER).exists() && !self.data().exists()
    }

    /// Returns whether the directory has a configuration and certificates that are not the remains
    /// of an interrupted first start.
    pub(super) fn is_configured(&self) -> bool {
        self.config().exists() && self.certs().exists() && !self.is_in_first_start()
    }

    /// Creates the directory if necessary, and excludes other processes until the result is dropped.
    ///
    /// # Errors
    /// Fails without any change if the directory belongs to another program or user.
    pub(super) async fn lock(&self) -> Result<File, CliError> {
        fs::create_dir_all(&self.0).map_err(|error| self.access_error(error))?;
        permissions::check_owner(&self.data()).map_err(|error| CliError::Input(error.to_string()))?;
        let path = self.0.join(LOCK_FILE);
        // The lock file is checked last, because a concurrent start creates it before other files.
        if let Err(error) = self.check_unused()
            && !self.is_configured()
            && !path.exists()
        {
            return Err(error);
        }
        let opened = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(path);
        let mut file = opened.map_err(|error| self.access_error(error))?;
        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            match file.try_lock() {
                Ok(()) => break,
                Err(TryLockError::Error(error)) => return Err(self.access_error(error)),
                Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                    tokio::time::sleep(LOCK_POLL_INTERVAL).await;
                }
                Err(TryLockError::WouldBlock) => {
                    return Err(CliError::Input(format!(
                        "another `atoll serve` is using {}: stop that process, or give each node its own directory",
                        self.0.display()
                    )));
                }
            }
        }
        // Only client commands read the contents, so a full disk must not prevent the start.
        let _ = file.write_all(network_namespace().as_bytes());
        Ok(file)
    }

    /// Returns whether the node is running and shares the loopback interface of this process.
    pub(crate) fn is_running_here(&self) -> bool {
        let path = self.0.join(LOCK_FILE);
        let is_locked = |file: File| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
        File::open(&path).is_ok_and(is_locked)
            && fs::read_to_string(&path).is_ok_and(|text| text.starts_with(&network_namespace()))
    }

    /// Records that the files which follow belong to a first start. The caller must hold the lock.
    pub(super) fn begin_first_start(&self) -> Result<(), CliError> {
        if self.is_in_first_start() {
            return Ok(());
        }
        self.check_unused()?;
        if let Some(parent) = self.0.parent() {
            // An unreadable parent is not an error: this process did not create the directory then.
            let _ = sync_directory(parent);
        }
        write_private(&self.0.join(FIRST_START_MARKER), "")
    }

    /// Deletes the configuration and the secrets of a first start that has not completed.
    pub(super) fn remove_generated_files(&self) -> Result<(), CliError> {
        let results = [
            fs::remove_file(self.0.join(SharedStore::FILE_NAME)),
            fs::remove_file(self.config()),
            fs::remove_dir_all(self.certs()),
        ];
        let error = results
            .into_iter()
            .filter_map(Result::err)
            .find(|error| error.kind() != io::ErrorKind::NotFound);
        error.map_or(Ok(()), |error| Err(self.access_error(error)))
    }

    /// Reverts a first start that has not completed. The process must exit afterward.
    pub(super) fn cancel_first_start(&self) -> Result<(), CliError> {
        self.remove_generated_files()?;
        for name in [FIRST_START_MARKER, LOCK_FILE] {
            fs::remove_file(self.0.join(name)).map_err(|error| self.access_error(error))?;
        }
        Ok(())
    }

    /// Rejects a directory that may hold data, which an empty cluster would appear to have lost.
    /// Hidden entries, `lost+found` and plain files such as logs are allowed.
    fn check_unused(&self) -> Result<(), CliError> {
        let reject = |problem: &str| Err(CliError::Input(format!("{} {problem}", self.0.display())));
        if self.0.join(".minio.sys").exists() {
            return reject(
                "contains the data of MinIO, which Atoll cannot read in place: start Atoll in an empty \
                 directory or volume, keep MinIO running, and copy the data with `atoll import`",
            );
        }
        if self.0.join("db").exists() {
            return reject(
                "looks like the data directory of a node with a separate configuration: start it with \
                 `atoll serve --config FILE --region REGION --node NODE --data DIR`",
            );
        }
        for entry in fs::read_dir(&self.0).map_err(|error| self.access_error(error))? {
            let path = entry.map_err(|error| self.access_error(error))?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let is_ignored = name.starts_with('.') || name == "lost+found";
            if (path.is_dir() && !is_ignored) || path == self.config() {
                return reject(&format!(
                    "contains {name:?}, but is not the directory of an Atoll node: use an empty or new directory"
                ));
            }
        }
        Ok(())
    }

    fn access_error(&self, error: io::Error) -> CliError {
        if error.kind() != io::ErrorKind::PermissionDenied {
            return CliError::file("use the directory", &self.0, error);
        }
        CliError::Input(format!(
            "user {} has no permission to use {}: run Atoll as the owner of the directory, or change its owner",
            rustix::process::geteuid().as_raw(),
            self.0.display()
        ))
    }
}

/// Atomically and durably writes a file that only its owner can read. `path` must be absolute.
pub(crate) fn write_private(path: &Path, text: &str) -> Result<(), CliError> {
    write_atomic(path, text, 0o600, Overwrite::Replace)
        .and_then(|()| sync_directory(path.parent().unwrap_or(path)))
        .map_err(|error| CliError::file("write", path, error))
}

fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Returns the ID of this process's network namespace, which is empty on systems other than Linux.
fn network_namespace() -> String {
    fs::read_link("/proc/self/ns/net")
        .unwrap_or_default()
        .display()
        .to_string()
}
