//! The part of the region list that describes departing and departed regions (decision 0066).
//!
//! A departure ends by recording the region's *final changes*: the last sequence number of each of
//! its incarnations in each partition. Every remaining region has applied exactly these changes at
//! that point, and later changes of the same incarnations are never accepted.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Epoch, MemberState, RegionEntry, RegionList, RegionListError};
use crate::inject_bug;
use crate::model::causality::{Dot, SessionToken, VersionVector};
use crate::model::ids::{Incarnation, PartitionId, RegionId, ReplicaId, Seq};
use crate::model::namespaces::NamespaceConfiguration;

/// The version vectors of one region, by partition. Empty version vectors may be omitted.
pub type RegionVectors = BTreeMap<PartitionId, VersionVector>;

/// The [`Departure::lost_incarnation`] that marks a voter as suspended (decision 0136). A cluster that
/// has lost a region cannot finalize an upgrade, so version 1.0.0 must be able to decode the marker.
const SUSPENDED: Option<Incarnation> = Some(Incarnation(u32::MAX - 1));

/// A region's most recent decommission or eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departure {
    /// The region that takes over the departing region's homes and multipart uploads.
    pub successor: RegionId,
    /// Whether a leaving region has stopped all writes except for its votes.
    pub is_sealed: bool,
    /// The latest incarnation whose acknowledged writes may be missing from the cluster. Covers all
    /// incarnations, unless the region has completed a decommission.
    pub lost_incarnation: Option<Incarnation>,
}

/// The last sequence number of each incarnation of a removed region, indexed by partition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinalChanges(BTreeMap<Incarnation, Vec<Seq>>);

impl FinalChanges {
    /// Returns the changes from `region` that any of `reports` covers.
    pub fn of<'a>(region: RegionId, reports: impl IntoIterator<Item = &'a RegionVectors>) -> Self {
        let mut changes = Self::default();
        for (partition, vector) in reports.into_iter().flatten() {
            let index = usize::from(partition.0);
            for dot in vector.iter().filter(|dot| dot.replica.region == region) {
                let seqs = changes.0.entry(dot.replica.incarnation).or_default();
                seqs.resize(seqs.len().max(index + 1), 0);
                seqs[index] = seqs[index].max(dot.seq);
            }
        }
        changes
    }

    /// Returns the last sequence number of `incarnation` in `partition`, or 0 if there is none.
    #[must_use]
    pub fn last_seq(&self, incarnation: Incarnation, partition: PartitionId) -> Seq {
        let seqs = self.0.get(&incarnation);
        seqs.and_then(|seqs| seqs.get(usize::from(partition.0)).copied())
            .unwrap_or(0)
    }

    /// Returns the number of these changes that are not in `applied`.
    #[must_use]
    pub fn count_beyond(&self, applied: &Self) -> u64 {
        let missing = self.0.iter().flat_map(|(incarnation, seqs)| {
            let applied = move |index| applied.last_seq(*incarnation, PartitionId(index));
            let seqs = seqs.iter().zip(0..u16::MAX);
            seqs.map(move |(seq, index)| seq.saturating_sub(applied(index)))
        });
        missing.fold(0, u64::saturating_add)
    }

    /// Returns the first change of `region` in `vector` that is neither a final change nor at or
    /// before `after`.
    #[must_use]
    pub fn first_beyond(
        &self,
        region: RegionId,
        partition: PartitionId,
        vector: &VersionVector,
        after: Option<Dot>,
    ) -> Option<Dot> {
        let mut own = vector.iter().filter(|last| last.replica.region == region);
        own.find_map(|last| {
            let skipped = match after {
                Some(after) if after.replica > last.replica => return None,
                Some(after) if after.replica == last.replica => after.seq,
                _ => 0,
            };
            let skipped = skipped.max(self.last_seq(last.replica.incarnation, partition));
            (skipped < last.seq).then(|| Dot {
                seq: skipped + 1,
                ..last
            })
        })
    }

    fn is_applied(&self, region: RegionId, partition: PartitionId, vector: &VersionVector) -> bool {
        self.0.keys().all(|&incarnation| {
            self.last_seq(incarnation, partition) <= vector.get(&ReplicaId { region, incarnation })
        })
    }
}

impl RegionList {
    /// Starts to decommission an active region. See [`Self::evict`] for `successor`.
    pub fn decommission(&self, region: RegionId, successor: RegionId) -> Result<Self, RegionListError> {
        self.require(region, &[MemberState::Active], "decommissioned")?;
        self.require_idle()?;
        self.depart(region, MemberState::Leaving, successor)
    }

    /// Aborts a decommission.
    pub fn cancel_decommission(&self, region: RegionId) -> Result<Self, RegionListError> {
        self.require(region, &[MemberState::Leaving], "reactivated")?;
        let mut next = self.amend(region, |entry| {
            entry.state = MemberState::Active;
            entry.departure = None;
        })?;
        next.return_to_placements(region);
        Ok(next)
    }

    /// Stops all writes in a leaving region.
    pub fn seal(&self, region: RegionId) -> Result<Self, RegionListError> {
        self.require(region, &[MemberState::Leaving], "sealed")?;
        self.require_no_placements(region)?;
        self.amend(region, |entry| {
            if let Some(departure) = &mut entry.departure {
                departure.is_sealed = true;
            }
        })
    }

    /// Makes the other regions reject the changes that a voter delivers, until it is resumed or evicted.
    pub fn suspend(&self, region: RegionId) -> Result<Self, RegionListError> {
        self.require(region, &[MemberState::Active, MemberState::Leaving], "evicted")?;
        if self.is_suspended(&region) {
            return Err(RegionListError::Superseded);
        }
        self.with_lost_incarnation(region, SUSPENDED)
    }

    /// Reverses [`Self::suspend`].
    pub fn resume(&self, region: RegionId) -> Result<Self, RegionListError> {
        if !self.is_suspended(&region) {
            return Err(RegionListError::Superseded);
        }
        self.with_lost_incarnation(region, Some(Incarnation(u32::MAX)))
    }

    /// Returns whether `region` is [suspended](Self::suspend).
    #[must_use]
    pub fn is_suspended(&self, region: &RegionId) -> bool {
        self.lost_incarnation(region) == SUSPENDED && self.is_voter(region)
    }

    fn with_lost_incarnation(
        &self,
        region: RegionId,
        lost_incarnation: Option<Incarnation>,
    ) -> Result<Self, RegionListError> {
        let departure = Departure {
            successor: self.successor(region),
            is_sealed: self.is_sealed(&region),
            lost_incarnation,
        };
        self.amend(region, |entry| entry.departure = Some(departure))
    }

    /// Fences a region. This is also the last step of a decommission, and aborts an unfinished
    /// join or decommission. `successor` must be another active primary.
    ///
    /// Unlike other changes, an eviction may start while another region's change is in progress.
    /// That change may be unable to finish while a failed region is still a member.
    pub fn evict(&self, region: RegionId, successor: RegionId) -> Result<Self, RegionListError> {
        let linked = [MemberState::Joining, MemberState::Active, MemberState::Leaving];
        self.require(region, &linked, "evicted")?;
        let mut next = self.depart(region, MemberState::Evicting, successor)?;
        next.clear_preferences(region);
        Ok(next)
    }

    /// Fences a sealed region whose log all voters have applied. `lost` is the region's latest
    /// incarnation that lost data before the decommission.
    pub fn finish_decommission(
        &self,
        region: RegionId,
        lost: Option<Incarnation>,
    ) -> Result<Self, RegionListError> {
        let mut next = self.evict(region, self.successor(region))?;
        let entry = next.entries.iter_mut().find(|entry| entry.id == region);
        if let Some(departure) = entry.and_then(|entry| entry.departure.as_mut()) {
            departure.lost_incarnation = lost;
        }
        Ok(next)
    }

    /// Returns [`Departure::lost_incarnation`], or the highest incarnation if there is no departure.
    #[must_use]
    pub fn lost_incarnation(&self, region: &RegionId) -> Option<Incarnation> {
        let departure = self.entry(region).and_then(|entry| entry.departure);
        departure.map_or(Some(Incarnation(u32::MAX)), |departure| {
            departure.lost_incarnation
        })
    }

    /// Removes a fenced region. Every voter must have applied `changes`.
    pub fn remove(&self, region: RegionId, changes: &FinalChanges) -> Result<Self, RegionListError> {
        self.require(region, &[MemberState::Evicting], "removed")?;
        self.amend(region, |entry| {
            entry.state = MemberState::Removed;
            entry.final_changes = Some(changes.clone());
        })
    }

    fn depart(
        &self,
        region: RegionId,
        state: MemberState,
        successor: RegionId,
    ) -> Result<Self, RegionListError> {
        self.require_other_active(region)?;
        self.require_other_primary(region)?;
        if successor == region {
            return Err(RegionListError::OwnSuccessor(region));
        }
        if self.secondary(&successor).is_some() {
            return Err(RegionListError::SecondarySuccessor(successor));
        }
        let departure = Departure {
            successor,
            is_sealed: false,
            lost_incarnation: Some(Incarnation(u32::MAX)),
        };
        let mut next = self.amend(region, |entry| {
            entry.state = state;
            entry.departure = Some(departure);
        })?;
        next.require(successor, &[MemberState::Active], "the successor")?;
        next.withdraw_from_placements(region, state == MemberState::Evicting)?;
        Ok(next)
    }

    /// Returns `preferred` if it is an active primary other than `region`, and otherwise the first
    /// such region by name. Returns `region` if there is none.
    #[must_use]
    pub fn choose_successor(&self, region: RegionId, preferred: RegionId) -> RegionId {
        let candidates = self
            .entries
            .iter()
            .filter(|entry| entry.state == MemberState::Active && entry.id != region);
        let best =
            candidates.min_by_key(|entry| (entry.secondary.is_some(), entry.id != preferred, entry.id));
        best.map_or(region, |entry| entry.id)
    }

    /// Returns the region that takes over from a departing or departed region. A successor that is
    /// leaving keeps this role until it is fenced, so that two regions never hold the role at once.
    #[must_use]
    pub fn successor(&self, region: RegionId) -> RegionId {
        let departure = self.entry(&region).and_then(|entry| entry.departure);
        let recorded = departure
            .map(|departure| departure.successor)
            .filter(|successor| self.is_voter(successor));
        recorded.unwrap_or_else(|| self.choose_successor(region, region))
    }

    /// Returns an unfinished departure whose successor is `region`.
    pub(super) fn predecessor(&self, region: RegionId) -> Option<&RegionEntry> {
        let mut departing = self
            .changing()
            .filter(|entry| entry.state != MemberState::Joining);
        departing.find(|entry| self.successor(entry.id) == region)
    }

    /// Returns the region that is responsible for the multipart uploads that `region` created.
    #[must_use]
    pub fn heir(&self, region: RegionId) -> RegionId {
        match self.state(&region) {
            Some(state) if !state.is_voter() => self.successor(region),
            _ => region,
        }
    }

    /// Returns whether `region` is being evicted or was removed.
    #[must_use]
    pub fn is_fenced(&self, region: &RegionId) -> bool {
        self.state(region).is_some_and(|state| !state.is_linked())
    }

    /// Returns whether `region` must not accept any more writes from clients or other regions.
    #[must_use]
    pub fn is_sealed(&self, region: &RegionId) -> bool {
        self.entry(region).is_some_and(|entry| match entry.state {
            MemberState::Joining | MemberState::Active => false,
            MemberState::Leaving => entry.departure.is_some_and(|departure| departure.is_sealed),
            MemberState::Evicting | MemberState::Removed => true,
        })
    }

    /// Explains why `region` should receive no traffic, if it is departing or has departed.
    #[must_use]
    pub fn departure_status(&self, region: &RegionId) -> Option<String> {
        match self.state(region)? {
            MemberState::Joining | MemberState::Active => None,
            MemberState::Leaving => Some(format!(
                "region {region} is being decommissioned and accepts no writes"
            )),
            MemberState::Evicting | MemberState::Removed => self.exclusion(region),
        }
    }

    /// Returns whether `change` was left behind when its region was removed, and so must never be
    /// applied.
    #[must_use]
    pub fn is_abandoned(&self, partition: PartitionId, change: &Dot) -> bool {
        let ReplicaId { region, incarnation } = change.replica;
        let Some((entry, changes)) = self.departed().find(|(entry, _)| entry.id == region) else {
            return false;
        };
        // A readmitted region can have a lower incarnation, if its clock was fast before the removal.
        let is_former = entry.state == MemberState::Removed || changes.0.contains_key(&incarnation);
        inject_bug!(AcceptEvictedWrites, return false);
        is_former && change.seq > changes.last_seq(incarnation, partition)
    }

    /// Returns `vectors` without the abandoned changes, which no other region accepts.
    #[must_use]
    pub fn without_abandoned(&self, vectors: &RegionVectors) -> RegionVectors {
        let retain = |(&partition, vector): (&PartitionId, &VersionVector)| {
            let dots = vector.iter().map(|dot| self.last_retained(partition, dot));
            (partition, dots.collect())
        };
        vectors.iter().map(retain).collect()
    }

    /// Returns the last change up to `change` that is not abandoned, with sequence number 0 if there
    /// is none.
    fn last_retained(&self, partition: PartitionId, mut change: Dot) -> Dot {
        let ReplicaId { region, incarnation } = change.replica;
        if self.is_abandoned(partition, &change)
            && let Some((_, changes)) = self.departed().find(|(entry, _)| entry.id == region)
        {
            change.seq = changes.last_seq(incarnation, partition);
        }
        change
    }

    /// Returns whether `vector` covers the final changes of all removed regions in `partition`.
    #[must_use]
    pub fn has_final_changes(&self, partition: PartitionId, vector: &VersionVector) -> bool {
        self.departed()
            .all(|(entry, changes)| changes.is_applied(entry.id, partition, vector))
    }

    /// Replaces the timestamps of removed regions in `token` with this list's epoch, which stands
    /// for their final changes. A token from a later epoch is unchanged, because a region may have
    /// been readmitted since.
    pub fn prune(&self, token: &mut SessionToken) {
        let epoch = u64::from(self.epoch.0);
        if token.epoch > epoch || token.is_empty() {
            return;
        }
        for (entry, _) in self.departed() {
            if entry.is_retired() {
                token.remove(entry.id);
            }
            token.epoch = epoch;
        }
    }

    /// Like [`Self::prune`], but also removes the timestamps that a region issued before it was
    /// readmitted. `token` must have been issued to a client, so that its epoch is known.
    pub fn prune_issued(&self, token: &mut SessionToken) {
        let issued = token.epoch;
        self.prune(token);
        for (entry, _) in self.departed() {
            if issued < u64::from(entry.joined.0) {
                token.remove(entry.id);
            }
        }
    }

    /// Returns whether any region has been removed. It may have been readmitted since.
    #[must_use]
    pub fn has_departed(&self) -> bool {
        self.departed().next().is_some()
    }

    /// Returns the region that must repair the home region setting of a namespace, or `None` if the
    /// setting does not depend on a removed region.
    ///
    /// A setting needs repair if its home region was removed, or if its handover waits for a
    /// confirmation or for changes that a removed region will never send.
    #[must_use]
    pub fn home_repairer(&self, configuration: &NamespaceConfiguration) -> Option<RegionId> {
        let is_retired = |region: &RegionId| self.entry(region).is_some_and(RegionEntry::is_retired);
        let takeover = configuration.takeover.as_ref();
        let unfinished = takeover.filter(|takeover| takeover.needs.is_none());
        // The previous home is still serving, and has to finish its handover first.
        if unfinished.is_some_and(|takeover| !is_retired(&takeover.from)) {
            return None;
        }
        if let Some(home) = configuration.home_region.filter(is_retired) {
            return Some(self.successor(home));
        }
        let takeover = takeover?;
        let mut needs = takeover.needs.iter().flatten();
        let is_stuck = unfinished.is_some()
            || needs.any(|(partition, vector)| vector.iter().any(|dot| self.is_abandoned(*partition, &dot)));
        is_stuck.then(|| {
            configuration
                .home_region
                .unwrap_or_else(|| self.successor(takeover.from))
        })
    }

    /// Returns whether `region` was readmitted after the epoch of `earlier`. A node whose list is
    /// `earlier` then belongs to the region's former membership.
    #[must_use]
    pub fn has_readmitted(&self, region: &RegionId, earlier: &Self) -> bool {
        let joined = |list: &Self| list.entry(region).map(|entry| entry.joined);
        let was_removed = self.departed().any(|(entry, _)| entry.id == *region);
        was_removed && !earlier.is_provisional() && joined(earlier).is_some_and(|at| Some(at) < joined(self))
    }

    /// Returns the list for a node of `region` that still has data from before the region was
    /// readmitted. `own` is the node's current list. In the result the region remains removed, and
    /// the epoch precedes the readmission.
    #[must_use]
    pub fn before_readmission(&self, region: &RegionId, own: &Self) -> Self {
        let mut list = self.clone();
        let entry = list.entries.iter_mut().find(|entry| entry.id == *region);
        if let Some((entry, former)) = entry.zip(own.entry(region)) {
            list.epoch = Epoch(entry.joined.0.saturating_sub(1));
            entry.state = MemberState::Removed;
            entry.joined = former.joined;
        }
        list
    }

    /// Iterates over the regions that have been removed at least once.
    fn departed(&self) -> impl Iterator<Item = (&RegionEntry, &FinalChanges)> {
        self.entries
            .iter()
            .filter_map(|entry| Some((entry, entry.final_changes.as_ref()?)))
    }
}

impl RegionEntry {
    /// Returns whether the region was removed and has not become active again.
    fn is_retired(&self) -> bool {
        self.final_changes.is_some() && matches!(self.state, MemberState::Removed | MemberState::Joining)
    }
}

#[cfg(test)]
#[path = "departure_test.rs"]
mod tests;
