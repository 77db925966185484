//! Trims the conflict log. Entries are deleted at the end of their retention period. A namespace or
//! tenant with a byte quota keeps only its newest entries, up to a size limit derived from that
//! quota.
//!
//! When the whole log has too many entries, the oldest entries of the tenants or namespaces with
//! the highest counts are evicted. One tenant therefore cannot push out the entries of another
//! (decision 0049).

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::state::PartitionTable;
use atoll_core::format::keys::ConflictLogKey;
use atoll_core::format::namespace::namespace_of;
use atoll_core::format::values::decode_conflict_log_entry;
use atoll_core::model::ids::{Namespace, PartitionId, RegionId};
use atoll_core::model::limits;
use atoll_core::model::namespaces::usage::allowance;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::{Durability, Family, Store, StoreError, WriteSet};
use atoll_runtime::supervision::{Failure, Throttle};
use atoll_storage::Database;
use tokio::time::Instant;

use crate::maintenance::error::ScanError;

/// Minimum pause between conflict log scans when no quotas are configured. In that case only the
/// number of entries is limited.
const PAUSE_WITHOUT_QUOTAS: Duration = Duration::from_secs(30);
/// Limits conflict log scans to a fifth of one core. The maximum applies after a stalled scan.
const THROTTLE: Throttle = Throttle::new(4).at_most(Duration::from_secs(60));
/// Minimum interval between two warnings about evicted entries.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of conflict log entries deleted in one write. Keeps the write small enough to be
/// accepted on a full disk.
const DELETIONS_PER_WRITE: usize = 256;
/// Maximum number of expired entries deleted in one pass. The next pass continues with the rest.
const EXPIRATIONS_PER_PASS_MAX: usize = 16 * DELETIONS_PER_WRITE;

/// Decides when the conflict log is scanned, and deletes the entries that are over a limit.
#[derive(Clone)]
pub struct ConflictLogTrimmer {
    region: RegionId,
    database: Database,
    partitions: Arc<PartitionTable>,
    namespaces: Arc<NamespaceCatalog>,
    retention: Duration,
    /// Number of entries ever written, as of the last successful trim.
    written: Option<u64>,
    /// Whether the last trim failed.
    pub(super) has_failed: bool,
    next_scan: Instant,
    next_warning: Instant,
}

impl ConflictLogTrimmer {
    pub fn new(
        region: RegionId,
        database: Database,
        partitions: Arc<PartitionTable>,
        namespaces: Arc<NamespaceCatalog>,
        retention: Duration,
    ) -> Self {
        Self {
            region,
            database,
            partitions,
            namespaces,
            retention,
            written: None,
            has_failed: false,
            next_scan: Instant::now(),
            next_warning: Instant::now(),
        }
    }

    /// Trims the conflict log if it has new entries and enough time has passed since the last scan.
    pub(super) async fn trim_if_due(&mut self) -> Result<(), Failure> {
        let partitions = &self.partitions;
        let started = Instant::now();
        let counts = partitions
            .ids()
            .map(|id| partitions.read(id, |view| view.losing_versions_written));
        let written = Some(counts.sum());
        if self.written == written || started < self.next_scan {
            return Ok(());
        }
        let trimmed = self.trim().await;
        self.has_failed = trimmed.is_err();
        let mut pause = THROTTLE.delay(started);
        if self.namespaces.quotas().is_empty() {
            pause = pause.max(PAUSE_WITHOUT_QUOTAS);
        }
        self.next_scan = Instant::now() + pause;
        let evicted = trimmed.map_err(|error| error.into_failure("trim the conflict log"))?;
        self.written = written;
        if evicted > 0 && started >= self.next_warning {
            self.next_warning = started + WARNING_INTERVAL;
            tracing::warn!(region = %self.region, evicted, "evicted the oldest conflict log entries of namespaces that are over their limit");
        }
        Ok(())
    }

    /// Deletes the conflict log entries that exceed a count or size limit, and returns how many
    /// were deleted.
    async fn trim(&self) -> Result<usize, ScanError> {
        let namespaces = Arc::clone(&self.namespaces);
        let planning = self.database.run(move |store| {
            let quota_of = |holder: &Namespace| namespaces.read(holder, |config| config.quota.bytes);
            plan(store, limits::CONFLICT_LOG_ENTRIES_MAX, quota_of)
        });
        let evicted = planning.await??;
        self.delete(&evicted).await?;
        Ok(evicted.len())
    }

    /// Deletes the oldest entries if their retention period has ended.
    pub(super) async fn expire(&self, now: WallTime) -> Result<(), Failure> {
        let retention = u64::try_from(self.retention.as_micros()).unwrap_or(u64::MAX);
        let cutoff = WallTime::from_micros(now.as_micros().saturating_sub(retention));
        let deleted = match self.database.run(move |store| older_than(store, cutoff)).await? {
            Ok(expired) => self.delete(&expired).await,
            Err(error) => Err(error),
        };
        deleted.map_err(|error| ScanError::from(error).into_failure("delete expired conflict log entries"))
    }

    async fn delete(&self, keys: &[Vec<u8>]) -> Result<(), StoreError> {
        for keys in keys.chunks(DELETIONS_PER_WRITE) {
            let mut set = WriteSet::new();
            for key in keys {
                set.delete(Family::ConflictLog, key);
            }
            let written = self.database.submit(set, Durability::Deferred);
            written.await.unwrap_or(Err(StoreError::Closed))?;
        }
        Ok(())
    }
}

/// Returns the keys of the oldest entries that were written before `cutoff`.
fn older_than(store: &dyn Store, cutoff: WallTime) -> Result<Vec<Vec<u8>>, StoreError> {
    let end = ConflictLogKey {
        lost_at: cutoff,
        partition: PartitionId(0),
        number: 0,
    };
    let mut keys = Vec::new();
    store.scan(Family::ConflictLog, &[], &end.encode(), &mut |key, _| {
        keys.push(key.to_vec());
        if keys.len() < EXPIRATIONS_PER_PASS_MAX {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    Ok(keys)
}

/// The conflict log usage and limits of one namespace or tenant.
#[derive(Debug, Default)]
struct Share {
    entries: u64,
    bytes: u64,
    entries_max: u64,
    bytes_max: u64,
}

impl Share {
    /// Returns whether usage exceeds the count or size limit. The size limit does not apply if only
    /// one entry remains.
    fn is_over(&self) -> bool {
        self.entries > self.entries_max || (self.bytes > self.bytes_max && self.entries > 1)
    }
}

/// Returns the keys of the entries to evict.
fn plan(
    store: &dyn Store,
    entries_max: u64,
    quota_of: impl Fn(&Namespace) -> Option<u64>,
) -> Result<Vec<Vec<u8>>, StoreError> {
    let mut shares: BTreeMap<Namespace, Share> = BTreeMap::new();
    scan(store, |_, holders, bytes| {
        for holder in holders {
            let share = shares.entry(holder.clone()).or_default();
            share.entries += 1;
            share.bytes += bytes;
        }
        ControlFlow::Continue(())
    })?;
    let top_level = shares
        .iter()
        .filter(|(holder, _)| holder.is_whole_tenant() || holder.whole_tenant().is_none());
    let fair_share = fair_share(top_level.map(|(_, share)| share.entries).collect(), entries_max);
    for (holder, share) in &mut shares {
        share.entries_max = fair_share;
        share.bytes_max = quota_of(holder).map_or(u64::MAX, allowance);
    }
    shares.retain(|_, share| share.is_over());
    let mut evicted = Vec::new();
    scan(store, |key, holders, bytes| {
        if shares.is_empty() {
            return ControlFlow::Break(());
        }
        if holders.iter().any(|holder| shares.contains_key(holder)) {
            evicted.push(key.to_vec());
            for holder in holders {
                let Some(share) = shares.get_mut(holder) else {
                    continue;
                };
                share.entries -= 1;
                share.bytes = share.bytes.saturating_sub(bytes);
                if !share.is_over() {
                    shares.remove(holder);
                }
            }
        }
        ControlFlow::Continue(())
    })?;
    Ok(evicted)
}

/// Scans the conflict log from oldest to newest. Calls `visit` with each entry's key, the tenant
/// and namespace that the entry counts against, and its size in bytes.
fn scan(
    store: &dyn Store,
    mut visit: impl FnMut(&[u8], &[Namespace], u64) -> ControlFlow<()>,
) -> Result<(), StoreError> {
    let all = ConflictLogKey::full_range();
    store.scan(Family::ConflictLog, &all.from, &all.to, &mut |key, value| {
        // A losing version of a namespace's configuration counts against that namespace.
        let namespace = decode_conflict_log_entry(value).map_or_else(
            |_| Namespace::system(),
            |entry| namespace_of(&entry.record).unwrap_or(entry.record.namespace),
        );
        let tenant = namespace.whole_tenant().filter(|tenant| *tenant != namespace);
        let holders: Vec<Namespace> = tenant.into_iter().chain([namespace]).collect();
        visit(key, &holders, (key.len() + value.len()) as u64)
    })
}

/// Returns the largest limit such that `counts`, each capped at that limit, add up to at most
/// `total` (max-min fairness).
fn fair_share(mut counts: Vec<u64>, mut total: u64) -> u64 {
    counts.sort_unstable();
    for (position, count) in counts.iter().enumerate() {
        let even = total / (counts.len() - position) as u64;
        if *count > even {
            return even;
        }
        total -= count;
    }
    u64::MAX
}

#[cfg(test)]
mod tests {
    use atoll_core::format::values::{ConflictLogEntry, encode_conflict_log_entry};
    use atoll_core::model::ids::Key;
    use atoll_core::model::records::rows::LossReason;
    use atoll_core::model::records::{RecordId, RecordType, Version};
    use atoll_core::model::time::Hlc;
    use atoll_storage::MemoryStore;

    use super::*;

    #[test]
    fn a_full_log_evicts_the_oldest_entries_of_the_largest_tenant() {
        let store = MemoryStore::new();
        let mut set = WriteSet::new();
        let names = [
            "quiet/aa", "shop", "noisy/aa", "noisy/bb", "noisy/cc", "noisy/dd", "quiet/aa",
        ];
        let key = |number| {
            ConflictLogKey {
                lost_at: WallTime::from_micros(number),
                partition: PartitionId(0),
                number,
            }
            .encode()
        };
        for (number, name) in (0..).zip(names) {
            let version = Version {
                hlc: Hlc(1),
                region: "us".parse().unwrap(),
            };
            let entry = ConflictLogEntry {
                content_type: None,
                record: RecordId::new(
                    name.parse().unwrap(),
                    RecordType::Register,
                    Key::new("k").unwrap(),
                ),
                field: None,
                winner: version,
                losing_version: version,
                value: None,
                reason: LossReason::Overruled,
            };
            set.put(
                Family::ConflictLog,
                &key(number),
                &encode_conflict_log_entry(&entry),
            );
        }
        store.write(&[set], Durability::Synced).unwrap();
        assert!(plan(&store, 7, |_| None).unwrap().is_empty());
        assert_eq!(plan(&store, 5, |_| None).unwrap(), [key(2), key(3)]);
    }
}
