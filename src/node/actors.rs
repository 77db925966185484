//! Spawns a node's actors under a single supervisor.

use std::sync::Arc;

use ractor::ActorCell;

use crate::context::NodeContext;
use crate::node::start_error::{StartError, with_component};
use crate::partition::PartitionHandle;
use crate::partition::supervisor::{Supervisor, SupervisorMessage};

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
