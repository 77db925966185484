//! The TTL of a whole set, map or sorted set (decision 0156).
//!
//! A TTL change cannot carry the members of a collection. No member is therefore destroyed until
//! every region has observed the expiration, after which no extension can arrive:
//!
//! - A write to an expired collection *restarts* it, which hides the earlier members. A concurrent
//!   extension beyond the time of the write cancels the restart. A restart that becomes stable
//!   without one acts as a drop.
//! - The purge worker *seals* an expired TTL. Once the seal is causally stable, the worker *ends* the
//!   collection, unless an extension has replaced the TTL. A seal also hides the members that it has
//!   observed, because a restart in another region may have missed them.
//!
//! A restart depends on the clock of one request, so it is not final until the purge worker's clock
//! has also passed the expiration. A collection that is recreated after a drop is exempt from the
//! TTLs that were concurrent with the drop. Decision 0162 gives the reasons for both rules.
//!
//! An expiration, a restart and a seal hide only the [covered](super::ttl_scope) members. The writes
//! of a region that receives the TTL too late therefore remain, in a collection without a TTL.

use serde::{Deserialize, Serialize};

use crate::inject_bug;
use crate::model::causality::{Dot, VersionVector};
use crate::model::records::change::{ChangeMeta, DOT_BYTES, has_expired, latest_expiration};
use crate::model::records::rows::ttl_scope::{TtlCover, TtlScope};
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
    /// Hides the members in `scope`, and removes the observed TTLs.
    Restart {
        gap: Gap,
        scope: TtlScope,
        /// Earlier restarts that are no longer needed.
        replaces: Vec<Dot>,
    },
    /// Hides the members in `scope`, and marks the observed TTLs as expired on every clock.
    Seal { gap: Gap, scope: TtlScope },
    /// Makes these restarts final.
    Confirm(Vec<Dot>),
    /// Removes these TTLs, covers, canceled restarts and recorded drops.
    Purge(Vec<Dot>),
    /// Records the preceding drop until every TTL that is concurrent with it has arrived.
    RecordDrop,
    /// Starts a collection without a TTL at this time, after a recorded drop. Equivalent to removing
    /// the TTL, but feeds report it only if there was a TTL.
    Recreate(WallTime),
    /// Makes the observed writes expire with the collection, unless it expires before this time.
    Cover(WallTime),
    /// Covers the writes that were concurrent with these stable TTLs, unless the change's timestamp
    /// has reached `expires_at`.
    Settle { ttls: Vec<Dot>, expires_at: WallTime },
    /// Like [`Self::Restart`], but final, because every region has observed the expiration.
    End {
        gap: Gap,
        scope: TtlScope,
        replaces: Vec<Dot>,
    },
}

impl TtlDelta {
    pub(super) fn size_bytes(&self) -> usize {
        let listed = match self {
            Self::Restart { scope, replaces, .. } | Self::End { scope, replaces, .. } => {
                scope.size_bytes() + replaces.len() * DOT_BYTES
            }
            Self::Seal { scope, .. } => scope.size_bytes(),
            Self::Confirm(dots) | Self::Purge(dots) | Self::Settle { ttls: dots, .. } => {
                dots.len() * DOT_BYTES
            }
            Self::Set { .. } | Self::RecordDrop | Self::Recreate(_) | Self::Cover(_) => 0,
        };
        size_of::<Gap>() + listed
    }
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
    /// Whether a [`TtlDelta::Settle`] has named the TTL.
    is_settled: bool,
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
    /// The writes that the restart hides.
    hidden: VersionVector,
    gap: Gap,
    is_seal: bool,
    /// Whether no extension can cancel the restart.
    is_final: bool,
}

impl Restart {
    fn new(change: &ChangeMeta<'_>, gap: Gap, scope: &TtlScope) -> Self {
        Self {
            dot: change.dot,
            hidden: scope.observed_by(change),
            gap,
            is_seal: false,
            is_final: false,
        }
    }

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
    /// The covers that no later cover has observed.
    covers: Vec<TtlCover>,
}

impl CollectionTtl {
    pub(super) fn is_empty(&self) -> bool {
        !self.has_ttls_or_restarts() && self.drops.is_empty() && self.covers.is_empty()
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

    /// Returns the restarts that hide members.
    fn effective_restarts(&self, now: WallTime) -> impl Iterator<Item = &Restart> {
        let is_effective = move |restart: &&Restart| !self.is_canceled(restart) && !restart.is_premature(now);
        self.restarts.iter().filter(is_effective)
    }

    /// Returns the covers whose writes have expired with the collection.
    fn expired_covers(&self, now: WallTime) -> impl Iterator<Item = &TtlCover> {
        let expired_at = self.expires_at().filter(|_| self.has_expired(now));
        let is_expired = move |cover: &&TtlCover| expired_at.is_some_and(|end| cover.at <= end);
        self.covers.iter().filter(is_expired)
    }

    /// Returns whether an expiration or a restart hides the value that has this dot.
    pub(super) fn hides(&self, value: &Dot, now: WallTime) -> bool {
        self.expired_covers(now).any(|cover| cover.scope.includes(value))
            || self
                .effective_restarts(now)
                .any(|restart| restart.hidden.covers(value))
    }

    /// Returns the dots of the covers and restarts that hide members.
    pub(super) fn hiding(&self, now: WallTime) -> impl Iterator<Item = Dot> {
        let restarts = self.effective_restarts(now).map(|restart| restart.dot);
        restarts.chain(self.expired_covers(now).map(|cover| cover.dot))
    }

    /// Returns the writes that are hidden at `now`.
    fn hidden_scope(&self, now: WallTime) -> TtlScope {
        let restarted = self
            .effective_restarts(now)
            .flat_map(|restart| restart.hidden.iter());
        let expired = self.expired_covers(now).flat_map(|cover| cover.scope.dots());
        restarted.chain(expired).collect()
    }

    /// Returns the dot and the hidden writes of each restart whose members can be swept.
    pub(super) fn final_restarts(&self) -> impl Iterator<Item = (Dot, &VersionVector)> {
        let confirmed = self.restarts.iter().filter(|restart| restart.is_final);
        confirmed.map(|restart| (restart.dot, &restart.hidden))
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

    /// Returns the delta that follows a write, if the collection has a TTL that has not ended.
    pub(super) fn cover(&self, now: WallTime) -> Option<TtlDelta> {
        let is_live = self.expires_at().is_some() && !self.has_expired(now);
        is_live.then_some(TtlDelta::Cover(now))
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
        let scope = self.hidden_scope(now);
        Some(TtlDelta::Restart { gap, scope, replaces })
    }

    fn replace_observed(&mut self, change: &ChangeMeta<'_>, since: WallTime, expires_at: Option<WallTime>) {
        self.ttls.retain(|ttl| !change.has_seen(&ttl.dot));
        self.drops.retain(|dot| !change.has_seen(dot));
        self.ttls.push(Ttl {
            dot: change.dot,
            since,
            expires_at,
            sealed_by: None,
            is_settled: false,
        });
        if let Some(expires_at) = expires_at {
            self.cover_observed(change, change.hlc.wall().min(expires_at));
        }
    }

    fn cover_observed(&mut self, change: &ChangeMeta<'_>, at: WallTime) {
        self.covers.retain(|cover| !change.has_seen(&cover.dot));
        self.covers.push(TtlCover::new(change, at));
    }

    fn remove_observed_ttls(&mut self, change: &ChangeMeta<'_>, restarts: &[Dot]) {
        self.ttls.retain(|ttl| !change.has_seen(&ttl.dot));
        self.remove(|dot| restarts.contains(dot) && change.has_seen(dot));
    }

    pub(super) fn merge(&mut self, delta: &TtlDelta, change: &ChangeMeta<'_>) {
        let dot = change.dot;
        match delta {
            &TtlDelta::Set { since, expires_at } => self.replace_observed(change, since, expires_at),
            &TtlDelta::Recreate(since) => self.replace_observed(change, since, None),
            TtlDelta::RecordDrop => self.drops.push(dot),
            TtlDelta::Cover(at) => self.cover_observed(change, *at),
            TtlDelta::Settle { ttls, expires_at } => {
                // Unlike the purge worker's clock, the timestamp follows all observed writes.
                if change.hlc.wall() < *expires_at {
                    self.cover_observed(change, change.hlc.wall());
                }
                for ttl in &mut self.ttls {
                    ttl.is_settled |= ttls.contains(&ttl.dot);
                }
            }
            TtlDelta::Restart { gap, scope, replaces } => {
                self.remove_observed_ttls(change, replaces);
                self.restarts.push(Restart::new(change, *gap, scope));
            }
            TtlDelta::End { gap, scope, replaces } => {
                self.remove_observed_ttls(change, replaces);
                self.covers.retain(|cover| !change.has_seen(&cover.dot));
                self.restarts.push(Restart {
                    is_seal: true,
                    is_final: true,
                    ..Restart::new(change, *gap, scope)
                });
            }
            TtlDelta::Seal { gap, scope } => {
                self.restarts.push(Restart {
                    is_seal: true,
                    ..Restart::new(change, *gap, scope)
                });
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
            ttl.is_settled |= same.is_some_and(|same| same.is_settled);
        }
        for restart in &mut self.restarts {
            restart.is_final |= source.final_restarts().any(|(dot, _)| dot == restart.dot);
        }
        let local = std::mem::take(self);
        self.ttls = vectors.join(local.ttls, source.ttls, |ttl| ttl.dot);
        self.restarts = vectors.join(local.restarts, source.restarts, |restart| restart.dot);
        self.drops = vectors.join(local.drops, source.drops, |dot| *dot);
        self.covers = vectors.join(local.covers, source.covers, |cover| cover.dot);
        self.sort();
    }

    fn sort(&mut self) {
        self.ttls.sort_by_key(|ttl| ttl.dot);
        self.restarts.sort_by_key(|restart| restart.dot);
        self.drops.sort_unstable();
        self.covers.sort_by_key(|cover| cover.dot);
    }

    /// Removes the TTLs, restarts, recorded drops and covers whose dots satisfy `is_removed`.
    pub(super) fn remove(&mut self, is_removed: impl Fn(&Dot) -> bool) {
        self.ttls.retain(|ttl| !is_removed(&ttl.dot));
        self.restarts.retain(|restart| !is_removed(&restart.dot));
        self.drops.retain(|dot| !is_removed(dot));
        self.covers.retain(|cover| !is_removed(&cover.dot));
    }

    /// Returns the events after which [`Self::plan_purge`] can return a step.
    pub(super) fn purge_triggers(&self) -> Vec<PurgeTrigger> {
        let mut awaited: Vec<Dot> = self.pending_restarts().map(|restart| restart.dot).collect();
        awaited.extend(&self.drops);
        let mut expiration = None;
        match (self.expires_at(), self.seals()) {
            (None, _) => awaited.extend(self.ttl_removals().chain(self.unused_covers())),
            (Some(_), Some(seals)) => awaited.extend(seals),
            (Some(at), None) => {
                awaited.extend(self.unsettled_ttls());
                expiration = Some(PurgeTrigger::Expiration(at));
            }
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

    fn unsettled_ttls(&self) -> impl Iterator<Item = Dot> {
        let unsettled = self.current_ttls().filter(|ttl| !ttl.is_settled);
        unsettled.map(|ttl| ttl.dot)
    }

    /// Returns the dots of the covers if there is no TTL. Such a cover can be purged once it is
    /// stable, because every later TTL covers the same writes.
    fn unused_covers(&self) -> impl Iterator<Item = Dot> {
        let is_unused = self.expires_at().is_none();
        self.covers
            .iter()
            .filter(move |_| is_unused)
            .map(|cover| cover.dot)
    }

    /// Returns the next step toward settling a TTL, or removing an expired collection or obsolete
    /// entries.
    pub(super) fn plan_purge(&self, now: WallTime, stable: &VersionVector) -> Option<TtlDelta> {
        let has_expired = self.has_expired(now);
        let seals = self.seals().filter(|_| has_expired);
        if seals
            .as_ref()
            .is_some_and(|seals| seals.iter().all(|seal| stable.covers(seal)))
        {
            return Some(TtlDelta::End {
                gap: self.gap(now)?,
                scope: self.hidden_scope(now),
                replaces: self.pending_restarts().map(|restart| restart.dot).collect(),
            });
        }
        // Every change that is concurrent with a stable removal of the TTL has arrived.
        let is_permanent = self.ttl_removals().any(|dot| stable.covers(&dot));
        let removable = self
            .ttls
            .iter()
            .filter(|ttl| is_permanent || self.is_obsolete(ttl));
        let mut obsolete: Vec<Dot> = removable.map(|ttl| ttl.dot).collect();
        obsolete.extend(self.drops.iter().filter(|dot| stable.covers(dot)));
        obsolete.extend(self.unused_covers().filter(|dot| stable.covers(dot)));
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
            return Some(TtlDelta::Purge(obsolete));
        }
        if !confirmed.is_empty() {
            return Some(TtlDelta::Confirm(confirmed));
        }
        let gap = self.gap(now).filter(|_| seals.is_none())?;
        if has_expired {
            let scope = self.hidden_scope(now);
            return Some(TtlDelta::Seal { gap, scope });
        }
        let expires_at = self.expires_at()?;
        let ttls: Vec<Dot> = self.unsettled_ttls().filter(|dot| stable.covers(dot)).collect();
        (!ttls.is_empty()).then_some(TtlDelta::Settle { ttls, expires_at })
    }
}
