//! Sends each record directly to the leader of its partition, which saves a forwarding hop. Leaders
//! are cached from earlier responses.
//!
//! This is only an optimization. Every node accepts every record, so a stale cache entry is
//! harmless. If the leader is unknown, the record goes to its connection's default node.

use std::sync::atomic::{AtomicUsize, Ordering};

use atoll_core::model::ids::{Key, Namespace, PartitionCount};
use atoll_core::model::partitions::partition_of;

use crate::client::{Client, ClientError};

/// Sentinel in the leader cache. The partition's leader is either unknown or not one of the target
/// nodes.
const UNKNOWN: usize = usize::MAX;

/// The nodes that a bulk load writes to.
#[derive(Debug)]
pub(crate) struct LoadNodes {
    /// One client per target node. Never empty.
    clients: Vec<Client>,
    /// Cache of partition leaders. `None` if there is only one target node, the nodes span several
    /// regions, or a node's status is unavailable.
    leaders: Option<Leaders>,
}

#[derive(Debug)]
struct Leaders {
    /// Node names, in the same order as the clients.
    names: Vec<String>,
    partitions: PartitionCount,
    /// For each partition, the index of its leader in the list of clients.
    leader_indexes: Vec<AtomicUsize>,
}

impl LoadNodes {
    /// Creates a set of target nodes that does not route records to partition leaders.
    pub(crate) fn new(clients: Vec<Client>) -> Self {
        assert!(!clients.is_empty(), "a load needs at least one node");
        Self {
            clients,
            leaders: None,
        }
    }

    /// Checks that all nodes are reachable and sets up routing to partition leaders. A wrong
    /// address therefore causes one error at startup instead of an error for every input line.
    pub(crate) async fn connect(clients: Vec<Client>) -> Result<Self, ClientError> {
        for client in &clients {
            client.probe().await?;
        }
        let mut nodes = Self::new(clients);
        if nodes.clients.len() > 1 {
            nodes.leaders = Leaders::discover(&nodes.clients).await;
        }
        Ok(nodes)
    }

    pub(crate) fn len(&self) -> usize {
        self.clients.len()
    }

    /// Returns the client for the record's leader, or the client at index `default_index` if the
    /// leader is unknown.
    pub(crate) fn client(&self, default_index: usize, namespace: &Namespace, key: &Key) -> &Client {
        let leader = self
            .leaders
            .as_ref()
            .and_then(|leaders| leaders.get(namespace, key));
        &self.clients[leader.unwrap_or(default_index)]
    }

    /// Caches the leader that a response reported for the record's partition. `None` clears the
    /// entry.
    pub(crate) fn update_leader(&self, namespace: &Namespace, key: &Key, leader: Option<&str>) {
        if let Some(leaders) = &self.leaders {
            let index = leader.and_then(|leader| leaders.names.iter().position(|name| name == leader));
            leaders
                .slot(namespace, key)
                .store(index.unwrap_or(UNKNOWN), Ordering::Relaxed);
        }
    }
}

impl Leaders {
    /// Creates an empty leader cache from the status of each node. Returns `None` if a status is
    /// unavailable. Also returns `None` if the nodes span several regions, because each region has
    /// its own leaders.
    async fn discover(clients: &[Client]) -> Option<Self> {
        let mut names = Vec::new();
        let mut regions = Vec::new();
        let mut partitions = None;
        for client in clients {
            let (_, status) = client.status(None).await.ok()?;
            names.push(status.node);
            regions.push(status.region);
            partitions = Some(u32::from(status.partitions));
        }
        regions.dedup();
        let partitions = PartitionCount::new(partitions?).ok()?;
        let leader_indexes = partitions.ids().map(|_| AtomicUsize::new(UNKNOWN)).collect();
        (regions.len() == 1).then_some(Self {
            names,
            partitions,
            leader_indexes,
        })
    }

    fn slot(&self, namespace: &Namespace, key: &Key) -> &AtomicUsize {
        let partition = partition_of(namespace, key, self.partitions);
        &self.leader_indexes[usize::from(partition.0)]
    }

    fn get(&self, namespace: &Namespace, key: &Key) -> Option<usize> {
        let index = self.slot(namespace, key).load(Ordering::Relaxed);
        (index != UNKNOWN).then_some(index)
    }
}
