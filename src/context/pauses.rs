//! Persists operator decisions to pause or resume the links to a region, and applies them to this
//! node's links. In a multi-node region, the `region` module propagates them to the other nodes.

use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::context::breaches::Breach;
use crate::context::node::NodeContext;
use crate::model::hlc::check_time;
use crate::model::ids::RegionId;
use crate::model::pauses::{LinkPause, LinkPauses};
use crate::ports::clock::Clock as _;
use crate::ports::store::{Durability, Family, StoreError, WriteSet};
use crate::wire::keys::meta;
use crate::wire::pauses::encode_pause;

/// The pause and resume decisions known to this node.
pub struct PauseTable {
    known: Mutex<LinkPauses>,
    changed: watch::Sender<u64>,
}

impl PauseTable {
    /// Creates the table from the stored decisions, with which the links were already initialized.
    pub fn new(known: LinkPauses) -> Self {
        Self {
            known: Mutex::new(known),
            changed: watch::Sender::new(0),
        }
    }

    /// Returns all known decisions, for propagation to other nodes.
    pub fn all(&self) -> Vec<(RegionId, LinkPause)> {
        self.known.lock().all()
    }

    /// Returns a receiver for a counter that is incremented on every change.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Applies an operator's decision immediately. The returned channel resolves once the decision
    /// is durable.
    pub fn decide(
        &self,
        context: &NodeContext,
        region: RegionId,
        is_paused: bool,
    ) -> oneshot::Receiver<Result<(), StoreError>> {
        // The lock ensures that decisions have the same order in memory and on disk.
        let mut known = self.known.lock();
        let pause = known.decide(region, is_paused, context.clock.now(), context.identity.node);
        self.put_in_force(context, region, pause)
    }

    /// Merges decisions from another node of the region. New decisions take effect immediately.
    /// There is no wait for durability, because a lost decision would be received again.
    pub fn merge(&self, context: &NodeContext, told: Vec<(RegionId, LinkPause)>) {
        let mut known = self.known.lock();
        for (region, pause) in told {
            // No operator could override a decision with a far-future timestamp.
            if let Err(drift) = check_time(context.clock.now(), pause.stamp.at) {
                context
                    .breaches
                    .note(Breach::FarFuture, &pause.stamp.node, &drift);
                continue;
            }
            // The sender's configuration may contain regions that are unknown here.
            if context.peer(&region).is_some() && known.take(region, pause) {
                drop(self.put_in_force(context, region, pause));
            }
        }
    }

    fn put_in_force(
        &self,
        context: &NodeContext,
        region: RegionId,
        pause: LinkPause,
    ) -> oneshot::Receiver<Result<(), StoreError>> {
        let LinkPause { is_paused, stamp } = pause;
        tracing::info!(
            region = %context.identity.region, peer = %region, is_paused, asked = %stamp.node,
            "link paused or resumed by an operator"
        );
        let mut set = WriteSet::new();
        set.put(Family::Meta, &meta::paused_link(&region), &encode_pause(&pause));
        let (done, written) = oneshot::channel();
        let told = Box::new(move |result| drop(done.send(result)));
        context.committer.submit(set, Durability::Synced, told);
        if let Some(peer) = context.peer(&region) {
            peer.set_paused(is_paused, context.identity.region);
        }
        self.changed.send_modify(|count| *count += 1);
        written
    }
}
