//! The TTL of a whole set, map or sorted set (decision 0156).
//!
//! A TTL change cannot carry the members of a collection. No member is therefore destroyed until
//! every region has observed the expiration, after which no extension can arrive:
//!
//! - A write to an expired collection *restarts* it, which hides the earlier members. A concurrent
//!   extension beyond the time of the write cancels the restart. A restart that becomes stable
//!   without one acts as a drop.
//! - The purge worker *seals* an expired TTL. Once the seal is causally stable, the worker drops the
//!   collection, unless an extension has replaced the TTL. A seal also hides the members that it has
//!   observed, because a restart in another region may have missed them.
//!
//! A restart depends on the clock of one request, so it is not final until the purge worker's clock
//! has also passed the expiration. A collection that is recreated after a drop is exempt from the
//! TTLs that were concurrent with the drop. Decision 0162 gives the reasons for both rules.

use serde::{Deserialize, Serialize};

use crate::inject_bug;
use crate::model::causality::{Dot, VersionVector};
use crate::model::records::change::{ChangeMeta, has_expired, latest_expiration};
use crate::model::records::rows::{JoinedVectors, PurgeTrigger};
use crate::model::time::{STEP_MAX, WallTime};

/// A change to the TTL of a collection. Requires feature level 3.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TtlDelta {
    /// Replaces the observed TTLs.
    Set {
        /// Time of the last known restart, which identifies the collection that the TTL is for.
        since: WallTime,
        /// `None` removes the TTL.
        expires_at: Option<WallTime>,
    },
    /// Hides the observed members, and removes the observed TTLs.
    Restart {
        gap: Gap,
        /// Earlier restarts that are no longer needed.
        replaces: Vec<Dot>,
    },
    /// Hides the observed members, and marks the observed TTLs as expired on every clock.
    Seal(Gap),
    /// Makes these restarts final.
    Confirm(Vec<Dot>),
    /// Removes these TTLs, canceled restarts and recorded drops.
    Purge(Vec<Dot>),
    /// Records the preceding drop until every TTL that is concurrent with it has arrived.
    RecordDrop,
    /// Starts a collection without a TTL at this time, after a recorded drop. Equivalent to removing
    /// the TTL, but feeds report it only if there was a TTL.
    Recreate(WallTime),
}

/// The period from the expiration of a collection until a restart or a seal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    from: WallTime,
    until: WallTime,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Ttl {
    dot: Dot,
    since: WallTime,
    expires_at: Option<WallTime>,
    /// The highest dot among the seals.
    sealed_by: Option<Dot>,
}

impl Ttl {
    /// Returns whether the TTL belongs to the collection that existed before `gap`.
    fn precedes(&self, gap: Gap) -> bool {
        self.since < gap.from
    }

    fn outlasts(&self, gap: Gap) -> bool {
        !has_expired(self.expires_at, gap.until)
    }
}

/// A restart or a seal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Restart {
    dot: Dot,
    deps: VersionVector,
    gap: Gap,
    is_seal: bool,
    /// Whether no extension can cancel the restart.
    is_final: bool,
}

impl Restart {
    /// Returns whether the collection has yet to expire, which means that the restart was made with
    /// a fast clock. The margin keeps ordinary clock differences from revealing expired members.
    fn is_premature(&self, now: WallTime) -> bool {
        !self.is_final && now.plus(STEP_MAX) < self.gap.from
    }
}

/// The concurrent TTLs of a collection, and its restarts that have not been swept. All lists are
/// sorted by dot. The longest TTL applies.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct CollectionTtl {
    ttls: Vec<Ttl>,
    restarts: Vec<Restart>,
    /// The dot of each [`TtlDelta::RecordDrop`] that no TTL change has followed.
    drops: Vec<Dot>,
}

/// The next step toward removing an expired collection or obsolete entries.
pub(super) enum TtlPurge {
    Change(TtlDelta),
    /// Every region has observed the expiration.
    Drop,
}

impl CollectionTtl {
    pub(super) fn is_empty(&self) -> bool {
        !self.has_ttls_or_restarts() && self.drops.is_empty()
    }

    pub(super) fn has_ttls_or_restarts(&self) -> bool {
        !self.ttls.is_empty() || !self.restarts.is_empty()
    }

    /// Returns whether `ttl` had ended when a concurrent write started a new collection.
    fn is_obsolete(&self, ttl: &Ttl) -> bool {
        let mut restarts = self.restarts.iter().filter(|restart| !restart.is_seal);
        restarts.any(|restart| ttl.precedes(restart.gap) && !ttl.outlasts(restart.gap))
    }

    fn current_ttls(&self) -> impl Iterator<Item = &Ttl> {
        self.ttls.iter().filter(|ttl| !self.is_obsolete(ttl))
    }

    /// Returns the time at which the collection expires, or `None` if it has no TTL.
    pub(super) fn expires_at(&self) -> Option<WallTime> {
        latest_expiration(self.current_ttls().map(|ttl| ttl.expires_at))
    }

    pub(super) fn has_expired(&self, now: WallTime) -> bool {
        let has_ended = |ttl: &Ttl| ttl.sealed_by.is_some() || has_expired(ttl.expires_at, now);
        self.current_ttls().next().is_some() && self.current_ttls().all(has_ended)
    }

    /// Returns whether a concurrent extension has kept the collection alive throughout the gap.
    fn is_canceled(&self, restart: &Restart) -> bool {
        inject_bug!(RestartIgnoresExtension, return false);
        let spans_gap = |ttl: &Ttl| ttl.precedes(restart.gap) && ttl.outlasts(restart.gap);
        !restart.is_final && self.current_ttls().any(spans_gap)
    }

    /// Returns the causal contexts of the restarts that hide members.
    pub(super) fn effective_restarts(&self, now: WallTime) -> impl Iterator<Item = (Dot, &VersionVector)> {
        let is_effective = move |restart: &&Restart| !self.is_canceled(restart) && !restart.is_premature(now);
        let effective = self.restarts.iter().filter(is_effective);
        effective.map(|restart| (restart.dot, &restart.deps))
    }

    /// Returns the causal contexts of the restarts whose members can be swept.
    pub(super) fn final_restarts(&self) -> impl Iterator<Item = (Dot, &VersionVector)> {
        let confirmed = self.restarts.iter().filter(|restart| restart.is_final);
        confirmed.map(|restart| (restart.dot, &restart.deps))
    }

    fn pending_restarts(&self) -> impl Iterator<Item = &Restart> {
        self.restarts.iter().filter(|restart| !restart.is_final)
    }

    pub(super) fn ttl_dots(&self) -> impl Iterator<Item = Dot> {
        self.ttls.iter().map(|ttl| ttl.dot)
    }

    /// Returns the delta that sets or removes the TTL of a collection that has not expired.
    pub(super) fn set(&self, expires_at: Option<WallTime>) -> TtlDelta {
        let restarted_at = self.restarts.iter().map(|restart| restart.gap.until).max();
        let inherited = self.current_ttls().map(|ttl| ttl.since).min();
        let since = inherited.or(restarted_at).unwrap_or_default();
        TtlDelta::Set { since, expires_at }
    }

    /// Returns the delta that precedes a TTL change if there are premature restarts. They would
    /// otherwise hide the earlier members when the previous TTL ends.
    pub(super) fn cancel_premature(&self, now: WallTime) -> Option<TtlDelta> {
        let premature = self.restarts.iter().filter(|restart| restart.is_premature(now));
        let dots: Vec<Dot> = premature.map(|restart| restart.dot).collect();
        (!dots.is_empty()).then_some(TtlDelta::Purge(dots))
    }

    /// Returns the delta that precedes the first write after a recorded drop, if there is no TTL.
    pub(super) fn recreate(&self, now: WallTime) -> Option<TtlDelta> {
        (!self.drops.is_empty() && self.expires_at().is_none()).then_some(TtlDelta::Recreate(now))
    }

    /// Returns the period since the collection expired. A collection that has lost its last member
    /// before the expiration ends at `now`. Returns `None` if there is no TTL.
    fn gap(&self, now: WallTime) -> Option<Gap> {
        let expires_at = self.expires_at()?;
        let from = if self.has_expired(now) { expires_at } else { now };
        let until = now.max(from);
        Some(Gap { from, until })
    }

    /// Returns the delta that ends the collection and its TTL, or `None` if there is no TTL.
    pub(super) fn restart(&self, now: WallTime) -> Option<TtlDelta> {
        let gap = self.gap(now)?;
        // The row must not grow while a region is unreachable. The latest restart from an earlier
        // expiration stays, because it applies if this restart is canceled.
        let earlier = self
            .pending_restarts()
            .filter(|restart| restart.gap.from < gap.from);
        let kept = earlier
            .max_by_key(|restart| restart.gap.from)
            .map(|restart| restart.dot);
        let pending = self.pending_restarts().map(|restart| restart.dot);
        let replaces = pending.filter(|dot| Some(*dot) != kept).collect();
        Some(TtlDelta::Restart { gap, replaces })
    }

    fn replace_observed(&mut self, change: &ChangeMeta<'_>, since: WallTime, expires_at: Option<WallTime>) {
        self.ttls.retain(|ttl| !change.has_seen(&ttl.dot));
        self.drops.retain(|dot| !change.has_seen(dot));
        self.ttls.push(Ttl {
            dot: change.dot,
            since,
            expires_at,
            sealed_by: None,
        });
    }

    fn hide_observed(&mut self, change: &ChangeMeta<'_>, gap: Gap, is_seal: bool) {
        self.restarts.push(Restart {
            dot: change.dot,
            deps: change.deps.clone(),
            gap,
            is_seal,
            is_final: false,
        });
    }

    pub(super) fn merge(&mut self, delta: &TtlDelta, change: &ChangeMeta<'_>) {
        let dot = change.dot;
        match delta {
            &TtlDelta::Set { since, expires_at } => self.replace_observed(change, since, expires_at),
            &TtlDelta::Recreate(since) => self.replace_observed(change, since, None),
            TtlDelta::RecordDrop => self.drops.push(dot),
            TtlDelta::Restart { gap, replaces } => {
                self.ttls.retain(|ttl| !change.has_seen(&ttl.dot));
                self.remove(|dot| replaces.contains(dot) && change.has_seen(dot));
                self.hide_observed(change, *gap, false);
            }
            TtlDelta::Seal(gap) => {
                self.hide_observed(change, *gap, true);
                for ttl in self.ttls.iter_mut().filter(|ttl| change.has_seen(&ttl.dot)) {
                    ttl.sealed_by = ttl.sealed_by.max(Some(dot));
                }
            }
            TtlDelta::Confirm(dots) => {
                for restart in &mut self.restarts {
                    restart.is_final |= dots.contains(&restart.dot);
                }
            }
            TtlDelta::Purge(dots) => self.remove(|dot| dots.contains(dot)),
        }
        self.sort();
    }

    pub(super) fn join(&mut self, source: Self, vectors: &JoinedVectors<'_>) {
        for ttl in &mut self.ttls {
            let same = source.ttls.iter().find(|other| other.dot == ttl.dot);
            ttl.sealed_by = ttl.sealed_by.max(same.and_then(|same| same.sealed_by));
        }
        for restart in &mut self.restarts {
            restart.is_final |= source.final_restarts().any(|(dot, _)| dot == restart.dot);
        }
        let local = std::mem::take(self);
        self.ttls = vectors.join(local.ttls, source.ttls, |ttl| ttl.dot);
        self.restarts = vectors.join(local.restarts, source.restarts, |restart| restart.dot);
        self.drops = vectors.join(local.drops, source.drops, |dot| *dot);
        self.sort();
    }

    fn sort(&mut self) {
        self.ttls.sort_by_key(|ttl| ttl.dot);
        self.restarts.sort_by_key(|restart| restart.dot);
        self.drops.sort_unstable();
    }

    /// Removes the TTLs, restarts and recorded drops whose dots satisfy `is_removed`.
    pub(super) fn remove(&mut self, is_removed: impl Fn(&Dot) -> bool) {
        self.ttls.retain(|ttl| !is_removed(&ttl.dot));
        self.restarts.retain(|restart| !is_removed(&restart.dot));
        self.drops.retain(|dot| !is_removed(dot));
    }

    /// Returns the events after which [`Self::plan_purge`] can return a step.
    pub(super) fn purge_triggers(&self) -> Vec<PurgeTrigger> {
        let mut awaited: Vec<Dot> = self.pending_restarts().map(|restart| restart.dot).collect();
        awaited.extend(&self.drops);
        let mut expiration = None;
        match (self.expires_at(), self.seals()) {
            (None, _) => awaited.extend(self.ttl_removals()),
            (Some(_), Some(seals)) => awaited.extend(seals),
            (Some(at), None) => expiration = Some(PurgeTrigger::Expiration(at)),
        }
        awaited.sort_unstable();
        awaited.dedup();
        awaited
            .into_iter()
            .map(PurgeTrigger::Stability)
            .chain(expiration)
            .collect()
    }

    /// Returns the seal of each TTL, or `None` if any TTL is not sealed.
    fn seals(&self) -> Option<Vec<Dot>> {
        self.current_ttls().map(|ttl| ttl.sealed_by).collect()
    }

    /// Returns the dots of the changes that removed the TTL.
    fn ttl_removals(&self) -> impl Iterator<Item = Dot> {
        let removals = self.ttls.iter().filter(|ttl| ttl.expires_at.is_none());
        removals.map(|ttl| ttl.dot)
    }

    pub(super) fn plan_purge(&self, now: WallTime, stable: &VersionVector) -> Option<TtlPurge> {
        let has_expired = self.has_expired(now);
        let seals = self.seals().filter(|_| has_expired);
        if seals
            .as_ref()
            .is_some_and(|seals| seals.iter().all(|seal| stable.covers(seal)))
        {
            return Some(TtlPurge::Drop);
        }
        // Every change that is concurrent with a stable removal of the TTL has arrived.
        let is_permanent = self.ttl_removals().any(|dot| stable.covers(&dot));
        let removable = self
            .ttls
            .iter()
            .filter(|ttl| is_permanent || self.is_obsolete(ttl));
        let mut obsolete: Vec<Dot> = removable.map(|ttl| ttl.dot).collect();
        obsolete.extend(self.drops.iter().filter(|dot| stable.covers(dot)));
        let mut confirmed = Vec::new();
        for restart in self.pending_restarts() {
            let is_stable = stable.covers(&restart.dot);
            if self.is_canceled(restart) && (is_stable || is_permanent) {
                obsolete.push(restart.dot);
            } else if is_stable && restart.gap.from <= now {
                confirmed.push(restart.dot);
            }
        }
        if !obsolete.is_empty() {
            return Some(TtlPurge::Change(TtlDelta::Purge(obsolete)));
        }
        if !confirmed.is_empty() {
            return Some(TtlPurge::Change(TtlDelta::Confirm(confirmed)));
        }
        let gap = self.gap(now).filter(|_| has_expired && seals.is_none())?;
        Some(TtlPurge::Change(TtlDelta::Seal(gap)))
    }
}
