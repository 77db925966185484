//! Initializes a shipper's session on a new connection.

use ractor::ActorRef;

use crate::model::vector::VersionVector;
use crate::partition::PartitionMessage;
use crate::ports::blocking::BlockingTaskError;
use crate::ports::clock::Clock as _;
use crate::replication::shipper::actor::{Session, Shipper};
use crate::replication::shipper::{Connected, ShipperMessage};
use crate::wire::messages::PartitionVector;

impl Shipper {
    pub(super) async fn connect(
        &mut self,
        myself: &ActorRef<ShipperMessage>,
        connected: Connected,
    ) -> Result<(), BlockingTaskError> {
        let Connected {
            control,
            lanes,
            vectors,
        } = connected;
        let count = self.context.identity.partitions.get();
        self.session = Some(Session {
            control,
            lanes,
            sent_vectors: vec![VersionVector::new(); usize::from(count)],
            sent_leads: None,
        });
        self.check_for_lost_changes(&vectors);
        // Record the peer's version vectors before its first heartbeat, so that a node that just
        // started can detect missing changes.
        self.peer.on_vectors(
            &self.link,
            self.context.clock.tick(),
            self.context.peers.timeout_ms(),
            &self.context.partitions,
            vectors
                .iter()
                .filter(|(partition, _)| partition.0 < count)
                .map(|(partition, vector)| (*partition, vector)),
        );
        self.outbox.restart(vectors);
        for partition in self.context.identity.partitions.ids() {
            self.publish_watermark(partition);
        }
        self.heartbeat();
        self.route(myself).await?;
        self.pump(myself).await
    }

    /// Detects changes that this region wrote and the peer still has, but that this node has lost.
    /// Notifies the affected partition before it reuses their sequence numbers.
    ///
    /// The check is skipped in multi-node regions, where the node is more likely just lagging.
    /// Those regions detect data loss when they process heartbeats.
    fn check_for_lost_changes(&self, vectors: &[PartitionVector]) {
        if !self.context.groups.is_single_node() {
            return;
        }
        let local = self.context.identity.region;
        for (partition, vector) in vectors {
            let Some(handle) = self.partitions.get(usize::from(partition.0)) else {
                continue;
            };
            let applied = self
                .context
                .partitions
                .read(*partition, |view| view.vector.clone());
            let missing: VersionVector = vector
                .iter()
                .filter(|dot| dot.replica.region == local && !applied.covers(dot))
                .collect();
            if !missing.is_empty() {
                handle.send(PartitionMessage::CatchUp {
                    holder: self.peer.region(),
                    vector: missing,
                });
            }
        }
    }
}
