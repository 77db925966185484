//! Inspection and reloading of a node's active configuration.

use std::sync::Arc;
use std::time::SystemTime;

use atoll_core::config::Setting;
use atoll_core::model::RequestError;

use crate::join::SharedStore;

/// Status of a node's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigurationView {
    /// Identifies the contents of the active configuration file. Nodes with identical files report
    /// the same version.
    pub version: String,
    /// Time at which the active configuration took effect.
    pub since: SystemTime,
    /// Version that is being applied, if any.
    pub next: Option<String>,
    /// Reason why the last reload did not complete.
    pub error: Option<String>,
    /// The settings that are given explicitly. Empty if their sources are unknown.
    pub settings: Vec<Setting>,
}

/// Whether a reload also starts a new incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReloadMode {
    KeepIncarnation,
    /// Starts a new incarnation, even if the file has not changed.
    NewIncarnation,
}

/// A node's configuration source, which may support reloading.
pub trait ConfigProvider: Send + Sync + 'static {
    /// Returns the current configuration status.
    fn view(&self) -> ConfigurationView;

    /// Rereads and validates the file, then applies it asynchronously. Poll [`Self::view`] for
    /// completion. `members` lists the current members of the region.
    fn reload(&self, members: &[String], mode: ReloadMode) -> Result<ConfigurationView, RequestError>;

    /// Returns the node's copy of the cluster's configuration, or `None` if operators maintain the
    /// configuration file.
    fn shared(&self) -> Option<Arc<SharedStore>> {
        None
    }
}

/// A configuration that cannot be reloaded.
#[derive(Debug, Clone)]
pub struct FixedConfiguration {
    /// See [`ConfigurationView::version`].
    pub version: String,
    /// Time at which the configuration took effect.
    pub since: SystemTime,
}

impl ConfigProvider for FixedConfiguration {
    fn view(&self) -> ConfigurationView {
        ConfigurationView {
            version: self.version.clone(),
            since: self.since,
            next: None,
            error: None,
            settings: Vec::new(),
        }
    }

    fn reload(&self, _: &[String], _: ReloadMode) -> Result<ConfigurationView, RequestError> {
        Err(RequestError::Conflict(
            "this node reads its configuration only at startup (as in `atoll dev`): restart it \
             to apply changes"
                .to_owned(),
        ))
    }
}
