//! Which nodes of the region are gone, and so which groups have no leader: one failure detector for each pair of nodes,
//! none for groups.
//!
//! Nodes tell each other every [`HEARTBEAT_INTERVAL_MS`] that they live, which groups they lead, and which nodes they
//! trust; all others they suspect, also those that they have not learnt of. A node alone deposes nobody: a leader is
//! given up when a majority of the group suspects it, so that one that has lost only its own way to the leader does not
//! depose it again and again. Instead the leader hands over to one that both reach ([`Liveness::successor`]).
//!
//! Silence is judged by phi accrual (Hayashibara et al. 2004), and never before [`VOTE_PROMISE_MS`] have passed: who
//! says that it suspects a node has no promise to it left, so that the votes that follow are not refused.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::agreement::member::MemberId;
use crate::model::agreement::voters::Voters;
use crate::model::agreement::votes::VOTE_PROMISE_MS;
use crate::model::health::Suspicion;
use crate::model::ids::PartitionId;
use crate::model::tick::Tick;

/// How often a node tells the others that it lives: eight times within a lease, so that it outlasts some that are lost.
pub const HEARTBEAT_INTERVAL_MS: u64 = 100;
/// A silence as improbable as 10^-8 is suspect, where heartbeats come so irregularly that a second is not enough.
const PHI_SUSPECT: f64 = 8.0;
/// How long a member that was slow with entries comes behind the others. Then it is tried again, which costs one write of each minute some
/// milliseconds where it still is.
const SLOW_MS: u64 = 60_000;
/// How long another node must have been better connected before it leads in the place of this one. A node that goes is missed by some a little
/// earlier than by others, and one that is back reaches some first: dialling it may take three seconds.
const BETTER_CONNECTED_MS: u64 = 5_000;
/// How long a member is handed nothing that was not elected when it last was. It may have a slow disk, and each attempt costs a group a second
/// or more without writes.
const DECLINED_MS: u64 = 20_000;

/// What one node knows of the others.
#[derive(Debug)]
pub struct Liveness {
    own: MemberId,
    peers: BTreeMap<MemberId, Peer>,
}

/// One of the others, by its last heartbeat.
#[derive(Debug)]
struct Peer {
    suspicion: Suspicion,
    heard_at: Tick,
    leads: BTreeSet<PartitionId>,
    /// Whom it trusts; none before its first heartbeat, until which it suspects nobody.
    trusts: Option<BTreeSet<MemberId>>,
    /// When another member last had entries before it that were sent to that one later.
    overtaken_at: Option<Tick>,
    /// Since when it has been connected to more nodes than this one.
    better_connected_at: Option<Tick>,
    /// When it was last not elected though a group was handed to it.
    declined_at: Option<Tick>,
}

impl Peer {
    /// Counts from `now`, as if it had been heard: a node that starts suspects nobody at once.
    fn new(now: Tick) -> Self {
        let mut suspicion = Suspicion::new(HEARTBEAT_INTERVAL_MS);
        suspicion.heard(now);
        Self {
            suspicion,
            heard_at: now,
            leads: BTreeSet::new(),
            trusts: None,
            overtaken_at: None,
            better_connected_at: None,
            declined_at: None,
        }
    }

    fn suspects(&self, member: MemberId) -> bool {
        let trusts = self.trusts.as_ref();
        trusts.is_some_and(|trusts| !trusts.contains(&member))
    }

    /// `>=`: both have lasted so long.
    fn is_silent(&self, now: Tick) -> bool {
        now.millis_since(self.heard_at) >= VOTE_PROMISE_MS
            && self.suspicion.phi(now).is_some_and(|phi| phi >= PHI_SUSPECT)
    }
}

impl Liveness {
    /// Of a node that has started.
    #[must_use]
    pub fn new(own: MemberId, peers: impl IntoIterator<Item = MemberId>, now: Tick) -> Self {
        let mut liveness = Self {
            own,
            peers: BTreeMap::new(),
        };
        liveness.set_peers(peers, now);
        liveness
    }

    /// The other nodes of the region from now on. What is known of those that stay is kept.
    pub fn set_peers(&mut self, peers: impl IntoIterator<Item = MemberId>, now: Tick) {
        let mut before = std::mem::take(&mut self.peers);
        let peers = peers.into_iter().filter(|peer| *peer != self.own);
        self.peers = peers
            .map(|peer| (peer, before.remove(&peer).unwrap_or_else(|| Peer::new(now))))
            .collect();
    }

    /// A heartbeat has come. Those of unknown nodes are nobody's: they are not of this region.
    pub fn heard(
        &mut self,
        now: Tick,
        from: MemberId,
        leads: BTreeSet<PartitionId>,
        trusts: BTreeSet<MemberId>,
    ) {
        let Some(peer) = self.peers.get_mut(&from) else {
            return;
        };
        peer.suspicion.heard(now);
        peer.heard_at = now;
        peer.leads = leads;
        peer.trusts = Some(trusts);
        // `<`: of two that have lost as many, the leader stays.
        let is_better = self.lost_by(now, from) < self.lost_by(now, self.own);
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.better_connected_at = is_better.then(|| peer.better_connected_at.unwrap_or(now));
        }
    }

    /// What is known of a node that is heard. The last words of others say nothing.
    fn heard_peer(&self, now: Tick, member: MemberId) -> Option<&Peer> {
        self.peers.get(&member).filter(|peer| !peer.is_silent(now))
    }

    /// What this node's heartbeats say: whom it knows and does not suspect. A list of suspects would not do: a node that
    /// has not learnt of a new leader could not name it, and would never count towards giving it up.
    #[must_use]
    pub fn trusted(&self, now: Tick) -> BTreeSet<MemberId> {
        let heard = self.peers.iter().filter(|(_, peer)| !peer.is_silent(now));
        heard.map(|(member, _)| *member).collect()
    }

    /// Whom this node knows and does not hear.
    #[must_use]
    pub fn suspected(&self, now: Tick) -> BTreeSet<MemberId> {
        let silent = self.peers.iter().filter(|(_, peer)| peer.is_silent(now));
        silent.map(|(member, _)| *member).collect()
    }

    /// Whether a node and this one hear each other. Where only one does, the way is cut in one direction, and this node's
    /// promises would be of no use: such heartbeats are not acknowledged.
    #[must_use]
    pub fn is_mutual(&self, now: Tick, member: MemberId) -> bool {
        let peer = self.heard_peer(now, member);
        peer.is_some_and(|peer| !peer.suspects(self.own))
    }

    /// Whether two nodes do not hear each other, as far as is known here.
    fn are_apart(&self, now: Tick, one: MemberId, other: MemberId) -> bool {
        if one == self.own {
            return !self.is_mutual(now, other);
        }
        if other == self.own {
            return !self.is_mutual(now, one);
        }
        let suspects = |who: MemberId, of: MemberId| {
            let peer = self.heard_peer(now, who);
            peer.is_some_and(|peer| peer.suspects(of))
        };
        suspects(one, other) || suspects(other, one)
    }

    /// With how many nodes of the region a member is [apart](Self::are_apart).
    fn lost_by(&self, now: Tick, member: MemberId) -> usize {
        let others = self.peers.keys().chain([&self.own]);
        let lost = others.filter(|other| **other != member && self.are_apart(now, member, **other));
        lost.count()
    }

    /// A group was handed to a member, which was not elected in time.
    pub fn declined(&mut self, now: Tick, member: MemberId) {
        if let Some(peer) = self.peers.get_mut(&member) {
            peer.declined_at = Some(now);
        }
    }

    /// What is known of a member that could take a group over, unless it is `unfit` to lead.
    fn could_lead(&self, now: Tick, member: MemberId, unfit: &BTreeSet<MemberId>) -> Option<&Peer> {
        let peer = self.heard_peer(now, member)?;
        // `<`: after so long it is tried again.
        let has_declined = peer
            .declined_at
            .is_some_and(|at| now.millis_since(at) < DECLINED_MS);
        (!has_declined && !unfit.contains(&member)).then_some(peer)
    }

    /// Who should take a group over from this node, which leads it; none where this one should go on. Whoever is connected to more nodes
    /// comes first, since a node that does not reach the leader can neither pass requests on to it nor get its entries; then the first of
    /// `order`, in which members should lead. Nobody who is `unfit` to lead comes at all.
    #[must_use]
    pub fn successor(&self, now: Tick, order: &[MemberId], unfit: &BTreeSet<MemberId>) -> Option<MemberId> {
        let is_better = |member: &MemberId| {
            let peer = self.could_lead(now, *member, unfit);
            let since = peer.and_then(|peer| peer.better_connected_at);
            // `>=`: it has lasted so long.
            since.is_some_and(|since| now.millis_since(since) >= BETTER_CONNECTED_MS)
        };
        let could_lead = |member: &MemberId| self.could_lead(now, *member, unfit).is_some();
        let mut members = order.iter().copied();
        if let Some(better) = members.clone().find(is_better) {
            return Some(better);
        }
        // Where this node does not belong, anybody else is better than it.
        if !order.contains(&self.own) {
            return members.find(could_lead);
        }
        // `<=`: one that has lost more would hand it back.
        let is_fit =
            |first: &MemberId| could_lead(first) && self.lost_by(now, *first) <= self.lost_by(now, self.own);
        members.next().filter(is_fit)
    }

    /// A member still lacks entries of this leader's that another one has, to which they were sent later. Its heartbeats say nothing of
    /// that: they do not wait for its disk.
    pub fn overtaken(&mut self, now: Tick, member: MemberId) {
        if let Some(peer) = self.peers.get_mut(&member) {
            peer.overtaken_at = Some(now);
        }
    }

    /// Those of `order` that hear this node and are heard. Who was overtaken lately comes last; of several the one for whom that is
    /// longest ago comes first.
    #[must_use]
    pub fn fastest_first(&self, now: Tick, order: &[MemberId]) -> Vec<MemberId> {
        let heard = order.iter().copied();
        let mut heard: Vec<MemberId> = heard.filter(|member| self.is_mutual(now, *member)).collect();
        // Stable: all others stay in their order.
        heard.sort_by_key(|member| {
            let overtaken_at = self.peers.get(member).and_then(|peer| peer.overtaken_at);
            overtaken_at.filter(|at| now.millis_since(*at) < SLOW_MS)
        });
        heard
    }

    /// Whether somebody should stand for election in a group: nobody says that it leads it, but nodes that a majority of
    /// the voters has given up. To be asked by a voter that does not lead.
    #[must_use]
    pub fn is_leaderless(&self, now: Tick, group: PartitionId, voters: &Voters) -> bool {
        let leaders = self.peers.iter().filter(|(_, peer)| peer.leads.contains(&group));
        leaders
            .map(|(leader, _)| *leader)
            .all(|leader| voters.reached_by_majority(|voter| self.is_given_up_by(now, leader, voter)))
    }

    /// Whether a voter that is heard and a leader do not hear each other.
    fn is_given_up_by(&self, now: Tick, leader: MemberId, voter: MemberId) -> bool {
        let is_heard = voter == self.own || self.heard_peer(now, voter).is_some();
        is_heard && self.are_apart(now, leader, voter)
    }
}

#[cfg(test)]
#[path = "liveness_test.rs"]
mod tests;
