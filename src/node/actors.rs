//! Spawns a node's actors under a single supervisor.

use std::sync::Arc;

use ractor::{Actor as _, ActorCell};

use crate::context::NodeContext;
use crate::maintenance::retention::{RetentionActor, RetentionArguments};
use crate::node::start_error::{StartError, with_component};
use crate::partition::PartitionHandle;
use crate::replication::shipper::{ShipperActor, ShipperArguments, ShipperHandle};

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
