//! Collects the chunks and packs that have changed, for the workers that maintain packs.
//!
//! The feed is in memory and only schedules work. No deletion depends on it (decision 0148).

use std::collections::BTreeSet;

use atoll_core::format::packs::decode;
use atoll_core::model::objects::{ChunkId, PackChange, PackId};
use parking_lot::Mutex;

/// Maximum number of keys in a [`ChangeSet`]. This many chunk IDs take about 16 MiB.
const KEYS_MAX: usize = 256 * 1024;

/// The contents of a [`ChangeSet`].
#[derive(Debug)]
pub struct ChangedKeys<K> {
    pub keys: BTreeSet<K>,
    /// Whether keys were dropped because the set was full.
    pub has_overflowed: bool,
    /// Whether further keys may have changed, for example through a snapshot.
    pub is_uncertain: bool,
}

impl<K> Default for ChangedKeys<K> {
    fn default() -> Self {
        Self {
            keys: BTreeSet::new(),
            has_overflowed: false,
            is_uncertain: false,
        }
    }
}

/// A bounded set of changed keys with a single consumer.
#[derive(Debug)]
pub struct ChangeSet<K>(Mutex<ChangedKeys<K>>);

impl<K> Default for ChangeSet<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord> ChangeSet<K> {
    pub fn extend(&self, keys: impl IntoIterator<Item = K>) {
        for key in keys {
            let mut changed = self.0.lock();
            if changed.keys.len() >= KEYS_MAX {
                changed.has_overflowed = true;
                return;
            }
            changed.keys.insert(key);
        }
    }

    pub fn mark_overflowed(&self) {
        self.0.lock().has_overflowed = true;
    }

    pub fn mark_uncertain(&self) {
        self.0.lock().is_uncertain = true;
    }

    /// Returns the changes since the previous call.
    pub fn take(&self) -> ChangedKeys<K> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// The changes that one engine has applied on this node.
#[derive(Debug, Default)]
pub struct ChangeFeed {
    /// Chunks whose local replica may have to be packed, released or counted again.
    pub replicas: ChangeSet<ChunkId>,
    /// Packs whose catalog record may have changed.
    pub packs: ChangeSet<PackId>,
    /// Active packs of which only the shards have changed. Their chunks need no survey.
    pub stripes: ChangeSet<PackId>,
}

fn changes_only_shards(change: &PackChange) -> bool {
    match change {
        PackChange::Put(pack, contents) => pack.is_active() && contents.is_empty(),
        PackChange::Resolved { change, .. } => {
            decode::<PackChange>(change).is_ok_and(|inner| changes_only_shards(&inner))
        }
        _ => false,
    }
}

impl ChangeFeed {
    /// Records a change that has been applied to the catalog.
    pub fn on_pack_change(&self, change: &PackChange) {
        if changes_only_shards(change) {
            self.stripes.extend(change.pack());
        } else {
            self.packs.extend(change.pack());
        }
        if matches!(change, PackChange::Discard { .. }) {
            self.packs.mark_uncertain();
        }
    }
}
