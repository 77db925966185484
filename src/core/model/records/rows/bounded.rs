//! Bounded counter, which never drops below its floor (Balegas et al., 2015; decision 0081).
//!
//! Each unit above the floor is a *right* that one replica holds. A replica can spend or transfer
//! only its own rights, so the bound needs no coordination.
//!
//! Creating the counter starts a *ledger*. Each replica writes one *account* in the ledger, with
//! the net effect of its operations on every holder's rights. Ledgers and accounts are identified
//! by the dots that created them, and their removal wins over concurrent updates.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::inject_bug;
use crate::model::causality::Dot;
use crate::model::ids::{RegionId, ReplicaId, Seq};
use crate::model::records::change::{ChangeMeta, DOT_BYTES};
use crate::model::records::record::Version;
use crate::model::records::rows::{Delta, JoinedVectors, LosingVersion, Operation, Row, RowRules, Summary};
use crate::model::request::{WriteEffect, WriteRejection, WriteRequest};
use crate::model::time::{Hlc, WallTime};

/// Size that a bounded counter counts toward quotas.
const VALUE_BYTES: u64 = 16;

/// An operation on a bounded counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BoundedOperation {
    /// Creates the counter and gives all rights to the executing replica.
    Create {
        rights: u64,
        floor: i64,
    },
    /// Creates rights, or spends them if the amount is negative.
    Add(i64),
    Delete,
    /// Opens an account, which allows the executing replica to receive rights. The coordinator also
    /// fetches a share of the rights, or makes the other regions do so.
    Rebalance {
        in_other_regions: bool,
    },
    /// Transfers a share of the executing replica's rights. Transfers more if `to` would otherwise
    /// hold fewer than `needed`.
    Grant {
        to: ReplicaId,
        needed: u64,
    },
    /// Takes over the rights of all other replicas of `region`, and writes off up to `sold` of them.
    /// The coordinator must have verified that those replicas can deliver no more changes.
    Reclaim {
        region: RegionId,
        sold: u64,
    },
}

/// Reason that an operation on a bounded counter was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum BoundedRejection {
    #[error("the bounded counter does not exist in this region: create it first")]
    Absent,
    #[error("the bounded counter already exists: add to it, or delete it first")]
    Exists,
    #[error("the bounded counter would drop below its floor: subtract less, or add to it first")]
    SoldOut,
    /// The replica holds too few rights. The coordinator adds the reason why it cannot obtain more.
    #[error("the bounded counter may not be sold out, but its remaining rights are unavailable: {0}")]
    RightsUnavailable(String),
}

impl BoundedRejection {
    /// Returns whether a retry can succeed without any new client write. Such a rejection is not
    /// stored under an idempotency key.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        matches!(self, Self::Absent | Self::RightsUnavailable(_))
    }
}

/// The net change to each holder's rights. Sums saturate, because a peer can send any number.
type Balances = BTreeMap<ReplicaId, i128>;

/// A change to a bounded counter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BoundedDelta {
    Create {
        rights: u64,
        floor: i64,
    },
    /// Replaces the origin's account.
    Update {
        ledger: Dot,
        /// `None` opens the account.
        account: Option<Dot>,
        balances: Balances,
        /// The accounts to remove, which `balances` now includes.
        absorbed: Vec<Dot>,
        /// The resulting change in the value, for feeds and exports.
        added: i128,
    },
    /// Removes the listed ledgers.
    Remove(Vec<Dot>),
}

impl BoundedDelta {
    pub(super) fn size_bytes(&self) -> usize {
        match self {
            Self::Create { .. } => size_of::<u64>() + size_of::<i64>(),
            Self::Update {
                balances, absorbed, ..
            } => (balances.len() + absorbed.len() + 2) * DOT_BYTES,
            Self::Remove(ledgers) => ledgers.len() * DOT_BYTES,
        }
    }
}

/// Stored state of a bounded counter.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BoundedRow {
    /// Has several entries only after concurrent creations.
    ledgers: BTreeMap<Dot, Ledger>,
}

/// The state of a bounded counter between its creation and its deletion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    created_at: Hlc,
    pub floor: i64,
    accounts: BTreeMap<Dot, Account>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Account {
    /// Sequence number of the last update.
    seq: Seq,
    balances: Balances,
}

fn credit<K: Ord>(balances: &mut BTreeMap<K, i128>, holder: K, amount: i128) {
    let balance = balances.entry(holder).or_default();
    *balance = balance.saturating_add(amount);
}

impl Ledger {
    fn entries(&self) -> impl Iterator<Item = (ReplicaId, i128)> {
        let entries = self.accounts.values().flat_map(|account| &account.balances);
        entries.map(|(holder, amount)| (*holder, *amount))
    }

    fn held_by(&self, is_holder: impl Fn(ReplicaId) -> bool) -> i128 {
        let held = self.entries().filter(|(holder, _)| is_holder(*holder));
        held.map(|(_, amount)| amount).fold(0, i128::saturating_add)
    }

    /// Returns the rights of all regions together.
    #[must_use]
    pub fn remaining(&self) -> i128 {
        self.held_by(|_| true)
    }

    #[must_use]
    pub fn value(&self) -> i128 {
        self.remaining().saturating_add(self.floor.into())
    }

    /// Returns the rights of each region that holds any.
    #[must_use]
    pub fn rights(&self) -> BTreeMap<RegionId, i128> {
        let mut rights = BTreeMap::new();
        for (holder, amount) in self.entries() {
            credit(&mut rights, holder.region, amount);
        }
        rights.retain(|_, amount| *amount != 0);
        rights
    }

    /// Returns the replicas that have an account, in ascending order.
    pub fn owners(&self) -> impl Iterator<Item = ReplicaId> {
        self.accounts.keys().map(|opened| opened.replica)
    }

    /// Returns the rights that `replica` can spend. These include the rights of its region's other
    /// incarnations only once it has absorbed their accounts.
    #[must_use]
    pub fn usable(&self, replica: ReplicaId) -> i128 {
        inject_bug!(SpendForeignRights, return self.remaining());
        let mut usable = self.held_by(|holder| holder.region == replica.region);
        let is_retired = |owner: ReplicaId| owner.region == replica.region && owner != replica;
        if self.owners().any(is_retired) {
            usable = usable.min(self.held_by(|holder| holder == replica));
        }
        usable.min(self.remaining()).max(0)
    }

    /// Returns the rights of `region` that `origin` takes over by reclaiming them.
    #[must_use]
    pub fn reclaimable(&self, region: RegionId, origin: ReplicaId) -> i128 {
        let held = self.held_by(|holder| holder.region == region);
        if region == origin.region {
            held.saturating_sub(self.usable(origin))
        } else {
            held
        }
    }

    /// Returns the number of rights to transfer. The number depends on the recipient's current
    /// rights, so repeating a request does not drain the donor.
    fn grant(&self, from: ReplicaId, to: ReplicaId, needed: u64) -> i128 {
        // A recipient must have written an account, so that the loss of its disk is detectable.
        if to.region == from.region || !self.owners().any(|owner| owner == to) {
            return 0;
        }
        let own = self.usable(from);
        let theirs = self.usable(to);
        let share = ((own - theirs) / 2).min(self.remaining() / self.accounts.len() as i128);
        share.max(i128::from(needed) - theirs).clamp(0, own)
    }

    /// Converts an operation into an update of the account of `origin`. `ledger` identifies `self`.
    fn prepare(
        &self,
        ledger: Dot,
        operation: BoundedOperation,
        origin: ReplicaId,
    ) -> Result<Option<BoundedDelta>, BoundedRejection> {
        let account = self
            .accounts
            .keys()
            .copied()
            .find(|opened| opened.replica == origin);
        let mut entries = Vec::new();
        let mut absorbed = Vec::new();
        match operation {
            BoundedOperation::Add(amount) => {
                let spent = -i128::from(amount);
                if spent > self.remaining().max(0) {
                    return Err(BoundedRejection::SoldOut);
                } else if spent > self.usable(origin) {
                    return Err(BoundedRejection::RightsUnavailable(String::new()));
                }
                entries.push((origin, -spent));
            }
            BoundedOperation::Grant { to, needed } => {
                let amount = self.grant(origin, to, needed);
                entries.extend([(origin, -amount), (to, amount)]);
            }
            BoundedOperation::Reclaim { region, sold } => {
                let others = self.accounts.keys().filter(|opened| opened.replica != origin);
                absorbed.extend(others.copied().filter(|opened| opened.replica.region == region));
                let amount = self.reclaimable(region, origin);
                if region != origin.region
                    && let Some((holder, _)) = self.entries().find(|(holder, _)| holder.region == region)
                {
                    entries.extend([(holder, amount.saturating_neg()), (origin, amount)]);
                }
                entries.push((origin, -amount.clamp(0, sold.into())));
            }
            _ => {}
        }
        let opens = account.is_none() && matches!(operation, BoundedOperation::Rebalance { .. });
        if !opens && absorbed.is_empty() && entries.iter().all(|(_, amount)| *amount == 0) {
            return Ok(None);
        }
        let added = entries
            .iter()
            .map(|(_, amount)| *amount)
            .fold(0, i128::saturating_add);
        for opened in account.iter().chain(&absorbed) {
            entries.extend(self.accounts[opened].balances.clone());
        }
        let balances = self.consolidate(entries, origin, &absorbed);
        Ok(Some(BoundedDelta::Update {
            ledger,
            account,
            balances,
            absorbed,
            added,
        }))
    }

    /// Sums entries by holder. If a region has only one account after the update, its owner replaces
    /// the region's retired incarnations, so that restarts do not grow the row.
    fn consolidate(&self, entries: Vec<(ReplicaId, i128)>, origin: ReplicaId, absorbed: &[Dot]) -> Balances {
        let kept: BTreeSet<ReplicaId> = self
            .accounts
            .keys()
            .filter(|opened| !absorbed.contains(opened))
            .map(|opened| opened.replica)
            .chain([origin])
            .collect();
        let mut balances = Balances::new();
        for (holder, amount) in entries {
            let mut owners = kept.iter().filter(|owner| owner.region == holder.region);
            let holder = match (owners.next(), owners.next()) {
                (Some(only), None) => *only,
                _ => holder,
            };
            credit(&mut balances, holder, amount);
        }
        balances.retain(|_, amount| *amount != 0);
        balances
    }
}

impl BoundedRow {
    fn newest(&self) -> Option<(&Dot, &Ledger)> {
        self.ledgers.iter().max_by_key(|(_, ledger)| ledger.created_at)
    }

    /// Returns the most recently created ledger, or `None` if the counter does not exist.
    #[must_use]
    pub fn ledger(&self) -> Option<&Ledger> {
        self.newest().map(|(_, ledger)| ledger)
    }

    /// Returns the unquoted entity tag, which transfers of rights do not change.
    #[must_use]
    pub fn entity_tag(&self) -> Option<String> {
        self.ledger()
            .map(|ledger| format!("{}:{}", ledger.created_at, ledger.value()))
    }

    /// Returns the delta that removes the selected ledgers, if there are any.
    pub(super) fn removal(&self, is_selected: impl Fn(&Dot) -> bool) -> Option<Delta> {
        let ledgers: Vec<Dot> = self.ledgers.keys().copied().filter(is_selected).collect();
        (!ledgers.is_empty()).then(|| Delta::Bounded(Box::new(BoundedDelta::Remove(ledgers))))
    }
}

/// Joins two maps whose keys are dots. `merge` combines the values that both maps have.
fn join_maps<V: Clone>(
    target: &mut BTreeMap<Dot, V>,
    source: &BTreeMap<Dot, V>,
    vectors: &JoinedVectors<'_>,
    merge: impl Fn(&mut V, &V),
) {
    for (dot, other) in source {
        if let Some(local) = target.get_mut(dot) {
            merge(local, other);
        }
    }
    let local = Vec::from_iter(std::mem::take(target));
    let remote = Vec::from_iter(source.clone());
    target.extend(vectors.join(local, remote, |(dot, _)| *dot));
}

impl RowRules for BoundedRow {
    fn merge(&mut self, delta: &Delta, change: &ChangeMeta<'_>) -> Option<Vec<LosingVersion>> {
        let Delta::Bounded(delta) = delta else {
            return None;
        };
        let Dot { replica, seq } = change.dot;
        match delta.as_ref() {
            &BoundedDelta::Create { rights, floor } => {
                let balances = [(replica, i128::from(rights))].into();
                let accounts = [(change.dot, Account { seq, balances })].into();
                let created_at = change.hlc;
                self.ledgers.insert(
                    change.dot,
                    Ledger {
                        created_at,
                        floor,
                        accounts,
                    },
                );
            }
            BoundedDelta::Update {
                ledger,
                account,
                balances,
                absorbed,
                ..
            } => {
                if let Some(Ledger { accounts, .. }) = self.ledgers.get_mut(ledger) {
                    accounts.retain(|opened, _| !absorbed.contains(opened));
                    if account
                        .is_none_or(|opened| opened.replica == replica && accounts.contains_key(&opened))
                    {
                        let balances = balances.clone();
                        accounts.insert(account.unwrap_or(change.dot), Account { seq, balances });
                    }
                }
            }
            BoundedDelta::Remove(ledgers) => self.ledgers.retain(|created, _| !ledgers.contains(created)),
        }
        Some(Vec::new())
    }

    fn join(&mut self, source: Row, vectors: &JoinedVectors<'_>) -> Option<Vec<LosingVersion>> {
        let Row::Bounded(source) = source else {
            return None;
        };
        join_maps(&mut self.ledgers, &source.ledgers, vectors, |local, other| {
            join_maps(&mut local.accounts, &other.accounts, vectors, |local, other| {
                if other.seq > local.seq {
                    local.clone_from(other);
                }
            });
        });
        Some(Vec::new())
    }

    fn is_empty(&self) -> bool {
        self.ledgers.is_empty()
    }

    fn tag(&self, _: WallTime) -> Option<String> {
        self.entity_tag()
    }

    fn change_dots(&self) -> Vec<Dot> {
        Vec::new()
    }

    fn summary(&self) -> Option<Summary> {
        (!self.is_empty()).then_some(Summary::PERMANENT_ROW)
    }

    /// Returns a fixed size, so that a quota never prevents a decrement or a transfer.
    fn size_bytes(&self) -> Option<u64> {
        Some(VALUE_BYTES)
    }

    fn prepare(&self, write: &WriteRequest, origin: ReplicaId) -> Result<Option<Delta>, WriteRejection> {
        let Operation::Bounded(operation) = write.operation else {
            return Ok(None);
        };
        let delta = match (operation, self.newest()) {
            (BoundedOperation::Delete, _) => return Ok(self.removal(|_| true)),
            (BoundedOperation::Create { rights, floor }, None) => {
                Some(BoundedDelta::Create { rights, floor })
            }
            (BoundedOperation::Create { .. }, Some(_)) => return Err(BoundedRejection::Exists.into()),
            (_, None) => return Err(BoundedRejection::Absent.into()),
            (_, Some((created, ledger))) => ledger.prepare(*created, operation, origin)?,
        };
        Ok(delta.map(|delta| Delta::Bounded(Box::new(delta))))
    }

    fn write_result(&self, _: Option<Version>, _: WallTime) -> (Option<String>, WriteEffect) {
        let effect = |ledger: &Ledger| WriteEffect::Counter {
            value: ledger.value(),
        };
        (
            self.entity_tag(),
            self.ledger().map_or(WriteEffect::Written, effect),
        )
    }
}

#[cfg(test)]
#[path = "bounded_test.rs"]
mod tests;
