//! Distributed request tracing. Unsampled requests pay only for the sampling check.
//!
//! A write has a request span, with child spans for the partition wait and the commit. Each remote
//! region adds an apply span under the commit span. The trace context for apply spans is kept in
//! memory, outside the log, and is sent ahead of the batch that contains the commit
//! ([`Message::Traced`](atoll_core::format::Message::Traced)). Tracing therefore never changes
//! rows or log entries, and pending traces are lost if the node fails.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use atoll_core::model::causality::Dot;
use atoll_core::model::ids::{NodeId, PartitionId, RegionId};
use atoll_core::model::time::WallTime;
use atoll_core::model::{SpanId, TraceContext, TraceId, limits};
use parking_lot::Mutex;

use crate::env::{Clock, Entropy, FinishedSpan, SpanKind, SpanSink, SpanValue};

const MILLION: u64 = 1_000_000;

/// Sampling and export settings for tracing.
#[derive(Clone, Default)]
pub struct TraceOptions {
    /// Destination for finished spans. Without a sink, trace IDs appear only in logs.
    pub sink: Option<Arc<dyn SpanSink>>,
    /// Sampling rate for requests that arrive without a trace context. Ignored if there is no sink.
    pub sampled_per_million: u64,
}

/// The result of a traced request. Only server-side errors count as failures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpanOutcome {
    Succeeded,
    Failed,
}

/// Trace state of a sampled request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestTrace {
    /// The request's span, which is the parent of all work that the request causes.
    pub context: TraceContext,
    parent: Option<SpanId>,
    started_at: WallTime,
}

/// Trace state of a sampled write as it passes through a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteTrace {
    request: TraceContext,
    submitted_at: WallTime,
    /// Time at which the log entry for the write was built. `None` while the write is queued.
    started_at: Option<WallTime>,
}

impl WriteTrace {
    /// Starts tracing a write just before it is submitted to its partition.
    pub fn new(request: TraceContext, now: WallTime) -> Self {
        Self {
            request,
            submitted_at: now,
            started_at: None,
        }
    }

    /// Returns the trace context of the originating request.
    pub fn request(&self) -> TraceContext {
        self.request
    }

    pub fn start(&mut self, now: WallTime) {
        self.started_at = Some(now);
    }
}

/// Trace contexts of recent commits made by sampled requests, oldest first.
#[derive(Default)]
struct CommitTraces {
    traces: BTreeMap<(PartitionId, Dot), Vec<TraceContext>>,
    order: VecDeque<(PartitionId, Dot)>,
}

/// Samples requests and emits their spans.
pub struct Tracer {
    options: TraceOptions,
    region: RegionId,
    node: NodeId,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    /// Number of requests that arrived without a trace context. Drives sampling.
    untraced: AtomicU64,
    /// Number of entries in `committed`, so that readers can skip the lock when it is empty.
    committed_count: AtomicUsize,
    committed: Mutex<CommitTraces>,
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

    /// Starts a request span, continuing the incoming trace if there is one. Returns `None` if the
    /// request is not sampled.
    pub fn start(&self, incoming: Option<TraceContext>) -> Option<RequestTrace> {
        let (trace, parent) = match incoming {
            Some(incoming) if incoming.is_sampled => (incoming.trace, Some(incoming.span)),
            // Respect the caller's decision not to sample.
            Some(_) => return None,
            None if self.is_next_sampled() => {
                let halves = [self.entropy.next_u64(), self.entropy.next_u64()];
                let id = u128::from(halves[0]) << 64 | u128::from(halves[1]);
                (TraceId(id.max(1)), None)
            }
            None => return None,
        };
        let context = self.new_span_context(trace);
        let started_at = self.clock.now();
        Some(RequestTrace {
            context,
            parent,
            started_at,
        })
    }

    /// Decides whether to trace the next request. Out of every million requests, exactly
    /// `sampled_per_million` are selected, at even intervals.
    fn is_next_sampled(&self) -> bool {
        let per_million = self.options.sampled_per_million.min(MILLION);
        if per_million == 0 || self.options.sink.is_none() {
            return false;
        }
        let number = self.untraced.fetch_add(1, Ordering::Relaxed) % MILLION;
        (number + 1) * per_million / MILLION > number * per_million / MILLION
    }

    fn new_span_context(&self, trace: TraceId) -> TraceContext {
        TraceContext {
            trace,
            span: SpanId(self.entropy.next_u64().max(1)),
            is_sampled: true,
        }
    }

    fn emit(&self, mut span: FinishedSpan) {
        if let Some(sink) = &self.options.sink {
            span.attributes
                .push(("atoll.region", self.region.to_string().into()));
            span.attributes.push(("atoll.node", self.node.to_string().into()));
            sink.record(span);
        }
    }

    pub fn end(
        &self,
        request: &RequestTrace,
        name: String,
        outcome: SpanOutcome,
        attributes: Vec<(&'static str, SpanValue)>,
    ) {
        self.emit(FinishedSpan {
            context: request.context,
            parent: request.parent,
            kind: SpanKind::Server,
            name,
            started: request.started_at,
            ended: self.clock.now(),
            is_failed: outcome == SpanOutcome::Failed,
            attributes,
        });
    }

    /// Emits the span for a forwarded write after the partition leader has responded.
    pub fn on_forwarded(
        &self,
        write: &WriteTrace,
        call: TraceContext,
        leader: NodeId,
        partition: PartitionId,
    ) {
        self.emit(FinishedSpan {
            context: call,
            parent: Some(write.request.span),
            kind: SpanKind::Client,
            name: "forward to the partition leader".to_owned(),
            started: write.submitted_at,
            ended: self.clock.now(),
            is_failed: false,
            attributes: vec![
                ("atoll.partition", partition.0.into()),
                ("atoll.leader", leader.to_string().into()),
            ],
        });
    }

    /// Creates the span context for a call to another node within a write's trace.
    pub fn call_context(&self, write: &WriteTrace) -> TraceContext {
        self.new_span_context(write.request.trace)
    }

    /// Emits the wait and commit spans for a durable write. `last` identifies the last change in
    /// the commit, or is `None` if the write changed nothing.
    pub fn committed(&self, partition: PartitionId, last: Option<Dot>, write: &WriteTrace) {
        let now = self.clock.now();
        let started_at = write.started_at.unwrap_or(now);
        let commit = self.new_span_context(write.request.trace);
        let child_span = |context, name: &str, started_at, ended_at| FinishedSpan {
            context,
            parent: Some(write.request.span),
            kind: SpanKind::Internal,
            name: name.to_owned(),
            started: started_at,
            ended: ended_at,
            is_failed: false,
            attributes: vec![("atoll.partition", partition.0.into())],
        };
        let waited = self.new_span_context(write.request.trace);
        self.emit(child_span(
            waited,
            "wait for the partition",
            write.submitted_at,
            started_at,
        ));
        self.emit(child_span(commit, "commit", started_at, now));
        if let Some(last) = last {
            self.remember((partition, last), commit);
        }
    }

    fn remember(&self, commit: (PartitionId, Dot), trace: TraceContext) {
        let mut committed = self.committed.lock();
        let traces = committed.traces.entry(commit).or_default();
        if traces.len() < limits::TRACES_PER_COMMIT_MAX {
            traces.push(trace);
        }
        if traces.len() == 1 {
            committed.order.push_back(commit);
        }
        // Evict the oldest commit once the limit is exceeded.
        if committed.order.len() > limits::TRACED_COMMITS_MAX
            && let Some(oldest) = committed.order.pop_front()
        {
            committed.traces.remove(&oldest);
        }
        self.committed_count
            .store(committed.order.len(), Ordering::Release);
    }

    /// Returns the trace contexts to ship along with a commit.
    pub fn traces_for_commit(&self, partition: PartitionId, last: Dot) -> Option<Vec<TraceContext>> {
        if self.committed_count.load(Ordering::Acquire) == 0 {
            return None;
        }
        self.committed.lock().traces.get(&(partition, last)).cloned()
    }

    /// Emits the apply span for a remote commit that arrived at `received` and is now durable.
    pub fn on_applied(&self, partition: PartitionId, last: Dot, commit: TraceContext, received: WallTime) {
        self.emit(FinishedSpan {
            context: self.new_span_context(commit.trace),
            parent: Some(commit.span),
            kind: SpanKind::Consumer,
            name: "apply in another region".to_owned(),
            started: received,
            ended: self.clock.now(),
            is_failed: false,
            attributes: vec![
                ("atoll.partition", partition.0.into()),
                ("atoll.origin", last.replica.region.to_string().into()),
            ],
        });
    }

    /// Returns the current time, for use as a span's start time.
    pub fn now(&self) -> WallTime {
        self.clock.now()
    }
}

#[cfg(test)]
#[path = "tracer_test.rs"]
mod tests;
