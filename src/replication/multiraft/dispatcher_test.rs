//! Tests the dispatcher with real partitions: isolation, redelivery and the checkpoint.

use std::time::Duration;

use atoll_core::format::group::{self, PartitionProposal, ProposalBatch};
use atoll_core::format::keys::raft::RaftEntryKey;
use atoll_core::format::raft::{StoredEntry, StoredLogId, StoredMembers, StoredPayload, encode_entry};
use atoll_core::model::consensus::{LeaderEpoch, LocalMembership, NodeRole, Term};
use atoll_core::model::partitions::Entry;
use atoll_core::model::samples::member;
use atoll_runtime::env::blocking::BlockingWork;
use atoll_runtime::env::store::{Committer, Completion, Update};
use atoll_storage::{FailedWrite, MemoryStore};

use super::*;
use crate::partition::{self, EngineServices, Fetcher};
use crate::test_kit::{P, Q, TestNode, commit, dot};

const GROUP: GroupId = GroupId { first: P, last: Q };

/// A committer that writes immediately, but can reject the writes of partition `Q`.
#[derive(Default)]
struct Disk {
    store: MemoryStore,
    blocks_q: Mutex<bool>,
}

impl Committer for Disk {
    fn submit(&self, set: WriteSet, durability: Durability, done: Completion) {
        let applied = raft::applied(Q);
        let is_q = set
            .iter()
            .any(|update| matches!(update, (Family::Raft, Update::Put { key, .. }) if key == &applied[..]));
        let is_blocked = is_q && *self.blocks_q.lock();
        done(if is_blocked {
            Err(StoreError::Overloaded {
                waiting_sets: 1,
                waiting_bytes: 1,
            })
        } else {
            self.store.write(&[set], durability)
        });
    }
}

/// A follower whose only group consists of the partitions `P` and `Q`.
struct Follower {
    node: TestNode,
    disk: Arc<Disk>,
    partitions: GroupPartitions,
    dispatcher: Dispatcher,
    log: Vec<CommittedEntry>,
    applied: StoredApplied,
}

/// Waits long enough for partitions to restart and to retry failed writes.
async fn settle() {
    tokio::time::sleep(Duration::from_secs(10)).await;
}

impl Follower {
    async fn start() -> Self {
        let node = TestNode::start(3, &[]).await;
        let disk = Arc::new(Disk::default());
        let database = Database {
            store: Arc::new(disk.store.clone()),
            committer: Arc::<Disk>::clone(&disk),
            blocking: BlockingWork::Inline,
        };
        let services = Arc::new(EngineServices {
            membership: Some(Arc::new(LocalMembership {
                local: member("us-1"),
                replica: node.handles.identity.incarnation,
                initial_members: [member("us-1")].into(),
            })),
            database: database.clone(),
            ..EngineServices::from(&*node.handles)
        });
        let fetcher = Arc::new(Fetcher::from(&*node.handles));
        let start = async |id| {
            partition::start(id, &services, &fetcher, &node.supervisor)
                .await
                .unwrap()
        };
        let partitions = GroupPartitions {
            handles: [start(P).await, start(Q).await].into(),
            groups: Arc::clone(&services.groups),
            table: Arc::clone(&services.partitions),
            quotas: Arc::clone(&services.catalogs.quotas),
            store: Arc::clone(&database.store),
        };
        let dispatcher = Dispatcher::new(GROUP, &partitions, database).unwrap();
        let log = Vec::new();
        let applied = StoredApplied::default();
        Self {
            node,
            disk,
            partitions,
            dispatcher,
            log,
            applied,
        }
    }

    /// Appends an entry to the log and dispatches it.
    fn append(&mut self, payload: StoredPayload) {
        let index = RaftIndex(self.log.len() as u64);
        let id = StoredLogId {
            term: Term(1),
            leader: member("us-2").into(),
            index,
        };
        let entry = StoredEntry { id, payload };
        let mut set = WriteSet::new();
        set.put(
            Family::Raft,
            &RaftEntryKey { group: GROUP, index }.encode(),
            &encode_entry(&entry),
        );
        self.disk.store.write(&[set], Durability::Deferred).unwrap();
        let entry = CommittedEntry::decode(entry, &mut self.applied).unwrap();
        self.log.push(entry.clone());
        self.dispatcher.apply(vec![entry]).unwrap();
    }

    /// Appends a batch with change `seq` for each of `partitions`, and `padding` bytes for a
    /// partition outside the group.
    fn write(&mut self, partitions: &[PartitionId], seq: u64, padding: usize) {
        let entry = Entry {
            commits: vec![commit(dot("eu", seq)).into()],
            ..Entry::default()
        };
        let proposal = |bytes: Vec<u8>| PartitionProposal {
            number: seq,
            entry: Some(bytes.into()),
        };
        let local = partitions
            .iter()
            .map(|id| (*id, proposal(group::encode_entry(&entry))));
        let batch = ProposalBatch {
            epoch: LeaderEpoch {
                term: 1,
                leader: member("us-2"),
            },
            boot_id: 1,
            proposals: local
                .chain([(PartitionId(9), proposal(vec![0; padding]))])
                .collect(),
        };
        self.append(StoredPayload::Proposal(batch.encode()));
    }

    /// Replaces the dispatcher and delivers the entries after the stored checkpoint.
    fn restart_group(&mut self) {
        self.dispatcher.close();
        self.dispatcher = Dispatcher::new(GROUP, &self.partitions, self.dispatcher.database.clone()).unwrap();
        let checkpoint = self
            .dispatcher
            .stored_checkpoint()
            .unwrap()
            .last
            .map(|id| id.index);
        let tail = self
            .log
            .iter()
            .filter(|entry| Some(entry.applied.index) > checkpoint);
        self.dispatcher.apply(tail.cloned().collect()).unwrap();
    }

    /// Returns the number of changes in each partition, and the index of a new checkpoint.
    async fn progress(&self) -> ([u64; 2], Option<u64>) {
        settle().await;
        let changes = [P, Q].map(|id| self.partitions.table.view(id).vector.get(&dot("eu", 1).replica));
        let checkpoint = self.dispatcher.checkpoint().await.unwrap();
        (changes, checkpoint.last.map(|id| id.index.0))
    }

    /// Starts a follower on which `Q` is blocked, with changes 1 through 12 at the same indexes.
    /// The last four changes overflow the queue.
    async fn with_backlog() -> Self {
        let mut follower = Self::start().await;
        follower.append(StoredPayload::Blank);
        settle().await;
        *follower.disk.blocks_q.lock() = true;
        (1..=12).for_each(|seq| follower.write(&[P, Q], seq, 1024 * 1024));
        assert_eq!(follower.progress().await, ([12, 0], Some(0)));
        assert_eq!(follower.partitions.table.queue(Q).unapplied(), 12);
        follower
    }
}

#[tokio::test(start_paused = true)]
async fn blocked_partition_holds_back_only_the_checkpoint() {
    let mut follower = Follower::with_backlog().await;
    let nodes = [(member("us-1").into(), NodeRole::default())].into();
    follower.append(StoredPayload::Members(StoredMembers {
        voters: Vec::new(),
        nodes,
    }));
    follower.write(&[P], 13, 0);
    follower.write(&[Q], 13, 0);
    assert!(follower.node.supervisor.registry().inject_panic("partition/1"));
    assert_eq!(follower.progress().await, ([13, 0], Some(0)));
    *follower.disk.blocks_q.lock() = false;
    assert_eq!(follower.progress().await, ([13, 13], Some(15)));
    assert_eq!(read_applied(&follower.disk.store, Q).unwrap(), follower.applied);
    assert_eq!(follower.dispatcher.last_dispatched(P), Some(RaftIndex(14)));
}

#[tokio::test(start_paused = true)]
async fn missing_overflow_entry_fails_the_group_and_is_not_skipped() {
    let follower = Follower::with_backlog().await;
    let mut set = WriteSet::new();
    let index = RaftIndex(10);
    set.delete(Family::Raft, &RaftEntryKey { group: GROUP, index }.encode());
    follower.disk.store.write(&[set], Durability::Synced).unwrap();
    *follower.disk.blocks_q.lock() = false;
    settle().await;
    assert_eq!(follower.partitions.table.view(Q).raft_applied, RaftIndex(9));
    assert!(follower.dispatcher.checkpoint().await.is_err());
    assert!(
        follower
            .dispatcher
            .failed()
            .await
            .reason
            .contains("entry 10 is missing")
    );
}

#[tokio::test(start_paused = true)]
async fn partition_stays_behind_until_restarted_group_redelivers() {
    let mut follower = Follower::with_backlog().await;
    follower.dispatcher.close();
    *follower.disk.blocks_q.lock() = false;
    settle().await;
    assert!(follower.dispatcher.checkpoint().await.is_err());
    let (done, mut drained) = oneshot::channel();
    follower.dispatcher.handle(Q).send(PartitionMessage::Drain(done));
    settle().await;
    assert!(drained.try_recv().is_err());
    assert!(follower.partitions.table.view(Q).has_pending_timestamps);
    follower.restart_group();
    assert_eq!(follower.progress().await, ([12, 12], Some(12)));
    assert_eq!(drained.try_recv(), Ok(Ok(())));
}

#[tokio::test(start_paused = true)]
async fn checkpoint_passes_idle_partition_on_full_disk_and_never_decreases() {
    let mut follower = Follower::start().await;
    follower.write(&[P], 1, 0);
    settle().await;
    follower.disk.store.mark_full();
    assert_eq!(follower.progress().await, ([1, 0], Some(0)));
    follower.disk.store.clear_full();
    let mut snapshot = follower.applied.clone();
    snapshot.last.as_mut().unwrap().index = RaftIndex(9);
    follower.dispatcher.finish_snapshot(&snapshot).await.unwrap();
    follower.disk.store.crash(0);
    follower.restart_group();
    follower
        .dispatcher
        .finish_snapshot(&follower.applied)
        .await
        .unwrap();
    assert_eq!(follower.progress().await, ([1, 0], Some(9)));
}

#[tokio::test(start_paused = true)]
async fn failed_write_is_resolved_without_restarting_the_group() {
    for outcome in [FailedWrite::Lost, FailedWrite::Landed] {
        let mut follower = Follower::start().await;
        follower.write(&[Q], 1, 0);
        settle().await;
        follower.write(&[Q], 2, 0);
        follower.disk.store.fail_next_writes(1, outcome);
        assert_eq!(follower.progress().await, ([0, 2], Some(1)));
        assert_eq!(follower.disk.store.generation(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn lost_rows_restart_the_group_from_its_stored_checkpoint() {
    let mut follower = Follower::start().await;
    follower.write(&[Q], 1, 0);
    settle().await;
    follower.disk.store.crash(0);
    follower.write(&[Q], 2, 0);
    follower.disk.store.fail_next_writes(1, FailedWrite::Lost);
    // Check before and after the partition reloads.
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert!(follower.dispatcher.checkpoint().await.is_err());
    settle().await;
    assert!(follower.dispatcher.checkpoint().await.is_err());
    follower.restart_group();
    assert_eq!(follower.progress().await, ([0, 2], Some(1)));
}

#[tokio::test(start_paused = true)]
async fn stopped_partition_stops_its_group_once_it_pins_too_much_log() {
    let mut follower = Follower::with_backlog().await;
    follower
        .partitions
        .table
        .update(Q, |view| view.stopped = Some("corrupt".to_owned()));
    follower.write(&[P], 13, 0);
    assert_eq!(follower.progress().await, ([13, 0], Some(0)));
    follower.dispatcher.state.lock().recent_bytes = 1 << 30;
    assert!(follower.dispatcher.checkpoint().await.is_err());
    follower.dispatcher.close();
    assert!(Dispatcher::new(GROUP, &follower.partitions, follower.dispatcher.database.clone()).is_err());
}
