//! Spawns a node's actors under a single supervisor.

use std::sync::Arc;

use ractor::{Actor as _, ActorCell};

use crate::context::NodeContext;
use crate::maintenance::retention::{RetentionActor, RetentionArguments};
use crate::node::start_error::{StartError, with_component};
use crate::partition::PartitionHandle;
use crate::partition::supervisor::{Supervisor, SupervisorMessage};
use crate::replication::shipper::{ShipperActor, ShipperArguments, ShipperHandle};

/// Spawns the partition actors and the supervisor that restarts them. The returned supervisor is
/// also the parent of all other actors.
pub(super) async fn spawn_partitions(
    context: &Arc<NodeContext>,
) -> Result<(ActorCell, Arc<[PartitionHandle]>), StartError> {
    let supervisor = ractor::Actor::spawn(None, Supervisor, Arc::clone(context)).await;
    let (supervisor, _) = with_component("the supervisor", supervisor)?;
    let root = supervisor.get_cell();
    let mut handles = Vec::new();
    for partition in context.identity.partitions.ids() {
        let started = PartitionHandle::start(context, partition, root.clone()).await;
        handles.push(with_component(&format!("partition {partition}"), started)?);
    }
    let partitions: Arc<[PartitionHandle]> = handles.into();
    let adopted = supervisor.cast(SupervisorMessage::Adopt(Arc::clone(&partitions)));
    with_component("the supervisor", adopted)?;
    Ok((root, partitions))
}

pub(super) async fn spawn_shippers(
    context: &Arc<NodeContext>,
    partitions: &Arc<[PartitionHandle]>,
    root: &ActorCell,
) -> Result<Arc<[ShipperHandle]>, StartError> {
    let mut handles = Vec::new();
    for peer in context.peers.iter() {
        for link in peer.links() {
            let arguments = ShipperArguments {
                context: Arc::clone(context),
                peer: Arc::clone(peer),
                link: Arc::clone(link),
                partitions: Arc::clone(partitions),
            };
            let spawned = ShipperActor::spawn_linked(None, ShipperActor, arguments, root.clone()).await;
            let (actor, _) = with_component(&format!("the shipper to {}", link.peer()), spawned)?;
            handles.push(ShipperHandle::new(link.peer(), actor));
        }
    }
    Ok(handles.into())
}

pub(super) async fn spawn_retention(
    context: &Arc<NodeContext>,
    partitions: &Arc<[PartitionHandle]>,
    root: &ActorCell,
) -> Result<(), StartError> {
    let arguments = RetentionArguments {
        context: Arc::clone(context),
        partitions: Arc::clone(partitions),
    };
    let spawned = RetentionActor::spawn_linked(None, RetentionActor, arguments, root.clone()).await;
    with_component("retention", spawned).map(drop)
}
