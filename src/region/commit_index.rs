//! Telling other nodes what was agreed on in the groups that this one leads, and holding back entries that are agreed on without them.
//!
//! One message to each node is under way at a time, and there is a pause after it. What is agreed on meanwhile waits for the next one, of each
//! group only the last: a node that is idle hears at once, and a busy one of many groups with one message. Entries that somebody waits for on
//! that node go at once.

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

/// How long a node may take with one message. Then openraft asks it, group by group.
const TIMEOUT: Duration = Duration::from_millis(600);

/// The pause after a message: other nodes apply entries so much later where nobody asks them, and up to twice as much those that were held
/// back. Reads at `eventual` show that, and whoever waits on such a node for a change of another region.
/// Each message costs as much as one with an entry: of three nodes there are six pairs, and with 20 ms one client alone caused nearly
/// one such message for each of its writes.
const PAUSE: Duration = Duration::from_millis(50);

/// What waits for one member.
#[derive(Debug, Default)]
struct Due {
    told: BTreeMap<PartitionId, CommittedUpto>,
    /// Somebody waits for some of it there.
    is_awaited: bool,
}

#[derive(Debug, Default)]
struct Waiting {
    /// There is an entry for a member while somebody tells it.
    due: BTreeMap<MemberId, Due>,
    /// Entries that a node waits for, of which it was not told since.
    awaited: BTreeMap<(NodeId, PartitionId), RaftIndex>,
    /// Entries that are held back: they go when this is dropped.
    held: BTreeMap<(NodeId, PartitionId), oneshot::Sender<()>>,
    /// When those go that nobody waits for.
    held_until: Option<Instant>,
}

/// What other nodes are still to be told.
#[derive(Debug, Default)]
pub(super) struct CommitIndexQueue {
    waiting: Mutex<Waiting>,
    /// Something is awaited that can be told.
    changed: Notify,
}

impl CommitIndexQueue {
    /// Adds something to be told; whether somebody must begin to tell.
    fn add(&self, member: MemberId, committed: CommittedUpto) -> bool {
        let mut waiting = self.waiting.lock();
        let place = (member.node, committed.partition);
        // `<=`: the entry itself was agreed on.
        let awaited = waiting.awaited.get(&place);
        let is_awaited = awaited.is_some_and(|index| *index <= committed.upto.index);
        if is_awaited {
            waiting.awaited.remove(&place);
        }
        let begins = !waiting.due.contains_key(&member);
        let due = waiting.due.entry(member).or_default();
        due.is_awaited |= is_awaited;
        // What comes later replaces what was to be told before: there is one leader of a group on this node, which tells in order.
        due.told.insert(committed.partition, committed);
        drop(waiting);
        if is_awaited {
            self.changed.notify_waiters();
        }
        begins
    }

    /// A node waits for an entry. Where it has heard of that, it hears at once of the next one: who reads a partition there will read it
    /// again.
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

    /// Holds entries back for a [`PAUSE`] at most, unless the node waits for one. Those of all groups go at the same moment, so that they
    /// share a message and an fsync. What a group appends meanwhile becomes one request, the next.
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
        // Either it is over, or somebody waits.
        let _ = timeout_at(until, released).await;
    }

    /// Waits until a member waits for something that it can be told.
    async fn awaited(&self, member: MemberId) {
        loop {
            let mut changed = pin!(self.changed.notified());
            // Before the look: a change after it is not missed.
            changed.as_mut().enable();
            let is_awaited = |waiting: &Waiting| waiting.due.get(&member).is_some_and(|due| due.is_awaited);
            if is_awaited(&self.waiting.lock()) {
                return;
            }
            changed.await;
        }
    }

    /// What is to be told next; with nothing left the one who tells has done.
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
    /// A node is about to wait for an entry of a group that this one leads.
    pub fn hurry(&self, node: NodeId, partition: PartitionId, index: RaftIndex) {
        self.commit_indexes.hurry(node, partition, index);
    }

    /// A node has this one make a write, and will wait for it.
    pub(super) fn will_wait(&self, node: NodeId, partition: PartitionId) {
        let applied = self.context.partitions.read(partition, |view| view.raft_applied);
        let next = RaftIndex(applied.0 + 1);
        self.commit_indexes.hurry(node, partition, next);
    }

    /// See [`GroupNetwork::tell`](crate::raft::GroupNetwork::tell).
    pub(super) fn tell_committed(&self, member: MemberId, committed: CommittedUpto) {
        if !self.commit_indexes.add(member, committed) {
            return;
        }
        // None means that the node stops: it tells nobody anything any more.
        if let Some(raft) = self.shared() {
            tokio::spawn(tell(raft, member));
        }
    }

    /// Another node tells what was agreed on in groups that it leads.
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
        // What other groups are about to say goes with it.
        tokio::task::yield_now().await;
        let Some(told) = raft.commit_indexes.take(member) else {
            return;
        };
        let upto: Vec<_> = told
            .iter()
            .map(|committed| (committed.partition, committed.upto.index))
            .collect();
        let request = GroupRequest::Committed(told);
        // Of no group: none stands for all.
        let answer = raft.ask(member, PartitionId(0), request, TIMEOUT).await;
        let refused = match answer {
            Ok(GroupAnswer::NotTaken(refused)) => Some(refused),
            // It is told again, by openraft, when it can be reached.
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
        // Either it is over, or somebody waits.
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
