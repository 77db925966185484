//! Homes of namespaces in a region of several nodes (decision 0018, "Homes"): the leaders of partitions make the writes that
//! rely on the region being the home, and say what a new home must have when all that they have begun has ended.
//!
//! The order of steps is what it rests on, in both: see [`HomeWrites`](crate::model::agreement::HomeWrites).

use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::{sleep, timeout};

use crate::context::admissions::Admission;
use crate::context::errors::RegionError;
use crate::context::homes::check_home;
use crate::model::idempotency::WriteResult;
use crate::model::ids::{Namespace, NodeId, PartitionId};
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::model::partition_set::PartitionScope;
use crate::model::request::Transaction;
use crate::model::vector::VersionVector;
use crate::peers::service::AnswerError;
use crate::region::multi_raft::MultiRaft;
use crate::region::requests::LEADER_PAUSE;
use crate::wire::group::{GroupAnswer, GroupRequest};

/// How long a leader tries to find out whether the region is the home, before it leaves it to whoever asks to try again: as long
/// as a write counts as under way without need. Another leader of the configuration is elected in little more.
const LOOK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a leader may take to have finished, before it is asked again: it may not lead any more, and not know it.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long whoever hands over asks for one partition, before it says what it waits for: longer than an election takes.
const ASKING_TIMEOUT: Duration = Duration::from_secs(5);

impl MultiRaft {
    /// Makes a write on this node, which leads its partition, if the region is the home of its namespace.
    ///
    /// # Errors
    /// [`RegionError::NotLeader`] and [`RegionError::NotHome`] where nothing was done; else what the partition answers.
    pub(super) async fn write_as_home(
        &self,
        partition: PartitionId,
        transaction: Transaction,
        admission: Admission,
    ) -> Result<WriteResult, RegionError> {
        let first = transaction.writes.first().expect("a transaction has a write");
        let namespace = first.namespace.clone();
        // First of all: an epoch that begins after a hand-over has asked here begins after the home was given up.
        let Some(epoch) = self.leads_now_in(partition) else {
            return Err(self.not_leader(partition));
        };
        // Before the look: a hand-over that asks here after the look waits for this.
        let _under_way = self.context.homes.begin_write(partition, epoch);
        let looking = self.look_at_home(&namespace, PartitionScope::Partition(partition));
        match timeout(LOOK_TIMEOUT, looking).await {
            Ok(looked) => looked?,
            Err(_) => return Err(RegionError::NotLeader { leader: None }),
        }
        self.partitions[usize::from(partition.0)]
            .write(Some(epoch), transaction, admission)
            .await
    }

    /// Finds out whether the region is the home of a namespace now: whatever was agreed on before this was called is seen.
    async fn look_at_home(&self, namespace: &Namespace, scope: PartitionScope) -> Result<(), RegionError> {
        if !mutation::is_on(Mutation::LookAtOwnRows) {
            let configuration = self.context.home_partition(namespace);
            self.catch_up_with_leader(configuration).await?;
        }
        check_home(&self.context, namespace, scope).map_err(|error| RegionError::NotHome(error.to_string()))
    }

    pub(super) fn not_leader(&self, partition: PartitionId) -> RegionError {
        let leader = self.context.groups.leader(partition);
        RegionError::NotLeader {
            leader: leader.filter(|leader| *leader != self.own.node),
        }
    }

    /// What each of the partitions has when all has ended that this region has begun as the home of a namespace. That it is not the home any
    /// more was agreed on before this is called. An error says what it waits for: at once when no majority of a group is heard, else after
    /// some seconds.
    pub async fn drained_vectors(
        &self,
        partitions: Vec<PartitionId>,
    ) -> Result<Vec<(PartitionId, VersionVector)>, RegionError> {
        let mut vectors = Vec::new();
        for some in partitions.chunks(limits::DRAINING_PARTITIONS_MAX) {
            let asking = some.iter().map(|partition| self.drained_vector(*partition));
            let drained = try_join_all(asking).await?;
            vectors.extend(some.iter().copied().zip(drained));
        }
        vectors.retain(|(_, vector)| !vector.is_empty());
        Ok(vectors)
    }

    async fn drained_vector(&self, partition: PartitionId) -> Result<VersionVector, RegionError> {
        let begun = self.now();
        loop {
            let leader = self.leader_of(partition).await?;
            let why = match self.ask_drained(leader, partition).await {
                Ok(vector) => return Ok(vector),
                Err(why) => why,
            };
            if self.now().after(begun) > ASKING_TIMEOUT {
                let reason = format!("partition {partition}, led by {leader}: {why}");
                return Err(RegionError::unavailable(reason));
            }
            sleep(LEADER_PAUSE).await;
        }
    }

    async fn ask_drained(&self, leader: NodeId, partition: PartitionId) -> Result<VersionVector, String> {
        if leader == self.own.node {
            let drained = timeout(DRAIN_TIMEOUT, self.drain_home(partition)).await;
            let drained = drained.map_err(|_| {
                format!(
                    "in-flight writes did not finish within {} s",
                    DRAIN_TIMEOUT.as_secs()
                )
            })?;
            return drained.map_err(|error| error.to_string());
        }
        let asked = self.ask_group(leader, partition, &GroupRequest::DrainHome, DRAIN_TIMEOUT);
        match asked.await.map_err(|error| error.reason)? {
            GroupAnswer::HomeDrained(vector) => Ok(vector),
            GroupAnswer::NotLeader(_) => Err("the node is no longer the leader".to_owned()),
            _ => Err("the node sent an unexpected response".to_owned()),
        }
    }

    pub(super) async fn answer_drain_home(&self, partition: PartitionId) -> Result<GroupAnswer, AnswerError> {
        match self.drain_home(partition).await {
            Ok(vector) => Ok(GroupAnswer::HomeDrained(vector)),
            Err(RegionError::NotLeader { leader }) => Ok(GroupAnswer::NotLeader(leader)),
            Err(error) => Err(AnswerError(error.to_string())),
        }
    }

    /// What a partition has that this node leads, when all has ended that it had begun there as the home of any namespace when this
    /// was called.
    async fn drain_home(&self, partition: PartitionId) -> Result<VersionVector, RegionError> {
        let epoch = self.leads_now_in(partition);
        let epoch = epoch.ok_or_else(|| self.not_leader(partition))?;
        let vector = || {
            self.context
                .partitions
                .read(partition, |view| view.vector.clone())
        };
        if mutation::is_on(Mutation::HandOverAtOnce) {
            return Ok(vector());
        }
        self.context.homes.wait_for_writes(partition, epoch).await;
        // What clients have left to it that have gone, and what its disk did not take while others had it.
        self.partitions[usize::from(partition.0)].drain().await?;
        // Nobody leads it in a later epoch, or who does has begun after the home was given up. What others may have shown is here.
        let shown = self.read_index(partition).await;
        let shown = shown.map_err(|error| RegionError::unavailable(error.to_string()))?;
        self.wait_applied(partition, shown).await;
        // Without a break, as far as that matters: it has applied what this node has begun earlier, before a restart of itself or the
        // partition, if it serves now.
        if self.leads_now_in(partition) != Some(epoch) {
            return Err(self.not_leader(partition));
        }
        Ok(vector())
    }
}
