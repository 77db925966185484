//! Selects the partitions to ship to a peer. Both nodes must lead the partition in their regions.

use ractor::ActorRef;

use crate::ports::blocking::BlockingTaskError;
use crate::replication::shipper::ShipperMessage;
use crate::replication::shipper::actor::Shipper;

impl Shipper {
    /// Recomputes routing after a possible leadership change in either region. Newly routed
    /// partitions resume from the peer's reported version vector.
    pub(super) async fn route(&mut self, myself: &ActorRef<ShipperMessage>) -> Result<(), BlockingTaskError> {
        self.led = self.context.groups.led();
        let is_alone = self.context.groups.is_single_node();
        let ids = self.context.identity.partitions.ids();
        let led_by_peer = self
            .peer
            .led_by(&self.link, self.context.identity.partitions.ids());
        let mut led_by_peer = led_by_peer.into_iter().peekable();
        let mut is_new = false;
        for partition in ids {
            // Both iterators are in ascending order.
            let is_led_by_peer = led_by_peer.next_if_eq(&partition).is_some();
            let is_led_locally = is_alone || self.led.contains_key(&partition);
            if self.outbox.route(partition, is_led_locally && is_led_by_peer) {
                is_new = true;
                self.publish_watermark(partition);
            }
        }
        if is_new {
            self.pump(myself).await?;
        }
        Ok(())
    }

    /// Updates the set of partitions shipped to the peer if this node has gained or lost
    /// leadership. Shippers are not notified of elections, so this check runs on every heartbeat
    /// and every `LogGrown` message. That message is also sent when this node becomes a leader.
    pub(super) async fn check_local_leadership(
        &mut self,
        myself: &ActorRef<ShipperMessage>,
    ) -> Result<(), BlockingTaskError> {
        let groups = &self.context.groups;
        if !groups.is_single_node() && groups.led() != self.led {
            self.route(myself).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "route_test.rs"]
mod tests;
