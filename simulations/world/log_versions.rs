//! Compares the logs of a region's replicas after a majority of them has been rolled back.
//!
//! A rollback assigns log positions again, but only in a new incarnation. Replicas that apply Raft
//! entries of the same incarnation must still agree.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_core::format::keys::log::LogKey;
use atoll_core::format::keys::{meta, raft};
use atoll_core::format::raft::decode_applied;
use atoll_core::model::ids::{Incarnation, LogIndex, PartitionId};
use atoll_core::model::records::change::Commit;
use atoll_runtime::env::store::{Family, Update, WriteSet};

/// The log entries of one region since its first rollback.
#[derive(Default)]
pub(super) struct LogVersions {
    replicated: BTreeMap<(PartitionId, LogIndex), BTreeMap<Incarnation, Arc<Commit>>>,
    unreplicated: Vec<(LogKey, Arc<Commit>)>,
}

impl LogVersions {
    /// Records a log entry in `set`, and returns whether it agrees with the other replicas. `first`
    /// is the first commit that was ever written to the position.
    pub(super) fn record(
        &mut self,
        set: &WriteSet,
        key: LogKey,
        commit: &Arc<Commit>,
        first: &Commit,
    ) -> bool {
        let Some(incarnation) = applied_incarnation(set, key.partition) else {
            if writes_state(set, key.partition) {
                // The only node of a region writes without Raft, and has no replica to agree with.
                self.unreplicated.push((key, Arc::clone(commit)));
                return true;
            }
            // A snapshot copies entries of any incarnation.
            return **commit == *first || self.any(key, |known| *known == **commit);
        };
        let versions = self.replicated.entry((key.partition, key.index)).or_default();
        *versions.entry(incarnation).or_insert_with(|| Arc::clone(commit)) == *commit
    }

    /// Returns whether any commit at a position matches.
    pub(super) fn any(&self, key: LogKey, matches: impl Fn(&Commit) -> bool) -> bool {
        let versions = self.replicated.get(&(key.partition, key.index));
        versions.is_some_and(|versions| versions.values().any(|commit| matches(commit)))
            || self
                .unreplicated
                .iter()
                .any(|(at, commit)| *at == key && matches(commit))
    }
}

fn writes_state(set: &WriteSet, partition: PartitionId) -> bool {
    set.iter().any(|update| matches!(update, (Family::Meta, Update::Put { key, .. }) if key == meta::partition_state(partition)))
}

fn applied_incarnation(set: &WriteSet, partition: PartitionId) -> Option<Incarnation> {
    let applied = set.iter().filter_map(|(family, update)| match update {
        Update::Put { key, value } if family == Family::Raft && key == raft::applied(partition) => {
            decode_applied(value).ok()?.last
        }
        _ => None,
    });
    applied.map(|id| id.term.incarnation()).max()
}
