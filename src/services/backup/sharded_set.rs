//! A set of chunk hashes that is divided among the nodes of a region (decision 0154).

use std::collections::BTreeMap;

use atoll_core::model::RequestError;
use atoll_core::model::ids::{BackupName, NodeId};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::backup::batch::ChunkHash;
use crate::backup::error::BackupError;
use crate::backup::service::BackupService;
use crate::backup::sessions::{SessionRequest, ShareId};
use crate::backup::task::{BackupTaskOutcome, unexpected_outcome};

/// Number of hashes in a request of 512 KiB.
pub(super) const HASHES_PER_REQUEST: usize = 1 << 15;

/// The locations of a set's shares. Hashes are never removed from a set.
///
/// An operation that needs a lost or unreachable share fails with [`BackupError::ShareLost`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ShardedSet {
    pub(super) backup: BackupName,
    pub(super) shares: BTreeMap<NodeId, ShareId>,
}

impl ShardedSet {
    pub(super) fn without_shares(backup: BackupName) -> Self {
        Self {
            backup,
            shares: BTreeMap::new(),
        }
    }

    /// Returns the share of each hash. With rendezvous hashing, a node that joins or leaves moves
    /// only its own hashes.
    fn owners(&self, hashes: &[ChunkHash]) -> Result<Vec<(NodeId, ShareId)>, BackupError> {
        let mut seeded = Vec::new();
        for (node, id) in &self.shares {
            let seed = leading_u64(blake3::hash(node.to_string().as_bytes()).as_bytes());
            seeded.push((seed | 1, (*node, *id)));
        }
        let mut owners = Vec::with_capacity(hashes.len());
        for hash in hashes {
            let key = leading_u64(hash.as_bytes());
            let (_, owner) = seeded
                .iter()
                .max_by_key(|(seed, _)| key.wrapping_mul(*seed))
                .ok_or_else(|| RequestError::unavailable("no node holds the backup's chunk index"))?;
            owners.push(*owner);
        }
        Ok(owners)
    }

    /// Returns the hashes that belong to another share than they did in `previous`.
    pub(super) fn moved_since(
        &self,
        previous: &Self,
        hashes: &[ChunkHash],
    ) -> Result<Vec<ChunkHash>, BackupError> {
        let old = previous.owners(hashes)?;
        let new = self.owners(hashes)?;
        let moved = (0..hashes.len()).filter(|index| old[*index] != new[*index]);
        Ok(moved.map(|index| hashes[index]).collect())
    }

    pub(super) async fn insert(
        &self,
        backups: &BackupService,
        hashes: &[ChunkHash],
    ) -> Result<(), BackupError> {
        for page in hashes.chunks(HASHES_PER_REQUEST) {
            self.scatter(backups, page, SessionRequest::Insert).await?;
        }
        Ok(())
    }

    /// Returns whether the set contains each of the hashes.
    pub(super) async fn contains(
        &self,
        backups: &BackupService,
        hashes: &[ChunkHash],
    ) -> Result<Vec<bool>, BackupError> {
        let mut found = Vec::with_capacity(hashes.len());
        for page in hashes.chunks(HASHES_PER_REQUEST) {
            let offset = found.len();
            found.resize(offset + page.len(), false);
            for (positions, outcome) in self.scatter(backups, page, SessionRequest::Contains).await? {
                let flags = match outcome {
                    BackupTaskOutcome::Contained(flags) if flags.len() == positions.len() => flags,
                    _ => return Err(unexpected_outcome()),
                };
                for (position, flag) in positions.into_iter().zip(flags) {
                    found[offset + position] = flag;
                }
            }
        }
        Ok(found)
    }

    /// Sends each share its hashes. Returns their positions in `hashes` with each response.
    async fn scatter(
        &self,
        backups: &BackupService,
        hashes: &[ChunkHash],
        request: fn(ShareId, Vec<ChunkHash>) -> SessionRequest,
    ) -> Result<Vec<(Vec<usize>, BackupTaskOutcome)>, BackupError> {
        let mut by_share = BTreeMap::<(NodeId, ShareId), Vec<usize>>::new();
        for (position, owner) in self.owners(hashes)?.into_iter().enumerate() {
            by_share.entry(owner).or_default().push(position);
        }
        let mut calls = Vec::new();
        for ((node, id), positions) in by_share {
            let request = request(id, positions.iter().map(|position| hashes[*position]).collect());
            calls.push(async move {
                match request.send(backups, self.backup, node).await {
                    Ok(outcome) => Ok((positions, outcome)),
                    Err(error) => Err(BackupError::ShareLost {
                        node,
                        source: Box::new(error),
                    }),
                }
            });
        }
        // All calls run to completion, because a canceled insertion discards its share.
        join_all(calls).await.into_iter().collect()
    }
}

fn leading_u64(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|index| bytes[index]))
}

/// Returns the items for which a lookup has returned `false`.
pub(super) fn absent<T>(items: Vec<T>, found: Vec<bool>) -> Vec<T> {
    let pairs = items.into_iter().zip(found);
    pairs
        .filter_map(|(item, is_found)| (!is_found).then_some(item))
        .collect()
}

#[cfg(test)]
mod tests {
    use atoll_core::model::objects::object::ChunkId;

    use super::*;

    #[test]
    fn restart_or_loss_of_a_node_moves_only_its_even_share() {
        let hashes: Vec<ChunkHash> = (0..5000_u32)
            .map(|number| ChunkId::in_default_scope(&number.to_le_bytes()).into())
            .collect();
        let mut set = ShardedSet::without_shares("main".parse().unwrap());
        assert!(set.owners(&hashes).is_err());
        for number in 0..10 {
            set.shares
                .insert(format!("us-{number}").parse().unwrap(), ShareId(number));
        }
        for node in set.shares.keys() {
            let mut changed = set.clone();
            changed.shares.insert(*node, ShareId(99));
            let moved = changed.moved_since(&set, &hashes).unwrap();
            assert!((400..600).contains(&moved.len()), "{}", moved.len());
            changed.shares.remove(node);
            assert_eq!(changed.moved_since(&set, &hashes).unwrap(), moved);
        }
    }
}
