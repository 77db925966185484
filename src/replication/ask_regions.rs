//! Collects per-partition version vectors from all other regions, as input for the decisions in
//! [`filling`](crate::model::replication::filling).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

use crate::context::NodeContext;
use crate::context::breaches::Breach;
use crate::model::hlc::check_time;
use crate::model::ids::{PartitionId, RegionId};
use crate::model::limits;
use crate::model::partition_set::PartitionSet;
use crate::model::replication::filling::Told;
use crate::model::replication::leadership::Leads;
use crate::model::vector::{Dot, VersionVector};
use crate::peers::question::ask_vectors;
use crate::ports::clock::Clock as _;
use crate::ports::link::Connection;

/// One node's report on the partitions it leads.
struct Answer {
    region: RegionId,
    connection: Arc<dyn Connection>,
    leads: Leads,
    vectors: BTreeMap<PartitionId, VersionVector>,
    /// Partitions for which the node's region also has no data yet.
    missing: PartitionSet,
}

/// Reports collected from all other regions.
pub(super) struct Answers {
    /// Responses in arrival order, which puts the lowest latency first.
    answers: Vec<Answer>,
    /// All other regions.
    regions: Vec<RegionId>,
}

impl Answers {
    /// Queries every connected node in the other regions for the partitions it leads and their
    /// version vectors.
    pub(super) async fn ask(context: &NodeContext) -> Self {
        let links = context.peers.iter().flat_map(|peer| peer.links());
        let limit = Duration::from_millis(limits::FILLING_ASK_MS);
        let mut asking: FuturesUnordered<_> = links
            .filter_map(|link| {
                let connection = link.outbound()?;
                let region = link.peer().region;
                Some(async move {
                    let answered = timeout(limit, ask_vectors(connection.as_ref(), Vec::new())).await;
                    let told = answered.ok()?.ok()?;
                    Some(Answer {
                        region,
                        connection,
                        leads: told.leads,
                        vectors: told.vectors.into_iter().collect(),
                        missing: told.missing,
                    })
                })
            })
            .collect();
        let mut answers = Vec::new();
        while let Some(answer) = asking.next().await {
            answers.extend(answer.map(|answer| answer.believed(context)));
        }
        let regions = context.peers.iter().map(|peer| peer.region());
        Self {
            answers,
            regions: regions.collect(),
        }
    }

    fn of(&self, region: RegionId) -> impl Iterator<Item = &Answer> {
        self.answers.iter().filter(move |answer| answer.region == region)
    }

    /// Returns each region's report on `partition`, lowest latency first.
    pub(super) fn told(&self, partition: PartitionId) -> Vec<(RegionId, Told)> {
        let nearness = |region| self.answers.iter().position(|answer| answer.region == region);
        let mut regions = self.regions.clone();
        regions.sort_by_key(|region| nearness(*region).unwrap_or(usize::MAX));
        let told = regions.into_iter().map(|region| {
            let leader = self.of(region).find(|answer| answer.leads.contains(partition));
            let told = match leader {
                Some(leader) => Told::Has(leader.vectors.get(&partition).cloned().unwrap_or_default()),
                None if self.of(region).any(|answer| answer.missing.contains(partition)) => Told::Lacks,
                // Another node in that region may lead the partition, or be about to.
                None => Told::Silent,
            };
            (region, told)
        });
        told.collect()
    }

    /// Returns the connection to the leader of `partition` in `region`.
    pub(super) fn connection(&self, region: RegionId, partition: PartitionId) -> Option<Arc<dyn Connection>> {
        let leader = self.of(region).find(|answer| answer.leads.contains(partition))?;
        Some(Arc::clone(&leader.connection))
    }
}

impl Answer {
    /// Removes incarnations that start in the future. If this region chose an incarnation after one
    /// of them, all other regions would reject it.
    fn believed(mut self, context: &NodeContext) -> Self {
        let now = context.clock.now();
        let has_begun = |dot: &Dot| check_time(now, dot.replica.incarnation.begun()).is_ok();
        for vector in self.vectors.values_mut() {
            if let Err(drift) = check_time(now, vector.latest_beginning()) {
                context.breaches.note(Breach::FarFuture, &self.region, &drift);
                *vector = vector.iter().filter(has_begun).collect();
            }
        }
        self
    }
}
