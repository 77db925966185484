//! The missing chunks that wait for a download from one source.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::ids::PartitionId;
use atoll_core::model::limits;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::objects::transfer_window::TransferWindow;
use atoll_core::model::time::Tick;
use atoll_runtime::env::Priority;

use crate::chunks::ChunkSource;

/// Duration of a failed request that indicates starvation. A lost connection fails a request sooner.
const STARVATION: Duration = Duration::from_secs(30);
/// Time for which starved pulls share the link with clients. Equals the timeout of a starved request.
const PROMOTION: Duration = Duration::from_secs(60);

/// The sources that this node may use for some chunks of a partition.
pub(super) struct PullPlan {
    pub(super) partition: PartitionId,
    /// Whether this node led the partition when it selected the sources.
    pub(super) is_leader: bool,
    /// The sources, in order of preference.
    pub(super) sources: Vec<ChunkSource>,
    /// Whether further sources are omitted, because the leader or a hub fetches from them.
    pub(super) is_restricted: bool,
    /// Whether the sources bypass the leader or a hub.
    pub(super) is_bypass: bool,
}

/// A missing chunk and the source to request it from.
pub(super) struct Pull {
    pub(super) id: ChunkId,
    pub(super) plan: Arc<PullPlan>,
    /// Index of the source that is expected to have the chunk.
    first: usize,
    failures: usize,
    /// Time at which a queued bypass returns to the backlog. Otherwise, every node would fetch the whole
    /// backlog after an outage.
    expires_at: Option<Tick>,
}

impl Pull {
    pub(super) fn new(id: ChunkId, plan: &Arc<PullPlan>, first: usize) -> Self {
        Self {
            id,
            plan: Arc::clone(plan),
            first,
            failures: 0,
            expires_at: None,
        }
    }

    pub(super) fn source(&self) -> &ChunkSource {
        let sources = &self.plan.sources;
        &sources[(self.first + self.failures) % sources.len()]
    }

    pub(super) fn is_expired(&self, now: Tick) -> bool {
        self.expires_at.is_some_and(|at| now >= at)
    }

    /// Switches to the next source. Returns `false` if all sources have failed.
    pub(super) fn fail_over(&mut self) -> bool {
        self.failures += 1;
        self.failures < self.plan.sources.len()
    }
}

/// The pulls from one source. Each source has its own queue, so a slow link delays no other link.
#[derive(Default)]
pub(super) struct PullQueue {
    pub(super) waiting: VecDeque<Pull>,
    pub(super) window: TransferWindow,
    /// Number of requests in flight.
    pub(super) in_flight: usize,
    /// Time at which the source last supplied a chunk.
    pub(super) delivered_at: Option<Tick>,
    /// Number of chunks that are expected to fit in a response. References do not include sizes.
    chunks_per_response: usize,
    promoted_until: Tick,
}

impl PullQueue {
    /// Queues a pull. A node that bypasses its leader or hub works through the backlog in reverse, so
    /// that the two nodes fetch different chunks.
    pub(super) fn push(&mut self, mut pull: Pull, bypass_until: Tick) {
        if pull.plan.is_bypass {
            pull.expires_at = Some(bypass_until);
            self.waiting.push_front(pull);
        } else {
            self.waiting.push_back(pull);
        }
    }

    /// Takes the chunks for the next request, if fewer than `limit` requests are in flight and the
    /// window has room.
    pub(super) fn next_request(&mut self, limit: usize) -> Option<Vec<Pull>> {
        let size = self.window.size().min(limit);
        if self.waiting.is_empty() || self.in_flight >= size {
            return None;
        }
        // A short queue is spread over the window, in case its chunks are larger than expected.
        let share = self.waiting.len().div_ceil(size - self.in_flight);
        let count = share
            .min(self.chunks_per_response)
            .clamp(1, limits::PULL_CHUNKS_MAX);
        self.in_flight += 1;
        Some(self.waiting.drain(..count).collect())
    }

    /// Returns the priority of new requests. Priorities are strict, so continuous transfers for clients
    /// would otherwise stop replication.
    pub(super) fn priority(&self, now: Tick) -> Priority {
        if now < self.promoted_until {
            Priority::Foreground
        } else {
            Priority::Background
        }
    }

    /// Records a request that ended without chunks after `duration`.
    pub(super) fn on_aborted(&mut self, duration: Duration, now: Tick) {
        self.window.on_aborted(duration);
        if duration >= STARVATION {
            self.promoted_until = now.plus(PROMOTION);
        }
    }

    /// Records a response with chunks of `average_bytes` that took `duration`.
    pub(super) fn on_delivered(&mut self, average_bytes: usize, duration: Duration, now: Tick) {
        self.chunks_per_response = limits::CHUNK_BYTES_MAX / average_bytes.max(1);
        self.window.on_completed(duration, 1);
        self.delivered_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(is_bypass: bool) -> Arc<PullPlan> {
        Arc::new(PullPlan {
            partition: PartitionId(0),
            is_leader: true,
            sources: vec![ChunkSource::Packs],
            is_restricted: false,
            is_bypass,
        })
    }

    #[test]
    fn starved_pulls_are_promoted_temporarily() {
        let mut queue = PullQueue::default();
        let now = Tick::default();
        queue.on_aborted(STARVATION / 2, now);
        assert_eq!(queue.priority(now), Priority::Background);
        queue.on_aborted(STARVATION, now);
        assert_eq!(queue.priority(now), Priority::Foreground);
        assert_eq!(queue.priority(now.plus(PROMOTION)), Priority::Background);
    }

    #[test]
    fn bypass_runs_in_reverse_and_expires() {
        let ids = [b"a", b"b"].map(|bytes| ChunkId::in_default_scope(bytes));
        let deadline = Tick::from_millis(5);
        for (is_bypass, first) in [(false, ids[0]), (true, ids[1])] {
            let mut queue = PullQueue::default();
            for id in ids {
                queue.push(Pull::new(id, &plan(is_bypass), 0), deadline);
            }
            let pulls = queue.next_request(1).unwrap();
            assert_eq!((pulls[0].id, pulls[0].is_expired(deadline)), (first, is_bypass));
        }
    }

    #[test]
    fn small_chunks_share_a_request_and_each_completion_frees_the_window() {
        let plan = plan(false);
        let mut queue = PullQueue::default();
        let ids = (0..1000_u32).map(|number| ChunkId::in_default_scope(&number.to_be_bytes()));
        queue.waiting.extend(ids.map(|id| Pull::new(id, &plan, 0)));
        let sizes = |queue: &mut PullQueue| -> Vec<usize> {
            std::iter::from_fn(|| queue.next_request(usize::MAX))
                .map(|pulls| pulls.len())
                .collect()
        };
        assert_eq!(sizes(&mut queue), [1; 4]);
        queue.in_flight -= 1;
        queue.on_delivered(32 * 1024, Duration::from_millis(100), Tick::default());
        assert_eq!(sizes(&mut queue), [32; 3]);
    }
}
