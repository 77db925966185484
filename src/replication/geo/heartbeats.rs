//! Processes cross-region heartbeats, which carry a node's durably applied version vectors, its
//! closed timestamp and the partitions it leads.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;

use atoll_cluster::rpc::ConnectionError;
use atoll_cluster::rpc::streams::{check_partitions_exist, next, unexpected};
use atoll_cluster::state::link::Link;
use atoll_cluster::state::peer_region::PeerRegion;
use atoll_cluster::state::{
    GroupTable, HeartbeatReport, LocalReplica, NodeIdentity, PartitionTable, PeerRegions,
};
use atoll_core::format::codec::DecodeError;
use atoll_core::format::{Heartbeat, Message, Ping};
use atoll_core::model::causality::{CoverageReport, Dot, VersionVector};
use atoll_core::model::cluster::Announcement;
use atoll_core::model::consensus::Term;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::limits;
use atoll_core::model::replication::leadership::{LeadershipClaim, LossDetector};
use atoll_core::model::replication::{PeerChangeTotals, StallDetector, VectorStream};
use atoll_core::model::time::Tick;
use atoll_runtime::env::{Clock as _, ClusterClock, Stream};

use crate::geo::leading;
use crate::geo::shipper::{ShipperMessage, Shippers};
use crate::partition::{PartitionHandle, PartitionMessage};

/// A node in another region.
pub(crate) struct Peer {
    pub(crate) region: Arc<PeerRegion>,
    pub link: Arc<Link>,
}

/// State accumulated from a peer's heartbeats on one connection.
#[derive(Default)]
struct ReportedState {
    vectors: BTreeMap<PartitionId, VersionVector>,
    /// Partitions that the peer leads. `None` before its first heartbeat.
    leads: Option<Arc<LeadershipClaim>>,
    stalls: StallDetector,
    /// Time at which the connection was established.
    connected_at: Tick,
    losses: LossDetector,
    /// The last heartbeat, if this node is a hub and the peer is a neighbor.
    relayed: Option<Arc<HeartbeatReport>>,
}

/// Processes the control streams of inbound connections.
pub(crate) struct HeartbeatReceiver {
    pub(crate) identity: NodeIdentity,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) local_replica: Arc<LocalReplica>,
    pub(crate) peers: Arc<PeerRegions>,
    pub(crate) groups: Arc<GroupTable>,
    pub(crate) partitions: Arc<PartitionTable>,
    pub(crate) handles: Arc<[PartitionHandle]>,
    pub(crate) shippers: Arc<Shippers>,
}

impl HeartbeatReceiver {
    /// Sends the local version vectors, then processes heartbeats until the stream fails.
    pub(super) async fn receive(
        &self,
        peer: &Peer,
        control: &mut Stream,
    ) -> Result<Infallible, ConnectionError> {
        // A ping from an earlier connection may date from a previous boot.
        peer.link.set_last_ping(None);
        peer.link.neighbor.announcement.set(None);
        let applied = Message::Acknowledge(self.partitions.vectors());
        control.sender.send(applied.encode()).await?;
        let mut reported = ReportedState {
            connected_at: self.clock.tick(),
            ..ReportedState::default()
        };
        let mut received = VectorStream::default();
        loop {
            match next(control.receiver.as_mut(), "a heartbeat").await? {
                Message::Heartbeat(mut heartbeat) => {
                    received.decompress(&mut heartbeat.vectors);
                    self.on_heartbeat(peer, heartbeat, &mut reported)?;
                }
                Message::Digests { sums } => {
                    self.compare_digests(peer, &sums, &reported)?;
                    if let Some(mut report) = reported.relayed.take() {
                        Arc::make_mut(&mut report).sums = Some(sums);
                        peer.link.neighbor.report.set(Some(report));
                    }
                }
                Message::Routes(announcement) => self.on_routes(peer, announcement),
                other => return Err(unexpected(&other, "a heartbeat")),
            }
        }
    }

    fn is_neighbor(&self, peer: &Peer) -> bool {
        let layout = self.peers.hub_layout();
        layout.are_neighbors(self.identity.region, peer.region.region())
    }

    fn on_routes(&self, peer: &Peer, announcement: Announcement) {
        // The two nodes can disagree while a new topology is being rolled out.
        if !self.is_neighbor(peer) {
            return;
        }
        peer.link.neighbor.announcement.set(Some(Arc::new(announcement)));
        if let Some(shipper) = self.shippers.get(&peer.link.peer()) {
            shipper.send(ShipperMessage::RoutesChanged);
        }
    }

    /// On a hub, publishes a neighbor's heartbeat for the tunnels that the neighbor has opened.
    fn relay(&self, peer: &Peer, heartbeat: &Heartbeat, reported: &mut ReportedState) {
        if !self.peers.hub_layout().is_hub(self.identity.region) || !self.is_neighbor(peer) {
            return;
        }
        reported.relayed = Some(Arc::new(HeartbeatReport {
            heartbeat: Heartbeat {
                leads: reported.leads.as_deref().cloned(),
                ..heartbeat.clone()
            },
            received_at: self.clock.tick(),
            vectors: reported.vectors.clone(),
            sums: None,
        }));
        peer.link.neighbor.report.set(reported.relayed.clone());
    }

    /// Handles a heartbeat from a node in another region.
    fn on_heartbeat(
        &self,
        peer: &Peer,
        mut heartbeat: Heartbeat,
        reported: &mut ReportedState,
    ) -> Result<(), DecodeError> {
        peer.link
            .record_clock_sample(heartbeat.sent_at, self.clock.tick());
        let vectors = std::mem::take(&mut heartbeat.vectors);
        let partitions = vectors.iter().map(|(partition, _)| *partition).chain(
            heartbeat
                .leads
                .iter()
                .flat_map(LeadershipClaim::listed_partitions),
        );
        check_partitions_exist("a heartbeat", partitions, self.identity.partitions)?;
        let has_leads = heartbeat.leads.is_some();
        if let Some(leads) = heartbeat.leads.take() {
            reported.leads = Some(Arc::new(leads));
        }
        let Some(leads) = reported.leads.clone() else {
            let reason = "the first heartbeat must list the partitions that its node leads";
            return Err(DecodeError::new("a heartbeat", reason));
        };
        peer.region.on_vectors(
            &peer.link,
            self.clock.tick(),
            self.peers.timeout_ms(),
            &self.partitions,
            vectors.iter().map(|(partition, vector)| (*partition, vector)),
        );
        peer.link.set_incarnation(heartbeat.incarnation);
        // Update the link before notifying the shipper, which reads it.
        let has_moved = peer.link.set_leads(Arc::clone(&leads));
        let node = peer.link.peer();
        if let Some(shipper) = self.shippers.get(&node) {
            shipper.send(ShipperMessage::PeerAdvanced(vectors.clone()));
        }
        if has_moved {
            self.leaders_changed(&peer.region);
        }
        reported.vectors.extend(vectors);
        if has_leads {
            let empty = VersionVector::new();
            let led = self
                .partitions
                .ids()
                .filter(|id| leads.contains(*id))
                .map(|partition| (partition, reported.vectors.get(&partition).unwrap_or(&empty)));
            peer.region.on_leader_vectors(led);
        }
        peer.link.set_last_ping(Some(heartbeat.ping));
        self.relay(peer, &heartbeat, reported);
        self.record_closed_timestamp(&peer.region, &leads, heartbeat, reported);
        self.catch_up_through(&peer.region, reported);
        Ok(())
    }

    /// Detects divergence by comparing a peer's digests with the local digests.
    /// `maintenance::compare` then finds and repairs the differing rows.
    ///
    /// Digests are comparable only at equal version vectors. A node sends its digests right after a
    /// heartbeat with all its version vectors, both taken from the same read of its partitions.
    /// Under load the vectors are rarely equal, so the comparison is skipped and the previous
    /// result stands.
    fn compare_digests(
        &self,
        peer: &Peer,
        sums: &[(PartitionId, u64)],
        reported: &ReportedState,
    ) -> Result<(), DecodeError> {
        let partitions = sums.iter().map(|(partition, _)| *partition);
        check_partitions_exist("digests", partitions, self.identity.partitions)?;
        let leads = peer.link.leads();
        for (partition, remote) in sums {
            // Followers are compared with their leader within each region.
            if !self.groups.leads(*partition) || !leads.contains(*partition) {
                continue;
            }
            let Some(vector) = reported.vectors.get(partition) else {
                continue;
            };
            let local = self.partitions.read(*partition, |view| {
                (view.vector == *vector).then(|| view.digest_root.short())
            });
            let Some(local) = local else { continue };
            if local == *remote {
                peer.link.record_digest_match(*partition);
            } else if peer.link.record_digest_mismatch(*partition) {
                let region = self.identity.region;
                let node = peer.link.peer();
                tracing::error!(local = %region, peer = %node.region, node = %node.node, %partition, "data has diverged: partition digests differ at equal version vectors; \
                     comparing the rows");
            }
        }
        Ok(())
    }

    /// Notifies the shippers for `region` that its leaders changed, so that they reassign
    /// partitions.
    pub(super) fn leaders_changed(&self, region: &PeerRegion) {
        let links = region.links().iter();
        for shipper in links.filter_map(|link| self.shippers.get(&link.peer())) {
            shipper.send(ShipperMessage::LeadersChanged);
        }
    }

    /// Records a heartbeat's closed timestamp for every partition that the sender leads, whether or
    /// not the partition has changed. This is the only place where one node's closed timestamp is
    /// accepted on behalf of its whole region.
    ///
    /// Only the leader's closed timestamp counts for a partition. A follower may be missing commits
    /// that the leader has already acknowledged, so its timestamp and send time do not bound the
    /// commits still to arrive. Relying on them would break session tokens and bounded staleness.
    ///
    /// Voters preserve closed timestamps across elections (decision 0018), so a late heartbeat from
    /// a deposed leader is harmless. The sender must ensure that it had every commit when it sent
    /// the heartbeat ([`leading`]). Reports of *applied* changes need no such checks, because those
    /// changes are committed in the sender's region.
    fn record_closed_timestamp(
        &self,
        peer: &PeerRegion,
        leads: &LeadershipClaim,
        heartbeat: Heartbeat,
        reported: &ReportedState,
    ) {
        // The peer's list may contain duplicates.
        let busy: BTreeSet<PartitionId> = heartbeat.busy.into_iter().collect();
        let is_ours = |ping: &Ping| ping.boot_id == self.identity.boot_id;
        let after = heartbeat
            .echo
            .filter(is_ours)
            .map(|ping| Tick::from_micros(ping.tick));
        let region = peer.region();
        for partition in self.partitions.ids() {
            if !leads.contains(partition) {
                continue;
            }
            let peer_dots = reported
                .vectors
                .get(&partition)
                .into_iter()
                .flat_map(VersionVector::iter);
            let report = CoverageReport {
                vector: peer_dots.filter(|dot| dot.replica.region == region).collect(),
                through: (!busy.contains(&partition)).then_some(heartbeat.through),
                after,
            };
            self.partitions.update(partition, |view| {
                view.coverage.on_report(region, report, &view.vector);
            });
        }
    }

    /// Starts fetching missing changes from region `holder`. Changes from a third region are
    /// fetched if the link to that region is down or paused. The holder's own changes are fetched if
    /// its log shipping is stuck. Also detects local data loss by checking which of this region's
    /// changes the holder has.
    ///
    /// Only covers partitions that this node leads, since followers receive changes from their
    /// leader.
    fn catch_up_through(&self, holder: &PeerRegion, reported: &mut ReportedState) {
        let now = self.clock.tick();
        let peer = holder.region();
        // After an outage, links reconnect one at a time. Wait before relaying through the first
        // link, since the origin region is probably about to ship the same changes.
        let is_steady = now.millis_since(reported.connected_at) >= limits::STUCK_AFTER_MS;
        let is_relayed = |dot: &Dot| {
            dot.replica.region == self.identity.region
                || (is_steady
                    && dot.replica.region != peer
                    && self.peers.region(&dot.replica.region).is_none_or(|origin| {
                        !origin.is_quarantined(now) && !origin.is_reachable(now, self.peers.timeout_ms())
                    }))
        };
        let is_quarantined = holder.is_quarantined(now);
        let mut totals = PeerChangeTotals::default();
        let mut led = Vec::new();
        for (partition, vector) in &reported.vectors {
            let Some(term) = leading::term(&self.groups, *partition) else {
                reported.stalls.clear(*partition);
                reported.losses.clear(*partition);
                continue;
            };
            let applied = self.partitions.read(*partition, |view| view.vector.clone());
            totals.add(peer, vector, &applied);
            led.push((partition, vector, term, applied));
        }
        reported.stalls.update(totals, now);
        for (partition, vector, term, applied) in led {
            let peer_dots: Vec<Dot> = vector
                .iter()
                .filter(|dot| dot.replica.region == peer && !applied.covers(dot))
                .collect();
            let is_stuck = reported.stalls.is_stuck(*partition, &peer_dots, &applied, now) && !is_quarantined;
            let missing = vector
                .iter()
                .filter(|dot| !applied.covers(dot) && is_relayed(dot));
            let mut missing =
                self.without_unconfirmed_losses(*partition, term, missing.collect(), &mut reported.losses);
            if is_stuck {
                missing.merge(&peer_dots.into_iter().collect());
            }
            if !missing.is_empty() {
                let message = PartitionMessage::CatchUp {
                    holder: peer,
                    vector: missing,
                };
                self.handles[usize::from(partition.0)].send(message);
            }
        }
    }

    /// Removes changes written under the local replica ID from `missing`, unless this node is alone
    /// in its region or is certain to be the leader.
    ///
    /// A partition assumes data loss and stops when two regions report local changes that it does
    /// not have. Without this filter, a deposed leader would mistake its successor's writes for
    /// lost data.
    fn without_unconfirmed_losses(
        &self,
        partition: PartitionId,
        term: Term,
        missing: VersionVector,
        losses: &mut LossDetector,
    ) -> VersionVector {
        let local = self.local_replica.replica_for(partition);
        let is_local = |dot: &Dot| dot.replica == local;
        if self.groups.is_single_node() {
            return missing;
        }
        if !missing.iter().any(|dot| is_local(&dot)) {
            losses.clear(partition);
            return missing;
        }
        if losses.is_lost(partition, term, self.clock.tick()) {
            return missing;
        }
        missing.iter().filter(|dot| !is_local(dot)).collect()
    }
}

#[cfg(test)]
#[path = "heartbeats_test.rs"]
mod tests;
