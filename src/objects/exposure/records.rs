//! Measures the commits that no other region has. They contain records, object metadata and the
//! data of small objects.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use atoll_core::format::keys::{RowKey, UsageKey, decode_witnesses, encode_witnesses, witnesses_key};
use atoll_core::format::values::decode_usage;
use atoll_core::model::causality::Dot;
use atoll_core::model::cluster::{WitnessReport, Witnesses};
use atoll_core::model::ids::PartitionId;
use atoll_core::model::time::{Hlc, WallTime};
use atoll_runtime::env::Clock as _;
use atoll_runtime::env::store::{Family, Store};
use atoll_runtime::supervision::Failure;
use atoll_storage::Database;
use atoll_storage::partition::{ReadError, commits_from, scan};

use super::pass::{ExposureQueue, Pass, QueueContents};
use super::write_lazily;
use crate::chunks::ChunkReplicator;

/// Bytes that a pass reads per partition and origin. The size of a longer backlog is extrapolated.
const SAMPLE_BYTES: u64 = 32 * 1024;

/// The unreplicated changes of one incarnation in one partition.
#[derive(Clone, Copy)]
struct Gap {
    partition: PartitionId,
    first: u64,
    last: Dot,
}

impl Gap {
    fn changes(&self) -> u64 {
        self.last.seq - self.first + 1
    }

    fn measure(&self, store: &dyn Store) -> Result<QueueContents, ReadError> {
        let mut oldest = None;
        let mut bytes: u64 = 0;
        let mut changes: u64 = 0;
        let first = Dot {
            seq: self.first,
            ..self.last
        };
        commits_from(store, self.partition, first, |entry| {
            if entry.header.first_seq > self.first + changes {
                return ControlFlow::Break(());
            }
            oldest = oldest.or(Some(entry.header.hlc));
            bytes += entry.commit.len() as u64;
            changes += entry.header.changes;
            if bytes >= SAMPLE_BYTES || changes >= self.changes() {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        })?;
        let bytes = match bytes.saturating_mul(self.changes()).checked_div(changes) {
            Some(bytes) => bytes,
            None => self.estimate_from_rows(store)?,
        };
        Ok(QueueContents {
            bytes,
            first: self.first,
            last: self.last.seq,
            oldest: oldest.unwrap_or(Hlc::ZERO),
        })
    }

    /// Estimates the size of changes that are no longer in the log.
    fn estimate_from_rows(&self, store: &dyn Store) -> Result<u64, ReadError> {
        let mut bytes: u64 = 0;
        let mut rows: u64 = 0;
        scan(
            store,
            Family::Rows,
            &RowKey::partition_range(self.partition),
            |key, value| {
                bytes += (key.len() + value.len()) as u64;
                rows += 1;
                if bytes >= SAMPLE_BYTES {
                    return Ok(ControlFlow::Break(()));
                }
                Ok(ControlFlow::Continue(()))
            },
        )?;
        let mut records: u64 = 0;
        scan(
            store,
            Family::Meta,
            &UsageKey::partition_range(self.partition),
            |_, value| {
                records = records.saturating_add(decode_usage(value)?.records);
                Ok(ControlFlow::Continue(()))
            },
        )?;
        Ok(bytes.saturating_mul(self.changes().min(records.max(rows))) / rows.max(1))
    }
}

/// Maintains the [`Witnesses`] of all partitions, and measures the changes that they do not cover.
#[derive(Default)]
pub(super) struct RecordMeter {
    pub(super) witnesses: BTreeMap<PartitionId, Witnesses>,
    /// The stored value of `witnesses`, or `None` until it is loaded.
    stored: Option<BTreeMap<PartitionId, Witnesses>>,
    /// The gaps that the previous pass reported, with their sizes.
    reported: Vec<(Gap, u64)>,
    /// Total size of the reported changes that have since been acknowledged.
    pub(super) confirmed_bytes: u64,
}

impl RecordMeter {
    pub(super) async fn load(&mut self, replicator: &ChunkReplicator) -> Result<(), Failure> {
        if self.stored.is_some() {
            return Ok(());
        }
        let partitions: Vec<PartitionId> = replicator.local_chunks.partitions.ids().collect();
        let loading = replicator.database.run(move |store| {
            let mut stored: BTreeMap<PartitionId, Witnesses> = BTreeMap::new();
            for partition in partitions {
                if let Some(bytes) = store.get(Family::Chunks, &witnesses_key(partition))? {
                    // A corrupt value causes a verification of the rows.
                    stored.insert(partition, decode_witnesses(&bytes).unwrap_or_default());
                }
            }
            Ok::<_, ReadError>(stored)
        });
        self.witnesses = loading.await??;
        self.stored = Some(self.witnesses.clone());
        Ok(())
    }

    /// Stores the witnesses that have changed, and returns whether there were any. If the write is
    /// lost, the same reports cause the same change after a restart.
    pub(super) fn save(&mut self, database: &Database) -> bool {
        let mut stored = self.stored.replace(self.witnesses.clone()).unwrap_or_default();
        let mut changes = Vec::new();
        for (partition, witnesses) in &self.witnesses {
            if stored.remove(partition).as_ref() != Some(witnesses) {
                changes.push((
                    witnesses_key(*partition).to_vec(),
                    Some(encode_witnesses(witnesses)),
                ));
            }
        }
        changes.extend(
            stored
                .keys()
                .map(|partition| (witnesses_key(*partition).to_vec(), None)),
        );
        let has_changed = !changes.is_empty();
        write_lazily(database, changes.into_iter());
        has_changed
    }

    pub(super) fn verified_at(&self, partition: PartitionId) -> Option<WallTime> {
        self.witnesses.get(&partition)?.verified_at
    }

    /// Applies the other regions' reports. Returns the partitions of which a copy may have been lost.
    pub(super) fn update_witnesses(&mut self, replicator: &ChunkReplicator) -> Vec<PartitionId> {
        let local = &replicator.local_chunks;
        let now = local.clock.tick();
        let timeout_ms = local.peers.timeout_ms();
        let mut regions = Vec::new();
        for peer in local.peers.iter() {
            let is_complete = peer
                .links()
                .iter()
                .all(|link| link.is_up() && link.is_reachable(now, timeout_ms));
            regions.push((peer, is_complete));
        }
        let mut lost = Vec::new();
        for partition in local.partitions.ids() {
            let forked = local.partitions.read(partition, |view| view.forked_from.clone());
            let mut reports = BTreeMap::new();
            for (peer, is_complete) in &regions {
                let applied = peer.current_watermark(partition, now, timeout_ms);
                let report = WitnessReport {
                    incarnation: peer.incarnation(partition),
                    applied: applied.unwrap_or_default(),
                    is_complete: *is_complete,
                };
                reports.insert(peer.region(), report);
            }
            // A forked region has different changes under the same sequence numbers.
            reports.retain(|region, _| !forked.contains(region));
            if self.witnesses.entry(partition).or_default().update(&reports) {
                lost.push(partition);
                let mut state = local.chunks.exposure();
                state.witnesses.remove(&partition);
                state.measured.remove(&partition);
            }
        }
        lost
    }

    pub(super) async fn measure(
        &mut self,
        replicator: &ChunkReplicator,
        pass: &mut Pass,
    ) -> Result<(), Failure> {
        for (gap, bytes) in self.reported.drain(..) {
            let witnesses = self.witnesses.get(&gap.partition);
            let through = witnesses.map_or(0, |witnesses| witnesses.replicated_through(gap.last));
            self.confirmed_bytes +=
                bytes.saturating_mul((through + 1).saturating_sub(gap.first)) / gap.changes();
        }
        let gaps = self.find_gaps(replicator, pass);
        for gap in gaps {
            let contents = replicator.database.run(move |store| gap.measure(store)).await??;
            if pass.led.contains(&gap.partition) {
                self.reported.push((gap, contents.bytes));
            }
            pass.queues.insert(
                (gap.partition, ExposureQueue::Records(gap.last.replica)),
                contents,
            );
        }
        Ok(())
    }

    fn find_gaps(&self, replicator: &ChunkReplicator, pass: &Pass) -> Vec<Gap> {
        let partitions = &replicator.local_chunks.partitions;
        let mut gaps = Vec::new();
        for (&partition, witnesses) in self.witnesses.iter().filter(|(id, _)| pass.covers(**id)) {
            let applied = partitions.read(partition, |view| view.vector.clone());
            for last in applied.iter() {
                let first = witnesses.replicated_through(last) + 1;
                if first <= last.seq {
                    gaps.push(Gap {
                        partition,
                        first,
                        last,
                    });
                }
            }
        }
        gaps
    }
}
