//! Reads, adds and purges idempotency records while an entry is being built. The changes are part
//! of the entry's write set, so an outcome is stored atomically with the write it describes
//! (invariant 2).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::ControlFlow;
use std::time::Duration;

use crate::model::entry::{AgedOutcome, DecidedOutcome};
use crate::model::hlc::WallTime;
use crate::model::idempotency::{self, IdempotencyRecord, IdempotencyScope, IdempotencyTally};
use crate::model::ids::{Namespace, PartitionId};
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::ports::store::{Family, Store, WriteSet};
use crate::storage::partition::rows::{ReadError, StoredRows, read_value, scan};
use crate::wire::idempotency as stored;
use crate::wire::keys::idempotency::{OutcomeKey, OutcomeTimeKey, tally};

/// A partition's idempotency records, including the pending changes of one entry.
pub(super) struct Outcomes<'a> {
    rows: &'a StoredRows<'a>,
    /// Count and total size of the idempotency records before and after this entry, loaded on
    /// demand. Keyed by [holder](IdempotencyScope::holder), with `None` for the whole partition.
    tallies: BTreeMap<Option<Namespace>, (IdempotencyTally, IdempotencyTally)>,
    /// Records added by this entry.
    added: BTreeMap<IdempotencyScope, IdempotencyRecord>,
    /// The added records in insertion order.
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

    /// Returns the stored outcome for an idempotency key, or `None` if the key is new or has been
    /// purged.
    ///
    /// Expired records are still returned, because a wrong clock must not cause a request to take
    /// effect twice.
    pub(super) fn get(&self, scope: &IdempotencyScope) -> Result<Option<IdempotencyRecord>, ReadError> {
        if let Some(added) = self.added.get(scope) {
            return Ok(Some(added.clone()));
        }
        Ok(self.read(scope)?.map(|(record, _)| record))
    }

    /// Returns the count and total size of the idempotency records, first for the whole partition
    /// and then for the namespace or tenant that `scope` is charged to.
    pub(super) fn tallies(&mut self, scope: &IdempotencyScope) -> Result<[IdempotencyTally; 2], ReadError> {
        let (_, all) = *self.tally(None)?;
        let (_, holder_tally) = *self.tally(Some(scope.holder()))?;
        Ok([all, holder_tally])
    }

    fn tally(
        &mut self,
        holder: Option<Namespace>,
    ) -> Result<&mut (IdempotencyTally, IdempotencyTally), ReadError> {
        match self.tallies.entry(holder) {
            Entry::Occupied(current) => Ok(current.into_mut()),
            Entry::Vacant(vacant) => {
                let key = tally(self.rows.partition, vacant.key().as_ref());
                let current = read_value(self.rows.store, Family::Idempotency, &key, stored::decode_tally)?;
                let current = current.unwrap_or_default();
                Ok(vacant.insert((current, current)))
            }
        }
    }

    fn update_tallies(
        &mut self,
        scope: &IdempotencyScope,
        change: impl Fn(IdempotencyTally) -> IdempotencyTally,
    ) -> Result<(), ReadError> {
        for holder in scope.tallied_under().map(Some).chain([None]) {
            let (_, updated) = self.tally(holder)?;
            *updated = change(*updated);
        }
        Ok(())
    }

    pub(super) fn insert(
        &mut self,
        scope: IdempotencyScope,
        record: IdempotencyRecord,
    ) -> Result<(), ReadError> {
        if mutation::is_on(Mutation::ForgetIdempotency) {
            return Ok(());
        }
        let (key, time_key) = self.keys(&scope, record.at);
        let value = stored::encode_record(&record);
        let size_bytes = size_of_entry(&key, &time_key, &value);
        self.update_tallies(&scope, |current| IdempotencyTally {
            records: current.records + 1,
            bytes: current.bytes + size_bytes,
        })?;
        self.writes.put(Family::Idempotency, &key, &value);
        self.writes.put(Family::Idempotency, &time_key, &[]);
        self.added.insert(scope.clone(), record.clone());
        self.decided.push((scope, record));
        Ok(())
    }

    /// Purges the records in `aged`, unless they have been replaced.
    pub(super) fn purge(&mut self, aged: &[AgedOutcome]) -> Result<(), ReadError> {
        for (at, scope) in aged {
            let (key, time_key) = self.keys(scope, *at);
            if let Some((record, size_bytes)) = self.read(scope)? {
                // The record and its time index key have been replaced since the scan.
                if record.at != *at {
                    continue;
                }
                self.update_tallies(scope, |current| IdempotencyTally {
                    records: current.records.saturating_sub(1),
                    bytes: current.bytes.saturating_sub(size_bytes),
                })?;
                self.writes.delete(Family::Idempotency, &key);
            }
            self.writes.delete(Family::Idempotency, &time_key);
        }
        Ok(())
    }

    /// Appends all changes to `writes` and returns the new outcomes.
    pub(super) fn write_into(self, writes: &mut WriteSet) -> Vec<DecidedOutcome> {
        writes.append(self.writes);
        // Write only changed tallies, because followers do not load tallies that the leader merely
        // read (invariant 18).
        let changed = self.tallies.iter().filter(|(_, (before, after))| before != after);
        for (holder, (_, after)) in changed {
            let key = tally(self.rows.partition, holder.as_ref());
            match *after == IdempotencyTally::default() {
                true => writes.delete(Family::Idempotency, &key),
                false => writes.put(Family::Idempotency, &key, &stored::encode_tally(*after)),
            }
        }
        self.decided
    }

    /// Returns a record's primary key and its time index key.
    fn keys(&self, scope: &IdempotencyScope, at: WallTime) -> (Vec<u8>, Vec<u8>) {
        let (partition, scope) = (self.rows.partition, scope.clone());
        let time_key = OutcomeTimeKey {
            partition,
            at,
            scope: scope.clone(),
        };
        (OutcomeKey { partition, scope }.encode(), time_key.encode())
    }

    /// Reads a record and its stored size in bytes.
    fn read(&self, scope: &IdempotencyScope) -> Result<Option<(IdempotencyRecord, u64)>, ReadError> {
        // Times have a fixed-width encoding, so any time yields the right key length.
        let (key, time_key) = self.keys(scope, WallTime::default());
        let Some(value) = self.rows.store.get(Family::Idempotency, &key)? else {
            return Ok(None);
        };
        let size_bytes = size_of_entry(&key, &time_key, &value);
        Ok(Some((stored::decode_record(&value)?, size_bytes)))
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

/// Returns one batch of the partition's oldest expired idempotency records. The scan stops at the
/// first unexpired record.
pub fn expired_outcomes(
    store: &dyn Store,
    partition: PartitionId,
    now: WallTime,
    retention: Duration,
) -> Result<Vec<AgedOutcome>, ReadError> {
    let mut expired = Vec::new();
    let range = OutcomeTimeKey::range(partition);
    scan(store, Family::Idempotency, &range, |key, _| {
        let key = OutcomeTimeKey::decode(key)?;
        // Keys are ordered by time, so no record after the first unexpired one has expired.
        if !idempotency::is_expired(key.at, now, retention) || expired.len() == limits::IDEMPOTENCY_SWEEP_MAX
        {
            return Ok(ControlFlow::Break(()));
        }
        expired.push((key.at, key.scope));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(expired)
}

/// Returns the stored size of a record, including both of its keys.
fn size_of_entry(key: &[u8], time_key: &[u8], value: &[u8]) -> u64 {
    (key.len() + time_key.len() + value.len()) as u64
}

#[cfg(test)]
#[path = "outcomes_test.rs"]
mod tests;
