//! Determines the redundancy that packs give to chunks, for durability surveys.

use std::collections::BTreeMap;

use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::durability::{Elsewhere, Holders, Redundancy};
use atoll_core::model::health::Subject;
use atoll_core::model::objects::{
    ChunkId, Pack, PackId, PackState, ShardHealth, ShardId, ShardState, SlotSet, Stripe,
};
use atoll_storage::PackLookup;

use crate::erasure_coding::layout::RegionLayout;
use crate::erasure_coding::reader::PackReader;

/// Number of packs whose shards a survey probes only once. Takes up to about 30 MiB.
const CACHED_PACKS_MAX: usize = 50_000;
/// Number of parity shards below which a pending conversion to more parity counts as a repair.
const SAFE_PARITY: u8 = 2;

/// The protection that one pack provides.
#[derive(Clone)]
pub struct PackedCopy {
    pub redundancy: Redundancy,
    /// Whether the pack replaces the replicas of its chunks.
    pub is_active: bool,
}

/// Probes the packs of one survey.
pub struct PackInspector<'a> {
    reader: &'a PackReader,
    layout: RegionLayout,
    inspected: BTreeMap<PackId, PackedCopy>,
}

impl<'a> PackInspector<'a> {
    pub fn new(reader: &'a PackReader, layout: RegionLayout) -> Self {
        Self {
            reader,
            layout,
            inspected: BTreeMap::new(),
        }
    }

    /// Returns the pack of each chunk, for at most one page of chunks.
    pub async fn inspect(&mut self, ids: &[ChunkId]) -> Result<Vec<Option<PackedCopy>>, RequestError> {
        // Chunks arrive in the order of their hashes, so all packs are equally likely to recur.
        while self.inspected.len() > CACHED_PACKS_MAX {
            self.inspected.pop_last();
        }
        let found = self.reader.find(ids).await?;
        let mut new = BTreeMap::<PackId, &Pack>::new();
        for lookup in &found {
            if let PackLookup::Packed(pack) = lookup {
                new.insert(pack.id, pack);
            }
        }
        new.retain(|id, _| !self.inspected.contains_key(id));
        let shards: Vec<_> = new.values().flat_map(|pack| pack.shards()).copied().collect();
        let states = self.reader.probe(shards).await;
        for (id, pack) in new {
            let copy = PackedCopy {
                redundancy: self.redundancy(pack, &states),
                is_active: pack.is_active(),
            };
            self.inspected.insert(id, copy);
        }
        let copies = found.iter().map(|lookup| match lookup {
            PackLookup::Packed(pack) => self.inspected.get(&pack.id).cloned(),
            PackLookup::Unlisted => None,
            PackLookup::Unknown => Some(self.unknown_pack()),
        });
        Ok(copies.collect())
    }

    /// Returns the finished stripes on the next page of the packs in `slots`, and advances the cursor.
    /// Omits the shards that their holders report as missing or corrupt.
    pub async fn next_stripes(
        &mut self,
        slots: SlotSet,
        after: &mut Option<PackId>,
    ) -> Result<Vec<(Stripe, Redundancy)>, RequestError> {
        let cursor = *after;
        let region = &self.reader.region;
        let mut packs = region
            .catalog(move |catalog| catalog.page_in(slots, cursor))
            .await?;
        *after = packs.last().map(|pack| pack.id);
        packs.retain(|pack| slots.contains(pack.id.bucket()) && !matches!(pack.state, PackState::Writing(_)));
        let shards: Vec<_> = packs.iter().flat_map(Pack::shards).copied().collect();
        let states = self.reader.probe(shards).await;
        let mut stripes = Vec::new();
        for pack in packs {
            let data = self.redundancy(&pack, &states);
            let Some(mut stripe) = pack.stripe else { continue };
            stripe.shards.retain(|shard| {
                states
                    .get(&shard.id)
                    .is_none_or(|state| *state == ShardState::Present)
            });
            stripes.push((stripe, data));
        }
        Ok(stripes)
    }

    /// Describes a pack that cannot be read, and that may have shards on any node.
    fn unknown_pack(&self) -> PackedCopy {
        let holders = Holders {
            nodes: self.reader.region.reachable(),
            needed: usize::MAX,
        };
        PackedCopy {
            redundancy: Redundancy {
                subject: Subject::Shards,
                forms: vec![holders],
                quorum: None,
                elsewhere: Elsewhere::Unknown,
                target: 0,
                is_rebuilding: false,
            },
            is_active: false,
        }
    }

    fn redundancy(&mut self, pack: &Pack, states: &BTreeMap<ShardId, ShardState>) -> Redundancy {
        let mut data = Redundancy {
            subject: Subject::Cold,
            forms: Vec::new(),
            quorum: None,
            elsewhere: Elsewhere::Nowhere,
            target: 0,
            is_rebuilding: false,
        };
        let Some(stripe) = &pack.stripe else {
            // Reads and the scrubber mark a missing or corrupt cold pack as lost.
            if self.reader.cold.is_none() {
                data.elsewhere = Elsewhere::Unknown;
            } else if !pack.is_lost() {
                data.elsewhere = Elsewhere::ColdStore;
            }
            return data;
        };
        let shards = stripe.shards.iter();
        let health: Vec<_> = shards
            .clone()
            .map(|shard| self.layout.health(shard.node, states.get(&shard.id).copied()))
            .collect();
        let present = shards
            .zip(&health)
            .filter(|(_, health)| **health == ShardHealth::Healthy);
        data.subject = Subject::Shards;
        data.target = stripe.scheme.parity.into();
        data.forms.push(Holders {
            nodes: present.map(|(shard, _)| shard.node).collect(),
            needed: stripe.scheme.data.into(),
        });
        inject_bug!(
            CountListedShards,
            data.forms[0].nodes = stripe.shards.iter().map(|shard| shard.node).collect()
        );
        if health.contains(&ShardHealth::Waiting) {
            data.elsewhere = Elsewhere::Unknown;
        }
        let is_leaving = stripe
            .shards
            .iter()
            .any(|shard| self.layout.is_leaving(shard.node));
        let needs_shards = is_leaving || health.contains(&ShardHealth::Lost);
        let best_parity = self.layout.scheme(pack.tier).map_or(0, |scheme| scheme.parity);
        let needs_parity = stripe.scheme.parity < best_parity.min(SAFE_PARITY);
        data.is_rebuilding = pack.is_active()
            && ((needs_shards && !self.layout.plan(pack.tier, pack.id, stripe, &health).is_empty())
                || ((needs_shards || needs_parity)
                    && self.layout.should_convert(pack.tier, pack.id, stripe)));
        data
    }
}
