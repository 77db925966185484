//! Finds the configuration for commands that read a node's files.

use std::path::{Path, PathBuf};

use atoll_core::config::{ConfigError, Setting, Settings};
use atoll_core::model::ids::NodeId;

use super::directory::NodeDirectory;
use super::local::LocalNode;
use crate::error::CliError;

/// A configuration file. The file of a node's directory includes the overrides of the last start.
pub(crate) struct ConfigLocation {
    pub(crate) file: PathBuf,
    pub(crate) node: Option<NodeId>,
    pub(crate) overrides: Vec<Setting>,
}

impl ConfigLocation {
    /// Resolves a file or a directory. The default is `./regions.toml`, or else the local node.
    pub(crate) fn find(given: Option<&Path>) -> Result<Self, CliError> {
        let default = PathBuf::from("regions.toml");
        let file = match given {
            Some(path) if path.is_dir() => path.join(default),
            Some(path) => path.to_owned(),
            None if default.exists() => default,
            None => LocalNode::find().map(|node| node.dir.config()).ok_or_else(|| {
let advice = "there is no ./regions.toml and no running node: pass a configuration file or the \
                     directory of a node with --config";
CliError::Input(advice.to_owned())
})?,
        };
        let state = NodeDirectory::new(&file.with_file_name(".")).state()?;
        Ok(Self {
            file,
            node: state.as_ref().map(|state| state.node),
            overrides: state.map(|state| state.overrides).unwrap_or_default(),
        })
    }

    pub(crate) fn load(&self) -> Result<Settings, ConfigError> {
        Settings::load(&self.file, self.node, &self.overrides)
    }

    /// Returns the default certificate directory.
    pub(crate) fn certs(&self) -> PathBuf {
        self.file.with_file_name("certs")
    }
}
