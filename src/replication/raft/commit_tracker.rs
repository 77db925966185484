//! Tracks which members of a Raft group have acknowledged the latest commit index.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use atoll_core::model::consensus::{MemberId, RaftIndex};

/// The highest commit index sent to one member, and the highest that the member has acknowledged.
/// Both are stored as counts of committed entries (the index plus one).
#[derive(Debug, Default)]
struct CommitProgress {
    sent: u64,
    acknowledged: u64,
    /// Whether the last commit index notification to the member failed or was rejected. If so,
    /// openraft must send a regular append request to discover the cause.
    has_rejected: bool,
}

/// Tracks the commit indexes sent to other members and their acknowledgments.
#[derive(Debug, Default)]
pub(super) struct CommitTracker {
    last: AtomicU64,
    members: Mutex<BTreeMap<MemberId, CommitProgress>>,
}

/// Converts a commit index into a count of committed entries.
fn committed_count(committed: Option<u64>) -> u64 {
    committed.map_or(0, |index| index.saturating_add(1))
}

impl CommitTracker {
    /// Updates the highest commit index announced to any member. Call this before sending the
    /// index.
    pub(super) fn advance(&self, last: Option<u64>) {
        self.last.fetch_max(last.unwrap_or_default(), Ordering::AcqRel);
    }

    pub(super) fn last(&self) -> RaftIndex {
        RaftIndex(self.last.load(Ordering::Acquire))
    }

    fn update<T>(&self, member: MemberId, change: impl FnOnce(&mut CommitProgress) -> T) -> T {
        let mut members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        change(members.entry(member).or_default())
    }

    /// Records a commit index about to be sent to `member` and returns whether it advanced. Tracked
    /// here because openraft does not retry appends without entries.
    pub(super) fn record_sent(&self, member: MemberId, committed: Option<u64>) -> bool {
        self.update(member, |progress| {
            let before = progress.sent;
            progress.sent = before.max(committed_count(committed));
            progress.sent > before
        })
    }

    /// Records that `member` accepted a commit index. A delayed response only acknowledges the
    /// index in its own request.
    pub(super) fn record_accepted(&self, member: MemberId, committed: Option<u64>) {
        self.update(member, |progress| {
            progress.has_rejected = false;
            progress.acknowledged = progress.acknowledged.max(committed_count(committed));
        });
    }

    pub(super) fn record_rejected(&self, member: MemberId) {
        self.update(member, |progress| progress.has_rejected = true);
    }

    pub(super) fn has_rejected(&self, member: MemberId) -> bool {
        self.update(member, |progress| progress.has_rejected)
    }

    /// Returns the members that have not acknowledged the last commit index sent to them.
    pub(super) fn unacknowledged(&self) -> BTreeSet<MemberId> {
        let members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        let pending = members
            .iter()
            .filter(|(_, progress)| progress.acknowledged < progress.sent || progress.has_rejected);
        pending.map(|(member, _)| *member).collect()
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::model::samples::member;

    use super::*;

    #[test]
    fn member_is_unacknowledged_until_it_confirms_latest_index() {
        let tracker = CommitTracker::default();
        let a = member("a");
        let b = member("b");
        tracker.record_sent(a, Some(0));
        tracker.record_sent(b, Some(0));
        assert_eq!(tracker.unacknowledged(), [a, b].into());
        tracker.record_accepted(a, Some(0));
        assert_eq!(tracker.unacknowledged(), [b].into());
        tracker.record_sent(a, Some(4));
        // A delayed acknowledgment of an older index.
        tracker.record_accepted(a, Some(2));
        assert_eq!(tracker.unacknowledged(), [a, b].into());
        tracker.record_accepted(a, Some(4));
        tracker.record_accepted(b, Some(4));
        assert!(tracker.unacknowledged().is_empty());
        // An absent commit index needs no acknowledgment.
        tracker.record_sent(a, None);
        assert!(tracker.unacknowledged().is_empty());
    }

    #[test]
    fn rejection_is_cleared_by_next_acknowledgment() {
        let tracker = CommitTracker::default();
        let a = member("a");
        tracker.record_sent(a, Some(4));
        tracker.record_accepted(a, Some(4));
        assert!(!tracker.has_rejected(a));
        tracker.record_sent(a, Some(5));
        tracker.record_rejected(a);
        assert!(tracker.has_rejected(a));
        assert_eq!(tracker.unacknowledged(), [a].into());
        tracker.record_accepted(a, Some(5));
        assert!(!tracker.has_rejected(a) && tracker.unacknowledged().is_empty());
    }
}
