//! Detects failed nodes in a region, and from them the groups that have no leader. There is one
//! failure detector per pair of nodes instead of one per group.
//!
//! Every [`HEARTBEAT_INTERVAL_MS`], each node sends a heartbeat listing the groups it leads and the
//! nodes it trusts. All other nodes count as suspected, including nodes unknown to the sender. A
//! leader is only deposed when a majority of its group suspects it, so a single node with a broken
//! link to the leader cannot force repeated elections. Instead, the leader transfers leadership to
//! a node that both can reach ([`Liveness::successor`]).
//!
//! Failure detection uses phi accrual (Hayashibara et al. 2004), with a minimum timeout of
//! [`VOTER_LEASE_MS`]. By the time a node suspects a leader, the lease it granted has expired and
//! cannot block the election that follows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::model::consensus::layout::GroupId;
use crate::model::consensus::member::MemberId;
use crate::model::consensus::voters::Voters;
use crate::model::consensus::votes::VOTER_LEASE_MS;
use crate::model::health::FailureDetector;
use crate::model::time::Tick;

/// Interval between heartbeats. A lease spans eight heartbeats, so it tolerates the loss of
/// several.
pub const HEARTBEAT_INTERVAL_MS: u64 = 100;
/// Phi threshold for suspecting a node, equivalent to a probability of 10^-8. Matters when
/// heartbeats are so irregular that a one-second timeout is too short.
const PHI_SUSPECT: f64 = 8.0;
/// How long a slow follower is ranked last when choosing where to send entries first. Afterward it
/// regains its normal rank. A follower that is still slow delays one write per minute by a few
/// milliseconds.
const SLOW_PEER_PENALTY_MS: u64 = 60_000;
/// How long another node must be able to reach more nodes than the leader before leadership is
/// transferred to it. Brief differences are normal when a node fails or returns: peers detect the
/// change at different times, and reconnecting can take three seconds.
const BETTER_CONNECTED_MS: u64 = 5_000;
/// Interval at which repeated heartbeats update the comparison of connectivity, which takes time
/// in proportion to the size of the region.
const COMPARISON_INTERVAL_MS: u64 = 500;
/// Backoff after a failed leadership transfer to a member. The member may have a slow disk, and
/// each attempt blocks the group's writes for a second or more.
const TRANSFER_BACKOFF_MS: u64 = 20_000;

/// One node's view of the liveness of its peers.
#[derive(Debug)]
pub struct Liveness {
    local: MemberId,
    peers: BTreeMap<MemberId, Peer>,
}

/// State of a peer as of its last heartbeat.
#[derive(Debug)]
struct Peer {
    suspicion: FailureDetector,
    /// Arrival time of the last heartbeat, plus the pause that the heartbeat announced.
    last_heartbeat_at: Tick,
    leads: BTreeSet<GroupId>,
    /// The members that the peer considers reachable. `None` before the peer's first heartbeat, in
    /// which case it is assumed to reach every member.
    trusts: Option<Arc<BTreeSet<MemberId>>>,
    /// Whether `trusts` excludes the local node.
    suspects_local: bool,
    /// Time at which `better_connected_since` was last updated.
    compared_at: Tick,
    /// When this peer was last found to be slow: entries were sent to it first, but another member
    /// replicated them sooner.
    overtaken_at: Option<Tick>,
    /// Time since which the peer has been connected to more nodes than the local node.
    better_connected_since: Option<Tick>,
    /// Last time a leadership transfer to the peer failed.
    transfer_failed_at: Option<Tick>,
}

impl Peer {
    /// Creates a peer as if a heartbeat had arrived at `now`, so that a starting node does not
    /// suspect its peers immediately.
    fn new(now: Tick) -> Self {
        let mut suspicion = FailureDetector::new(HEARTBEAT_INTERVAL_MS);
        suspicion.on_heartbeat(now);
        Self {
            suspicion,
            last_heartbeat_at: now,
            leads: BTreeSet::new(),
            trusts: None,
            suspects_local: false,
            compared_at: now,
            overtaken_at: None,
            better_connected_since: None,
            transfer_failed_at: None,
        }
    }

    fn suspects(&self, member: MemberId) -> bool {
        let trusts = self.trusts.as_ref();
        trusts.is_some_and(|trusts| !trusts.contains(&member))
    }

    /// Returns whether both the minimum timeout and the phi threshold have been reached.
    fn is_unreachable(&self, now: Tick) -> bool {
        now.millis_since(self.last_heartbeat_at) >= VOTER_LEASE_MS
            && self.suspicion.phi(now).is_some_and(|phi| phi >= PHI_SUSPECT)
    }

    /// Returns the time for which the peer is certain not to turn from reachable to unreachable.
    fn millis_until_suspicion(&self, now: Tick) -> u64 {
        let elapsed_ms = now.millis_since(self.last_heartbeat_at);
        if elapsed_ms < VOTER_LEASE_MS {
            return VOTER_LEASE_MS - elapsed_ms;
        }
        // A heartbeat can arrive at any moment and restart the minimum timeout.
        let mut high_ms = VOTER_LEASE_MS;
        if self.is_unreachable(now) {
            return high_ms;
        }
        // Phi grows with time, so a binary search finds the threshold.
        let mut low_ms = 1;
        while low_ms < high_ms {
            let middle_ms = u64::midpoint(low_ms, high_ms);
            if self.is_unreachable(now.plus_millis(middle_ms)) {
                high_ms = middle_ms;
            } else {
                low_ms = middle_ms + 1;
            }
        }
        high_ms
    }
}

impl Liveness {
    /// Creates the state for a node that started at `now`.
    #[must_use]
    pub fn new(local: MemberId, peers: impl IntoIterator<Item = MemberId>, now: Tick) -> Self {
        let mut liveness = Self {
            local,
            peers: BTreeMap::new(),
        };
        liveness.set_peers(peers, now);
        liveness
    }

    /// Replaces the set of peers, preserving the state of the peers that remain.
    pub fn set_peers(&mut self, peers: impl IntoIterator<Item = MemberId>, now: Tick) {
        let mut previous = std::mem::take(&mut self.peers);
        let peers = peers.into_iter().filter(|peer| *peer != self.local);
        self.peers = peers
            .map(|peer| (peer, previous.remove(&peer).unwrap_or_else(|| Peer::new(now))))
            .collect();
    }

    /// Treats a peer that claims to lead `parent` as the leader of `children` until its next
    /// heartbeat, so that a split does not trigger elections.
    pub fn split(&mut self, parent: GroupId, children: &[GroupId]) {
        for peer in self.peers.values_mut() {
            if peer.leads.remove(&parent) {
                peer.leads.extend(children);
            }
        }
    }

    /// Records a heartbeat that announces no pause.
    #[cfg(test)]
    pub fn on_heartbeat(
        &mut self,
        now: Tick,
        from: MemberId,
        leads: BTreeSet<GroupId>,
        trusts: BTreeSet<MemberId>,
    ) {
        self.on_repeated_heartbeat(now, from, leads, &Arc::new(trusts), 0);
    }

    /// Records a heartbeat, which is cheaper if it shares `trusts` with the previous heartbeat.
    /// Heartbeats from unknown nodes are ignored, because those nodes are not members of the region.
    /// The sender's timeout is extended by `pause_ms` until its next heartbeat.
    pub fn on_repeated_heartbeat(
        &mut self,
        now: Tick,
        from: MemberId,
        leads: BTreeSet<GroupId>,
        trusts: &Arc<BTreeSet<MemberId>>,
        pause_ms: u64,
    ) {
        let Some(peer) = self.peers.get_mut(&from) else {
            return;
        };
        peer.suspicion.on_heartbeat(now);
        peer.suspicion.expect_pause(pause_ms);
        peer.last_heartbeat_at = now.plus_millis(pause_ms);
        peer.leads = leads;
        peer.suspects_local = !trusts.contains(&self.local);
        let previous = peer.trusts.replace(Arc::clone(trusts));
        if pause_ms > 0 {
            // The peer shares no group with this node, so it cannot be a successor.
            peer.better_connected_since = None;
            return;
        }
        let is_unchanged = previous.is_some_and(|previous| Arc::ptr_eq(&previous, trusts));
        if is_unchanged && now.millis_since(peer.compared_at) < COMPARISON_INTERVAL_MS {
            return;
        }
        peer.compared_at = now;
        let local_count = self.disconnected_count(now, self.local);
        // `<`: the current leader wins a tie.
        let is_better = local_count > 0 && self.disconnected_count(now, from) < local_count;
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.better_connected_since = is_better.then(|| peer.better_connected_since.unwrap_or(now));
        }
    }

    /// Returns the peer's state if it is reachable. The last heartbeat of an unreachable peer is
    /// stale.
    fn reachable_peer(&self, now: Tick, member: MemberId) -> Option<&Peer> {
        self.peers.get(&member).filter(|peer| !peer.is_unreachable(now))
    }

    /// Returns the peers that this node considers reachable, for inclusion in heartbeats.
    ///
    /// Listing unreachable peers instead would not work. A node could not list a new leader that it
    /// is unaware of, so it would never count toward the majority needed to depose that leader.
    #[must_use]
    pub fn trusted(&self, now: Tick) -> BTreeSet<MemberId> {
        let reachable = self.peers.iter().filter(|(_, peer)| !peer.is_unreachable(now));
        reachable.map(|(member, _)| *member).collect()
    }

    /// Returns the known peers that are unreachable.
    #[must_use]
    pub fn suspected(&self, now: Tick) -> BTreeSet<MemberId> {
        let unreachable = self.peers.iter().filter(|(_, peer)| peer.is_unreachable(now));
        unreachable.map(|(member, _)| *member).collect()
    }

    /// Returns whether [`Self::suspected`] contains `member`, without checking the other peers.
    #[must_use]
    pub fn suspects(&self, now: Tick, member: MemberId) -> bool {
        self.peers
            .get(&member)
            .is_some_and(|peer| peer.is_unreachable(now))
    }

    /// Returns the earliest time after `now` at which a peer can be added to [`Self::suspected`],
    /// regardless of future heartbeats. Returns `None` if there are no peers.
    #[must_use]
    pub fn next_suspicion(&self, now: Tick) -> Option<Tick> {
        let delays_ms = self.peers.values().map(|peer| peer.millis_until_suspicion(now));
        delays_ms.min().map(|delay_ms| now.plus_millis(delay_ms))
    }

    /// Returns whether this node and `member` receive each other's heartbeats. Heartbeats over a
    /// one-way link are not acknowledged, because the sender could not use the lease.
    #[must_use]
    pub fn is_mutually_reachable(&self, now: Tick, member: MemberId) -> bool {
        let peer = self.reachable_peer(now, member);
        peer.is_some_and(|peer| !peer.suspects_local)
    }

    /// Returns whether the link between two nodes is known to be down in either direction.
    fn are_disconnected(&self, now: Tick, one: MemberId, other: MemberId) -> bool {
        if one == self.local {
            return !self.is_mutually_reachable(now, other);
        }
        if other == self.local {
            return !self.is_mutually_reachable(now, one);
        }
        let suspects = |observer: MemberId, target: MemberId| {
            let peer = self.reachable_peer(now, observer);
            peer.is_some_and(|peer| peer.suspects(target))
        };
        suspects(one, other) || suspects(other, one)
    }

    /// Returns the number of nodes in the region from which `member` is
    /// [disconnected](Self::are_disconnected).
    fn disconnected_count(&self, now: Tick, member: MemberId) -> usize {
        if member == self.local {
            let is_disconnected = |peer: &&Peer| peer.suspects_local || peer.is_unreachable(now);
            return self.peers.values().filter(is_disconnected).count();
        }
        let others = self.peers.keys().chain([&self.local]);
        let disconnected =
            others.filter(|other| **other != member && self.are_disconnected(now, member, **other));
        disconnected.count()
    }

    /// Records that `member` was not elected in time after a leadership transfer.
    pub fn on_transfer_failed(&mut self, now: Tick, member: MemberId) {
        if let Some(peer) = self.peers.get_mut(&member) {
            peer.transfer_failed_at = Some(now);
        }
    }

    /// Returns the peer's state if it is eligible to lead: it is reachable, is not in `unhealthy`,
    /// and has no recent failed transfer.
    fn eligible_peer(&self, now: Tick, member: MemberId, unhealthy: &BTreeSet<MemberId>) -> Option<&Peer> {
        let peer = self.reachable_peer(now, member)?;
        // `<`: the member is eligible again as soon as the backoff has elapsed.
        let is_in_backoff = peer
            .transfer_failed_at
            .is_some_and(|at| now.millis_since(at) < TRANSFER_BACKOFF_MS);
        (!is_in_backoff && !unhealthy.contains(&member)).then_some(peer)
    }

    /// Returns the member to which this leader should transfer a group, or `None` if it should keep
    /// leading.
    ///
    /// A better connected member takes priority, because a node that cannot reach the leader can
    /// neither forward requests nor receive entries. Otherwise the first member of `order`, the
    /// leader preference order, is chosen. Members in `unhealthy` are never chosen.
    #[must_use]
    pub fn successor(
        &self,
        now: Tick,
        order: &[MemberId],
        unhealthy: &BTreeSet<MemberId>,
    ) -> Option<MemberId> {
        let is_better = |member: &MemberId| {
            let peer = self.eligible_peer(now, *member, unhealthy);
            let since = peer.and_then(|peer| peer.better_connected_since);
            // `>=`: the stabilization period has elapsed.
            since.is_some_and(|since| now.millis_since(since) >= BETTER_CONNECTED_MS)
        };
        let is_eligible = |member: &MemberId| self.eligible_peer(now, *member, unhealthy).is_some();
        let mut members = order.iter().copied();
        if let Some(better) = members.clone().find(is_better) {
            return Some(better);
        }
        // If this node is not a planned voter, any eligible member is preferable.
        if !order.contains(&self.local) {
            return members.find(is_eligible);
        }
        // `<=`: a member with worse connectivity would transfer leadership back.
        let is_suitable = |first: &MemberId| {
            is_eligible(first)
                && self.disconnected_count(now, *first) <= self.disconnected_count(now, self.local)
        };
        members.next().filter(is_suitable)
    }

    /// Marks `member` as slow: entries were sent to it first, but another member replicated them
    /// sooner. Heartbeats cannot reveal a slow disk, because they involve no disk I/O.
    pub fn on_overtaken(&mut self, now: Tick, member: MemberId) {
        if let Some(peer) = self.peers.get_mut(&member) {
            peer.overtaken_at = Some(now);
        }
    }

    /// Returns the members of `order` that are reachable in both directions. Members that were
    /// recently marked as slow move to the end, with the most recently marked member last.
    #[must_use]
    pub fn fastest_first(&self, now: Tick, order: &[MemberId]) -> Vec<MemberId> {
        let mut reachable: Vec<MemberId> = order
            .iter()
            .copied()
            .filter(|member| self.is_mutually_reachable(now, *member))
            .collect();
        // The sort is stable, so all other members keep their order.
        reachable.sort_by_key(|member| {
            let overtaken_at = self.peers.get(member).and_then(|peer| peer.overtaken_at);
            overtaken_at.filter(|at| now.millis_since(*at) < SLOW_PEER_PENALTY_MS)
        });
        reachable
    }

    /// Returns whether the group needs an election: every node that claims to lead it is
    /// disconnected from a majority of the voters. Must be called on a voter that is not the
    /// leader.
    #[must_use]
    pub fn is_leaderless(&self, now: Tick, group: GroupId, voters: &Voters) -> bool {
        let leaders = self.peers.iter().filter(|(_, peer)| peer.leads.contains(&group));
        leaders
            .map(|(leader, _)| *leader)
            .all(|leader| voters.reached_by_majority(|voter| self.is_suspected_by(now, leader, voter)))
    }

    /// Returns whether `voter` is reachable from this node and disconnected from `leader`.
    fn is_suspected_by(&self, now: Tick, leader: MemberId, voter: MemberId) -> bool {
        let is_reachable = voter == self.local || self.reachable_peer(now, voter).is_some();
        is_reachable && self.are_disconnected(now, leader, voter)
    }
}

#[cfg(test)]
#[path = "liveness_test.rs"]
mod tests;
