//! The two ends of the heartbeats on one connection (decision 0152).
//!
//! A full heartbeat lists the sender's groups and trusted members. Until the groups or the trust in
//! the receiver change, the sender only repeats the heartbeat, with any changes to the trusted
//! members. Repetitions can be slow and unacknowledged once the receiver has acknowledged the lists,
//! which proves that it runs and treats the sender as a member.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_cluster::rpc::ConnectionError;
use atoll_cluster::rpc::streams::{check_partitions_exist, unexpected};
use atoll_cluster::state::NodeTable;
use atoll_core::format::codec::DecodeError;
use atoll_core::format::{Acknowledgement, HealthSample, Message, NodeHeartbeat, RepeatedHeartbeat};
use atoll_core::model::consensus::{HEARTBEAT_PAUSE_MS_MAX, Layout, MemberId};
use atoll_core::model::ids::{NodeId, PartitionCount};
use atoll_core::model::limits;
use atoll_core::model::time::Tick;
use atoll_runtime::env::Clock;

use crate::multiraft::heartbeats::{Heartbeats, Trust};
use crate::multiraft::state::Pace;

/// Limit on the list that a peer can accumulate through changes, with ample room for leaving members.
const TRUSTED_MAX: usize = 2 * limits::NODES_PER_REGION_MAX;

/// Produces the heartbeats of an outbound connection.
pub(super) struct HeartbeatEncoder<'a> {
    node: NodeId,
    nodes: &'a NodeTable,
    clock: &'a dyn Clock,
    last_full: Option<Arc<NodeHeartbeat>>,
    /// The trusted members as of the last heartbeat of either kind.
    last_trust: Option<Trust>,
    last_sample: Option<Arc<HealthSample>>,
}

impl<'a> HeartbeatEncoder<'a> {
    pub(super) fn new(node: NodeId, nodes: &'a NodeTable, clock: &'a dyn Clock) -> Self {
        Self {
            node,
            nodes,
            clock,
            last_full: None,
            last_trust: None,
            last_sample: None,
        }
    }

    /// Returns the next heartbeat and records it as sent. `source` is `None` during the bootstrap.
    pub(super) fn next_message(&mut self, source: Option<&Heartbeats>) -> Message {
        let Some(source) = source else {
            return Message::NodeHeartbeat(self.record(NodeHeartbeat::default()));
        };
        let (mut heartbeat, trust) = source.build_heartbeat();
        let trust_changes = self.last_trust.as_ref().map(|last| trust.changes_since(last));
        let trust_changes = trust_changes.unwrap_or_default();
        let trust = self.last_trust.insert(trust);
        let repeatable = self.last_full.as_ref().filter(|last| {
            source.may_repeat()
                && last.leads == heartbeat.leads
                && last.level == heartbeat.level
                && trust_changes.iter().all(|member| member.node != self.node)
        });
        let Some(last) = repeatable else {
            heartbeat.trusts = trust.members().collect();
            let heartbeat = self.record(heartbeat);
            self.last_full = Some(Arc::clone(&heartbeat));
            return Message::NodeHeartbeat(heartbeat);
        };
        let pace = if self.nodes.has_acknowledged(&self.node, last.number) {
            source.consensus.lock().pace(self.node)
        } else {
            Pace::FULL
        };
        let heartbeat = self.record(heartbeat);
        Message::RepeatedHeartbeat(RepeatedHeartbeat {
            number: heartbeat.number,
            clock: heartbeat.clock,
            through: heartbeat.through,
            pause_ms: pace.pause_ms,
            needs_acknowledgement: pace.needs_acknowledgement,
            health: self.unsent_sample(source),
            trust_changes,
        })
    }

    fn record(&self, payload: NodeHeartbeat) -> Arc<NodeHeartbeat> {
        let heartbeat = Arc::new(NodeHeartbeat {
            number: self.nodes.next_number(&self.node),
            clock: self.clock.now(),
            ..payload
        });
        self.nodes
            .record_send(&self.node, self.clock.tick(), Arc::clone(&heartbeat));
        heartbeat
    }

    /// Returns each sample only once, so that the receiver's copy expires if sampling stops.
    fn unsent_sample(&mut self, source: &Heartbeats) -> Option<HealthSample> {
        let sample = source.sample.lock().clone()?;
        let previous = self.last_sample.replace(Arc::clone(&sample));
        let is_new = previous.is_none_or(|previous| !Arc::ptr_eq(&previous, &sample));
        is_new.then(|| Arc::unwrap_or_clone(sample))
    }
}

/// Consumes the heartbeats of an inbound connection.
pub(super) struct HeartbeatDecoder<'a> {
    node: NodeId,
    nodes: &'a NodeTable,
    partitions: PartitionCount,
    /// The last full heartbeat, whose trusted members have been moved to `trusts`.
    last_full: Option<Arc<NodeHeartbeat>>,
    trusts: Arc<BTreeSet<MemberId>>,
}

impl<'a> HeartbeatDecoder<'a> {
    pub(super) fn new(node: NodeId, nodes: &'a NodeTable, partitions: PartitionCount) -> Self {
        Self {
            node,
            nodes,
            partitions,
            last_full: None,
            trusts: Arc::default(),
        }
    }

    /// Handles a message and returns the acknowledgment to send. `sink` is `None` during the
    /// bootstrap.
    pub(super) fn receive(
        &mut self,
        message: Message,
        now: Tick,
        sink: Option<&Heartbeats>,
    ) -> Result<Option<Acknowledgement>, ConnectionError> {
        match message {
            Message::NodeHeartbeat(mut heartbeat) => {
                self.check_groups(&heartbeat)?;
                self.trusts = Arc::new(std::mem::take(&mut Arc::make_mut(&mut heartbeat).trusts));
                self.last_full = Some(Arc::clone(&heartbeat));
                self.nodes.on_heartbeat(&self.node, now, Arc::clone(&heartbeat));
                Ok(sink.and_then(|sink| sink.on_heartbeat(self.node, &heartbeat, &self.trusts, 0)))
            }
            Message::RepeatedHeartbeat(repeated) => {
                let heartbeat = Arc::new(self.expand(&repeated)?);
                self.update_trusts(&repeated.trust_changes)?;
                self.nodes.on_heartbeat(&self.node, now, Arc::clone(&heartbeat));
                self.nodes.on_repeated(&self.node, now, &repeated);
                let Some(sink) = sink else { return Ok(None) };
                if let Some(sample) = repeated.health {
                    sink.health.on_node_report(self.node, sample.health, now);
                }
                let acknowledgement =
                    sink.on_heartbeat(self.node, &heartbeat, &self.trusts, repeated.pause_ms);
                Ok(acknowledgement.filter(|_| repeated.needs_acknowledgement))
            }
            other => Err(unexpected(&other, "a heartbeat")),
        }
    }

    fn expand(&self, repeated: &RepeatedHeartbeat) -> Result<NodeHeartbeat, DecodeError> {
        let Some(last) = &self.last_full else {
            return Err(DecodeError::new(
                "a heartbeat",
                "it repeats a heartbeat that was not sent",
            ));
        };
        if repeated.pause_ms > HEARTBEAT_PAUSE_MS_MAX {
            return Err(DecodeError::new("a heartbeat", "its pause is too long"));
        }
        Ok(NodeHeartbeat {
            number: repeated.number,
            clock: repeated.clock,
            through: repeated.through,
            ..NodeHeartbeat::clone(last)
        })
    }

    fn update_trusts(&mut self, changes: &BTreeSet<MemberId>) -> Result<(), DecodeError> {
        for member in changes {
            let trusts = Arc::make_mut(&mut self.trusts);
            if !trusts.remove(member) {
                trusts.insert(*member);
            }
        }
        if self.trusts.len() > TRUSTED_MAX {
            return Err(DecodeError::new("a heartbeat", "it lists too many members"));
        }
        Ok(())
    }

    fn check_groups(&self, heartbeat: &NodeHeartbeat) -> Result<(), ConnectionError> {
        let last_partitions = heartbeat.leads.keys().map(|group| group.last);
        check_partitions_exist("a heartbeat", last_partitions, self.partitions)?;
        let layout = Layout::new(self.partitions, heartbeat.level);
        if heartbeat
            .leads
            .keys()
            .any(|group| layout.group_of(group.last) != *group)
        {
            return Err(
                DecodeError::new("a heartbeat", "it refers to a Raft group that does not exist").into(),
            );
        }
        Ok(())
    }
}
