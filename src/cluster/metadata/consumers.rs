//! This node's view of the durable log consumers, which are the equivalent of PostgreSQL's
//! replication slots (decision 0073).

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::consumer::{ConsumerId, ConsumerRecord, FeedUser};
use atoll_core::format::keys::log::LogKey;
use atoll_core::format::values::{decode_commit, is_redacted_commit};
use atoll_core::inject_bug;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::{LogIndex, Namespace, PartitionId, Tenant};
use atoll_core::model::partitions::{DigestSum, SYSTEM_PARTITION};
use atoll_core::model::time::{Hlc, WallTime};
use atoll_runtime::env::store::{Family, Store};
use atoll_storage::partition::{LogTail, NextEntry, ReadError, scan};
use parking_lot::Mutex;

use crate::metadata::archive_horizon::ArchiveHorizon;
use crate::state::{PartitionTable, PartitionView};
use crate::tables::iam::{ARCHIVE_REQUEST, CONSUMERS, FEED_LEASE, FEED_USERS, UNSEALED_DEADLINE};

/// Maximum time for which a stalled backup keeps unreferenced chunks on disk.
const HOLD_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// Allows for a scan that dates a release with the time at which the scan started.
const HORIZON_MARGIN: Duration = Duration::from_secs(1);

/// The progress of a consumer in the partitions on this node.
#[derive(Debug, Clone)]
pub struct ConsumerStatus {
    pub id: ConsumerId,
    pub updated_at: WallTime,
    /// Estimated size of the log entries that are retained for the consumer.
    pub retained_bytes: u64,
    /// Whether changes that the consumer has not read are no longer in the log.
    pub is_invalidated: bool,
}

/// The latest redacted changes of one namespace in one log.
#[derive(Default)]
struct Redacted {
    last_index: LogIndex,
    through: VersionVector,
}

/// Reads and caches the consumer records. Methods that return a `Result` block on disk I/O.
pub struct ConsumerCatalog {
    store: Arc<dyn Store>,
    partitions: Arc<PartitionTable>,
    /// The consumers, and the digest of the system partition at which they were read.
    cache: Mutex<(DigestSum, Arc<[ConsumerRecord]>)>,
    /// The result of the last [`Self::refresh_statuses`].
    statuses: Mutex<Vec<ConsumerStatus>>,
    /// Derived from the logs, and updated when a status is computed.
    redacted: Mutex<BTreeMap<PartitionId, BTreeMap<Namespace, Redacted>>>,
    horizon: Mutex<ArchiveHorizon>,
}

fn backups(consumers: &[ConsumerRecord]) -> impl Iterator<Item = &ConsumerRecord> {
    consumers
        .iter()
        .filter(|consumer| matches!(consumer.id, ConsumerId::Backup(_)))
}

impl ConsumerCatalog {
    /// Extends the grace period of garbage to cover the log entries that backups have not archived.
    pub fn extend_for_backups(&self, grace: Duration, now: WallTime) -> Duration {
        let age_ms = self
            .oldest_backup_round()
            .map_or(0, |round| now.millis_since(round));
        grace.max(Duration::from_millis(age_ms).min(HOLD_MAX))
    }

    /// Returns the time of the last stored round of the backup that is furthest behind.
    pub fn oldest_backup_round(&self) -> Option<WallTime> {
        let consumers = self.all().unwrap_or_default();
        backups(&consumers).map(|backup| backup.updated_at).min()
    }

    /// Returns the value of [`ARCHIVE_REQUEST`].
    pub fn archive_request(&self) -> Result<Option<WallTime>, ReadError> {
        ARCHIVE_REQUEST.get(self.store.as_ref(), &())
    }

    /// Returns the time for which the chunks that this node's partitions have released may still be
    /// needed by a backup. An idle backup does not update its cursor, but needs no chunks either.
    ///
    /// Each call samples the progress of the backups, so frequent calls shorten the delay.
    pub fn backup_delay(&self, now: WallTime) -> Duration {
        if !self.has_unarchived_data().unwrap_or(true) {
            *self.horizon.lock() = ArchiveHorizon::at(now);
            return Duration::ZERO;
        }
        inject_bug!(
            TrustBackupRoundTime,
            return self.extend_for_backups(Duration::ZERO, now)
        );
        let horizon = self.advance_horizon(now).unwrap_or_default();
        let delay = Duration::from_millis(now.millis_since(horizon)) + HORIZON_MARGIN;
        self.extend_for_backups(delay.min(HOLD_MAX), now)
    }

    fn advance_horizon(&self, now: WallTime) -> Result<WallTime, ReadError> {
        let consumers = self.all()?;
        // Concurrent calls must not apply their samples out of order.
        let mut horizon = self.horizon.lock();
        let mut applied = Vec::new();
        let mut archived = Vec::new();
        for (index, partition) in self.partitions.ids().enumerate() {
            let view = self.partitions.view(partition);
            let mut common = VersionVector::clone(&view.vector);
            applied.push(common.clone());
            for backup in backups(&consumers) {
                let position = backup.cursor.position.get(index).cloned().unwrap_or_default();
                common.intersect(&view.lineage.expand(&position));
            }
            archived.push(common);
        }
        Ok(horizon.advance(now, applied, &archived))
    }

    fn has_unarchived_data(&self) -> Result<bool, ReadError> {
        let consumers = self.all()?;
        for backup in backups(&consumers) {
            for partition in self.partitions.ids() {
                let view = self.partitions.view(partition);
                let first = match self.next_entry(backup, partition, &view)? {
                    NextEntry::End => continue,
                    NextEntry::Gap => return Ok(true),
                    NextEntry::At(first) => first,
                };
                let range = LogKey::range(partition, first, view.applied_index.next());
                let mut has_data = false;
                scan(self.store.as_ref(), Family::Log, &range, |_, commit| {
                    has_data = decode_commit(commit)?
                        .changes
                        .iter()
                        .any(|change| !change.record.namespace.is_system());
                    Ok(if has_data {
                        ControlFlow::Break(())
                    } else {
                        ControlFlow::Continue(())
                    })
                })?;
                if has_data {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    pub fn new(store: Arc<dyn Store>, partitions: Arc<PartitionTable>) -> Self {
        Self {
            store,
            partitions,
            cache: Mutex::default(),
            statuses: Mutex::default(),
            redacted: Mutex::default(),
            horizon: Mutex::default(),
        }
    }

    /// Returns all consumers, sorted by ID.
    pub fn all(&self) -> Result<Arc<[ConsumerRecord]>, ReadError> {
        let digest = self.partitions.read(SYSTEM_PARTITION, |view| view.digest_root);
        let (cached_at, mut consumers) = self.cache.lock().clone();
        if cached_at != digest {
            consumers = CONSUMERS.all(self.store.as_ref())?.into();
            *self.cache.lock() = (digest, Arc::clone(&consumers));
        }
        Ok(consumers)
    }

    pub fn get(&self, id: &ConsumerId) -> Result<Option<ConsumerRecord>, ReadError> {
        let found = CONSUMERS.get(self.store.as_ref(), id)?;
        Ok(found.filter(|found| found.cursor.position.len() == self.partitions.ids().count()))
    }

    /// Returns the time until which change feeds count as being in use.
    pub fn feed_lease(&self) -> Result<WallTime, ReadError> {
        Ok(FEED_LEASE.get(self.store.as_ref(), &())?.unwrap_or_default())
    }

    /// Returns the time until which unsealed cursors are accepted, if it has been recorded.
    pub fn unsealed_deadline(&self) -> Result<Option<WallTime>, ReadError> {
        UNSEALED_DEADLINE.get(self.store.as_ref(), &())
    }

    /// Returns whether a generation of a tenant has ever opened a feed.
    pub fn uses_feeds(&self, tenant: Tenant, generation: Hlc) -> Result<bool, ReadError> {
        let user = FeedUser { tenant, generation };
        Ok(FEED_USERS.get(self.store.as_ref(), &user)?.is_some())
    }

    pub fn feed_users(&self) -> Result<Vec<FeedUser>, ReadError> {
        FEED_USERS.all(self.store.as_ref())
    }

    /// Returns whether a consumer needs a redacted change. A sink stores a gap notice instead.
    fn needs_redacted(
        &self,
        consumer: &ConsumerRecord,
        partition: PartitionId,
        view: &PartitionView,
    ) -> Result<bool, ReadError> {
        let followed = match &consumer.id {
            ConsumerId::Feed(namespace, _) => Some(namespace.with_generation(consumer.cursor.generation)),
            ConsumerId::Backup(_) => None,
            ConsumerId::Sink(..) => return Ok(false),
        };
        let mut partitions = self.redacted.lock();
        let namespaces = partitions.entry(partition).or_default();
        self.find_redacted(partition, namespaces)?;
        namespaces.retain(|_, redacted| redacted.last_index >= view.first_index);
        let position = view
            .lineage
            .expand(&consumer.cursor.position[usize::from(partition.0)]);
        let is_unread = |redacted: &Redacted| !position.covers_all(&redacted.through);
        Ok(match followed {
            Some(namespace) => namespaces.get(&namespace).is_some_and(is_unread),
            None => namespaces.values().any(is_unread),
        })
    }

    /// Adds the changes that were redacted in a log since the previous call.
    fn find_redacted(
        &self,
        partition: PartitionId,
        namespaces: &mut BTreeMap<Namespace, Redacted>,
    ) -> Result<(), ReadError> {
        let Some(entries) = self.partitions.take_rewritten(partition) else {
            return Ok(());
        };
        let range = LogKey::range(partition, entries.start, entries.end);
        let scanned = scan(self.store.as_ref(), Family::Log, &range, |key, bytes| {
            if !is_redacted_commit(bytes) {
                return Ok(ControlFlow::Continue(()));
            }
            let index = LogKey::decode(key)?.index;
            let commit = decode_commit(bytes)?;
            for (change, seq) in commit.changes.iter().zip(commit.first_seq..) {
                if change.is_redacted() {
                    let redacted = namespaces.entry(change.record.namespace.clone()).or_default();
                    redacted.last_index = redacted.last_index.max(index);
                    let last = seq.max(redacted.through.get(&commit.origin));
                    redacted.through.advance(commit.origin, last);
                }
            }
            Ok(ControlFlow::Continue(()))
        });
        scanned.inspect_err(|_| self.partitions.mark_rewritten(partition, entries))
    }

    /// Returns the first entry of a partition's log that a consumer has not read.
    pub fn next_entry(
        &self,
        consumer: &ConsumerRecord,
        partition: PartitionId,
        view: &PartitionView,
    ) -> Result<NextEntry, ReadError> {
        let Some(position) = consumer.cursor.position.get(usize::from(partition.0)) else {
            return Ok(NextEntry::Gap);
        };
        let store = self.store.as_ref();
        let applied = &view.vector;
        LogTail {
            store,
            partition,
            applied,
        }
        .next_entry(&view.lineage.expand(position))
    }

    pub fn status(&self, consumer: &ConsumerRecord) -> Result<ConsumerStatus, ReadError> {
        let mut retained_bytes = 0;
        let mut is_invalidated = false;
        for partition in self.partitions.ids() {
            let view = self.partitions.view(partition);
            let end = view.applied_index.next().0;
            let entry_bytes = view.log_bytes / end.saturating_sub(view.first_index.0).max(1);
            match self.next_entry(consumer, partition, &view)? {
                NextEntry::At(index) => {
                    retained_bytes += end.saturating_sub(index.0) * entry_bytes;
                    is_invalidated |= self.needs_redacted(consumer, partition, &view)?;
                }
                NextEntry::Gap => is_invalidated = true,
                NextEntry::End => {}
            }
        }
        Ok(ConsumerStatus {
            id: consumer.id.clone(),
            updated_at: consumer.updated_at,
            retained_bytes,
            is_invalidated,
        })
    }

    /// Recomputes the result of [`Self::statuses`], and samples the progress of the backups.
    pub fn refresh_statuses(&self, now: WallTime) -> Result<(), ReadError> {
        self.backup_delay(now);
        let statuses = self
            .all()?
            .iter()
            .map(|consumer| self.status(consumer))
            .collect::<Result<_, _>>()?;
        *self.statuses.lock() = statuses;
        Ok(())
    }

    /// Returns the statuses of all consumers as of a few seconds ago.
    pub fn statuses(&self) -> Vec<ConsumerStatus> {
        self.statuses.lock().clone()
    }
}
