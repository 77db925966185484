//! Which node a record is sent to: the one that leads its partition, as answers have told, so that no other has to pass it on.
//!
//! That is a matter of speed alone. Every node takes every record, so what is known may be old, and where it is nothing a record
//! goes to the node of its connection.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::cli::client::types::RecordName;
use crate::cli::client::{Client, ClientError};
use crate::model::ids::PartitionCount;
use crate::model::placement::partition_of;

/// No node of the load is known to lead the partition.
const UNKNOWN: usize = usize::MAX;

/// The nodes that a load goes to.
#[derive(Debug)]
pub(crate) struct Nodes {
    /// Never empty.
    clients: Vec<Client>,
    /// None where it makes no difference, or is not known, who leads.
    leaders: Option<Leaders>,
}

#[derive(Debug)]
struct Leaders {
    /// What the nodes are called, in the order of the clients.
    names: Vec<String>,
    partitions: PartitionCount,
    /// By partition: the place of its leader among the clients.
    places: Vec<AtomicUsize>,
}

impl Nodes {
    /// One node, or several of which nothing is known.
    pub(crate) fn new(clients: Vec<Client>) -> Self {
        assert!(!clients.is_empty(), "a load needs at least one node");
        Self {
            clients,
            leaders: None,
        }
    }

    /// Asks the nodes who they are. A wrong address shows at once, not as one error for each line.
    pub(crate) async fn meet(clients: Vec<Client>) -> Result<Self, ClientError> {
        for client in &clients {
            client.probe().await?;
        }
        let mut nodes = Self::new(clients);
        if nodes.clients.len() > 1 {
            nodes.leaders = Leaders::among(&nodes.clients).await;
        }
        Ok(nodes)
    }

    pub(crate) fn len(&self) -> usize {
        self.clients.len()
    }

    /// Where a record is sent to by a connection to the node at a place.
    pub(crate) fn client(&self, own: usize, record: RecordName<'_>) -> &Client {
        let leader = self.leaders.as_ref().and_then(|leaders| leaders.of(record));
        &self.clients[leader.unwrap_or(own)]
    }

    /// An answer has told who leads the partition of a record, or none came.
    pub(crate) fn told(&self, record: RecordName<'_>, leader: Option<&str>) {
        if let Some(leaders) = &self.leaders {
            leaders.told(record, leader);
        }
    }
}

impl Leaders {
    /// None when the nodes are not all of one region, whose leaders are its own business, or one of them does not say.
    async fn among(clients: &[Client]) -> Option<Self> {
        let (mut names, mut regions, mut partitions) = (Vec::new(), Vec::new(), None);
        for client in clients {
            let (_, status) = client.status(None).await.ok()?;
            names.push(status.node);
            regions.push(status.region);
            partitions = status.partitions;
        }
        regions.dedup();
        let partitions = PartitionCount::new(partitions?).ok()?;
        let places = partitions.ids().map(|_| AtomicUsize::new(UNKNOWN)).collect();
        (regions.len() == 1).then_some(Self {
            names,
            partitions,
            places,
        })
    }

    fn place(&self, record: RecordName<'_>) -> &AtomicUsize {
        let partition = partition_of(record.namespace, record.key, self.partitions);
        &self.places[usize::from(partition.0)]
    }

    fn of(&self, record: RecordName<'_>) -> Option<usize> {
        let place = self.place(record).load(Ordering::Relaxed);
        (place != UNKNOWN).then_some(place)
    }

    fn told(&self, record: RecordName<'_>, leader: Option<&str>) {
        let place = leader.and_then(|leader| self.names.iter().position(|name| name == leader));
        self.place(record)
            .store(place.unwrap_or(UNKNOWN), Ordering::Relaxed);
    }
}
