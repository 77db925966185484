//! Batches commit index notifications to followers, and delays entries for followers that are not
//! needed for a quorum.
//!
//! At most one notification per node is in flight, followed by a pause. Updates in the meantime are
//! coalesced to the latest index per group. An idle node is therefore notified immediately, while a
//! busy node receives one message for many groups. Entries that a request on the follower is
//! waiting for are sent immediately.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use crate::model::agreement::MemberId;
use crate::model::ids::{NodeId, PartitionId};
use crate::model::raft::RaftIndex;
use crate::peers::service::AnswerError;
use crate::raft::GroupNetwork as _;
use crate::region::multi_raft::MultiRaft;
use crate::wire::group::{CommittedUpto, GroupAnswer, GroupRequest};

/// Timeout for a notification. After a timeout, openraft contacts the node separately for each
/// group.
const TIMEOUT: Duration = Duration::from_millis(600);

/// Pause between notifications to a node.
///
/// Unless a request is waiting, followers apply entries up to this much later, or twice as much for
/// delayed entries. The lag is visible to `eventual` reads and to clients waiting on a follower for
/// a change from another region.
///
/// A notification costs as much as an append, and three nodes form six directed pairs. At 20 ms, a
/// single client caused nearly one notification per write.
const PAUSE: Duration = Duration::from_millis(50);

/// Commit indexes queued for one member.
#[derive(Debug, Default)]
struct Due {
    told: BTreeMap<PartitionId, CommittedUpto>,
    /// Whether a request on the member is waiting for any of these commit indexes.
    is_awaited: bool,
}

#[derive(Debug, Default)]
struct Waiting {
    /// Contains a member exactly while its sender task is running.
    due: BTreeMap<MemberId, Due>,
    /// Indexes that a node is waiting for and has not yet been notified of.
    awaited: BTreeMap<(NodeId, PartitionId), RaftIndex>,
    /// Delayed appends. Dropping a sender releases its append.
    held: BTreeMap<(NodeId, PartitionId), oneshot::Sender<()>>,
    /// Deadline at which all remaining delayed appends are released.
    held_until: Option<Instant>,
}

/// Commit index notifications waiting to be sent.
#[derive(Debug, Default)]
pub(super) struct CommitIndexQueue {
    waiting: Mutex<Waiting>,
    /// Notified when an awaited commit index is ready to send.
    changed: Notify,
}

impl CommitIndexQueue {
    /// Queues a notification. Returns whether the caller must start a sender task for `member`.
    fn add(&self, member: MemberId, committed: CommittedUpto) -> bool {
        let mut waiting = self.waiting.lock();
        let place = (member.node, committed.partition);
        // The commit index is inclusive.
        let awaited = waiting.awaited.get(&place);
        let is_awaited = awaited.is_some_and(|index| *index <= committed.upto.index);
        if is_awaited {
            waiting.awaited.remove(&place);
        }
        let begins = !waiting.due.contains_key(&member);
        let due = waiting.due.entry(member).or_default();
        due.is_awaited |= is_awaited;
        // Overwriting is safe because the group's only local leader reports its commit indexes in
        // order.
        due.told.insert(committed.partition, committed);
        drop(waiting);
        if is_awaited {
            self.changed.notify_waiters();
        }
        begins
    }

    /// Expedites the entry that `node` is waiting for. If its notification was already sent,
    /// expedites the next one instead, since a client reading the partition on that node is likely
    /// to read it again.
    fn hurry(&self, node: NodeId, partition: PartitionId, index: RaftIndex) {
        let mut waiting = self.waiting.lock();
        waiting.held.remove(&(node, partition));
        let mut of_node = waiting.due.iter_mut().filter(|(member, _)| member.node == node);
        let has_it = |due: &Due| {
            let told = due.told.get(&partition);
            told.is_some_and(|committed| index <= committed.upto.index)
        };
        match of_node.find(|(_, due)| has_it(due)) {
            Some((_, due)) => due.is_awaited = true,
            None => {
                waiting.awaited.insert((node, partition), index);
                return;
            }
        }
        drop(waiting);
        self.changed.notify_waiters();
    }

    /// Delays an append by up to [`PAUSE`], unless the node is waiting for an entry. All groups are
    /// released together, so that they share a message and an fsync. Entries appended in the
    /// meantime are batched into the next request.
    pub(super) async fn hold(&self, node: NodeId, partition: PartitionId) {
        let (release, released) = oneshot::channel();
        let until = {
            let mut waiting = self.waiting.lock();
            if waiting.awaited.contains_key(&(node, partition)) {
                return;
            }
            waiting.held.insert((node, partition), release);
            let now = Instant::now();
            let until = waiting.held_until.filter(|until| *until > now);
            *waiting.held_until.insert(until.unwrap_or(now + PAUSE))
        };
        // Proceed at the deadline or when expedited.
        let _ = timeout_at(until, released).await;
    }

    /// Waits until a commit index that `member` is waiting for is ready to send.
    async fn awaited(&self, member: MemberId) {
        loop {
            let mut changed = pin!(self.changed.notified());
            // Register before checking, so that no change is missed.
            changed.as_mut().enable();
            let is_awaited = |waiting: &Waiting| waiting.due.get(&member).is_some_and(|due| due.is_awaited);
            if is_awaited(&self.waiting.lock()) {
                return;
            }
            changed.await;
        }
    }

    /// Takes the next batch for `member`. Returns `None` if nothing is queued, in which case the
    /// sender task must exit.
    fn take(&self, member: MemberId) -> Option<Vec<CommittedUpto>> {
        let mut waiting = self.waiting.lock();
        let due = std::mem::take(waiting.due.get_mut(&member)?);
        if due.told.is_empty() {
            waiting.due.remove(&member);
            return None;
        }
        Some(due.told.into_values().collect())
    }
}

impl MultiRaft {
    /// Expedites replication of an entry that `node` is about to wait for, in a group that this
    /// node leads.
    pub fn hurry(&self, node: NodeId, partition: PartitionId, index: RaftIndex) {
        self.commit_indexes.hurry(node, partition, index);
    }

    /// Expedites the next entry for a node that forwarded a write and will wait for it to be
    /// applied.
    pub(super) fn will_wait(&self, node: NodeId, partition: PartitionId) {
        let applied = self.context.partitions.read(partition, |view| view.raft_applied);
        let next = RaftIndex(applied.0 + 1);
        self.commit_indexes.hurry(node, partition, next);
    }

    /// Implements [`GroupNetwork::tell`](crate::raft::GroupNetwork::tell).
    pub(super) fn tell_committed(&self, member: MemberId, committed: CommittedUpto) {
        if !self.commit_indexes.add(member, committed) {
            return;
        }
        // `None` during shutdown, when no more notifications are sent.
        if let Some(raft) = self.shared() {
            tokio::spawn(tell(raft, member));
        }
    }

    /// Handles a batch of commit indexes for the groups that `from` leads.
    pub(super) async fn answer_committed(
        &self,
        from: NodeId,
        told: Vec<CommittedUpto>,
    ) -> Result<GroupAnswer, AnswerError> {
        let hearing = told.into_iter().map(|committed| async move {
            let partition = committed.partition;
            let is_from_leader = committed.vote.leader.node() == Some(from);
            let has_taken = match self.group(partition).filter(|_| is_from_leader) {
                Some(group) => group.hear(committed).await,
                None => false,
            };
            (!has_taken).then_some(partition)
        });
        let refused = join_all(hearing).await;
        Ok(GroupAnswer::NotTaken(refused.into_iter().flatten().collect()))
    }
}

async fn tell(raft: Arc<MultiRaft>, member: MemberId) {
    loop {
        // Let other groups add their notifications to the batch.
        tokio::task::yield_now().await;
        let Some(told) = raft.commit_indexes.take(member) else {
            return;
        };
        let upto: Vec<_> = told
            .iter()
            .map(|committed| (committed.partition, committed.upto.index))
            .collect();
        let request = GroupRequest::Committed(told);
        // The request spans groups, so the partition ID is a placeholder.
        let answer = raft.ask(member, PartitionId(0), request, TIMEOUT).await;
        let refused = match answer {
            Ok(GroupAnswer::NotTaken(refused)) => Some(refused),
            // Openraft resends the commit index once the member is reachable.
            Ok(_) | Err(_) => None,
        };
        for (partition, upto) in upto {
            if let Some(group) = raft.group(partition) {
                let has_taken = refused
                    .as_ref()
                    .is_some_and(|refused| !refused.contains(&partition));
                group.was_told(member, upto, has_taken);
            }
        }
        // The pause ends early if a request is waiting.
        let _ = timeout(PAUSE, raft.commit_indexes.awaited(member)).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::model::raft::{RaftNodeId, Term};
    use crate::model::samples_test::member;
    use crate::wire::raft::{StoredLogId, StoredVote};

    fn upto(partition: u16, index: u64) -> CommittedUpto {
        let leader = RaftNodeId::from(member("own"));
        CommittedUpto {
            partition: PartitionId(partition),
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
    fn what_comes_while_a_message_is_under_way_goes_with_the_next_one_and_of_each_group_only_the_last() {
        let queue = CommitIndexQueue::default();
        let (a, b) = (member("a"), member("b"));
        assert!(queue.add(a, upto(1, 7)));
        assert_eq!(queue.take(a), Some(vec![upto(1, 7)]));
        assert!(!queue.add(a, upto(1, 8)));
        assert!(!queue.add(a, upto(2, 3)));
        assert!(!queue.add(a, upto(1, 9)));
        assert!(queue.add(b, upto(1, 9)), "each member has its own sender task");
        assert_eq!(queue.take(a), Some(vec![upto(1, 9), upto(2, 3)]));
        assert_eq!(queue.take(a), None);
        assert!(queue.add(a, upto(1, 10)), "the previous sender task has exited");
    }

    #[tokio::test(start_paused = true)]
    async fn entries_that_are_held_back_go_together_or_when_somebody_waits_for_them() {
        let (queue, begun) = (CommitIndexQueue::default(), Instant::now());
        let (node, step) = (member("a").node, PAUSE / 10);
        let hold = async |from: u32, partition| {
            tokio::time::sleep(step * from).await;
            queue.hold(node, PartitionId(partition)).await;
            begun.elapsed().div_duration_f64(step).round()
        };
        let read = async {
            tokio::time::sleep(step * 5).await;
            queue.hurry(node, PartitionId(3), RaftIndex(8));
        };
        let holding =
            [(0, 1), (4, 2), (1, 3), (7, 3), (12, 1)].map(|(from, partition)| hold(from, partition));
        let (sent, ()) = tokio::join!(join_all(holding), read);
        assert_eq!(sent, [10.0, 10.0, 5.0, 7.0, 22.0]);
    }

    #[test]
    fn what_somebody_waits_for_there_ends_the_pause() {
        let queue = CommitIndexQueue::default();
        let (a, b) = (member("a"), member("b"));
        let is_awaited = |member| queue.awaited(member).now_or_never().is_some();
        queue.hurry(a.node, PartitionId(1), RaftIndex(8));
        queue.add(a, upto(1, 7));
        queue.add(b, upto(1, 8));
        assert!(!is_awaited(a) && !is_awaited(b));
        queue.add(a, upto(1, 9));
        assert!(is_awaited(a) && !is_awaited(b));
        queue.take(a);
        queue.add(a, upto(1, 10));
        queue.add(a, upto(2, 3));
        assert!(!is_awaited(a), "the awaited index was already sent");
        queue.hurry(a.node, PartitionId(2), RaftIndex(3));
        assert!(is_awaited(a));
    }
}
