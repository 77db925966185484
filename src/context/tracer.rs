//! Traces of requests through a node, and from one node to others. Only what is sampled is followed; everything else costs the
//! look that finds that out.
//!
//! The spans of a write: the request; under it the wait for its partition and the commit; and under that, in each other region,
//! that the commit was applied. What has to be known for the last stays in memory here, beside the log and not in it, and goes
//! before the batch with the commit ([`Message::Traced`](crate::wire::messages::Message::Traced)). So traces change no row and
//! no log entry, and are lost when a node is.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;

use crate::model::hlc::WallTime;
use crate::model::ids::{NodeId, PartitionId, RegionId};
use crate::model::limits;
use crate::model::trace::{SpanId, TraceContext, TraceId};
use crate::model::vector::Dot;
use crate::ports::clock::Clock;
use crate::ports::entropy::Entropy;
use crate::ports::spans::{FinishedSpan, SpanKind, SpanSink, SpanValue};

const MILLION: u64 = 1_000_000;

/// What is traced, and who gets it.
#[derive(Clone, Default)]
pub struct TraceOptions {
    /// Who gets the spans; without one only logs name traces.
    pub sink: Option<Arc<dyn SpanSink>>,
    /// Of a million requests that come without a trace, so many begin one, if somebody gets it.
    pub sampled_per_million: u64,
}

/// A request that is followed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestTrace {
    /// Its span: the parent of all that it sets in motion.
    pub context: TraceContext,
    parent: Option<SpanId>,
    begun: WallTime,
}

/// A write of such a request, on its way through a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteTrace {
    request: TraceContext,
    asked: WallTime,
    /// When its entry was built; none while it waits.
    begun: Option<WallTime>,
}

impl WriteTrace {
    /// A write of a request is about to be handed to its partition.
    pub fn new(request: TraceContext, now: WallTime) -> Self {
        Self {
            request,
            asked: now,
            begun: None,
        }
    }

    /// The request that it is of.
    pub fn request(&self) -> TraceContext {
        self.request
    }

    pub fn begin(&mut self, now: WallTime) {
        self.begun = Some(now);
    }
}

/// Commits that were made by requests that are followed, newest last.
#[derive(Default)]
struct Committed {
    traces: BTreeMap<(PartitionId, Dot), Vec<TraceContext>>,
    order: VecDeque<(PartitionId, Dot)>,
}

/// Follows requests.
pub struct Tracer {
    options: TraceOptions,
    region: RegionId,
    node: NodeId,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    /// Requests without a trace.
    untraced: AtomicU64,
    /// As many as there are in `committed`, so that nobody locks it for nothing.
    committed_count: AtomicUsize,
    committed: Mutex<Committed>,
}

impl Tracer {
    pub fn new(
        options: TraceOptions,
        (region, node): (RegionId, NodeId),
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
    ) -> Self {
        Self {
            options,
            region,
            node,
            clock,
            entropy,
            untraced: AtomicU64::new(0),
            committed_count: AtomicUsize::new(0),
            committed: Mutex::default(),
        }
    }

    /// A request has come, with the trace that it is part of, if any. None when it is not followed.
    pub fn begin(&self, given: Option<TraceContext>) -> Option<RequestTrace> {
        let (trace, parent) = match given {
            Some(given) if given.is_sampled => (given.trace, Some(given.span)),
            // Whoever has begun it has decided.
            Some(_) => return None,
            None if self.is_next_sampled() => {
                let halves = [self.entropy.next_u64(), self.entropy.next_u64()];
                let id = u128::from(halves[0]) << 64 | u128::from(halves[1]);
                (TraceId(id.max(1)), None)
            }
            None => return None,
        };
        let context = self.context_in(trace);
        let begun = self.clock.now();
        Some(RequestTrace {
            context,
            parent,
            begun,
        })
    }

    /// Evenly spread: of each million of requests exactly as many as are wanted.
    fn is_next_sampled(&self) -> bool {
        let per_million = self.options.sampled_per_million.min(MILLION);
        if per_million == 0 || self.options.sink.is_none() {
            return false;
        }
        let number = self.untraced.fetch_add(1, Ordering::Relaxed) % MILLION;
        (number + 1) * per_million / MILLION > number * per_million / MILLION
    }

    fn context_in(&self, trace: TraceId) -> TraceContext {
        TraceContext {
            trace,
            span: SpanId(self.entropy.next_u64().max(1)),
            is_sampled: true,
        }
    }

    fn take(&self, mut span: FinishedSpan) {
        if let Some(sink) = &self.options.sink {
            span.attributes
                .push(("atoll.region", self.region.to_string().into()));
            span.attributes.push(("atoll.node", self.node.to_string().into()));
            sink.take(span);
        }
    }

    pub fn end(
        &self,
        request: &RequestTrace,
        name: String,
        is_failed: bool,
        attributes: Vec<(&'static str, SpanValue)>,
    ) {
        self.take(FinishedSpan {
            context: request.context,
            parent: request.parent,
            kind: SpanKind::Server,
            name,
            begun: request.begun,
            ended: self.clock.now(),
            is_failed,
            attributes,
        });
    }

    /// A write was passed on to the node that leads its partition, and is answered.
    pub fn passed_on(&self, write: &WriteTrace, call: TraceContext, leader: NodeId, partition: PartitionId) {
        self.take(FinishedSpan {
            context: call,
            parent: Some(write.request.span),
            kind: SpanKind::Client,
            name: "forward to the partition leader".to_owned(),
            begun: write.asked,
            ended: self.clock.now(),
            is_failed: false,
            attributes: vec![
                ("atoll.partition", partition.0.into()),
                ("atoll.leader", leader.to_string().into()),
            ],
        });
    }

    /// The place of a call to another node in the trace of a write.
    pub fn call_of(&self, write: &WriteTrace) -> TraceContext {
        self.context_in(write.request.trace)
    }

    /// A write is durable, in the commit that ends with `last`; what it changed nothing by is in none.
    pub fn committed(&self, partition: PartitionId, last: Option<Dot>, write: &WriteTrace) {
        let now = self.clock.now();
        let begun = write.begun.unwrap_or(now);
        let commit = self.context_in(write.request.trace);
        let part = |context, name: &str, begun, ended| FinishedSpan {
            context,
            parent: Some(write.request.span),
            kind: SpanKind::Internal,
            name: name.to_owned(),
            begun,
            ended,
            is_failed: false,
            attributes: vec![("atoll.partition", partition.0.into())],
        };
        let waited = self.context_in(write.request.trace);
        self.take(part(waited, "wait for the partition", write.asked, begun));
        self.take(part(commit, "commit", begun, now));
        if let Some(last) = last {
            self.remember((partition, last), commit);
        }
    }

    fn remember(&self, commit: (PartitionId, Dot), trace: TraceContext) {
        let mut committed = self.committed.lock();
        let traces = committed.traces.entry(commit).or_default();
        // `<`: exactly so many are kept.
        if traces.len() < limits::TRACES_OF_COMMIT_MAX {
            traces.push(trace);
        }
        if traces.len() == 1 {
            committed.order.push_back(commit);
        }
        // `>`: exactly so many are kept.
        if committed.order.len() > limits::TRACED_COMMITS_MAX
            && let Some(oldest) = committed.order.pop_front()
        {
            committed.traces.remove(&oldest);
        }
        self.committed_count
            .store(committed.order.len(), Ordering::Release);
    }

    /// The traces that have a part in a commit, for whoever ships it.
    pub fn of_commit(&self, partition: PartitionId, last: Dot) -> Option<Vec<TraceContext>> {
        if self.committed_count.load(Ordering::Acquire) == 0 {
            return None;
        }
        self.committed.lock().traces.get(&(partition, last)).cloned()
    }

    /// A commit of another region that came at `received` is durable here.
    pub fn applied(&self, partition: PartitionId, last: Dot, commit: TraceContext, received: WallTime) {
        self.take(FinishedSpan {
            context: self.context_in(commit.trace),
            parent: Some(commit.span),
            kind: SpanKind::Consumer,
            name: "apply in another region".to_owned(),
            begun: received,
            ended: self.clock.now(),
            is_failed: false,
            attributes: vec![
                ("atoll.partition", partition.0.into()),
                ("atoll.origin", last.replica.region.to_string().into()),
            ],
        });
    }

    /// The time, for those who begin something.
    pub fn now(&self) -> WallTime {
        self.clock.now()
    }
}

#[cfg(test)]
#[path = "tracer_test.rs"]
mod tests;
