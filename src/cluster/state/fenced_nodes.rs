//! The nodes, in any region, that an operator has declared lost (decision 0067). A fence applies to
//! one incarnation of a data directory, so the node's name can be reused with an empty disk.

use std::collections::BTreeSet;

use atoll_core::format::keys::meta;
use atoll_core::format::{FencedMembers, decode_fenced, encode_fenced};
use atoll_core::model::consensus::MemberId;
use atoll_core::model::ids::RegionId;
use atoll_core::model::limits;
use atoll_runtime::env::store::{Durability, Family, StoreError, WriteSet};
use atoll_runtime::wait::{ChangeNotifier, Subscription};
use atoll_storage::Database;
use atoll_storage::partition::{ReadError, read_value};
use parking_lot::Mutex;

/// Maximum number of fenced members per region, which allows a region of the maximum size to be
/// lost twice. The oldest data directories are forgotten first.
const FENCED_PER_REGION_MAX: usize = 2 * limits::NODES_PER_REGION_MAX;

/// The persistent set of fenced members.
pub struct FencedNodes {
    pub region: RegionId,
    local: MemberId,
    database: Database,
    members: Mutex<FencedMembers>,
    added: ChangeNotifier,
}

impl FencedNodes {
    /// Loads the set for the node `local` of `region`.
    ///
    /// # Errors
    /// Fails if the stored set is unreadable.
    pub fn load(region: RegionId, local: MemberId, database: Database) -> Result<Self, ReadError> {
        let stored = read_value(
            database.store.as_ref(),
            Family::Meta,
            &meta::fenced(),
            decode_fenced,
        )?;
        Ok(Self {
            region,
            local,
            database,
            members: Mutex::new(stored.unwrap_or_default()),
            added: ChangeNotifier::default(),
        })
    }

    pub fn contains(&self, region: RegionId, member: MemberId) -> bool {
        let members = self.members.lock();
        members
            .get(&region)
            .is_some_and(|fenced| fenced.contains(&member))
    }

    /// Returns whether this node was declared lost.
    pub fn contains_local(&self) -> bool {
        self.contains(self.region, self.local)
    }

    /// Returns the fenced members of the local region.
    pub fn in_local_region(&self) -> BTreeSet<MemberId> {
        let members = self.members.lock();
        members.get(&self.region).cloned().unwrap_or_default()
    }

    /// Returns a subscription that is notified whenever a member is fenced.
    pub fn subscribe(&self) -> Subscription {
        self.added.subscribe()
    }

    /// Fences members of `region` immediately. The returned future reports whether the fence is
    /// durable, and need not be polled.
    pub fn add(
        &self,
        region: RegionId,
        added: &BTreeSet<MemberId>,
    ) -> impl Future<Output = Result<(), StoreError>> + use<> {
        let mut members = self.members.lock();
        let fenced = members.entry(region).or_default();
        let mut all: Vec<MemberId> = fenced.union(added).copied().collect();
        all.sort_by_key(|member| member.incarnation);
        let kept: BTreeSet<MemberId> = all.into_iter().rev().take(FENCED_PER_REGION_MAX).collect();
        for member in kept.difference(fenced) {
            tracing::warn!(local = %self.local, %region, %member, "fenced a node that was declared lost");
        }
        if *fenced != kept {
            *fenced = kept;
            self.added.notify();
        }
        // Write an unchanged set too, because an earlier write may have failed. The lock keeps
        // the writes in order.
        let mut set = WriteSet::new();
        set.mark_essential();
        set.put(Family::Meta, &meta::fenced(), &encode_fenced(&members));
        let written = self.database.submit(set, Durability::Synced);
        async { written.await.unwrap_or(Err(StoreError::Closed)) }
    }

    /// Records that a node of the local region has fenced this node.
    pub(crate) fn add_local(&self) {
        if !self.contains_local() {
            drop(self.add(self.region, &[self.local].into()));
        }
    }
}
