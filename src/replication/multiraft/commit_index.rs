//! Batches commit index notifications to followers, and delays entries for followers that are not
//! needed for a quorum.
//!
//! Each node has at most one notification in flight, and the sender pauses after each notification.
//! Updates in the meantime are coalesced to the latest index per group. An idle node is therefore
//! notified immediately, while a busy node receives one message for many groups. If a request on a
//! follower is waiting for an entry, that entry is sent immediately.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_core::format::group::CommittedUpto;
use atoll_core::model::consensus::{GroupId, MemberId, RaftIndex};
use atoll_core::model::ids::NodeId;
use atoll_runtime::wait::ChangeNotifier;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout_at};

/// Pause between commit index notifications to a node.
///
/// Unless a request is waiting, followers apply entries up to one interval late, or two intervals
/// if the append was also delayed. This lag affects `eventual` reads, and clients that wait on a
/// follower for a change from another region.
///
/// A shorter interval is expensive: a notification costs as much as an append, and each of three
/// nodes notifies the other two. At 20 ms, a single client caused nearly one notification per
/// write.
pub(super) const BATCH_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum number of consecutive intervals by which a busy group delays a notification or an
/// append. Followers then apply several entries per partition in one write, which raised throughput
/// by about a tenth. The cost is that their `eventual` reads lag by up to 400 ms.
pub(super) const BUSY_INTERVALS_MAX: usize = 4;

/// Commit indexes queued for one member.
#[derive(Debug, Default)]
struct PendingBatch {
    commits: BTreeMap<GroupId, CommittedUpto>,
    /// Whether a request on the member is waiting for any of these commit indexes.
    is_awaited: bool,
}

#[derive(Debug, Default)]
struct QueueState {
    /// Queued notifications per member. A member has an entry from its first notification until its
    /// sender finds the batch empty.
    pending: BTreeMap<MemberId, PendingBatch>,
    /// Lowest and highest commit index that each node is waiting for, per group. An entry is
    /// removed once a notification for the highest index is queued.
    awaited: BTreeMap<(NodeId, GroupId), (RaftIndex, RaftIndex)>,
    /// One channel per delayed append request. Dropping the channel's sender lets the request
    /// proceed.
    held: BTreeMap<(NodeId, GroupId), oneshot::Sender<()>>,
    /// Deadline at which all remaining delayed appends are released.
    held_until: Option<Instant>,
}

/// Commit index notifications waiting to be sent.
#[derive(Debug, Default)]
pub(super) struct CommitIndexQueue {
    state: Mutex<QueueState>,
    /// Notified when an awaited commit index is ready to send.
    changed: ChangeNotifier,
    /// Notified when a member needs a new sender.
    added: Notify,
}

impl CommitIndexQueue {
    /// Queues a notification.
    pub(super) fn add(&self, member: MemberId, committed: CommittedUpto) {
        let mut state = self.state.lock();
        let key = (member.node, committed.group);
        // The commit index is inclusive.
        let awaited = state.awaited.get(&key);
        let is_awaited = awaited.is_some_and(|(lowest, _)| *lowest <= committed.upto.index);
        if awaited.is_some_and(|(_, highest)| *highest <= committed.upto.index) {
            state.awaited.remove(&key);
        }
        let needs_sender = !state.pending.contains_key(&member);
        let batch = state.pending.entry(member).or_default();
        batch.is_awaited |= is_awaited;
        // Overwriting is safe because the group's only local leader reports its commit indexes in
        // order.
        batch.commits.insert(committed.group, committed);
        drop(state);
        if is_awaited {
            self.changed.notify();
        }
        if needs_sender {
            self.added.notify_one();
        }
    }

    /// Returns the members that need a running sender.
    pub(super) fn members(&self) -> Vec<MemberId> {
        self.state.lock().pending.keys().copied().collect()
    }

    /// Waits until [`Self::members`] has gained a member since the last wait. Cancel safe.
    pub(super) async fn member_added(&self) {
        self.added.notified().await;
    }

    /// Skips the batching delays for the entry at `index`, which `node` is waiting for. If the
    /// entry's commit notification was already sent, the next notification skips the delay instead,
    /// since a client reading the data on that node is likely to read it again.
    pub(super) fn expedite(&self, node: NodeId, group: GroupId, index: RaftIndex) {
        let mut state = self.state.lock();
        state.held.remove(&(node, group));
        let mut batches = state.pending.iter_mut().filter(|(member, _)| member.node == node);
        let covers_index = |batch: &PendingBatch| {
            let queued = batch.commits.get(&group);
            queued.is_some_and(|committed| index <= committed.upto.index)
        };
        match batches.find(|(_, batch)| covers_index(batch)) {
            Some((_, batch)) => batch.is_awaited = true,
            None => {
                let (lowest, highest) = state.awaited.entry((node, group)).or_insert((index, index));
                *lowest = index.min(*lowest);
                *highest = index.max(*highest);
                return;
            }
        }
        drop(state);
        self.changed.notify();
    }

    /// Delays an append request to `node` by up to [`BATCH_INTERVAL`], unless the node is waiting
    /// for an entry. The delayed requests of all groups proceed at the same time, so that they
    /// share a message and an fsync. Entries appended in the meantime are batched into the next
    /// request. Returns `true` if the delay ran to its deadline.
    pub(super) async fn hold(&self, node: NodeId, group: GroupId) -> bool {
        let (release, released) = oneshot::channel();
        let until = {
            let mut state = self.state.lock();
            if state.awaited.contains_key(&(node, group)) {
                return false;
            }
            state.held.insert((node, group), release);
            let now = Instant::now();
            let until = state.held_until.filter(|until| *until > now);
            *state.held_until.insert(until.unwrap_or(now + BATCH_INTERVAL))
        };
        timeout_at(until, released).await.is_err()
    }

    /// Waits until a commit index that `member` is waiting for is ready to send.
    pub(super) async fn awaited(&self, member: MemberId) {
        let is_awaited = || {
            let state = self.state.lock();
            state.pending.get(&member).is_some_and(|batch| batch.is_awaited)
        };
        self.changed.wait_until(is_awaited).await;
    }

    /// Takes the next batch for `member`. Returns `None` if nothing is queued, in which case the
    /// sender must exit.
    pub(super) fn take(&self, member: MemberId) -> Option<Vec<CommittedUpto>> {
        let mut state = self.state.lock();
        let batch = std::mem::take(state.pending.get_mut(&member)?);
        if batch.commits.is_empty() {
            state.pending.remove(&member);
            return None;
        }
        Some(batch.commits.into_values().collect())
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::format::raft::{StoredLogId, StoredVote};
    use atoll_core::model::consensus::{RaftNodeId, Term};
    use atoll_core::model::ids::PartitionId;
    use atoll_core::model::samples::member;
    use futures_util::FutureExt as _;
    use futures_util::future::join_all;

    use super::*;

    fn id(partition: u16) -> GroupId {
        GroupId::single(PartitionId(partition))
    }

    fn upto(group: u16, index: u64) -> CommittedUpto {
        let leader = RaftNodeId::from(member("own"));
        CommittedUpto {
            group: id(group),
            vote: StoredVote {
                term: Term(2),
                leader,
                is_committed: true,
            },
            upto: StoredLogId {
                term: Term(2),
                leader,
                index: RaftIndex(index),
            },
        }
    }

    #[test]
    fn queued_notifications_coalesce_per_group() {
        let queue = CommitIndexQueue::default();
        let a = member("a");
        let b = member("b");
        let starts_sender = |member, committed| {
            queue.add(member, committed);
            queue.member_added().now_or_never().is_some()
        };
        assert!(starts_sender(a, upto(1, 7)));
        assert_eq!(queue.take(a), Some(vec![upto(1, 7)]));
        assert!(!starts_sender(a, upto(1, 8)));
        assert!(!starts_sender(a, upto(2, 3)));
        assert!(!starts_sender(a, upto(1, 9)));
        assert!(starts_sender(b, upto(1, 9)), "each member has its own sender");
        assert_eq!(queue.take(a), Some(vec![upto(1, 9), upto(2, 3)]));
        assert_eq!(queue.take(a), None);
        assert_eq!(queue.members(), [b], "a restart resumes the other sender");
        assert!(starts_sender(a, upto(1, 10)), "the previous sender has exited");
    }

    #[tokio::test(start_paused = true)]
    async fn delayed_entries_are_released_together_unless_expedited() {
        let queue = CommitIndexQueue::default();
        let started = Instant::now();
        let node = member("a").node;
        let step = BATCH_INTERVAL / 10;
        let hold = async |from: u32, group| {
            tokio::time::sleep(step * from).await;
            let has_expired = queue.hold(node, id(group)).await;
            assert_eq!(has_expired, group != 3, "only group 3 is expedited");
            started.elapsed().div_duration_f64(step).round()
        };
        let read = async {
            tokio::time::sleep(step * 5).await;
            queue.expedite(node, id(3), RaftIndex(8));
        };
        let holding = [(0, 1), (4, 2), (1, 3), (7, 3), (12, 1)].map(|(from, group)| hold(from, group));
        let (sent, ()) = tokio::join!(join_all(holding), read);
        assert_eq!(sent, [10.0, 10.0, 5.0, 7.0, 22.0]);
    }

    #[test]
    fn awaited_index_ends_pause() {
        let queue = CommitIndexQueue::default();
        let a = member("a");
        let b = member("b");
        let is_awaited = |member| queue.awaited(member).now_or_never().is_some();
        queue.expedite(a.node, id(1), RaftIndex(8));
        queue.add(a, upto(1, 7));
        queue.add(b, upto(1, 8));
        assert!(!is_awaited(a) && !is_awaited(b));
        queue.add(a, upto(1, 9));
        assert!(is_awaited(a) && !is_awaited(b));
        queue.take(a);
        queue.add(a, upto(1, 10));
        queue.add(a, upto(2, 3));
        assert!(!is_awaited(a), "the awaited index was already sent");
        queue.expedite(a.node, id(2), RaftIndex(3));
        assert!(is_awaited(a));
    }
}
