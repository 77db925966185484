//! Set member CRDT. Stores the dot (change ID) of each add operation that no remove has canceled.
//!
//! Sets are observed-remove sets without tombstones (Bieniusa et al., 2012), split into one row per
//! member. The partition's version vector is the causal context. An add wins over a concurrent
//! remove.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::inject_bug;
use crate::model::causality::Dot;
use crate::model::records::change::ChangeMeta;
use crate::model::records::rows::{Delta, JoinedVectors, LosingVersion, Purge, Row, RowRules};
use crate::model::time::WallTime;

/// Stored state of a set member. The row exists only while the member is in the set.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MemberRow {
    /// Sorted dots (change IDs) of the add operations that keep the member in the set.
    dots: Vec<Dot>,
    /// Expiration times of the add operations in `dots` that have a TTL.
    expirations: BTreeMap<Dot, WallTime>,
}

impl MemberRow {
    /// Records an add operation for this member, replacing the earlier add operations that `change`
    /// has observed. A member therefore has at most one dot per concurrent writer.
    pub fn add(&mut self, change: &ChangeMeta<'_>, expires_at: Option<WallTime>) {
        self.remove(change);
        inject_bug!(DropDot, self.retain(|_| false));
        let position = self.dots.partition_point(|dot| *dot < change.dot);
        self.dots.insert(position, change.dot);
        self.expirations.extend(expires_at.map(|at| (change.dot, at)));
    }

    fn retain(&mut self, is_retained: impl Fn(&Dot) -> bool) {
        self.dots.retain(&is_retained);
        self.expirations.retain(|dot, _| is_retained(dot));
    }

    /// Returns the time at which the last add expires, or `None` if any add has no TTL.
    #[must_use]
    pub fn expires_at(&self) -> Option<WallTime> {
        let latest = self.expirations.values().max().copied();
        latest.filter(|_| self.expirations.len() == self.dots.len())
    }

    /// Cancels the add operations that `change` has observed. Concurrent add operations remain and
    /// keep the member in the set.
    pub fn remove(&mut self, change: &ChangeMeta<'_>) {
        self.retain(|dot| !change.has_seen(dot));
        inject_bug!(RemoveUnseen, self.retain(|_| false));
    }

    /// Returns the unquoted entity tag, which lists the sorted dots, or `None` if the member is
    /// absent.
    #[must_use]
    pub fn entity_tag(&self) -> Option<String> {
        let adds: Vec<_> = self.dots.iter().map(ToString::to_string).collect();
        (!adds.is_empty()).then(|| adds.join("+"))
    }

    /// Returns the dots of the adds that keep the member in the set.
    #[must_use]
    pub fn dots(&self) -> &[Dot] {
        &self.dots
    }
}

impl RowRules for MemberRow {
    fn merge(&mut self, delta: &Delta, change: &ChangeMeta<'_>) -> Option<Vec<LosingVersion>> {
        match delta {
            Delta::MemberAdd { .. } | Delta::MemberAddUntil { .. } => self.add(change, delta.expires_at()),
            Delta::MemberRemove { .. } => self.remove(change),
            _ => return None,
        }
        Some(Vec::new())
    }

    fn join(&mut self, source: Row, vectors: &JoinedVectors<'_>) -> Option<Vec<LosingVersion>> {
        let Row::Member(source) = source else {
            return None;
        };
        self.dots = vectors.join(std::mem::take(&mut self.dots), source.dots, |dot| *dot);
        self.dots.sort_unstable();
        self.expirations.extend(source.expirations);
        self.expirations.retain(|dot, _| self.dots.contains(dot));
        Some(Vec::new())
    }

    fn is_empty(&self) -> bool {
        self.dots.is_empty()
    }

    fn tag(&self, _: WallTime) -> Option<String> {
        self.entity_tag()
    }

    fn change_dots(&self) -> Vec<Dot> {
        self.dots.clone()
    }

    fn expirations(&self) -> Vec<(Dot, WallTime)> {
        self.expirations.iter().map(|(dot, at)| (*dot, *at)).collect()
    }

    fn purge(&mut self, purge: &Purge) {
        self.retain(|dot| !purge.names(dot));
    }

    /// Returns 0, because a member has no data besides its subkey.
    fn size_bytes(&self) -> Option<u64> {
        Some(0)
    }
}
