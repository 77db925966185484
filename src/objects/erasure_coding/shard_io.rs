//! Reads, stores and deletes shards on the nodes that hold them.

use std::ops::Range;

use atoll_cluster::rpc::{broadcast, calls};
use atoll_core::model::RequestError;
use atoll_core::model::objects::{Pack, PackDescription, Shard, ShardId, Tier};
use atoll_storage::crc64;
use bytes::Bytes;
use futures_util::future::join_all;

use crate::erasure_coding::region::{PackRegion, unavailable};

impl PackRegion {
    pub(crate) async fn read_shard(&self, shard: &Shard, range: Range<u32>) -> Result<Bytes, RequestError> {
        let len = range.len();
        let bytes = self.call(shard.node, calls::ReadShard(shard.id, range)).await?;
        (bytes.len() == len)
            .then_some(bytes)
            .ok_or_else(|| RequestError::internal("a node returned a shard range of the wrong length"))
    }

    /// Stores shards on their holders.
    pub(crate) async fn put_shards(
        &self,
        description: &PackDescription,
        shards: &[Shard],
        data: Vec<Bytes>,
    ) -> Result<(), RequestError> {
        // A broadcast retains its targets, which would keep every buffer until the last put ends.
        let mut puts = Vec::new();
        for (shard, bytes) in shards.iter().zip(data) {
            puts.push(self.put_shard(description, *shard, bytes));
        }
        join_all(puts).await.into_iter().collect()
    }

    async fn put_shard(
        &self,
        description: &PackDescription,
        shard: Shard,
        bytes: Bytes,
    ) -> Result<(), RequestError> {
        if self.is_upgraded(shard.node) {
            let put = calls::PutDescribedShard(shard, description.clone(), bytes);
            self.call(shard.node, put).await
        } else {
            let put = calls::PutShard(shard, description.tier, bytes);
            self.call(shard.node, put).await
        }
    }

    pub(super) async fn store_shard(
        &self,
        shard: Shard,
        tier: Tier,
        bytes: Bytes,
        description: Option<PackDescription>,
    ) -> Result<(), RequestError> {
        let range = 0..bytes.len() as u32;
        self.shards
            .put(shard.id, tier, bytes, description)
            .await
            .map_err(unavailable)?;
        let stored = self.shards.read(shard.id, range).await.map_err(unavailable)?;
        let mismatch =
            || RequestError::unavailable(format!("shard {} does not match its checksum", shard.id));
        (crc64(&[&stored]) == shard.checksum)
            .then_some(())
            .ok_or_else(mismatch)
    }

    /// Requests the deletion of obsolete shards. The holders' sweeps make up for any failure.
    pub async fn discard(&self, shards: &[Shard]) {
        let deletions = broadcast(shards, |shard| {
            self.call(shard.node, calls::DeleteShard(shard.id))
        });
        deletions.all().await;
    }

    /// Deletes a local shard whose removal the sender has committed, unless it was adopted since.
    pub(super) async fn delete_discarded(&self, id: ShardId) -> Result<(), RequestError> {
        let _guard = self.unlisted_shards.lock().await;
        self.catch_up().await?;
        let packs = self
            .catalog(move |catalog| catalog.packs_if_complete(&[id.pack]))
            .await?;
        let is_claimed = |pack: &Pack| pack.claims(id, self.identity.node);
        if packs.is_some_and(|packs| !packs.iter().flatten().any(is_claimed)) {
            self.shards.remove(id).await.map_err(unavailable)?;
        }
        Ok(())
    }
}
