//! Tests trace sampling and the spans emitted for a write.

use atoll_core::model::ids::{Incarnation, ReplicaId};

use super::*;
use crate::env::{SeededEntropy, SystemClock};

#[derive(Default)]
struct RecordingSink(Mutex<Vec<FinishedSpan>>);

impl SpanSink for RecordingSink {
    fn record(&self, span: FinishedSpan) {
        self.0.lock().push(span);
    }
}

fn tracer(sampled_per_million: u64) -> (Tracer, Arc<RecordingSink>) {
    let recorded = Arc::new(RecordingSink::default());
    let options = TraceOptions {
        sink: Some(Arc::<RecordingSink>::clone(&recorded)),
        sampled_per_million,
    };
    let local = ("us".parse().unwrap(), "us-1".parse().unwrap());
    let clock = Arc::new(SystemClock::default());
    let entropy = Arc::new(SeededEntropy::new(1));
    (Tracer::new(options, local, clock, entropy), recorded)
}

fn sampled_context() -> TraceContext {
    TraceContext {
        trace: TraceId(7),
        span: SpanId(8),
        is_sampled: true,
    }
}

fn dot(seq: u64) -> Dot {
    let replica = ReplicaId {
        region: "us".parse().unwrap(),
        incarnation: Incarnation::FIRST,
    };
    Dot { replica, seq }
}

#[test]
fn incoming_sampling_decision_is_honored() {
    let (tracer, _) = tracer(1_000_000);
    let request = tracer.start(Some(sampled_context())).unwrap();
    assert_eq!(request.context.trace, TraceId(7));
    assert_eq!(request.parent, Some(SpanId(8)));
    assert_ne!(request.context.span, SpanId(8));
    let unsampled = TraceContext {
        is_sampled: false,
        ..sampled_context()
    };
    assert_eq!(tracer.start(Some(unsampled)), None);
    assert_eq!(tracer.start(None).unwrap().parent, None);
}

#[test]
fn new_traces_follow_sampling_rate() {
    for (per_million, expected) in [(0, 0), (1, 0), (10_000, 10), (500_000, 500), (1_000_000, 1000)] {
        let (tracer, _) = tracer(per_million);
        let started = (0..1000).filter(|_| tracer.start(None).is_some()).count();
        assert_eq!(started, expected, "{per_million}");
    }
    let options = TraceOptions {
        sink: None,
        sampled_per_million: 1_000_000,
    };
    let (mut without_sink, _) = tracer(0);
    without_sink.options = options;
    assert_eq!(without_sink.start(None), None, "no sink is configured");
}

#[test]
fn write_emits_linked_spans_across_regions() {
    let (tracer, recorded) = tracer(0);
    let request = tracer.start(Some(sampled_context())).unwrap();
    let mut write = WriteTrace::new(request.context, tracer.now());
    write.start(tracer.now());
    let partition = PartitionId(3);
    assert_eq!(tracer.traces_for_commit(partition, dot(5)), None);
    tracer.committed(partition, Some(dot(5)), &write);
    let traces = tracer.traces_for_commit(partition, dot(5)).unwrap();
    assert_eq!(tracer.traces_for_commit(partition, dot(6)), None);
    tracer.on_applied(partition, dot(5), traces[0], tracer.now());
    tracer.end(&request, "PUT".to_owned(), SpanOutcome::Succeeded, Vec::new());
    let spans = recorded.0.lock();
    let names: Vec<_> = spans.iter().map(|span| span.name.as_str()).collect();
    assert_eq!(
        names,
        [
            "wait for the partition",
            "commit",
            "apply in another region",
            "PUT"
        ]
    );
    assert!(spans.iter().all(|span| span.context.trace == TraceId(7)));
    assert!(spans.iter().all(|span| span.started <= span.ended));
    assert_eq!(spans[1].parent, Some(request.context.span));
    assert_eq!(spans[2].parent, Some(spans[1].context.span));
    assert_eq!(spans[3].parent, Some(SpanId(8)));
}

#[test]
fn traced_commits_are_bounded() {
    let (tracer, _) = tracer(0);
    let write = WriteTrace::new(sampled_context(), tracer.now());
    let count = limits::TRACED_COMMITS_MAX as u64 + 1;
    for seq in 1..=count {
        tracer.committed(PartitionId(0), Some(dot(seq)), &write);
    }
    assert_eq!(tracer.traces_for_commit(PartitionId(0), dot(1)), None);
    assert!(tracer.traces_for_commit(PartitionId(0), dot(2)).is_some());
    assert!(tracer.traces_for_commit(PartitionId(0), dot(count)).is_some());
}
