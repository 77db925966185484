//! This node's feature level, and the versions that its peers have announced (decision 0094).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use atoll_core::inject_bug;
use atoll_core::model::cluster::{FeatureLevel, LevelState, PeerNode};
use atoll_runtime::env::store::{Durability, Store, StoreError};
use atoll_runtime::wait::{ChangeNotifier, Subscription};
use atoll_storage::{Database, Identity, IdentityError};
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, oneshot};

/// The binary that a node runs.
#[derive(Debug, Clone)]
pub struct Release {
    /// The software version, for display only.
    pub version: String,
    /// The highest feature level that the binary supports.
    pub supported: FeatureLevel,
}

/// The reason that a node could not raise its feature level.
#[derive(Debug, thiserror::Error)]
pub enum LevelError {
    #[error("this node does not support feature level {0}: upgrade it")]
    Unsupported(FeatureLevel),
    #[error(transparent)]
    Identity(#[from] Box<IdentityError>),
    #[error("failed to store the feature level")]
    Store(#[from] StoreError),
}

/// The feature level of a node. All engines share it, and the global engine's identity stores it.
pub struct FeatureLevels {
    /// The highest level that this node's binary supports.
    pub supported: FeatureLevel,
    /// Never ahead of the stored state.
    state: Mutex<LevelState>,
    /// The release that each admitted peer announced in its last handshake.
    releases: Mutex<BTreeMap<PeerNode, Release>>,
    is_new_cluster: AtomicBool,
    expects_activation: AtomicBool,
    identity_lock: Arc<tokio::sync::Mutex<()>>,
    changed: ChangeNotifier,
}

impl FeatureLevels {
    pub fn new(state: LevelState, supported: FeatureLevel) -> Self {
        Self {
            supported,
            state: Mutex::new(state),
            releases: Mutex::default(),
            is_new_cluster: AtomicBool::new(false),
            expects_activation: AtomicBool::new(false),
            identity_lock: Arc::default(),
            changed: ChangeNotifier::default(),
        }
    }

    pub fn state(&self) -> LevelState {
        *self.state.lock()
    }

    /// Returns the level whose formats may be stored and sent.
    pub fn active(&self) -> FeatureLevel {
        inject_bug!(UseFormatBeforeFinalize, return self.supported);
        self.state().active
    }

    /// Durably merges `other` into the state. `database` must belong to the global engine.
    ///
    /// # Cancel safety
    /// A write that has been queued completes and takes effect.
    pub(super) async fn raise(
        self: &Arc<Self>,
        database: &Database,
        other: LevelState,
    ) -> Result<(), LevelError> {
        // Handshakes rarely change the state, and must not wait for a slow disk.
        if self.state().merge(other) == self.state() {
            return Ok(());
        }
        let lock = self.lock_identity().await;
        let next = self.state().merge(other);
        if next.required > self.supported {
            return Err(LevelError::Unsupported(next.required));
        }
        if next == self.state() {
            return Ok(());
        }
        let identity = stored_identity(database.store.as_ref())
            .map_err(Box::new)?
            .with_level(next);
        let levels = Arc::clone(self);
        let (done, written) = oneshot::channel();
        let on_written = move |result: Result<(), StoreError>| {
            if result.is_ok() {
                *levels.state.lock() = next;
                levels.changed.notify();
                tracing::info!(node = %identity.node, required = %next.required, active = %next.active, "raised the feature level");
            }
            drop(lock);
            drop(done.send(result));
        };
        database
            .committer
            .submit(identity.to_write_set(), Durability::Synced, Box::new(on_written));
        Ok(written.await.unwrap_or(Err(StoreError::Closed))?)
    }

    /// Serializes updates of the stored identity. Hold the guard until the write has completed.
    pub async fn lock_identity(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.identity_lock).lock_owned().await
    }

    pub(crate) fn record_release(&self, peer: PeerNode, release: Release) {
        self.releases.lock().insert(peer, release);
    }

    /// Returns `None` if the peer has not connected since this node started.
    pub fn release_of(&self, peer: &PeerNode) -> Option<Release> {
        self.releases.lock().get(peer).cloned()
    }

    /// Returns whether this node has just created the cluster, and has yet to finalize its level.
    pub fn is_new_cluster(&self) -> bool {
        self.is_new_cluster.load(Ordering::Acquire)
    }

    pub(crate) fn mark_new_cluster(&self) {
        self.is_new_cluster.store(true, Ordering::Release);
        self.changed.notify();
    }

    pub fn clear_new_cluster(&self) {
        self.is_new_cluster.store(false, Ordering::Release);
        self.changed.notify();
    }

    /// Returns whether this node has a new data directory and is about to activate its highest level.
    /// Requests wait meanwhile, because the initial level has weaker guarantees.
    pub fn expects_activation(&self) -> bool {
        self.expects_activation.load(Ordering::Acquire) && self.active() < self.supported
    }

    pub fn expect_activation(&self) {
        let was_expected = self.expects_activation.swap(true, Ordering::AcqRel);
        if !was_expected {
            self.changed.notify();
        }
    }

    pub fn stop_expecting_activation(&self) {
        let was_expected = self.expects_activation.swap(false, Ordering::AcqRel);
        if was_expected {
            self.changed.notify();
        }
    }

    /// Returns whether any peer has announced a lower supported level than this node's.
    pub fn has_outdated_peer(&self) -> bool {
        let releases = self.releases.lock();
        releases
            .values()
            .any(|release| release.supported < self.supported)
    }

    /// Subscribes to changes of the state and of [`Self::is_new_cluster`].
    pub fn subscribe(&self) -> Subscription {
        self.changed.subscribe()
    }
}

fn stored_identity(store: &dyn Store) -> Result<Identity, IdentityError> {
    let dir = Path::new("of this node");
    atoll_storage::read(store, dir)?.ok_or_else(|| IdentityError::Missing { dir: dir.to_owned() })
}
