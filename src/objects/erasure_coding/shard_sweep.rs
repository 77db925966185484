//! Compares the shards on this node's disks with the catalog. Describes and relocates the listed
//! shards, and adopts, quarantines or deletes the unlisted shards.

use std::collections::{BTreeMap, BTreeSet};

use atoll_cluster::rpc::{broadcast, calls};
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::{
    Pack, PackContents, PackDescription, PackId, PackState, Shard, ShardId, ShardState, Stripe, Tier,
    UnknownKind,
};
use atoll_runtime::env::{ShardError, ShardListing};
use atoll_storage::crc64;
use tokio::time::Instant;

use crate::erasure_coding::orphans::{Held, Need, Orphans};
use crate::erasure_coding::region::unavailable;
use crate::erasure_coding::sweeper::look_up_shards;

/// The shards of each pack in one bucket, on all reachable nodes.
type Inventory = BTreeMap<PackId, Vec<(NodeId, ShardId)>>;

/// One scan of this node's shards.
pub(crate) struct ShardSweep<'a> {
    orphans: &'a Orphans<'a>,
    held: Held,
    /// Loaded for the first adoption in each bucket.
    inventory: Option<Inventory>,
}

impl<'a> ShardSweep<'a> {
    /// Scans all shards. A failure for one shard or one directory does not end the scan.
    pub(crate) async fn run(orphans: &'a Orphans<'a>) -> Result<(), RequestError> {
        let buckets: BTreeSet<u8> = (0..=u8::MAX).collect();
        Box::pin(Self::run_within(orphans, &buckets, &mut BTreeSet::new())).await
    }

    /// Scans the shards in `buckets`, and the shards of the packs in `held` or in quarantine. Sets
    /// `held` to the packs whose unlisted shards remain.
    pub(crate) async fn run_within(
        orphans: &'a Orphans<'a>,
        buckets: &BTreeSet<u8>,
        held: &mut BTreeSet<PackId>,
    ) -> Result<(), RequestError> {
        held.extend(orphans.quarantine.held(UnknownKind::Shards).await?);
        let mut listed = buckets.clone();
        listed.extend(held.iter().map(|pack| pack.bucket()));
        let mut sweep = Self {
            orphans,
            held: Held::default(),
            inventory: None,
        };
        let mut result = Ok(());
        let mut list_failure = None;
        for bucket in listed {
            sweep.inventory = None;
            let ShardListing { mut ids, failure } =
                orphans.region.shards.list(bucket).await.map_err(unavailable)?;
            list_failure = list_failure.or(failure);
            ids.retain(|id| buckets.contains(&bucket) || held.contains(&id.pack));
            for (id, pack) in look_up_shards(orphans.region, ids).await? {
                if let Some(pack) = pack {
                    // The repairer replaces a shard that cannot be rewritten because it is corrupt.
                    if let Err(error) = sweep.maintain(id, &pack).await {
                        orphans.region.stats.hints.unreadable.extend([id.pack]);
                        tracing::debug!(%error, "failed to rewrite a shard");
                    }
                    continue;
                }
                orphans.region.catch_up().await?;
                if let Err(error) = Box::pin(sweep.resolve(id)).await {
                    sweep.hold(id).await;
                    result = Err(error);
                }
            }
        }
        if let Some(error) = list_failure {
            // The shards that were not found may still exist, so they stay in quarantine.
            held.extend(sweep.held.packs);
            return Err(unavailable(error));
        }
        sweep.held.finish(UnknownKind::Shards, orphans.quarantine).await?;
        *held = sweep.held.packs;
        result
    }

    async fn hold(&mut self, id: ShardId) {
        let shards = &self.orphans.region.shards;
        let description = shards.description(id).await.ok().flatten();
        let tier = description.map_or(Tier::Warm, |description| description.tier);
        // Quarantined shards also leave a draining disk. The next scan retries after a failure.
        let _ = shards.relocate(id, tier, None).await;
        let bytes = shards.stored_bytes(id).await;
        self.held.add(id.pack, bytes.unwrap_or(0));
    }

    /// Moves a listed shard to the right disk, and adds its description if it has none.
    async fn maintain(&self, id: ShardId, pack: &Pack) -> Result<(), RequestError> {
        let region = self.orphans.region;
        let Some(stripe) = &pack.stripe else { return Ok(()) };
        if !region.shards.is_described(id).await.map_err(unavailable)? {
            let started = Instant::now();
            let description = region.description_of(pack, stripe).await?;
            let described = region.shards.describe(id, description).await;
            region.throttle(started).await;
            // A corrupt shard cannot be described, but must still leave a draining disk.
            if !matches!(described, Err(ShardError::Corrupt { .. })) {
                return described.map_err(unavailable);
            }
        }
        let relocated = region
            .shards
            .relocate(id, pack.tier, Some(stripe.shard_bytes))
            .await;
        relocated.map_err(unavailable)
    }

    async fn resolve(&mut self, id: ShardId) -> Result<(), RequestError> {
        let region = self.orphans.region;
        let guard = region.unlisted_shards.lock().await;
        let pack = region.catalog(move |catalog| catalog.pack(id.pack)).await?;
        inject_bug!(
            SweepShardsInFlight,
            if matches!(pack, Some(Pack { stripe: None, .. })) {
                return region.shards.remove(id).await.map_err(unavailable);
            }
        );
        inject_bug!(
            SweepUnknownShards,
            if pack.is_none() {
                return region.shards.remove(id).await.map_err(unavailable);
            }
        );
        match pack {
            Some(pack) if pack.claims(id, region.identity.node) => Ok(()),
            Some(pack) => self.resolve_copy(id, &pack).await,
            None => {
                drop(guard);
                self.resolve_unknown(id).await
            }
        }
    }

    /// Handles a shard for which the catalog lists another copy. The shard is deleted if that copy
    /// is intact, and replaces the copy otherwise.
    async fn resolve_copy(&mut self, id: ShardId, pack: &Pack) -> Result<(), RequestError> {
        let region = self.orphans.region;
        let index = usize::from(id.index);
        let Some((stripe, listed)) = pack.stripe.as_ref().zip(pack.shards().get(index)) else {
            self.hold(id).await;
            return Ok(());
        };
        let is_intact = async |shard: Shard| {
            let read = region.read_shard(&shard, 0..stripe.shard_bytes).await;
            read.is_ok_and(|bytes| crc64(&[&bytes]) == shard.checksum)
        };
        if region.reachable().contains(&listed.node) && is_intact(*listed).await {
            return region.shards.remove(id).await.map_err(unavailable);
        }
        let local = Shard {
            id,
            node: region.identity.node,
            ..*listed
        };
        // A repair can choose a better holder than a node that already has a shard of the stripe.
        let has_other = |shard: &Shard| shard.node == local.node && shard != listed;
        let is_wanted = pack.is_lost() || !stripe.shards.iter().any(has_other);
        if !is_wanted || !is_intact(local).await {
            self.hold(id).await;
            return Ok(());
        }
        let mut stripe = stripe.clone();
        stripe.shards[index] = local;
        let relinked = Pack {
            stripe: Some(stripe),
            ..pack.with_state(pack.state)
        };
        self.orphans.adopt(relinked, Vec::new()).await
    }

    /// Handles a shard of a pack that is not in the catalog.
    async fn resolve_unknown(&mut self, id: ShardId) -> Result<(), RequestError> {
        let orphans = self.orphans;
        let shards = &orphans.region.shards;
        let description = shards.description(id).await.map_err(unavailable)?;
        let mut need = Need::default();
        if let Some(description) = &description {
            need = orphans.need(&description.contents).await?;
            if !need.missing.is_empty() && Box::pin(self.recover(id.pack, description, &need)).await? {
                return Ok(());
            }
        }
        let contents = description
            .as_ref()
            .map(|description| (&description.contents, &need));
        if Box::pin(orphans.may_delete(UnknownKind::Shards, id.pack, contents)).await? {
            return shards.remove(id).await.map_err(unavailable);
        }
        self.hold(id).await;
        Ok(())
    }

    /// Makes the missing chunks of an unknown pack readable. Returns whether it is now listed.
    async fn recover(
        &mut self,
        id: PackId,
        description: &PackDescription,
        need: &Need,
    ) -> Result<bool, RequestError> {
        inject_bug!(SkipShardAdoption, return Ok(false));
        let orphans = self.orphans;
        let Some(stripe) = self.find_shards(id, &description.stripe).await else {
            return Ok(false);
        };
        orphans.continue_catalog(description.catalog).await?;
        let pack = Pack {
            id,
            revision: 1,
            tier: description.tier,
            state: PackState::Active,
            is_moving: false,
            stripe: Some(stripe),
        };
        let read = |chunk, extent| Box::pin(orphans.reader.read_at(chunk, &pack, extent));
        if orphans.is_deleted(id).await? {
            let mut chunks = Vec::new();
            for &(chunk, extent) in &description.contents {
                if need.missing.contains(&chunk) {
                    chunks.extend(read(chunk, extent).await.ok());
                }
            }
            orphans.copy(id, pack.tier, chunks).await?;
            return Ok(false);
        }
        let mut contents = PackContents::new();
        for &(chunk, extent) in &description.contents {
            // An index entry must not move from an intact pack to a corrupt copy.
            if !need.packed.contains(&chunk) || read(chunk, extent).await.is_ok() {
                contents.push((chunk, extent));
            }
        }
        orphans.adopt(pack, contents).await?;
        Ok(true)
    }

    /// Returns a stripe with the current holders of its shards, or `None` if too few shards exist.
    async fn find_shards(&mut self, pack: PackId, described: &Stripe) -> Option<Stripe> {
        if self.inventory.is_none() {
            self.inventory = Some(self.list_region(pack.bucket()).await);
        }
        // Nodes that run version 1.0 are not in the inventory.
        let mut copies = described.shards.clone();
        copies.retain(|shard| !self.orphans.region.is_upgraded(shard.node));
        for &(node, id) in self.inventory.as_ref()?.get(&pack)? {
            let original = described.shards.get(usize::from(id.index));
            copies.extend(original.map(|shard| Shard { id, node, ..*shard }));
        }
        let states = self.orphans.reader.probe(copies.clone()).await;
        copies.retain(|shard| {
            states
                .get(&shard.id)
                .is_some_and(|state| *state != ShardState::Missing)
        });
        copies.sort_by_key(|shard| (states[&shard.id] == ShardState::Present, shard.id.revision));
        let best: BTreeMap<u8, Shard> = copies.into_iter().map(|shard| (shard.id.index, shard)).collect();
        let mut stripe = described.clone();
        for (index, shard) in &best {
            stripe.shards[usize::from(*index)] = *shard;
        }
        (best.len() >= stripe.scheme.data.into()).then_some(stripe)
    }

    async fn list_region(&self, bucket: u8) -> Inventory {
        let region = self.orphans.region;
        let calls = broadcast(region.upgraded_nodes(), |node| {
            region.call(node, calls::ListShards(bucket))
        });
        let mut inventory = Inventory::new();
        for (node, ids) in calls.all().await {
            for id in ids.unwrap_or_default() {
                inventory.entry(id.pack).or_default().push((node, id));
            }
        }
        inventory
    }
}
