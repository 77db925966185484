//! The writer's handle on the sharded index of a backup's chunks (decision 0154).
//!
//! The index contains only committed chunks. A missing entry causes a second copy of a chunk, so
//! the log can be archived while the index is incomplete.

use std::collections::VecDeque;
use std::time::Duration;

use atoll_core::model::ids::{BackupName, NodeId};
use atoll_core::model::services::backup::BackupBatch;
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::backup::batch::ChunkHash;
use crate::backup::delegation::Delegates;
use crate::backup::error::BackupError;
use crate::backup::manifest::ManifestWriter;
use crate::backup::scan::{HashFilter, Scan};
use crate::backup::sessions::{SessionRequest, SetRole};
use crate::backup::sharded_set::ShardedSet;

/// The chunks in the batches that are not known to be damaged.
pub(super) struct ChunkIndex {
    set: ShardedSet,
    /// The shares that are complete once `unread` is empty.
    loading: Option<ShardedSet>,
    unread: VecDeque<BackupBatch>,
    filter: HashFilter,
}

impl ChunkIndex {
    pub(super) fn new(backup: BackupName) -> Self {
        Self {
            set: ShardedSet::without_shares(backup),
            loading: None,
            unread: VecDeque::new(),
            filter: HashFilter::All,
        }
    }

    /// Discards all entries. Must precede the removal of any indexed chunk from the backup.
    pub(super) fn clear(&mut self) {
        *self = Self::new(self.set.backup);
    }

    pub(super) fn set(&self) -> &ShardedSet {
        &self.set
    }

    pub(super) fn is_complete(&self) -> bool {
        self.unread.is_empty() && self.loading.as_ref() == Some(&self.set)
    }

    /// Gives each available node a share, and fills the new shares for about `duration`. Ends any
    /// snapshot or prune on those nodes. The index remains usable after an error.
    pub(super) async fn load(
        &mut self,
        writer: &mut ManifestWriter,
        delegates: &Delegates,
        duration: Duration,
    ) -> Result<(), BackupError> {
        let started = Instant::now();
        self.assign_shares(writer, delegates).await?;
        while !self.unread.is_empty() {
            let scan = Scan::Collect {
                into: self.set.clone(),
                filter: self.filter.clone(),
            };
            if let Err(error) = delegates.scan_next(writer, &scan, &mut self.unread).await {
                delegates.recover(error)?;
                self.assign_shares(writer, delegates).await?;
            }
            if started.elapsed() >= duration {
                break;
            }
        }
        Ok(())
    }

    async fn assign_shares(
        &mut self,
        writer: &ManifestWriter,
        delegates: &Delegates,
    ) -> Result<(), BackupError> {
        let members = delegates.members();
        self.set.shares.retain(|node, _| members.contains(node));
        self.remove_lost_shares(delegates).await;
        // A node that keeps failing and returning must not restart a long load forever.
        if self.unread.is_empty() || !self.set.shares.contains_key(&delegates.local()) {
            delegates
                .add_shares(writer, &mut self.set, SetRole::Stored)
                .await?;
        }
        if self.loading.as_ref() != Some(&self.set) {
            self.filter = match self.loading.replace(self.set.clone()) {
                Some(previous) if self.unread.is_empty() => HashFilter::MovedSince(previous),
                _ => HashFilter::All,
            };
            self.unread = writer.manifest.intact_chunk_batches().into();
        }
        Ok(())
    }

    /// Checks all shares, and returns the nodes that have lost theirs.
    pub(super) async fn remove_lost_shares(&mut self, delegates: &Delegates) -> Vec<(NodeId, BackupError)> {
        let mut checks = Vec::new();
        for (node, id) in self.set.shares.clone() {
            checks.push(async move { (node, delegates.resume(node, SessionRequest::KeepOnly(id)).await) });
        }
        let mut lost = Vec::new();
        for (node, result) in join_all(checks).await {
            if let Err(error) = result {
                self.set.shares.remove(&node);
                lost.push((node, error));
            }
        }
        lost
    }

    /// Returns whether each chunk is known to be stored.
    pub(super) async fn contains(
        &mut self,
        delegates: &Delegates,
        hashes: &[ChunkHash],
    ) -> Result<Vec<bool>, BackupError> {
        while !self.set.shares.is_empty() {
            match self.set.contains(&delegates.backups, hashes).await {
                Ok(found) => return Ok(found),
                Err(error) => self.remove_failed_share(delegates, error)?,
            }
        }
        Ok(vec![false; hashes.len()])
    }

    /// Adds the chunks of committed batches.
    pub(super) async fn insert(
        &mut self,
        delegates: &Delegates,
        hashes: &[ChunkHash],
    ) -> Result<(), BackupError> {
        while !self.set.shares.is_empty() {
            match self.set.insert(&delegates.backups, hashes).await {
                Ok(()) => break,
                Err(error) => self.remove_failed_share(delegates, error)?,
            }
        }
        Ok(())
    }

    fn remove_failed_share(&mut self, delegates: &Delegates, error: BackupError) -> Result<(), BackupError> {
        let BackupError::ShareLost { node, .. } = error else {
            return Err(error);
        };
        delegates.exclude(node, &error);
        self.set.shares.remove(&node);
        Ok(())
    }
}
