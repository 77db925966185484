//! Compresses the version vectors in heartbeats and acknowledgments (decision 0072).
//!
//! An update always has the entry of each region's latest incarnation. The entry of an earlier
//! incarnation is sent once per stream, and again only if it changes. An empty update discards the
//! entries that were sent before.
//!
//! Clusters with hubs have many regions, so their *incremental* streams omit all unchanged entries.

use std::collections::BTreeMap;

use crate::model::causality::{Dot, VersionVector};
use crate::model::ids::PartitionId;
use crate::model::limits;

/// Interval, in heartbeats, at which all version vectors are sent instead of only the changed ones.
/// This repairs any missed update.
pub const HEARTBEATS_PER_FULL: u32 = 25;

/// The last version vector of each partition on one ordered, reliable stream. The sender and the
/// receiver each keep an instance.
#[derive(Debug, Default)]
pub struct VectorStream {
    last: BTreeMap<PartitionId, VersionVector>,
    is_incremental: bool,
}

impl VectorStream {
    /// Creates a sender that omits all unchanged entries. The default sender omits only unchanged
    /// entries of retired incarnations. Receivers decode both kinds of stream.
    #[must_use]
    pub fn incremental() -> Self {
        Self {
            last: BTreeMap::new(),
            is_incremental: true,
        }
    }

    /// Returns whether `vector` is the last version vector of the partition.
    #[must_use]
    pub fn is_current(&self, partition: PartitionId, vector: &VersionVector) -> bool {
        self.last.get(&partition) == Some(vector)
    }

    /// Returns the updates that transmit `vectors`. The caller must send the updates.
    pub fn compress(
        &mut self,
        vectors: impl IntoIterator<Item = (PartitionId, VersionVector)>,
    ) -> Vec<(PartitionId, VersionVector)> {
        let mut updates = Vec::new();
        for (partition, vector) in vectors {
            let last = self.last.entry(partition).or_default();
            // A replica that is being rebuilt can lose entries.
            if !vector.covers_all(last) {
                *last = VersionVector::new();
                updates.push((partition, VersionVector::new()));
            }
            let is_needed = |dot: &Dot| {
                !last.covers(dot) || !(self.is_incremental || vector.has_later_incarnation(dot.replica))
            };
            let mut update: VersionVector = vector.iter().filter(is_needed).collect();
            if update.is_empty() {
                // Repeat an entry, because an empty update would discard the version vector.
                update = vector.iter().take(1).collect();
            }
            updates.push((partition, update));
            *last = vector;
        }
        updates
    }

    /// Reverses [`Self::compress`] in place, except that empty version vectors are removed.
    pub fn decompress(&mut self, updates: &mut Vec<(PartitionId, VersionVector)>) {
        updates.retain_mut(|(partition, update)| {
            let last = self.last.remove(partition).unwrap_or_default();
            for dot in last.iter() {
                if !update.is_empty() && dot.seq > 0 && update.get(&dot.replica) == 0 {
                    update.advance(dot.replica, dot.seq);
                }
            }
            if partition.0 < limits::PARTITIONS_MAX {
                self.last.insert(*partition, update.clone());
            }
            !update.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ids::Incarnation;
    use crate::model::samples::dot;

    #[test]
    fn incremental_stream_omits_unchanged_regions() {
        let mut sender = VectorStream::incremental();
        let mut receiver = VectorStream::default();
        for (a, b, sent) in [(1, 1, 2), (1, 2, 1), (1, 2, 1), (1, 1, 2)] {
            let vectors = vec![(
                PartitionId(7),
                VersionVector::from_iter([dot("a", a), dot("b", b)]),
            )];
            let mut updates = sender.compress(vectors.clone());
            assert_eq!(updates.last().unwrap().1.len(), sent);
            receiver.decompress(&mut updates);
            assert_eq!(updates, vectors);
        }
    }

    #[test]
    fn earlier_incarnations_are_sent_only_when_they_change() {
        let mut sender = VectorStream::default();
        let mut receiver = VectorStream::default();
        // The sequence numbers of three incarnations, and the number of entries that are sent.
        for (seqs, sent) in [
            ([4, 0, 0], 1),
            ([4, 2, 1], 2),
            ([4, 2, 9], 1),
            ([5, 2, 9], 2),
            ([5, 0, 9], 2),
            ([3, 0, 0], 1),
        ] {
            let dots = (1..).zip(seqs).map(|(incarnation, seq)| {
                let mut dot = dot("a", seq);
                dot.replica.incarnation = Incarnation(incarnation);
                dot
            });
            let vectors = vec![(PartitionId(7), dots.collect::<VersionVector>())];
            let mut updates = sender.compress(vectors.clone());
            assert_eq!(
                updates.iter().map(|(_, update)| update.len()).sum::<usize>(),
                sent
            );
            receiver.decompress(&mut updates);
            assert_eq!(updates, vectors);
        }
    }
}
