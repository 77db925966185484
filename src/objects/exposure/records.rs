//! Measures the local commits that no other region has acknowledged. They contain records, object
//! metadata and the data of small objects.

use std::ops::ControlFlow;

use super::Pass;
use crate::coordinator::chunk_replicator::ChunkReplicator;
use crate::model::hlc::Hlc;
use crate::model::ids::PartitionId;
use crate::model::record::Version;
use crate::model::vector::Dot;
use crate::ports::store::{Durability, Family, Store, WriteSet};
use crate::storage::partition::{ReadError, commits_from, read_value};
use crate::supervision::Failure;
use crate::wire::keys::exposure::{ACKNOWLEDGED, Acknowledged, decode_acknowledged, encode_acknowledged};

/// Log bytes that a pass reads per partition. The size of a longer backlog is extrapolated.
const SAMPLE_BYTES: u64 = 32 * 1024;

/// The unacknowledged changes of one incarnation in one partition.
struct Gap {
    partition: PartitionId,
    first: Dot,
    changes: u64,
}

impl Gap {
    /// Returns the size of the changes, and the timestamp of the oldest change that is in the log.
    fn sample(&self, store: &dyn Store) -> Result<(u64, Option<Hlc>), ReadError> {
        let mut oldest = None;
        let mut bytes: u64 = 0;
        let mut changes: u64 = 0;
        commits_from(store, self.partition, self.first, |entry| {
            oldest = oldest.or(Some(entry.header.hlc));
            bytes += entry.commit.len() as u64;
            changes += entry.header.changes;
            if bytes >= SAMPLE_BYTES || changes >= self.changes {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        })?;
        Ok((bytes.saturating_mul(self.changes) / changes.max(1), oldest))
    }
}

#[derive(Default)]
pub(super) struct RecordMeter {
    /// `None` until it is loaded. Stored, because an isolated node has no watermarks after a restart.
    acknowledged: Option<Acknowledged>,
    /// The gaps that the previous pass reported, with their sizes.
    reported: Vec<(Gap, u64)>,
    /// Total size of the reported changes that have since been acknowledged.
    pub(super) confirmed_bytes: u64,
}

impl RecordMeter {
    pub(super) async fn measure(
        &mut self,
        replicator: &ChunkReplicator,
        pass: &mut Pass,
    ) -> Result<(), Failure> {
        if replicator.peers.is_empty() {
            return Ok(());
        }
        let database = &replicator.database;
        if self.acknowledged.is_none() {
            let loading =
                database.run(|store| read_value(store, Family::Chunks, &ACKNOWLEDGED, decode_acknowledged));
            self.acknowledged = loading.await??;
        }
        let acknowledged = self.acknowledged.get_or_insert_default();
        let gaps = find_gaps(replicator, acknowledged);
        for (gap, bytes) in self.reported.drain(..) {
            let through = acknowledged
                .get(&gap.partition)
                .map_or(0, |vector| vector.get(&gap.first.replica));
            let confirmed = (through + 1).saturating_sub(gap.first.seq).min(gap.changes);
            self.confirmed_bytes += bytes.saturating_mul(confirmed) / gap.changes;
        }
        for gap in gaps {
            let sampling = database.run(move |store| gap.sample(store).map(|sample| (gap, sample)));
            let (gap, (bytes, oldest)) = sampling.await??;
            let written = Version {
                hlc: oldest.unwrap_or_default(),
                region: gap.first.replica.region,
            };
            if let Some(age_ms) = pass.hold(gap.partition, written)
                && oldest.is_some()
            {
                pass.report.outgoing.include(bytes, age_ms);
                self.reported.push((gap, bytes));
            }
        }
        Ok(())
    }
}

/// Advances and stores `acknowledged`, and returns the local changes that it does not cover.
fn find_gaps(replicator: &ChunkReplicator, acknowledged: &mut Acknowledged) -> Vec<Gap> {
    let partitions = &replicator.local_chunks.partitions;
    let mut gaps = Vec::new();
    let mut has_advanced = false;
    for partition in partitions.ids() {
        let applied = partitions.read(partition, |view| view.vector.clone());
        let known = acknowledged.entry(partition).or_default();
        for Dot { replica, seq } in applied.iter() {
            let before = known.get(&replica);
            if replica.region != replicator.identity.region || seq <= before {
                continue;
            }
            let watermarks = replicator
                .peers
                .iter()
                .map(|peer| peer.watermark(partition).get(&replica));
            let through = watermarks.fold(before, u64::max).min(seq);
            if through > before {
                known.advance(replica, through);
                has_advanced = true;
            }
            if through < seq {
                gaps.push(Gap {
                    partition,
                    first: Dot {
                        replica,
                        seq: through + 1,
                    },
                    changes: seq - through,
                });
            }
        }
    }
    if has_advanced {
        let mut set = WriteSet::new();
        set.put(Family::Chunks, &ACKNOWLEDGED, &encode_acknowledged(acknowledged));
        // A lost write only overstates the exposure after a restart.
        drop(replicator.database.submit(set, Durability::Deferred));
    }
    gaps
}
