//! Combines the cluster's shared configuration with the overrides of one node (decision 0139).

use std::error::Error;
use std::io;
use std::path::Path;
use std::sync::Arc;

use atoll_core::config::{ClusterConfig, ConfigError, HostPort, Setting, Settings};
use atoll_core::model::ids::{NodeId, RegionId};
use atoll_net::certificates::CertificateDir;
use atoll_services::join::SharedStore;
use toml::Table;

use super::directory::{NodeDirectory, NodeState};

/// Tables whose overrides describe one machine, and are never shared.
const PRIVATE_TABLES: [&str; 4] = ["http", "https", "proxy", "storage"];
/// Other tables that each node can override. The first node's `encryption` becomes the cluster's
/// default, so that no node stores plaintext by accident.
const LOCAL_TABLES: [&str; 2] = ["encryption", "node"];

pub(super) fn open_store(dir: &NodeDirectory, node: NodeId) -> io::Result<SharedStore> {
    SharedStore::open(node, &dir.config(), &dir.certs())
}

/// Returns the store for a running node, or `None` if the directory was assembled by hand.
pub(super) fn attach(
    dir: &NodeDirectory,
    state: &NodeState,
) -> Result<Option<Arc<SharedStore>>, Box<dyn Error>> {
    let store = open_store(dir, state.node)?;
    if store.revision() == 0 && !CertificateDir::new(dir.certs()).has_online_ca()? {
        return Ok(None);
    }
    store.announce(node_keys(&state.overrides)?);
    Ok(Some(Arc::new(store)))
}

/// Returns the keys of the node's entry that `overrides` set.
pub(super) fn node_keys(overrides: &[Setting]) -> Result<Table, &'static str> {
    let mut keys = Table::new();
    for setting in overrides {
        if let Some(key) = setting.key.strip_prefix("node.") {
            Setting {
                key: key.to_owned(),
                ..setting.clone()
            }
            .apply(&mut keys, None)?;
        }
    }
    Ok(keys)
}

/// Removes the overrides of cluster-wide settings, and warns if their values differ.
pub(super) fn drop_cluster_wide(dir: &NodeDirectory, state: &mut NodeState) {
    let node = Some(state.node);
    let config = |overrides: &[Setting]| {
        Settings::load(&dir.config(), node, overrides)
            .ok()
            .map(|loaded| loaded.config)
    };
    for setting in state.overrides.extract_if(.., |setting| !is_local(setting)) {
        if config(std::slice::from_ref(&setting)) != config(&[]) {
            tracing::warn!(key = %setting.key, source = %setting.source, "ignoring an override of a setting that the cluster provides: change the setting with `atoll config set`");
        }
    }
}

/// Loads a node's settings. Before the first revision, their text is the proposal for that revision.
pub(super) fn load(
    store: &SharedStore,
    path: &Path,
    node: NodeId,
    overrides: &[Setting],
    peers: &[(RegionId, HostPort)],
) -> Result<Settings, ConfigError> {
    let load_with = |is_included: fn(&Setting) -> bool| {
        let included: Vec<Setting> = overrides
            .iter()
            .filter(|setting| is_included(setting))
            .cloned()
            .collect();
        Settings::load(path, Some(node), &included)
    };
    if store.revision() == 0 {
        let text = load_with(|setting| !is_in(setting, &PRIVATE_TABLES))?.text;
        return Ok(Settings {
            text,
            ..load_with(|_| true)?
        });
    }
    let mut settings = load_with(is_local)?;
    let mut moved = store.moved_nodes();
    moved.extend(
        peers
            .iter()
            .filter_map(|(name, address)| Some((name.as_str().parse::<NodeId>().ok()?, address.to_string()))),
    );
    if !moved.is_empty()
        && let Ok(mut file) = settings.text.parse::<Table>()
    {
        for (peer, value) in moved {
            let setting = Setting {
                key: "node.quic".to_owned(),
                value,
                source: String::new(),
            };
            // The node may have been removed.
            let _ = setting.apply(&mut file, Some(peer));
        }
        settings.config =
            ClusterConfig::parse("the configuration with new node addresses", &file.to_string())?;
    }
    Ok(settings)
}

fn is_local(setting: &Setting) -> bool {
    is_in(setting, &PRIVATE_TABLES) || is_in(setting, &LOCAL_TABLES)
}

fn is_in(setting: &Setting, tables: &[&str]) -> bool {
    tables.contains(&setting.key.split('.').next().unwrap_or_default())
}
