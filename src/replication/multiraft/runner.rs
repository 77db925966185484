//! Starts, restarts and stops the openraft instance of each group.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::state::NodeIdentity;
use atoll_core::model::consensus::{GroupId, LocalMembership};
use atoll_runtime::env::Entropy;
use atoll_runtime::supervision::{
    Activity, Backoff, Directive, Failure, Phase, Spec, Supervised, Supervisor, external,
};
use atoll_storage::Database;
use parking_lot::Mutex;
use ractor::{Actor, ActorRef};

use crate::multiraft::dispatcher::Dispatcher;
use crate::multiraft::dropping::{ReplicaDropper, wait_for_store};
use crate::multiraft::group_partitions::GroupPartitions;
use crate::multiraft::leaders::Leaders;
use crate::multiraft::rebuilding::Rebuilder;
use crate::multiraft::running::RunningGroups;
use crate::multiraft::teardowns::ReplicaTeardowns;
use crate::multiraft::transport::RaftTransport;
use crate::multiraft::voting::Voting;
use crate::raft::{Group, GroupFailure, GroupMachine as _, GroupParts};

/// Delay before restarting a group that has failed.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));

/// An openraft instance and its dispatcher.
#[derive(Clone)]
pub(super) struct GroupInstance {
    /// `None` while the instance starts.
    raft: Option<Group>,
    machine: Arc<Dispatcher>,
}

/// The dependencies that the runners of all groups share.
pub(super) struct GroupRunners {
    pub(super) identity: NodeIdentity,
    pub(super) local: Arc<LocalMembership>,
    pub(super) retained_entries: u64,
    pub(super) running: Arc<RunningGroups>,
    pub(super) voting: Arc<Voting>,
    pub(super) transport: Arc<RaftTransport>,
    pub(super) leaders: Arc<Leaders>,
    pub(super) teardowns: Arc<ReplicaTeardowns>,
    pub(super) dropper: Arc<ReplicaDropper>,
    pub(super) rebuilder: Arc<Rebuilder>,
    pub(super) partitions: Arc<GroupPartitions>,
    pub(super) database: Database,
    pub(super) entropy: Arc<dyn Entropy>,
    pub(super) supervisor: Supervisor,
    /// One subtree per runner, so that a split can remove the runner.
    pub(super) subtrees: Mutex<BTreeMap<GroupId, Arc<Supervisor>>>,
    /// Instances that have started and not yet stopped. Openraft keeps running after its runner
    /// panics, and two instances must never share a log.
    pub(super) instances: Mutex<BTreeMap<GroupId, GroupInstance>>,
}

impl GroupRunners {
    /// Starts a runner for each group of the current layout that has none. Cancel safe.
    pub(super) async fn spawn_missing(self: &Arc<Self>) {
        for group in self.partitions.layout().groups() {
            if self.subtrees.lock().contains_key(&group) {
                continue;
            }
            let subtree = Arc::new(self.supervisor.unnamed_subtree());
            self.subtrees.lock().insert(group, Arc::clone(&subtree));
            let spec = Spec::new("group").key(group).backoff(RESTART_BACKOFF);
            let shared = Arc::clone(self);
            // The supervisor retries a failed start.
            let _ = subtree.spawn_actor(spec, Runner { shared, group }).await;
        }
    }

    /// Tries to store the checkpoint of a running group.
    pub(super) async fn checkpoint(&self, group: GroupId) {
        let instance = self.instances.lock().get(&group).cloned();
        if let Some(GroupInstance { machine, .. }) = instance {
            // The previous checkpoint remains valid.
            let _ = machine.checkpoint().await;
        }
    }

    /// Removes the runner of a group and stops its instance. A canceled call must be repeated.
    pub(super) async fn remove(&self, group: GroupId) {
        let subtree = self.subtrees.lock().get(&group).cloned();
        if let Some(subtree) = subtree {
            subtree.stop_without_timeout().await;
        }
        self.stop_without_timeout(group).await;
        self.subtrees.lock().remove(&group);
    }

    /// Stops the openraft instance of a group, if any. Returns `false` after a timeout. Cancel
    /// safe.
    pub(super) async fn stop(&self, group: GroupId) -> bool {
        self.leaders.on_group_stopped(group);
        let instance = self.instances.lock().get(&group).cloned();
        let Some(GroupInstance { raft, machine }) = instance else {
            return true;
        };
        if let Some(raft) = raft
            && !raft.stop().await
        {
            return false;
        }
        machine.close();
        self.instances.lock().remove(&group);
        true
    }

    /// Repeats [`Self::stop`] until the instance has stopped.
    async fn stop_without_timeout(&self, group: GroupId) {
        while !self.stop(group).await {}
    }

    /// Runs a group until it fails. A group that was stopped to drop or rebuild its replica has not
    /// failed.
    async fn run(&self, group: GroupId, is_restart: bool) -> GroupFailure {
        if is_restart {
            self.stop_without_timeout(group).await;
            // Openraft must not read the log while a write with an unknown outcome could still
            // appear in it, or it would reuse a log ID.
            wait_for_store(&self.database, self.identity.region).await;
        }
        loop {
            if self.teardowns.leaving().contains(&group) {
                Box::pin(self.dropper.drop_replica(group)).await;
            }
            Box::pin(self.rebuilder.run_pending(group)).await;
            let Err(failure) = Box::pin(self.run_instance(group)).await;
            self.stop_without_timeout(group).await;
            if !self.teardowns.leaving().contains(&group) && self.teardowns.rebuild(group).is_none() {
                return failure;
            }
        }
    }

    /// Starts an openraft instance and publishes its status until it stops.
    async fn run_instance(&self, group: GroupId) -> Result<Infallible, GroupFailure> {
        let machine = Arc::new(Dispatcher::new(group, &self.partitions, self.database.clone())?);
        // The dispatcher must be closed even if the start fails or is canceled.
        self.instances.lock().insert(
            group,
            GroupInstance {
                raft: None,
                machine: Arc::clone(&machine),
            },
        );
        let parts = GroupParts {
            group,
            local_id: self.local.local,
            initial_members: self.local.initial_members.clone(),
            store: Arc::clone(&self.database.store),
            committer: Arc::clone(&self.database.committer),
            blocking: self.database.blocking,
            entropy: Arc::clone(&self.entropy),
            network: Arc::<RaftTransport>::clone(&self.transport),
            machine: Arc::<Dispatcher>::clone(&machine),
            policy: Arc::<Voting>::clone(&self.voting),
            retained_entries: self.retained_entries,
        };
        // Openraft spawns its core after its last `await`, so a canceled start leaves no instance.
        let raft = Group::start(parts).await?;
        self.instances.lock().insert(
            group,
            GroupInstance {
                raft: Some(raft.clone()),
                machine: Arc::clone(&machine),
            },
        );
        self.running.insert(&raft);
        let mut watch = raft.watch();
        let mut status = watch.current();
        loop {
            self.leaders.on_status_change(&raft, &status);
            status = tokio::select! {
                biased;
                failure = machine.failed() => return Err(failure),
                status = watch.changed() => status?,
            };
        }
    }
}

/// The actor that runs one group. It receives no messages.
struct Runner {
    shared: Arc<GroupRunners>,
    group: GroupId,
}

impl Actor for Runner {
    type Msg = ();
    type State = Activity;
    type Arguments = Activity;

    async fn pre_start(&self, _: ActorRef<()>, activity: Activity) -> Result<Activity, Failure> {
        Ok(activity)
    }

    async fn post_start(&self, _: ActorRef<()>, activity: &mut Activity) -> Result<(), Failure> {
        // Health checks already report the causes: a failed disk or a failed partition.
        Err(external(self.shared.run(self.group, activity.is_restart()).await))
    }
}

impl Supervised for Runner {
    fn on_failure(&self, _: Phase, _: &Failure) -> Directive {
        // Status changes are not observed during the backoff, so the group must not keep serving.
        self.shared.leaders.on_group_stopped(self.group);
        self.shared.partitions.counts().restarts.increment();
        Directive::Restart
    }
}
