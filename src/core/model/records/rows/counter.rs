//! Resettable PN-counter with expiration (decisions 0012 and 0070).
//!
//! Each replica has a *contribution* with its increment and decrement totals. A reset raises the
//! contribution's floor, which is the part of the totals that no longer counts. An expiration is a
//! floor that takes effect at a given time. Totals and floors only grow, so they merge by maximum.
//!
//! A replica never adds to a contribution that it has seen fully reset or expired. It starts a new
//! contribution from zero instead. A fully reset contribution is therefore a tombstone, which can
//! be purged once the reset is stable.
//!
//! A region *folds* the stable contributions of its retired incarnations into one contribution, so
//! that restarts do not grow the row (decision 0072).
//!
//! From feature level 3, the row also stores its [TTL changes](super::counter_ttl).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::inject_bug;
use crate::model::causality::{Dot, VersionVector};
use crate::model::cluster::FeatureLevel;
use crate::model::ids::{RegionId, ReplicaId};
use crate::model::records::change::{ChangeMeta, Replaces, has_expired, latest_expiration};
use crate::model::records::record::{RowId, Version};
use crate::model::records::rows::counter_ttl::{Addition, CounterDelta, CounterTtl, CounterTtls, HeldValue};
use crate::model::records::rows::{
    Delta, JoinedVectors, LosingVersion, Operation, Purge, Row, RowRules, Summary,
};
use crate::model::request::{WriteEffect, WriteRejection, WriteRequest};
use crate::model::time::WallTime;

/// Sums of increments and of decrements. The totals of one contribution grow together, so the
/// lexicographic order is their chronological order.
pub(super) type Totals = (u64, u64);

/// A replica with its increment and decrement totals.
pub(crate) type ReplicaTotals = (ReplicaId, u64, u64);

/// Stored state of a counter.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CounterRow {
    /// One contribution per replica, sorted by replica.
    contributions: Vec<Contribution>,
    #[serde(skip)]
    pub(super) ttls: CounterTtls,
}

/// Consecutive additions by one replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Contribution {
    /// Identifies the first addition.
    first: Dot,
    totals: Totals,
    /// The highest floor and the reset that set it.
    reset: Option<(Totals, Dot)>,
    /// Floors that take effect at the given times. All are higher than the floor in `reset`.
    expirations: BTreeMap<WallTime, Totals>,
    folded: Option<Folded>,
}

/// The contributions that were folded into another contribution. Merges by maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Folded {
    /// Number of contributions, including those of earlier folds.
    count: u32,
    value: i128,
    /// The final totals of the receiving contribution. A reset that reaches these totals has also
    /// observed the folded contributions.
    totals: Totals,
}

/// Replaces several contributions of one region with a single contribution of the same value.
///
/// All additions involved must be stable. A concurrent reset or expiration then covers every one of
/// the contributions completely, so it commutes with the fold. A region whose disk is rolled back
/// can violate this condition (decision 0072).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CounterFold {
    /// The first additions of the contributions to remove.
    pub(super) sources: Vec<Dot>,
    /// The first addition of the contribution that receives their value.
    target: Dot,
    folded: Folded,
}

/// The expiration that an addition sets or extends to itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CounterExpiration {
    pub at: WallTime,
    /// The additions of other replicas that expire together with those of the origin.
    pub others: Vec<ReplicaTotals>,
}

/// Maximum number of contributions that a region leaves unfolded. A fold leaves at most two, so an
/// occasional restart rewrites no counters.
const UNFOLDED_MAX: usize = 3;
/// BLAKE3 domain separation context for entity tags.
const TAG_CONTEXT: &str = "atoll 2026 counter entity tag v1";
/// Length of an entity tag in hexadecimal digits. 128 bits rule out accidental collisions.
const TAG_DIGITS: usize = 32;
/// Size that a counter counts toward quotas.
const VALUE_BYTES: u64 = 8;

/// An addition would overflow a replica's 64-bit increment or decrement total.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error(
    "the counter's cumulative additions in this region would reach 2^64; reset the counter, or \
     use a different key"
)]
pub struct CounterOverflow;

impl Contribution {
    fn floor(&self) -> Totals {
        self.reset.map(|(floor, _)| floor).unwrap_or_default()
    }

    fn is_reset(&self) -> bool {
        self.totals <= self.floor()
    }

    fn value(&self) -> i128 {
        let floor = self.floor();
        let (increments, decrements) = self.totals;
        let (reset_increments, reset_decrements) = floor;
        let own = i128::from(increments.saturating_sub(reset_increments))
            - i128::from(decrements.saturating_sub(reset_decrements));
        let folded = self.folded.filter(|folded| floor < folded.totals);
        own.saturating_add(folded.map_or(0, |folded| folded.value))
    }

    fn with_replica(&self, (increments, decrements): Totals) -> ReplicaTotals {
        (self.first.replica, increments, decrements)
    }

    /// Returns the highest floor that has taken effect by expiration at `now`.
    fn expired_floor(&self, now: WallTime) -> Option<Totals> {
        let expired = self
            .expirations
            .iter()
            .filter(|(at, _)| has_expired(Some(**at), now));
        expired.map(|(_, floor)| *floor).max()
    }

    fn raise_floor(&mut self, reset: Option<(Totals, Dot)>) {
        self.reset = self.reset.max(reset);
        let floor = self.floor();
        self.expirations.retain(|_, expiring| *expiring > floor);
    }

    fn expire(&mut self, at: WallTime, totals: Totals) {
        if totals > self.floor() {
            let expiring = self.expirations.entry(at).or_default();
            *expiring = totals.max(*expiring);
        }
    }
}

impl CounterRow {
    /// Returns the sum of all additions that have not been reset. Use [`Row::visible_at`] first to
    /// exclude expired additions.
    #[must_use]
    pub fn value(&self) -> i128 {
        let held = self.ttls.held().into_iter().map(|held| held.value);
        let added = self.live().map(Contribution::value);
        added.chain(held).fold(0, i128::saturating_add)
    }

    fn live(&self) -> impl Iterator<Item = &Contribution> {
        self.contributions
            .iter()
            .filter(|contribution| !contribution.is_reset())
    }

    fn contribution_mut(&mut self, replica: ReplicaId) -> Option<&mut Contribution> {
        self.contributions
            .iter_mut()
            .find(|contribution| contribution.first.replica == replica)
    }

    /// Returns the contribution of `replica` if it is the one that `change` has observed.
    fn observed_mut(&mut self, replica: ReplicaId, change: &ChangeMeta<'_>) -> Option<&mut Contribution> {
        inject_bug!(ResetUnseen, return self.contribution_mut(replica));
        self.contribution_mut(replica)
            .filter(|found| change.has_seen(&found.first))
    }

    /// Returns whether the counter has no additions left, because none were made or all were reset.
    /// Such a counter is treated as absent, and resetting it is a no-op.
    #[must_use]
    pub(crate) fn is_reset(&self) -> bool {
        self.live().next().is_none() && self.ttls.held().is_empty()
    }

    /// Returns the unquoted entity tag, or `None` if the counter is absent. The tag is a hash of
    /// the contributions that count. Their totals only grow, so a counter that returns to an
    /// earlier value through additions still gets a new tag.
    #[must_use]
    pub fn entity_tag(&self) -> Option<String> {
        if self.is_reset() {
            return None;
        }
        let mut hasher = blake3::Hasher::new_derive_key(TAG_CONTEXT);
        for contribution in self.live() {
            let Dot { replica, seq } = contribution.first;
            let (increments, decrements) = contribution.totals;
            let region = replica.region.as_str().as_bytes();
            let (reset_increments, reset_decrements) = contribution.floor();
            hasher.update(&(region.len() as u64).to_le_bytes());
            hasher.update(region);
            for number in [
                replica.incarnation.0.into(),
                seq,
                increments,
                decrements,
                reset_increments,
                reset_decrements,
            ] {
                hasher.update(&number.to_le_bytes());
            }
        }
        for held in self.ttls.held() {
            let (increments, decrements) = held.totals;
            hasher.update(format!("{}:{increments}:{decrements}:{};", held.last, held.value).as_bytes());
        }
        Some(hasher.finalize().to_hex()[..TAG_DIGITS].to_owned())
    }

    /// Returns the time at which the counter expires, or `None` if it has no TTL. If regions set a
    /// TTL concurrently, this is the latest of their expiration times.
    #[must_use]
    pub fn expires_at(&self) -> Option<WallTime> {
        let added = self
            .live()
            .flat_map(|live| live.expirations.keys().copied().map(Some));
        let changed = self.ttls.expirations().map(|(_, expires_at)| expires_at);
        latest_expiration(added.chain(changed)).filter(|_| !self.is_reset())
    }

    /// Returns the contributions whose first addition `cutoff` covers, even if they were reset.
    pub(super) fn started_within(&self, cutoff: &VersionVector) -> Self {
        let mut contributions = self.contributions.clone();
        contributions.retain(|contribution| cutoff.covers(&contribution.first));
        Self {
            contributions,
            ttls: CounterTtls::default(),
        }
    }

    /// Returns the totals of each contribution that still counts. A reset stores them as floors,
    /// which are subtracted from the totals to bring the locally observed value to 0.
    #[must_use]
    pub fn floors_for_reset(&self) -> Vec<ReplicaTotals> {
        self.live().map(|live| live.with_replica(live.totals)).collect()
    }

    /// Raises the totals of the existing contribution of `replica` to at least the given values.
    pub fn merge_totals(&mut self, replica: ReplicaId, increments: u64, decrements: u64) {
        if let Some(Contribution { totals, .. }) = self.contribution_mut(replica) {
            inject_bug!(AddTotals, totals.0 += increments);
            *totals = (increments, decrements).max(*totals);
        }
    }

    /// Returns the floors that have taken effect by expiration at `now`.
    fn expired_floors(&self, now: WallTime) -> Vec<ReplicaTotals> {
        let floor_of = |live: &Contribution| Some(live.with_replica(live.expired_floor(now)?));
        self.live().filter_map(floor_of).collect()
    }

    /// Applies the expirations that have taken effect at `now`. The result is only for reading.
    pub(super) fn hide_expired(&mut self, now: WallTime) {
        for (replica, increments, decrements) in self.expired_floors(now) {
            if let Some(contribution) = self.contribution_mut(replica) {
                contribution.raise_floor(Some(((increments, decrements), contribution.first)));
            }
        }
        self.ttls.remove_expired(now);
    }

    fn visible_at(&self, now: WallTime) -> Self {
        let mut visible = self.clone();
        visible.hide_expired(now);
        visible
    }

    /// Returns the delta by which `origin` adds `amount`, or `None` if `amount` is 0. An existing
    /// expiration takes precedence over `expires_at`, so that additions do not extend a rate-limit
    /// window.
    pub(crate) fn add(
        &self,
        origin: ReplicaId,
        amount: i64,
        expires_at: Option<WallTime>,
        (now, level): (WallTime, FeatureLevel),
    ) -> Result<Option<Delta>, CounterOverflow> {
        if amount == 0 {
            return Ok(None);
        }
        let visible = self.visible_at(now);
        let addition = visible.addition(origin, amount, expires_at)?;
        let stores_ttls = level >= FeatureLevel::V3 || !self.ttls.is_empty();
        let sets_ttl = stores_ttls && expires_at.is_some() && visible.expires_at().is_none();
        // An ended TTL is removed, so that a purge worker with a slower clock cannot apply it here.
        let follows_ttl = self.ttls.have_expired(now) || (!self.ttls.is_empty() && visible.is_reset());
        if !sets_ttl && !follows_ttl {
            let (increments, decrements) = addition.totals;
            return Ok(Some(Delta::CounterTotals {
                increments,
                decrements,
                is_first: addition.is_first,
                expiration: addition.expiration,
            }));
        }
        let held = visible.ttls.held();
        Ok(Some(Delta::Counter(Box::new(CounterDelta {
            ttl: sets_ttl.then_some(CounterTtl { expires_at, held }),
            addition: Some(addition),
            ..CounterDelta::reset(self.expired_floors(now))
        }))))
    }

    fn addition(
        &self,
        origin: ReplicaId,
        amount: i64,
        expires_at: Option<WallTime>,
    ) -> Result<Addition, CounterOverflow> {
        let local = self.live().find(|live| live.first.replica == origin);
        let (mut increments, mut decrements) = local.map(|local| local.totals).unwrap_or_default();
        let total = if amount >= 0 {
            &mut increments
        } else {
            &mut decrements
        };
        *total = total.checked_add(amount.unsigned_abs()).ok_or(CounterOverflow)?;
        let expiration = self.expires_at().or(expires_at).map(|at| {
            let mut others = self.floors_for_reset();
            others.retain(|(replica, ..)| *replica != origin);
            CounterExpiration { at, others }
        });
        Ok(Addition {
            totals: (increments, decrements),
            is_first: local.is_none(),
            expiration,
        })
    }

    /// Returns the delta that gives the counter a new expiration time, or `None` if it is absent.
    pub(crate) fn renew(&self, now: WallTime, expires_at: Option<WallTime>) -> Option<Delta> {
        let visible = self.visible_at(now);
        let mut held = visible.ttls.held();
        for live in visible.live() {
            let position = held
                .iter()
                .position(|held| held.last.replica == live.first.replica);
            let earlier = position.map(|position| held.remove(position));
            let folded_count = live.folded.map_or(0, |folded| folded.count);
            held.push(HeldValue {
                since: earlier.map_or(live.first, |held| held.since),
                last: live.first,
                totals: live.totals,
                folded_count: folded_count.max(earlier.map_or(0, |held| held.folded_count)),
                value: live.value().saturating_add(earlier.map_or(0, |held| held.value)),
            });
        }
        let delta = CounterDelta {
            ttl: Some(CounterTtl { expires_at, held }),
            ..CounterDelta::reset(self.floors_for_reset())
        };
        (!visible.is_reset()).then(|| Delta::Counter(Box::new(delta)))
    }

    /// Returns the delta that resets `floors` and removes the TTLs, with the values that they hold.
    pub(super) fn reset(&self, floors: Vec<ReplicaTotals>) -> Delta {
        if self.ttls.is_empty() {
            Delta::CounterFloors { floors }
        } else {
            Delta::Counter(Box::new(CounterDelta::reset(floors)))
        }
    }

    /// Returns the dots of the TTLs if the counter expires, but some additions have no expiration.
    pub(super) fn unsettled_ttls(&self) -> impl Iterator<Item = Dot> {
        let is_uncovered = |live: &Contribution| live.expirations.values().max() < Some(&live.totals);
        let is_unsettled = self.expires_at().is_some() && self.live().any(is_uncovered);
        self.ttls
            .expirations()
            .filter(move |_| is_unsettled)
            .map(|(dot, _)| dot)
    }

    /// Returns the delta that gives all additions the expiration time of a stable TTL, if needed.
    fn plan_settlement(&self, stable: &VersionVector) -> Option<Delta> {
        self.unsettled_ttls().find(|dot| stable.covers(dot))?;
        let cover = CounterExpiration {
            at: self.expires_at()?,
            others: self.floors_for_reset(),
        };
        Some(Delta::Counter(Box::new(CounterDelta {
            replaces: Replaces::Exactly(Vec::new()),
            cover: Some(cover),
            ..CounterDelta::reset(Vec::new())
        })))
    }

    /// Starts a contribution, which replaces the previous contribution of the same replica.
    fn start_contribution(&mut self, first: Dot) {
        self.contributions
            .retain(|earlier| earlier.first.replica != first.replica);
        let position = self.contributions.partition_point(|other| other.first < first);
        let contribution = Contribution {
            first,
            totals: Totals::default(),
            reset: None,
            expirations: BTreeMap::new(),
            folded: None,
        };
        self.contributions.insert(position, contribution);
    }

    /// Iterates over the contributions of `region` that neither a reset nor a TTL will remove.
    fn permanent(&self, region: RegionId) -> impl Iterator<Item = &Contribution> {
        self.live()
            .filter(move |live| live.first.replica.region == region && live.expirations.is_empty())
    }

    /// Iterates over the regions that have enough contributions for a fold.
    pub(super) fn regions_to_fold(&self) -> impl Iterator<Item = RegionId> {
        let by_region = self
            .contributions
            .chunk_by(|one, next| one.first.replica.region == next.first.replica.region);
        by_region
            .map(|contributions| contributions[0].first.replica.region)
            .filter(|region| self.permanent(*region).count() > UNFOLDED_MAX)
    }

    /// Returns the delta by which `origin` folds the other incarnations of its region, or `None` if
    /// there are too few. All changes of those incarnations must be stable.
    #[must_use]
    pub(crate) fn plan_fold(&self, origin: ReplicaId) -> Option<Delta> {
        self.regions_to_fold().find(|region| *region == origin.region)?;
        let retired: Vec<&Contribution> = self
            .permanent(origin.region)
            .filter(|live| live.first.replica != origin)
            .collect();
        let (&target, sources) = retired.split_last()?;
        let counts = retired
            .iter()
            .map(|live| live.folded.map_or(1, |folded| folded.count));
        let total = retired
            .iter()
            .map(|live| live.value())
            .fold(0, i128::saturating_add);
        let unfolded = Contribution {
            folded: None,
            ..target.clone()
        };
        Some(Delta::CounterFold(Box::new(CounterFold {
            sources: sources.iter().map(|source| source.first).collect(),
            target: target.first,
            folded: Folded {
                count: counts.fold(0, u32::saturating_add),
                value: total.saturating_sub(unfolded.value()),
                totals: target.totals,
            },
        })))
    }

    fn merge_fold(&mut self, fold: &CounterFold) {
        self.contributions
            .retain(|source| !fold.sources.contains(&source.first));
        if let Some(target) = self
            .contributions
            .iter_mut()
            .find(|target| target.first == fold.target)
        {
            target.folded = target.folded.max(Some(fold.folded));
        }
    }

    /// Returns whether a later incarnation of the replica's region holds folded contributions.
    fn has_fold_after(&self, replica: ReplicaId) -> bool {
        let targets = self.contributions.iter().filter(|target| target.folded.is_some());
        targets
            .map(|target| target.first.replica)
            .any(|target| target.region == replica.region && target > replica)
    }

    fn merge_addition(
        &mut self,
        totals: Totals,
        is_first: bool,
        expiration: Option<&CounterExpiration>,
        change: &ChangeMeta<'_>,
    ) {
        // A late addition to a folded contribution is discarded, because its totals include the
        // folded value.
        let origin = change.dot.replica;
        if is_first || (self.contribution_mut(origin).is_none() && !self.has_fold_after(origin)) {
            self.start_contribution(change.dot);
        }
        self.merge_totals(origin, totals.0, totals.1);
        if let Some(expiration) = expiration {
            self.merge_expiration(expiration, totals, change);
        }
    }

    fn merge_expiration(&mut self, expiration: &CounterExpiration, totals: Totals, change: &ChangeMeta<'_>) {
        if let Some(own) = self.contribution_mut(change.dot.replica) {
            own.expire(expiration.at, totals);
        }
        self.expire_observed(expiration, change);
    }

    fn expire_observed(&mut self, expiration: &CounterExpiration, change: &ChangeMeta<'_>) {
        for (replica, increments, decrements) in &expiration.others {
            if let Some(other) = self.observed_mut(*replica, change) {
                other.expire(expiration.at, (*increments, *decrements));
            }
        }
    }

    fn merge_floors(&mut self, floors: &[ReplicaTotals], change: &ChangeMeta<'_>) {
        for (replica, increments, decrements) in floors {
            if let Some(observed) = self.observed_mut(*replica, change) {
                let mut floor = (*increments, *decrements);
                inject_bug!(ResetUnseen, floor = observed.totals);
                observed.raise_floor(Some((floor, change.dot)));
            }
        }
    }
}

impl RowRules for CounterRow {
    fn merge(&mut self, delta: &Delta, change: &ChangeMeta<'_>) -> Option<Vec<LosingVersion>> {
        match delta {
            Delta::CounterTotals {
                increments,
                decrements,
                is_first,
                expiration,
            } => self.merge_addition((*increments, *decrements), *is_first, expiration.as_ref(), change),
            Delta::Counter(delta) => {
                self.merge_floors(&delta.floors, change);
                self.ttls.merge(delta, change);
                if let Some(cover) = &delta.cover
                    && change.hlc.wall() < cover.at
                {
                    self.expire_observed(cover, change);
                }
                if let Some(addition) = &delta.addition {
                    let expiration = addition.expiration.as_ref();
                    self.merge_addition(addition.totals, addition.is_first, expiration, change);
                }
            }
            Delta::CounterFloors { floors } => self.merge_floors(floors, change),
            Delta::CounterFold(fold) => self.merge_fold(fold),
            _ => return None,
        }
        Some(Vec::new())
    }

    fn join(&mut self, source: Row, vectors: &JoinedVectors<'_>) -> Option<Vec<LosingVersion>> {
        let Row::Counter(source) = source else {
            return None;
        };
        for other in &source.contributions {
            let same = self
                .contributions
                .iter_mut()
                .find(|local| local.first == other.first);
            let Some(same) = same else { continue };
            same.totals = same.totals.max(other.totals);
            same.raise_floor(other.reset);
            same.folded = same.folded.max(other.folded);
            for (at, totals) in &other.expirations {
                same.expire(*at, *totals);
            }
        }
        let target = std::mem::take(&mut self.contributions);
        self.contributions = vectors.join(target, source.contributions, |contribution| contribution.first);
        self.contributions.sort_by_key(|contribution| contribution.first);
        self.ttls.join(source.ttls, vectors);
        Some(Vec::new())
    }

    fn is_empty(&self) -> bool {
        self.contributions.is_empty() && self.ttls.is_empty()
    }

    fn tag(&self, _: WallTime) -> Option<String> {
        self.entity_tag()
    }

    fn change_dots(&self) -> Vec<Dot> {
        Vec::new()
    }

    fn summary(&self) -> Option<Summary> {
        let can_expire = !self.expirations().is_empty();
        (!self.is_reset()).then(|| Summary::single_row(can_expire))
    }

    /// Returns a fixed size, so adding to an existing counter consumes no quota.
    fn size_bytes(&self) -> Option<u64> {
        (!self.is_reset()).then_some(VALUE_BYTES)
    }

    fn expirations(&self) -> Vec<(Dot, WallTime)> {
        let times = self
            .live()
            .flat_map(|live| live.expirations.keys().map(|at| (live.first, *at)));
        let changed = self.ttls.expirations().filter_map(|(dot, at)| Some((dot, at?)));
        times.chain(changed).collect()
    }

    fn tombstones(&self) -> Vec<Dot> {
        let reset = self
            .contributions
            .iter()
            .filter(|contribution| contribution.is_reset());
        let mut dots: Vec<Dot> = reset
            .filter_map(|contribution| contribution.reset.map(|(_, dot)| dot))
            .collect();
        dots.sort_unstable();
        dots.dedup();
        dots
    }

    /// Resets expired additions first. A later purge removes the tombstones that the reset leaves.
    fn plan_purge(&self, id: &RowId, now: WallTime, stable: &VersionVector) -> Option<Delta> {
        let floors = self.expired_floors(now);
        let expired = self.ttls.expired(now);
        if !expired.is_empty() {
            return Some(Delta::Counter(Box::new(CounterDelta {
                replaces: Replaces::Exactly(expired),
                ..CounterDelta::reset(floors)
            })));
        }
        if floors.is_empty() {
            let purge = Purge::plan(self, id, now, stable).map(Delta::Purge);
            purge.or_else(|| self.plan_settlement(stable))
        } else {
            Some(Delta::CounterFloors { floors })
        }
    }

    fn purge(&mut self, purge: &Purge) {
        self.contributions.retain(|contribution| {
            let is_stable = contribution
                .reset
                .is_some_and(|(_, dot)| purge.stable.contains(&dot));
            !(is_stable && contribution.is_reset())
        });
    }

    fn prepare(&self, write: &WriteRequest, _: ReplicaId) -> Result<Option<Delta>, WriteRejection> {
        let resets = write.operation == Operation::ResetCounter && !self.is_reset();
        Ok(resets.then(|| self.reset(self.floors_for_reset())))
    }

    fn write_result(&self, _: Option<Version>, _: WallTime) -> (Option<String>, WriteEffect) {
        let value = self.value();
        (self.entity_tag(), WriteEffect::Counter { value })
    }
}

#[cfg(test)]
#[path = "counter_test.rs"]
mod tests;
