//! The times at which the region's nodes have detected the loss of a copy.

use std::collections::BTreeMap;

use atoll_core::inject_bug;
use atoll_core::model::ids::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The latest detected loss on each node of one engine. A survey that started before a loss may have
/// counted the lost copy.
#[derive(Default)]
pub struct DetectedLosses(Mutex<State>);

type Counter = Box<dyn Fn() -> u64 + Send>;

#[derive(Default)]
struct State {
    local: Option<Instant>,
    remote: BTreeMap<NodeId, Instant>,
    /// Each counter with its last value.
    counters: Vec<(Counter, u64)>,
}

impl DetectedLosses {
    /// Records that this node has just detected a loss.
    pub fn record(&self) {
        self.0.lock().local = Some(Instant::now());
    }

    /// Treats each increase of `counter` as a loss on this node. The counter must not block.
    pub fn watch(&self, counter: impl Fn() -> u64 + Send + 'static) {
        let value = counter();
        self.0.lock().counters.push((Box::new(counter), value));
    }

    /// Records a loss that another node has reported.
    pub fn record_remote(&self, node: NodeId, at: Instant) {
        inject_bug!(IgnoreRemoteLosses, return);
        let mut state = self.0.lock();
        let latest = state.remote.entry(node).or_insert(at);
        *latest = at.max(*latest);
    }

    /// Reads the counters, and returns the time of this node's latest loss.
    pub fn poll_local(&self) -> Option<Instant> {
        inject_bug!(IgnoreDetectedLosses, return None);
        let mut state = self.0.lock();
        let mut has_increased = false;
        for (counter, last) in &mut state.counters {
            let value = counter();
            has_increased |= value > *last;
            *last = value;
        }
        if has_increased {
            state.local = Some(Instant::now());
        }
        state.local
    }

    /// Returns the nodes that have detected a loss after `start`. `local` is this node.
    pub fn nodes_since(&self, local: NodeId, start: Instant) -> Vec<NodeId> {
        let mut losses = self.0.lock().remote.clone();
        losses.extend(self.poll_local().map(|at| (local, at)));
        losses.retain(|_, at| *at > start);
        losses.into_keys().collect()
    }
}
