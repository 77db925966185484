//! Preserves release consistency when a proxy switches to another member region (decision 0102).
//!
//! A client that holds a lock does not notice the switch. For buckets that use conditional writes,
//! the new member must therefore have the writes that the previous member acknowledged.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::api::ApiService;
use crate::api::placements::switching::catch_up;
use crate::model::ids::{Namespace, RegionId};
use crate::model::partition_set::PartitionScope;
use crate::ports::clock::Clock as _;

/// Internal header with the previous member, and the milliseconds since the last write through it.
pub(super) const PREVIOUS_MEMBER_HEADER: &str = "atoll-previous-member";

/// Time after a conditional write during which its client may still hold a lock.
const LOCK_DURATION_MAX: Duration = Duration::from_secs(24 * 3600);
/// Time after which a bucket fails over even though its last writes are missing.
const FAILOVER_DELAY: Duration = Duration::from_secs(600);
/// Maximum wait for the changes that the previous member received from third regions.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The kind of a proxied S3 request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
    ConditionalWrite,
}

struct Holder {
    member: RegionId,
    locked_at: Instant,
    written_at: Instant,
}

/// The member that serves each bucket for which this node has proxied a conditional write.
#[derive(Default)]
pub(super) struct LockHolders(Mutex<BTreeMap<Namespace, Holder>>);

impl LockHolders {
    /// Records that `member` has executed a request.
    pub(super) fn record(&self, bucket: &Namespace, member: RegionId, access: Access) {
        let now = Instant::now();
        let mut holders = self.0.lock();
        if access == Access::ConditionalWrite {
            let holder = Holder {
                member,
                locked_at: now,
                written_at: now,
            };
            if holders.insert(bucket.clone(), holder).is_none() {
                holders.retain(|_, holder| holder.locked_at.elapsed() < LOCK_DURATION_MAX);
            }
        } else if let Some(holder) = holders.get_mut(bucket) {
            holder.member = member;
            if access == Access::Write && holder.locked_at.elapsed() < LOCK_DURATION_MAX {
                holder.written_at = now;
            }
        }
    }

    /// Returns the [`PREVIOUS_MEMBER_HEADER`] for a request to `member`, if it needs one.
    pub(super) fn header(&self, bucket: &Namespace, member: RegionId) -> Option<String> {
        let holders = self.0.lock();
        let holder = holders.get(bucket).filter(|holder| holder.member != member)?;
        let age = holder.written_at.elapsed();
        (age < FAILOVER_DELAY).then(|| format!("{} {}", holder.member, age.as_millis()))
    }
}

fn parse(header: &[u8]) -> Option<(RegionId, u64)> {
    let (member, age_ms) = std::str::from_utf8(header).ok()?.split_once(' ')?;
    Some((member.parse().ok()?, age_ms.parse().ok()?))
}

/// Waits briefly for the writes that a [`PREVIOUS_MEMBER_HEADER`] describes, and returns whether
/// this region has them.
pub(super) async fn can_take_over(engine: &ApiService, header: &[u8]) -> bool {
    let executor = &engine.0.native.data.executor;
    let barriers = &executor.forwarder.barriers;
    let Some((previous, age_ms)) = parse(header) else {
        return false;
    };
    if !barriers.peers.list().is_voter(&previous) {
        return true;
    }
    let written_at = executor.writer.clock.tick().minus_millis(age_ms);
    let missing = Box::pin(catch_up(engine)).await;
    let catching_up = Box::pin(barriers.catch_up_with(previous, PartitionScope::All));
    if timeout(CATCH_UP_TIMEOUT, catching_up).await.is_err() {
        return false;
    }
    let table = &barriers.partitions;
    let is_current = |partition| {
        table.read(partition, |view| {
            view.coverage.as_of(previous) >= Some(written_at)
        })
    };
    !missing.contains(&previous) || table.ids().all(is_current)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_recent_writes_to_buckets_with_locks_restrict_failover() {
        let holders = LockHolders::default();
        let bucket: Namespace = "state".parse().unwrap();
        let [de, fr] = ["de", "fr"].map(|name| name.parse::<RegionId>().unwrap());
        holders.record(&bucket, de, Access::Write);
        assert_eq!(holders.header(&bucket, fr), None);
        holders.record(&bucket, de, Access::ConditionalWrite);
        tokio::time::advance(FAILOVER_DELAY).await;
        assert_eq!(holders.header(&bucket, fr), None);
        holders.record(&bucket, de, Access::Write);
        assert_eq!(holders.header(&bucket, de), None);
        let header = holders.header(&bucket, fr).unwrap();
        assert_eq!(parse(header.as_bytes()), Some((de, 0)));
    }
}
