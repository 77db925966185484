//! Outcomes of writes with an idempotency key, as one entry looks them up, adds and forgets them. They go into its write set: an
//! outcome is remembered exactly if what it tells of is there (invariant 2).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::ControlFlow;

use crate::model::entry::{AgedOutcome, DecidedOutcome};
use crate::model::hlc::WallTime;
use crate::model::idempotency::{self, IdempotencyScope, IdempotencyTally, Remembered};
use crate::model::ids::{Namespace, PartitionId};
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::ports::store::{Family, Store, WriteSet};
use crate::storage::partition::rows::{ReadError, StoredRows, read_value, scan};
use crate::wire::idempotency as stored;
use crate::wire::keys::idempotency::{OutcomeKey, OutcomeTimeKey, tally};

/// The outcomes of one partition as an entry will leave them.
pub(super) struct Outcomes<'a> {
    rows: &'a StoredRows<'a>,
    /// How much is remembered, as it is stored and as it will be: in all, and for each [holder](IdempotencyScope::holder) of whom somebody
    /// had to know.
    tallies: BTreeMap<Option<Namespace>, (IdempotencyTally, IdempotencyTally)>,
    /// What the entry adds.
    added: BTreeMap<IdempotencyScope, Remembered>,
    /// The same, in order.
    decided: Vec<DecidedOutcome>,
    writes: WriteSet,
}

impl<'a> Outcomes<'a> {
    pub(super) fn new(rows: &'a StoredRows<'a>) -> Self {
        Self {
            rows,
            tallies: BTreeMap::new(),
            added: BTreeMap::new(),
            decided: Vec::new(),
            writes: WriteSet::new(),
        }
    }

    /// What was decided when the request was first sent; none if it never was, or is forgotten. However old it is: a clock that is
    /// wrong must not make a request take effect twice.
    pub(super) fn recall(&self, scope: &IdempotencyScope) -> Result<Option<Remembered>, ReadError> {
        if let Some(added) = self.added.get(scope) {
            return Ok(Some(added.clone()));
        }
        Ok(self.read(scope)?.map(|(remembered, _)| remembered))
    }

    /// How much is remembered in all, and for those who share room with a scope.
    pub(super) fn tallies(&mut self, scope: &IdempotencyScope) -> Result<[IdempotencyTally; 2], ReadError> {
        let (_, all) = *self.tally(None)?;
        let (_, own) = *self.tally(Some(scope.holder()))?;
        Ok([all, own])
    }

    fn tally(
        &mut self,
        holder: Option<Namespace>,
    ) -> Result<&mut (IdempotencyTally, IdempotencyTally), ReadError> {
        match self.tallies.entry(holder) {
            Entry::Occupied(known) => Ok(known.into_mut()),
            Entry::Vacant(unknown) => {
                let key = tally(self.rows.partition, unknown.key().as_ref());
                let known = read_value(self.rows.store, Family::Idempotency, &key, stored::decode_tally)?;
                let known = known.unwrap_or_default();
                Ok(unknown.insert((known, known)))
            }
        }
    }

    fn count(
        &mut self,
        scope: &IdempotencyScope,
        change: impl Fn(IdempotencyTally) -> IdempotencyTally,
    ) -> Result<(), ReadError> {
        for holder in scope.tallied_under().map(Some).chain([None]) {
            let (_, now) = self.tally(holder)?;
            *now = change(*now);
        }
        Ok(())
    }

    pub(super) fn remember(
        &mut self,
        scope: IdempotencyScope,
        remembered: Remembered,
    ) -> Result<(), ReadError> {
        if mutation::is_on(Mutation::ForgetIdempotency) {
            return Ok(());
        }
        let (key, time_key) = self.keys(&scope, remembered.at);
        let value = stored::encode_remembered(&remembered);
        let size_bytes = size_of_entry(&key, &time_key, &value);
        self.count(&scope, |known| IdempotencyTally {
            records: known.records + 1,
            bytes: known.bytes + size_bytes,
        })?;
        self.writes.put(Family::Idempotency, &key, &value);
        self.writes.put(Family::Idempotency, &time_key, &[]);
        self.added.insert(scope.clone(), remembered.clone());
        self.decided.push((scope, remembered));
        Ok(())
    }

    /// Forgets those of the named outcomes that have expired.
    pub(super) fn forget(&mut self, aged: &[AgedOutcome], now: WallTime) -> Result<(), ReadError> {
        let expired = aged.iter().filter(|(at, _)| idempotency::is_expired(*at, now));
        for (at, scope) in expired {
            let (key, time_key) = self.keys(scope, *at);
            if let Some((remembered, size_bytes)) = self.read(scope)? {
                // Another one has taken its place since it was looked for, and its time with it.
                if remembered.at != *at {
                    continue;
                }
                self.count(scope, |known| IdempotencyTally {
                    records: known.records.saturating_sub(1),
                    bytes: known.bytes.saturating_sub(size_bytes),
                })?;
                self.writes.delete(Family::Idempotency, &key);
            }
            self.writes.delete(Family::Idempotency, &time_key);
        }
        Ok(())
    }

    /// Adds everything to what the entry writes, and gives what was decided.
    pub(super) fn write_into(self, writes: &mut WriteSet) -> Vec<DecidedOutcome> {
        writes.append(self.writes);
        // Those that were only looked at others do not look at (invariant 18).
        let changed = self.tallies.iter().filter(|(_, (before, now))| before != now);
        for (holder, (_, now)) in changed {
            let key = tally(self.rows.partition, holder.as_ref());
            match *now == IdempotencyTally::default() {
                true => writes.delete(Family::Idempotency, &key),
                false => writes.put(Family::Idempotency, &key, &stored::encode_tally(*now)),
            }
        }
        self.decided
    }

    /// The key of an outcome, and that of its place in the order of time.
    fn keys(&self, scope: &IdempotencyScope, at: WallTime) -> (Vec<u8>, Vec<u8>) {
        let (partition, scope) = (self.rows.partition, scope.clone());
        let time_key = OutcomeTimeKey {
            partition,
            at,
            scope: scope.clone(),
        };
        (OutcomeKey { partition, scope }.encode(), time_key.encode())
    }

    /// An outcome, and what it takes.
    fn read(&self, scope: &IdempotencyScope) -> Result<Option<(Remembered, u64)>, ReadError> {
        // All times are equally long.
        let (key, time_key) = self.keys(scope, WallTime::default());
        let Some(value) = self.rows.store.get(Family::Idempotency, &key)? else {
            return Ok(None);
        };
        let size_bytes = size_of_entry(&key, &time_key, &value);
        Ok(Some((stored::decode_remembered(&value)?, size_bytes)))
    }
}

/// Returns the size of the idempotency records that a partition stores for a namespace or tenant.
pub fn outcome_bytes(
    store: &dyn Store,
    partition: PartitionId,
    holder: &Namespace,
) -> Result<u64, ReadError> {
    let key = tally(partition, Some(holder));
    let tally = read_value(store, Family::Idempotency, &key, stored::decode_tally)?;
    Ok(tally.unwrap_or_default().bytes)
}

/// The oldest outcomes of a partition, as far as they have expired: one portion, found without reading any that have not.
pub fn expired_outcomes(
    store: &dyn Store,
    partition: PartitionId,
    now: WallTime,
) -> Result<Vec<AgedOutcome>, ReadError> {
    let mut expired = Vec::new();
    let range = OutcomeTimeKey::range(partition);
    scan(store, Family::Idempotency, &range, |key, _| {
        let key = OutcomeTimeKey::decode(key)?;
        // In the order of time: all behind the first that is younger are, too.
        if !idempotency::is_expired(key.at, now) || expired.len() == limits::IDEMPOTENCY_SWEEP_MAX {
            return Ok(ControlFlow::Break(()));
        }
        expired.push((key.at, key.scope));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(expired)
}

/// What one outcome takes, its two keys included.
fn size_of_entry(key: &[u8], time_key: &[u8], value: &[u8]) -> u64 {
    (key.len() + time_key.len() + value.len()) as u64
}

#[cfg(test)]
#[path = "outcomes_test.rs"]
mod tests;
