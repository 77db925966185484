//! Builds and sends the heartbeats of a shipper.

use atoll_cluster::state::link::Link;
use atoll_core::format::{Heartbeat, Message, Ping};
use atoll_core::inject_bug;
use atoll_core::model::cluster::Announcement;
use atoll_core::model::replication::leadership::LeadershipClaim;
use atoll_core::model::replication::{HEARTBEATS_PER_FULL, VectorStream};
use atoll_core::model::time::Hlc;
use atoll_runtime::env::Clock as _;
use bytes::Bytes;
use tokio::sync::mpsc;

use crate::geo::leading;
use crate::geo::shipper::ShipperShared;

/// The heartbeat channel of one connection, and the state last sent on it.
pub(super) struct ControlStream {
    frames: mpsc::Sender<Bytes>,
    sent_vectors: VectorStream,
    /// The partitions that this node last reported leading.
    sent_leads: Option<LeadershipClaim>,
    sent_routes: Option<Announcement>,
}

impl ControlStream {
    pub(super) fn new(frames: mpsc::Sender<Bytes>, has_hubs: bool) -> Self {
        Self {
            frames,
            sent_vectors: if has_hubs {
                VectorStream::incremental()
            } else {
                VectorStream::default()
            },
            sent_leads: None,
            sent_routes: None,
        }
    }

    /// Sends `routes` if the peer does not have them yet and the queue has room.
    pub(super) fn announce(&mut self, routes: &Announcement) {
        if self.sent_routes.as_ref() != Some(routes)
            && let Ok(permit) = self.frames.try_reserve()
        {
            permit.send(Message::Routes(routes.clone()).encode());
            self.sent_routes = Some(routes.clone());
        }
    }

    /// Sends the part of a heartbeat that the first hub of a tunnel cannot supply.
    pub(super) fn send_echo(&self, shared: &ShipperShared, link: &Link) {
        let (ping, echo) = pings(shared, link);
        let _ = self.frames.try_send(Message::Echo { ping, echo }.encode());
    }
}

/// Returns a new ping, and the last ping that was received from the peer before it.
fn pings(shared: &ShipperShared, link: &Link) -> (Ping, Option<Ping>) {
    let echo = link.last_ping();
    let ping = Ping {
        boot_id: shared.identity.boot_id,
        tick: shared.clock.tick().as_micros(),
    };
    (ping, echo)
}

/// Sends heartbeats to one remote node, over successive connections.
#[derive(Default)]
pub(super) struct HeartbeatSender {
    count: u32,
    pub(super) sent_closed_timestamp: Hlc,
}

impl HeartbeatSender {
    pub(super) fn send(&mut self, shared: &ShipperShared, link: &Link, control: &mut ControlStream) {
        // If the queue is full, earlier heartbeats are still pending, and the next heartbeat will
        // include the updates.
        let Ok(permit) = control.frames.try_reserve() else {
            return;
        };
        // Read the pings first, so that the heartbeat covers everything this region had
        // acknowledged when either ping was created.
        let (ping, echo) = pings(shared, link);
        // Read the highest local timestamp before the partition states, so that any timestamp
        // issued afterward is greater.
        let mut through = shared.partitions.max_local_timestamp();
        inject_bug!(
            CloseTimestampEarly,
            through = shared.hybrid_clock.reserve(shared.clock.now(), 1)
        );
        let ids = shared.identity.partitions.ids();
        let claims = leading::leader_claims(&shared.groups, ids, through);
        self.count = self.count.wrapping_add(1);
        let is_full = self.count.is_multiple_of(HEARTBEATS_PER_FULL);
        let mut vectors = Vec::new();
        let mut busy = Vec::new();
        let mut sums = Vec::new();
        for partition in shared.identity.partitions.ids() {
            shared.partitions.read(partition, |view| {
                // A dropped replica has an empty version vector, which must not retract an earlier
                // report.
                if !view.vector.is_empty()
                    && (is_full || !control.sent_vectors.is_current(partition, &view.vector))
                {
                    vectors.push((partition, view.vector.clone()));
                    sums.push((partition, view.digest_root.short()));
                }
                let mut has_unknown_timestamps = view.has_pending_timestamps;
                inject_bug!(CloseTimestampEarly, has_unknown_timestamps = false);
                if has_unknown_timestamps || claims.except.contains(&partition) {
                    busy.push(partition);
                }
            });
        }
        let is_new = is_full || control.sent_leads.as_ref() != Some(&claims.leads);
        let heartbeat = Heartbeat {
            sent_at: shared.clock.local_time(),
            vectors: control.sent_vectors.compress(vectors),
            through: claims.through,
            busy,
            ping,
            echo,
            leads: is_new.then(|| claims.leads.clone()),
            incarnation: shared
                .local_replica
                .confirmed()
                .filter(|_| shared.groups.is_single_node()),
        };
        permit.send(Message::Heartbeat(heartbeat).encode());
        self.sent_closed_timestamp = claims.through;
        control.sent_leads = Some(claims.leads);
        // Digests must directly follow their version vectors.
        if is_full {
            let _ = control.frames.try_send(Message::Digests { sums }.encode());
        }
    }
}
