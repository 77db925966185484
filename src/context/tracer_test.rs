//! Tests trace sampling and the spans emitted for a write.

use super::*;
use crate::model::ids::{Incarnation, ReplicaId};
use crate::ports::clock::SystemClock;
use crate::ports::entropy::SeededEntropy;

#[derive(Default)]
struct Kept(Mutex<Vec<FinishedSpan>>);

impl SpanSink for Kept {
    fn take(&self, span: FinishedSpan) {
        self.0.lock().push(span);
    }
}

fn tracer(sampled_per_million: u64) -> (Tracer, Arc<Kept>) {
    let kept = Arc::new(Kept::default());
    let options = TraceOptions {
        sink: Some(Arc::<Kept>::clone(&kept)),
        sampled_per_million,
    };
    let own = ("us".parse().unwrap(), "us-1".parse().unwrap());
    let (clock, entropy) = (Arc::new(SystemClock::default()), Arc::new(SeededEntropy::new(1)));
    (Tracer::new(options, own, clock, entropy), kept)
}

fn given(is_sampled: bool) -> TraceContext {
    TraceContext {
        trace: TraceId(7),
        span: SpanId(8),
        is_sampled,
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
fn who_has_begun_a_trace_decides_whether_it_is_followed() {
    let (tracer, _) = tracer(1_000_000);
    let request = tracer.begin(Some(given(true))).unwrap();
    assert_eq!(request.context.trace, TraceId(7));
    assert_eq!(request.parent, Some(SpanId(8)));
    assert_ne!(request.context.span, SpanId(8));
    assert_eq!(tracer.begin(Some(given(false))), None);
    assert_eq!(tracer.begin(None).unwrap().parent, None);
}

#[test]
fn as_many_new_traces_begin_as_are_wanted() {
    for (per_million, wanted) in [(0, 0), (1, 0), (10_000, 10), (500_000, 500), (1_000_000, 1000)] {
        let (tracer, _) = tracer(per_million);
        let begun = (0..1000).filter(|_| tracer.begin(None).is_some()).count();
        assert_eq!(begun, wanted, "{per_million}");
    }
    let options = TraceOptions {
        sink: None,
        sampled_per_million: 1_000_000,
    };
    let (mut silent, _) = tracer(0);
    silent.options = options;
    assert_eq!(silent.begin(None), None, "no sink is configured");
}

#[test]
fn a_write_leaves_its_way_behind_and_can_be_followed_to_other_regions() {
    let (tracer, kept) = tracer(0);
    let request = tracer.begin(Some(given(true))).unwrap();
    let mut write = WriteTrace::new(request.context, tracer.now());
    write.begin(tracer.now());
    let partition = PartitionId(3);
    assert_eq!(tracer.of_commit(partition, dot(5)), None);
    tracer.committed(partition, Some(dot(5)), &write);
    let traces = tracer.of_commit(partition, dot(5)).unwrap();
    assert_eq!(tracer.of_commit(partition, dot(6)), None);
    tracer.applied(partition, dot(5), traces[0], tracer.now());
    tracer.end(&request, "PUT".to_owned(), false, Vec::new());
    let spans = kept.0.lock();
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
    assert!(spans.iter().all(|span| span.begun <= span.ended));
    assert_eq!(spans[1].parent, Some(request.context.span));
    assert_eq!(spans[2].parent, Some(spans[1].context.span));
    assert_eq!(spans[3].parent, Some(SpanId(8)));
}

#[test]
fn only_so_many_commits_are_remembered() {
    let (tracer, _) = tracer(0);
    let write = WriteTrace::new(given(true), tracer.now());
    let count = limits::TRACED_COMMITS_MAX as u64 + 1;
    for seq in 1..=count {
        tracer.committed(PartitionId(0), Some(dot(seq)), &write);
    }
    assert_eq!(tracer.of_commit(PartitionId(0), dot(1)), None);
    assert!(tracer.of_commit(PartitionId(0), dot(2)).is_some());
    assert!(tracer.of_commit(PartitionId(0), dot(count)).is_some());
}
