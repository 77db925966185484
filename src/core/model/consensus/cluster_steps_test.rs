//! Node behavior in the simulated region. Each step drives the same state machines as a real node.

use super::*;
use crate::model::consensus::votes::lease_holds;

impl World {
    /// Runs every 100 ms: sends a heartbeat, then proposes a commit if the node is the leader or
    /// considers campaigning otherwise.
    pub(super) fn poll(&mut self, index: usize) {
        self.schedule(100 * MS, index, Event::Poll);
        self.heartbeat(index);
        if self.hung == Some(index) {
            return;
        }
        if self.nodes[index].leads().is_some() {
            self.propose(index);
        } else {
            self.maybe_campaign(index);
        }
    }

    fn heartbeat(&mut self, index: usize) {
        let is_leading = self.nodes[index].leads().is_some();
        let bug = self.bug;
        let is_hung = self.hung == Some(index);
        let now = self.nodes[index].tick(self.now);
        let wall = self.nodes[index].wall(self.now);
        let id = self.nodes[index].id;
        let process = self.nodes[index].process.as_mut().unwrap();
        let mut requested = Hlc::ZERO;
        if is_leading {
            requested = process.last_timestamp.max(Hlc::from_wall(wall));
            process.last_timestamp = requested;
        }
        let trusts = process.liveness.trusted(now);
        let leading = process.closed_timestamp.iter().filter(|_| !is_hung);
        let leads: BTreeMap<_, _> = leading.map(|(epoch, _)| (GROUP, epoch.term)).collect();
        let message = Message::Heartbeat {
            sent_at: now,
            leads: leads.clone(),
            requested,
            trusts,
        };
        self.broadcast(index, &message);
        let (term, timestamp) = self.acknowledge(index, id, &leads, requested);
        self.on_acknowledged(index, id, now, term, timestamp);
        let process = self.nodes[index].process.as_mut().unwrap();
        if let Some((_, closed_timestamp)) = &mut process.closed_timestamp {
            if bug == InjectedBug::LeaderStoresNothing {
                closed_timestamp.acknowledged(id, Hlc(u64::MAX));
            }
            let alone = Voters::new([id].into());
            let is_alone = bug == InjectedBug::CloseWithoutQuorum;
            let closed = closed_timestamp.advance(requested, if is_alone { &alone } else { &self.voters });
            self.max_closed = self.max_closed.max(closed);
        }
    }

    fn propose(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        let epoch = node.leads().unwrap();
        let wall = Hlc::from_wall(node.wall(self.now));
        let process = node.process.as_mut().unwrap();
        let timestamp = wall.max(process.last_timestamp.plus(1));
        process.last_timestamp = timestamp;
        // A node that has voted in a later epoch no longer accepts entries from this epoch.
        if node.vote == Some(epoch) && process.storing.is_none() {
            process
                .proposals
                .insert(timestamp, (self.max_closed, [node.id].into()));
            self.broadcast(index, &Message::Append(epoch, timestamp));
        }
    }

    fn maybe_campaign(&mut self, index: usize) {
        let campaigns = if self.is_chaotic {
            self.rng.percent(self.campaign_percent)
        } else {
            self.is_due(index)
        };
        let bug = self.bug;
        let node = &mut self.nodes[index];
        let now = node.tick(self.now);
        let epoch = LeaderEpoch {
            term: node.vote.map_or(1, |vote| vote.term + 1),
            leader: node.id,
        };
        let process = node.process.as_mut().unwrap();
        if campaigns
            && (bug == InjectedBug::SelfVoteIgnoresLease || process.votes.try_start_vote(now, GROUP, epoch))
        {
            self.store_vote(index, index, epoch);
        }
    }

    fn is_due(&mut self, index: usize) -> bool {
        let order: Vec<MemberId> = self.nodes.iter().map(|node| node.id).collect();
        let node = &mut self.nodes[index];
        let now = node.tick(self.now);
        let process = node.process.as_mut().unwrap();
        if !process.liveness.is_leaderless(now, GROUP, &self.voters) {
            process.candidacy.on_leader_elected();
            return false;
        }
        let suspected = process.liveness.suspected(now);
        process
            .candidacy
            .is_due(now, node.id, &order, |voter| suspected.contains(&voter))
    }

    fn store_vote(&mut self, index: usize, to: usize, epoch: LeaderEpoch) {
        let delay = self.rng.below(self.vote_write_ms_max * MS);
        let process = self.nodes[index].process.as_mut().unwrap();
        if self.bug == InjectedBug::LeaseWhileStoringVote {
            process.votes.finish_vote(GROUP, false);
        }
        process.storing = Some(epoch);
        if self.hung != Some(index) {
            self.schedule(delay, index, Event::VoteStored(to, epoch));
        }
    }

    pub(super) fn on_vote_stored(&mut self, index: usize, to: usize, epoch: LeaderEpoch) {
        let node = &mut self.nodes[index];
        let now = node.tick(self.now);
        node.step_down();
        node.vote = node.vote.max(Some(epoch));
        let id = node.id;
        let process = node.process.as_mut().unwrap();
        process.candidacy.on_voted(now);
        process.storing = None;
        process.votes.finish_vote(GROUP, true);
        process.votes.observe_epoch(GROUP, epoch);
        let floor = process.floor.floor();
        if to == index {
            process.campaign = Some((epoch, [(id, floor)].into()));
            self.broadcast(index, &Message::RequestVote(epoch));
        } else {
            self.send(index, to, Message::Vote(epoch, floor));
        }
    }

    pub(super) fn deliver(&mut self, index: usize, from: usize, message: Message) {
        let from_id = self.nodes[from].id;
        match message {
            Message::Heartbeat {
                sent_at,
                leads,
                requested,
                trusts,
            } => {
                let node = &mut self.nodes[index];
                let now = node.tick(self.now);
                let process = node.process.as_mut().unwrap();
                let groups = leads.keys().copied().collect();
                process.liveness.on_heartbeat(now, from_id, groups, trusts);
                // Chaos mode acknowledges every sender, because safety must not depend on this
                // check.
                if self.is_chaotic || process.liveness.is_mutually_reachable(now, from_id) {
                    let (term, timestamp) = self.acknowledge(index, from_id, &leads, requested);
                    let response = Message::Acknowledge {
                        sent_at,
                        term,
                        timestamp,
                    };
                    self.send(index, from, response);
                }
            }
            Message::Acknowledge {
                sent_at,
                term,
                timestamp,
            } => {
                self.on_acknowledged(index, from_id, sent_at, term, timestamp);
            }
            Message::RequestVote(epoch) => self.on_vote_request(index, from, epoch),
            Message::Vote(epoch, floor) => self.on_vote(index, from_id, epoch, floor),
            Message::Append(epoch, timestamp) => self.append(index, from, epoch, timestamp),
            Message::Appended(epoch, timestamp) => self.on_appended(index, from_id, epoch, timestamp),
        }
    }

    /// Computes a voter's response to a heartbeat. The leader also acknowledges its own heartbeats.
    fn acknowledge(
        &mut self,
        index: usize,
        sender: MemberId,
        leads: &BTreeMap<GroupId, u64>,
        requested: Hlc,
    ) -> (Option<u64>, Hlc) {
        let delay = self.rng.below(self.floor_write_ms_max * MS);
        let node = &mut self.nodes[index];
        let now = node.tick(self.now);
        let process = node.process.as_mut().unwrap();
        let is_excepted = process.votes.acknowledge(now, sender, leads).contains(&GROUP);
        let follows = !is_excepted || self.bug == InjectedBug::AcknowledgeOldLeader;
        let stores = self.bug != InjectedBug::LeaderStoresNothing || sender != node.id;
        let step = process.floor.request(requested).filter(|_| stores);
        let timestamp = if self.bug == InjectedBug::FloorNotDurable {
            process.floor.floor()
        } else {
            process.floor.acknowledged()
        };
        if let Some(step) = step {
            self.schedule_floor(index, delay, step);
        }
        (leads.get(&GROUP).copied().filter(|_| follows), timestamp)
    }

    fn on_acknowledged(
        &mut self,
        index: usize,
        from: MemberId,
        sent_at: Tick,
        term: Option<u64>,
        timestamp: Hlc,
    ) {
        let node = &mut self.nodes[index];
        let now = node.tick(self.now);
        let process = node.process.as_mut().unwrap();
        let Some((epoch, closed_timestamp)) = &mut process.closed_timestamp else {
            return;
        };
        if term == Some(epoch.term) {
            let is_late = self.bug == InjectedBug::LeaseStartsAtReceipt;
            let at = process.lease_granted_at.entry(from).or_default();
            *at = (*at).max(if is_late { now } else { sent_at });
            closed_timestamp.acknowledged(from, timestamp);
        }
    }

    fn on_vote_request(&mut self, index: usize, from: usize, epoch: LeaderEpoch) {
        let is_rejected = self.is_chaotic && self.rng.percent(10);
        let node = &mut self.nodes[index];
        let now = node.tick(self.now);
        let process = node.process.as_mut().unwrap();
        if node.vote >= Some(epoch)
            || process.storing.is_some()
            || !process.votes.try_start_vote(now, GROUP, epoch)
        {
            return;
        }
        // Simulates rejecting a candidate whose log is behind.
        if is_rejected {
            process.votes.finish_vote(GROUP, false);
        } else {
            self.store_vote(index, from, epoch);
        }
    }

    fn on_vote(&mut self, index: usize, from: MemberId, epoch: LeaderEpoch, floor: Hlc) {
        let node = &mut self.nodes[index];
        let process = node.process.as_mut().unwrap();
        let Some((_, floors)) = process
            .campaign
            .as_mut()
            .filter(|(campaign_epoch, _)| *campaign_epoch == epoch)
        else {
            return;
        };
        floors.insert(from, floor);
        let is_elected = self
            .voters
            .reached_by_majority(|voter| floors.contains_key(&voter));
        if !is_elected || node.vote != Some(epoch) || process.storing.is_some() {
            return;
        }
        let (_, floors) = process.campaign.take().unwrap();
        let is_reported = self.bug != InjectedBug::FloorNotReported;
        let reported: Vec<Hlc> = floors
            .into_iter()
            .filter(|(voter, _)| is_reported || *voter == node.id)
            .map(|(_, floor)| floor)
            .collect();
        process.won = Some((epoch, reported.iter().copied().max().unwrap()));
        let is_adopted = self.bug != InjectedBug::FloorNotAdopted;
        let step = is_adopted.then(|| process.floor.adopt(reported)).flatten();
        self.elected = self.elected.max(Some(epoch));
        self.elections += 1;
        if let Some(step) = step {
            let delay = self.rng.below(self.floor_write_ms_max * MS);
            self.schedule_floor(index, delay, step);
        }
        self.maybe_lead(index);
    }

    /// Schedules the completion of a floor write. Writes complete in submission order.
    fn schedule_floor(&mut self, index: usize, delay: u64, step: Hlc) {
        let process = self.nodes[index].process.as_mut().unwrap();
        let at = process.floor_stored_at.max(self.now + delay);
        process.floor_stored_at = at;
        self.schedule(at - self.now, index, Event::FloorStored(step));
    }

    pub(super) fn maybe_lead(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        let process = node.process.as_mut().unwrap();
        let is_adopted = self.bug != InjectedBug::FloorNotAdopted;
        let is_stored =
            |(_, floor): &(LeaderEpoch, Hlc)| !is_adopted || process.floor.acknowledged() >= *floor;
        let Some((epoch, floor)) = process.won.filter(is_stored) else {
            return;
        };
        process.won = None;
        let closed_timestamp = ClosedTimestamp::new(node.id, process.floor.floor().max(floor));
        process.last_timestamp = process.last_timestamp.max(closed_timestamp.floor());
        process.closed_timestamp = Some((epoch, closed_timestamp));
        node.led = Some(epoch);
        self.heartbeat(index);
    }

    fn append(&mut self, index: usize, from: usize, epoch: LeaderEpoch, timestamp: Hlc) {
        let node = &mut self.nodes[index];
        let storing = node.process.as_ref().unwrap().storing;
        if node.vote.max(storing) > Some(epoch) {
            return;
        }
        if node.vote < Some(epoch) {
            node.vote = Some(epoch);
            node.step_down();
        }
        node.process.as_mut().unwrap().votes.observe_epoch(GROUP, epoch);
        self.send(index, from, Message::Appended(epoch, timestamp));
    }

    fn on_appended(&mut self, index: usize, from: MemberId, epoch: LeaderEpoch, timestamp: Hlc) {
        if self.nodes[index].leads() != Some(epoch) {
            return;
        }
        let process = self.nodes[index].process.as_mut().unwrap();
        let Some((closed, holders)) = process.proposals.get_mut(&timestamp) else {
            return;
        };
        holders.insert(from);
        if self.voters.reached_by_majority(|voter| holders.contains(&voter)) {
            // A closed timestamp is an inclusive bound.
            if timestamp <= *closed {
                self.violation = Some(Violation::ClosedTimestamp);
            }
            self.commits += 1;
            process.proposals.remove(&timestamp);
        }
    }

    /// Checks that no running node holds a lease after a later leader was elected, because the new
    /// leader may already have committed writes.
    pub(super) fn check(&mut self) {
        for node in self.nodes.iter().filter(|node| node.paused_until <= self.now) {
            let (Some(epoch), Some(process)) = (node.leads(), &node.process) else {
                continue;
            };
            let longer = if self.bug == InjectedBug::LongLease {
                500
            } else {
                0
            };
            let now = node.tick(self.now).minus_millis(longer);
            let lease_granted_at = |voter| process.lease_granted_at.get(&voter).copied();
            if lease_holds(now, &self.voters, lease_granted_at) {
                self.valid_lease_checks += 1;
                if self.elected > Some(epoch) {
                    self.violation = Some(Violation::Lease);
                }
            }
        }
    }
}
