//! Stores a node's copy of the shared state, and writes the files that derive from it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, io};

use atoll_core::model::ids::NodeId;
use atoll_net::certificates::{CertificateDir, Overwrite, write_atomic};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::join::document::Document;
use crate::join::topology;

const CA_KEY: &str = "ca.key";
const PRIVATE: u32 = 0o600;
const PUBLIC: u32 = 0o644;
/// The shared files of the certificate directory, with their modes. A CA precedes its key.
const SECRET_FILES: [(&str, u32); 3] = [
    ("ca.pem", PUBLIC),
    (CA_KEY, PRIVATE),
    (atoll_auth::FILE_NAME, PRIVATE),
];

/// The state that nodes exchange. Does not implement `Debug`, to keep secrets out of logs.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedState {
    pub(super) document: Document,
    /// The version and contents of each file that an operator has shared. The greatest pair wins.
    secrets: BTreeMap<String, (u64, String)>,
}

impl SharedState {
    /// Returns the part of the state that `node` may receive.
    pub(super) fn for_node(&self, node: NodeId) -> Self {
        let mut state = self.clone();
        if self.document.keyless.contains(&node) {
            state.secrets.remove(CA_KEY);
        }
        state
    }
}

impl From<Document> for SharedState {
    fn from(document: Document) -> Self {
        Self {
            document,
            secrets: BTreeMap::new(),
        }
    }
}

/// The shared state in a node's directory. Outlives reloads. Methods that write block on the disk.
pub struct SharedStore {
    node: NodeId,
    config: PathBuf,
    pub(super) certificates: CertificateDir,
    state: Mutex<Arc<SharedState>>,
    /// Serializes writes without blocking readers.
    writer: Mutex<()>,
    /// The configuration with which the node was last loaded, from which revision 1 derives.
    first_text: Mutex<String>,
    /// The keys of this node's entry that were set at startup, until the cluster has them.
    pub(super) local_entry: Mutex<Option<toml::Table>>,
    /// The QUIC addresses that other nodes have reported, but may not have published yet. A node can
    /// need its new address to be in use before its region has the quorum to publish that address.
    moved: Mutex<BTreeMap<NodeId, String>>,
    /// Number of changes that no reload has read yet.
    pub(super) changes: AtomicU64,
    /// Held by enrollments, which a reload would interrupt.
    pub(super) reload_gate: tokio::sync::RwLock<()>,
    /// The reason why the last received state was not stored.
    pub(super) merge_error: Mutex<Option<String>>,
    /// The time at which each node was last reachable.
    pub(super) last_seen: Mutex<BTreeMap<NodeId, Instant>>,
}

impl SharedStore {
    pub const FILE_NAME: &str = "shared.json";

    /// Loads the state that is stored next to the file `config`, and restores that file from it.
    pub fn open(node: NodeId, config: &Path, certificates: &Path) -> io::Result<Self> {
        let path = config.with_file_name(Self::FILE_NAME);
        let state = match read(&path)? {
            Some(json) => serde_json::from_str(&json).map_err(|error| failure("parse", &path, &error))?,
            None => SharedState::default(),
        };
        let store = Self {
            node,
            config: config.to_owned(),
            certificates: CertificateDir::new(certificates),
            state: Mutex::new(Arc::new(state)),
            writer: Mutex::default(),
            first_text: Mutex::default(),
            local_entry: Mutex::default(),
            moved: Mutex::default(),
            changes: AtomicU64::default(),
            reload_gate: tokio::sync::RwLock::default(),
            merge_error: Mutex::default(),
            last_seen: Mutex::default(),
        };
        if store.revision() > 0 {
            store.write_config(&store.state().document.text)?;
        }
        Ok(store)
    }

    /// Returns the revision of the configuration. From revision 1, the cluster is authoritative.
    pub fn revision(&self) -> u64 {
        self.state().document.revision
    }

    /// Returns whether this node has not finished joining.
    pub fn is_joining(&self) -> bool {
        self.state().document.is_joining(self.node)
    }

    /// Returns the number of nodes in the cluster that have not finished joining.
    pub fn joining_nodes(&self) -> usize {
        self.state().document.joins().count()
    }

    /// Returns whether `regions.toml` differs from the cluster's configuration.
    pub fn is_file_edited(&self) -> bool {
        let _writer = self.writer.lock();
        self.revision() > 0 && read(&self.config).ok().flatten().as_ref() != Some(&self.state().document.text)
    }

    /// Sets the configuration that the cluster adopts with its first change.
    pub fn set_first_text(&self, text: String) {
        *self.first_text.lock() = text;
    }

    /// Requests that the cluster sets these keys in this node's entry.
    pub fn announce(&self, entry: toml::Table) {
        *self.local_entry.lock() = Some(entry);
    }

    /// Returns the QUIC addresses of other nodes that take precedence over the configuration.
    pub fn moved_nodes(&self) -> BTreeMap<NodeId, String> {
        self.moved.lock().clone()
    }

    pub(super) fn announced_address(&self) -> Option<String> {
        Some(
            self.local_entry
                .lock()
                .as_ref()?
                .get("quic")?
                .as_str()?
                .to_owned(),
        )
    }

    pub(super) fn set_moved(&self, node: NodeId, address: Option<&str>) {
        let previous = match address {
            Some(address) => self.moved.lock().insert(node, address.to_owned()),
            None => self.moved.lock().remove(&node),
        };
        if previous.as_deref() != address {
            self.changes.fetch_add(1, Ordering::SeqCst);
        }
    }

    pub(super) fn state(&self) -> Arc<SharedState> {
        Arc::clone(&self.state.lock())
    }

    pub(super) fn document(&self) -> Document {
        let mut document = self.state().document.clone();
        if document.revision == 0 {
            document.text.clone_from(&self.first_text.lock());
        }
        document
    }

    /// Durably adopts the newer parts of `offered`. A removed node keeps its last configuration, so
    /// that it can still start.
    pub fn merge(&self, offered: &SharedState) -> io::Result<()> {
        let _writer = self.writer.lock();
        let current = self.state();
        let mut next = SharedState::clone(&current);
        if offered.document.revision > current.document.revision {
            let config = topology::parse(&offered.document.text).map_err(io::Error::other)?;
            if config.node(&self.node).is_err() {
                return Ok(());
            }
            next.document = offered.document.clone();
        }
        // The state is written last, so that the next exchange repeats an interrupted merge.
        for (name, mode) in SECRET_FILES {
            if let Some(secret) = offered.secrets.get(name)
                && Some(secret) > current.secrets.get(name)
            {
                write(&self.certificates.path().join(name), &secret.1, mode)?;
                next.secrets.insert(name.to_owned(), secret.clone());
            }
        }
        if next == *current {
            return Ok(());
        }
        self.revoke_replaced_nodes(&next.document)?;
        let has_new_text = next.document.text != current.document.text;
        if has_new_text {
            self.write_config(&next.document.text)?;
        }
        write(
            &self.config.with_file_name(Self::FILE_NAME),
            &serde_json::to_string(&next)?,
            PRIVATE,
        )?;
        // A reload applies the revocations of reused names.
        let has_new_names = next.document.names != current.document.names;
        let needs_reload = has_new_text || has_new_names || next.secrets != current.secrets;
        *self.state.lock() = Arc::new(next);
        if needs_reload {
            self.changes.fetch_add(1, Ordering::SeqCst);
        }
        Ok(())
    }

    /// Adds the document's revocations to `ca.pem`. A joining node receives them with that file.
    fn revoke_replaced_nodes(&self, document: &Document) -> io::Result<()> {
        for node in document.names.keys() {
            if let Some(cutoff) = document.revoked_before(*node)
                && self.certificates.ca_certificate().try_exists()?
            {
                self.certificates
                    .revoke(&node.to_string(), cutoff)
                    .map_err(io::Error::other)?;
            }
        }
        Ok(())
    }

    /// Updates `regions.toml`, and keeps a copy of any edits.
    fn write_config(&self, text: &str) -> io::Result<()> {
        let found = read(&self.config)?;
        if found.as_deref() == Some(text) {
            return Ok(());
        }
        if let Some(edited) = found
            && self.revision() > 0
            && edited != self.state().document.text
        {
            let copy = self.config.with_extension("toml.edited");
            write(&copy, &edited, PRIVATE)?;
            tracing::warn!(moved_to = %copy.display(), "regions.toml differed from the cluster's configuration, which takes precedence: change settings with `atoll config set` or `atoll config apply`");
        }
        write(&self.config, text, PRIVATE)
    }

    /// Returns a state in which this node's secret files are the latest versions.
    pub(super) fn read_secrets(&self) -> io::Result<SharedState> {
        let mut state = SharedState::clone(&self.state());
        for (name, _) in SECRET_FILES {
            if let Some(contents) = read(&self.certificates.path().join(name))? {
                let secret = state.secrets.entry(name.to_owned()).or_default();
                *secret = (secret.0.saturating_add(1), contents);
            }
        }
        Ok(state)
    }

    pub(super) fn read_auth_key(&self) -> io::Result<Option<String>> {
        read(&self.certificates.path().join(atoll_auth::FILE_NAME))
    }

    pub(super) fn write_auth_key(&self, contents: &str) -> io::Result<()> {
        write(
            &self.certificates.path().join(atoll_auth::FILE_NAME),
            contents,
            PRIVATE,
        )
    }
}

fn read(path: &Path) -> io::Result<Option<String>> {
    match fs::read_to_string(path) {
        Ok(contents) => Ok(Some(contents)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failure("read", path, &error)),
    }
}

fn write(path: &Path, contents: &str, mode: u32) -> io::Result<()> {
    write_atomic(path, contents, mode, Overwrite::Replace)
        .and_then(|()| fs::File::open(path.with_file_name("."))?.sync_all())
        .map_err(|error| failure("write", path, &error))
}

fn failure(action: &str, path: &Path, error: &dyn std::error::Error) -> io::Error {
    io::Error::other(format!("cannot {action} {}: {error}", path.display()))
}
