//! Reloads and validates a running node's configuration file, certificates and `auth.key` on
//! demand, and passes the result to the node's owner to apply.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use atoll_auth::AuthKey;
use atoll_core::config::{ClusterConfig, ConfigError, RootKeyConfig, Setting, Settings};
use atoll_core::model::RequestError;
use atoll_core::model::ids::{NodeId, RegionId};
use atoll_net::certificates::{
    CertificateDir, CertificateFiles, HttpsCertificate, NodeCertificates, NodeName,
};
use atoll_runtime::env::error_chain;
use atoll_services::admin::{ConfigProvider, ConfigurationView, ReloadMode};
use atoll_services::join::SharedStore;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Number of hexadecimal digits in the version of a configuration.
const VERSION_DIGITS: usize = 12;

const RESTART_ADVICE: &str =
    "[https], [storage] or [encryption] has changed, but is read only at startup: restart this node";

/// Callback that rereads the configuration.
pub type LoadConfig = Box<dyn Fn() -> Result<Settings, ConfigError> + Send + Sync>;

struct State {
    entries: Vec<Setting>,
    config: ClusterConfig,
    version: String,
    /// Certificates in effect when the node started or last reloaded its configuration.
    /// Certificates loaded since then apply only to new connections.
    certificates: Option<NodeCertificates>,
    /// Fingerprints of the versions in `auth.key`, or `None` if the file does not exist.
    auth_key: Option<Vec<[u8; 32]>>,
    since: SystemTime,
    pending: Option<PendingConfig>,
    error: Option<String>,
    /// Whether the cluster has changed settings that are read only at startup.
    needs_restart: bool,
    /// Whether the last reload was applied with an unfinished step, which the next reload repeats.
    is_incomplete: bool,
}

/// A validated configuration that has not been applied yet.
struct PendingConfig {
    entries: Vec<Setting>,
    version: String,
    config: ClusterConfig,
    certificates: NodeCertificates,
    mode: ReloadMode,
    auth_key: Option<Vec<[u8; 32]>>,
}

/// The reloadable configuration of a running node.
pub struct ConfigFile {
    region: RegionId,
    node: NodeId,
    load: LoadConfig,
    shared: Option<Arc<SharedStore>>,
    certificates: CertificateFiles,
    /// The directory of the certificates, on which the paths of key files are based.
    dir: PathBuf,
    auth_key: PathBuf,
    state: Mutex<State>,
    reload_requested: Notify,
}

/// Returns a short hash that identifies a configuration's contents.
pub fn version_of(config: &ClusterConfig) -> String {
    // Hash the parsed form, so that comments and key order do not matter.
    let hash = blake3::hash(format!("{config:?}").as_bytes());
    hash.to_hex()[..VERSION_DIGITS].to_owned()
}

/// Reverts the settings that are read only at startup, so that they do not block the cluster's other
/// changes. Returns whether any of these settings differed.
fn keep_startup_settings(next: &mut ClusterConfig, active: &ClusterConfig) -> bool {
    let wanted = next.clone();
    next.https.clone_from(&active.https);
    next.storage.clone_from(&active.storage);
    next.encryption.clone_from(&active.encryption);
    *next != wanted
}

impl ConfigFile {
    /// Tracks the configuration that a node starts with. `dir` contains the certificates and
    /// `auth.key`.
    pub fn new(
        settings: Settings,
        region: RegionId,
        node: NodeId,
        dir: &Path,
        load: LoadConfig,
        shared: Option<Arc<SharedStore>>,
    ) -> Arc<Self> {
        let certificates = CertificateDir::new(dir).node(node);
        let auth_key = dir.join(atoll_auth::FILE_NAME);
        let Settings {
            config,
            entries,
            text,
        } = settings;
        if let Some(store) = &shared {
            store.set_first_text(text);
        }
        let state = State {
            entries,
            version: version_of(&config),
            config,
            // Errors can be ignored here, because they make node startup fail anyway.
            certificates: NodeCertificates::load(&certificates, SystemTime::now()).ok(),
            auth_key: AuthKey::load(&auth_key)
                .ok()
                .flatten()
                .map(|auth_key| auth_key.fingerprints()),
            since: SystemTime::now(),
            pending: None,
            error: None,
            needs_restart: false,
            is_incomplete: false,
        };
        Arc::new(Self {
            region,
            node,
            load,
            shared,
            certificates,
            dir: dir.to_owned(),
            auth_key,
            state: Mutex::new(state),
            reload_requested: Notify::new(),
        })
    }

    /// Waits for a reloaded configuration that needs to be applied.
    pub async fn reload_requested(&self) -> ClusterConfig {
        loop {
            if let Some(next) = &self.state.lock().pending {
                return next.config.clone();
            }
            self.reload_requested.notified().await;
        }
    }

    /// Returns the mode of the pending reload.
    pub fn reload_mode(&self) -> ReloadMode {
        let state = self.state.lock();
        state
            .pending
            .as_ref()
            .map_or(ReloadMode::KeepIncarnation, |next| next.mode)
    }

    /// Makes the pending configuration active. `problem` describes a step of the reload that has not
    /// finished.
    pub fn record_applied(&self, problem: Option<String>) {
        let mut state = self.state.lock();
        let Some(next) = state.pending.take() else {
            return;
        };
        state.config = next.config;
        state.entries = next.entries;
        state.version = next.version;
        state.certificates = Some(next.certificates);
        state.auth_key = next.auth_key;
        state.since = SystemTime::now();
        state.is_incomplete = problem.is_some();
        state.error = problem;
    }

    /// Discards the pending configuration. The previous configuration stays active.
    pub fn record_failure(&self, error: String) {
        let mut state = self.state.lock();
        if state.pending.take().is_some() {
            state.error = Some(error);
        }
    }

    /// Checks that this node can read the secret files that `config` adds. Files that are already
    /// configured are not checked, so that a broken sink cannot block an unrelated reload.
    fn check_new_secret_files(&self, config: &ClusterConfig) -> Result<(), String> {
        let files_of = |config: &ClusterConfig| -> Vec<PathBuf> {
            let written_here = config
                .backups
                .iter()
                .filter(|backup| backup.region == Some(self.region));
            let of_backups =
                written_here.flat_map(|backup| [&backup.target.key_file, &backup.target.s3_credentials_file]);
            let of_sinks = config.sinks.iter().map(|sink| &sink.secret_file);
            of_backups.chain(of_sinks).flatten().cloned().collect()
        };
        let configured = files_of(&self.state.lock().config);
        for path in files_of(config).iter().filter(|path| !configured.contains(path)) {
            std::fs::File::open(path).map_err(|error| {
                format!(
                    "cannot read {}: {error}; install the file on this node first",
                    path.display()
                )
            })?;
        }
        Ok(())
    }

    /// Checks the files of changed startup settings, so that the advice to restart is safe.
    fn check_startup_files(&self, next: &ClusterConfig) -> Result<(), String> {
        let active = self.state.lock().config.clone();
        if let Some(https) = &next.https
            && next.https != active.https
        {
            HttpsCertificate::load(self.dir.join(&https.certificate), self.dir.join(&https.key))
                .map_err(|error| error_chain(&error))?;
        }
        if let Some(encryption) = &next.encryption
            && next.encryption != active.encryption
        {
            let file = match &encryption.root_key {
                RootKeyConfig::File(file) => file,
                RootKeyConfig::Vault(vault) => &vault.token_file,
            };
            let path = self.dir.join(file.replace("{region}", self.region.as_str()));
            std::fs::File::open(&path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        }
        Ok(())
    }

    fn try_reload(&self, members: &[String], mode: ReloadMode) -> Result<(), String> {
        let shared = self.shared.as_ref().filter(|store| store.revision() > 0);
        if shared.is_some_and(|store| store.is_file_edited()) {
            return Err(
                "regions.toml was edited, but this node receives that file from the cluster: \
                        run `atoll config apply` with the file to change all nodes, or undo the edit"
                    .to_owned(),
            );
        }
        let Settings {
            mut config,
            entries,
            text,
        } = (self.load)().map_err(|error| error_chain(&error))?;
        if shared.is_some() {
            self.check_startup_files(&config).map_err(|error| {
                format!("this node cannot restart until you correct the file or the setting: {error}")
            })?;
        }
        let needs_restart = shared.is_some() && keep_startup_settings(&mut config, &self.state.lock().config);
        self.check_new_secret_files(&config)?;
        let local = NodeName {
            cluster: config.cluster,
            region: self.region,
            node: self.node,
        };
        let certificates = NodeCertificates::load(&self.certificates, SystemTime::now())
            .map_err(|error| error_chain(&error))?;
        local
            .check(&certificates.identity, &self.certificates.certificate)
            .map_err(|error| error_chain(&error))?;
        let auth_key = AuthKey::load(&self.auth_key).map_err(|error| error_chain(&error))?;
        let auth_key = auth_key.map(|auth_key| auth_key.fingerprints());
        let mut state = self.state.lock();
        if auth_key.is_none() && state.auth_key.is_some() {
            // The file may be missing just briefly, while it is being replaced. To avoid dropping
            // the key by accident, require a restart to run without it.
            let path = self.auth_key.display();
            return Err(format!(
                "{path} is missing: restore the file, or restart the node to run without it"
            ));
        }
        if state.pending.is_some() {
            return Err("another reload is in progress: try again in a second".to_owned());
        }
        let validation = state
            .config
            .validate_reload(&config, self.region, self.node, members);
        validation.map_err(|error| error.to_string())?;
        state.needs_restart = needs_restart;
        if let Some(store) = &self.shared {
            store.set_first_text(text);
        }
        let version = version_of(&config);
        // Skip the reload if nothing has changed.
        if mode == ReloadMode::NewIncarnation
            || state.is_incomplete
            || version != state.version
            || state
                .certificates
                .as_ref()
                .is_none_or(|active| !active.is_equivalent(&certificates))
            || state.auth_key != auth_key
        {
            state.pending = Some(PendingConfig {
                entries,
                version,
                config,
                certificates,
                mode,
                auth_key,
            });
            self.reload_requested.notify_one();
        } else {
            state.entries = entries;
        }
        state.error = None;
        Ok(())
    }
}

impl ConfigProvider for ConfigFile {
    fn shared(&self) -> Option<Arc<SharedStore>> {
        self.shared.clone()
    }

    fn view(&self) -> ConfigurationView {
        let state = self.state.lock();
        ConfigurationView {
            version: state.version.clone(),
            since: state.since,
            next: state.pending.as_ref().map(|next| next.version.clone()),
            error: state
                .error
                .clone()
                .or_else(|| state.needs_restart.then(|| RESTART_ADVICE.to_owned())),
            settings: state.entries.clone(),
        }
    }

    fn reload(&self, members: &[String], mode: ReloadMode) -> Result<ConfigurationView, RequestError> {
        match self.try_reload(members, mode) {
            Ok(()) => Ok(self.view()),
            Err(error) => {
                self.state.lock().error = Some(error.clone());
                Err(RequestError::Conflict(format!(
                    "the configuration was not reloaded: {error}"
                )))
            }
        }
    }
}
