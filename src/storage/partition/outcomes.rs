//! Reads, adds and purges idempotency records while an entry is being built. The changes are part
//! of the entry's write set, so an outcome is stored atomically with the write it describes
//! (invariant 2).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::ControlFlow;
use std::time::Duration;

use atoll_core::format::idempotency as stored;
use atoll_core::format::keys::idempotency::{OutcomeKey, OutcomeTimeKey, tally};
use atoll_core::inject_bug;
use atoll_core::model::ids::{Namespace, PartitionId};
use atoll_core::model::limits;
use atoll_core::model::partitions::{AgedOutcome, DecidedOutcome};
use atoll_core::model::records::idempotency::{self, IdempotencyRecord, IdempotencyScope, IdempotencyTally};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::{Family, Store, WriteSet};

use crate::partition::rows::{ReadError, StoredRows, read_value, scan};

/// A partition's idempotency records, including the pending changes of one entry.
pub(super) struct Outcomes<'a> {
    rows: &'a StoredRows<'a>,
    /// Count and total size of the idempotency records before and after this entry, loaded on
    /// demand. Keyed by [holder](IdempotencyScope::holder), with `None` for the whole partition.
    tallies: BTreeMap<Option<Namespace>, (IdempotencyTally, IdempotencyTally)>,
    /// Records added by this entry.
    added: BTreeMap<IdempotencyScope, IdempotencyRecord>,
    /// The added records that no commit carries, in insertion order.
    decided: Vec<DecidedOutcome>,
    /// Deletions, which precede the added records in the write set.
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
        let key = OutcomeKey {
            partition: self.rows.partition,
            scope: scope.clone(),
        };
        read_value(
            self.rows.store,
            Family::Idempotency,
            &key.encode(),
            stored::decode_record,
        )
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
        inject_bug!(ForgetIdempotency, return Ok(()));
        self.decided.push((scope.clone(), record.clone()));
        self.add(scope, record)
    }

    fn add(&mut self, scope: IdempotencyScope, record: IdempotencyRecord) -> Result<(), ReadError> {
        let size_bytes = self.size_of(&scope, &record);
        self.update_tallies(&scope, |current| IdempotencyTally {
            records: current.records + 1,
            bytes: current.bytes + size_bytes,
        })?;
        self.added.insert(scope, record);
        Ok(())
    }

    /// Deletes a record and its time index key.
    fn remove(&mut self, scope: &IdempotencyScope, record: &IdempotencyRecord) -> Result<(), ReadError> {
        let size_bytes = self.size_of(scope, record);
        self.update_tallies(scope, |current| IdempotencyTally {
            records: current.records.saturating_sub(1),
            bytes: current.bytes.saturating_sub(size_bytes),
        })?;
        let (key, time_key) = self.keys(scope, record.at);
        self.writes.delete(Family::Idempotency, &key);
        self.writes.delete(Family::Idempotency, &time_key);
        self.added.remove(scope);
        Ok(())
    }

    /// Stores records from a commit or a resync. No limit applies, because the region that created
    /// a record has admitted it.
    pub(super) fn merge(&mut self, outcomes: &[DecidedOutcome]) -> Result<(), ReadError> {
        for (scope, record) in outcomes.iter().filter(|(_, record)| record.is_replicated()) {
            match self.get(scope)? {
                Some(stored) if record.supersedes(&stored) => self.remove(scope, &stored)?,
                Some(_) => continue,
                None => {}
            }
            self.add(scope.clone(), record.clone())?;
        }
        Ok(())
    }

    /// Returns whether [`Self::take_replicated`] would return any record.
    pub(super) fn has_replicated(&self) -> bool {
        self.decided.iter().any(|(_, record)| record.is_replicated())
    }

    /// Returns the new records that the local commit must carry.
    pub(super) fn take_replicated(&mut self) -> Vec<DecidedOutcome> {
        self.decided
            .extract_if(.., |(_, record)| record.is_replicated())
            .collect()
    }

    /// Purges the records in `aged`, unless they have been replaced.
    pub(super) fn purge(&mut self, aged: &[AgedOutcome]) -> Result<(), ReadError> {
        for (at, scope) in aged {
            if let Some(record) = self.get(scope)?.filter(|record| record.at == *at) {
                self.remove(scope, &record)?;
            } else {
                let (_, time_key) = self.keys(scope, *at);
                self.writes.delete(Family::Idempotency, &time_key);
            }
        }
        Ok(())
    }

    /// Appends all changes to `writes` and returns the new outcomes that no commit carries.
    pub(super) fn write_into(mut self, writes: &mut WriteSet) -> Vec<DecidedOutcome> {
        // Key order gives the same bytes on the leader and on followers (invariant 18).
        for (scope, record) in &self.added {
            let (key, time_key) = self.keys(scope, record.at);
            self.writes
                .put(Family::Idempotency, &key, &stored::encode_record(record));
            self.writes.put(Family::Idempotency, &time_key, &[]);
        }
        writes.append(self.writes);
        // Write only changed tallies, because followers do not load tallies that the leader merely
        // read, and must write the same bytes as the leader (invariant 18).
        let changed = self.tallies.iter().filter(|(_, (before, after))| before != after);
        for (holder, (_, after)) in changed {
            let key = tally(self.rows.partition, holder.as_ref());
            if *after == IdempotencyTally::default() {
                writes.delete(Family::Idempotency, &key);
            } else {
                writes.put(Family::Idempotency, &key, &stored::encode_tally(*after));
            }
        }
        self.decided
    }

    /// Returns a record's primary key and its time index key.
    fn keys(&self, scope: &IdempotencyScope, at: WallTime) -> (Vec<u8>, Vec<u8>) {
        let partition = self.rows.partition;
        let scope = scope.clone();
        let time_key = OutcomeTimeKey {
            partition,
            at,
            scope: scope.clone(),
        };
        (OutcomeKey { partition, scope }.encode(), time_key.encode())
    }

    /// Returns the stored size of a record, including both of its keys.
    fn size_of(&self, scope: &IdempotencyScope, record: &IdempotencyRecord) -> u64 {
        let (key, time_key) = self.keys(scope, record.at);
        (key.len() + time_key.len() + stored::encode_record(record).len()) as u64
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
    let retry_window = Duration::from_secs(limits::RETRY_WINDOW_SECONDS);
    for (range, retention) in [
        (OutcomeTimeKey::range(partition), retention),
        (
            OutcomeTimeKey::implicit_range(partition),
            retention.min(retry_window),
        ),
    ] {
        scan(store, Family::Idempotency, &range, |key, _| {
            let key = OutcomeTimeKey::decode(key)?;
            // Keys are ordered by time, so no record after the first unexpired one has expired.
            if !idempotency::is_expired(key.at, now, retention)
                || expired.len() == limits::IDEMPOTENCY_SWEEP_MAX
            {
                return Ok(ControlFlow::Break(()));
            }
            expired.push((key.at, key.scope));
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(expired)
}

#[cfg(test)]
#[path = "outcomes_test.rs"]
mod tests;
