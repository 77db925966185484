//! Counters, request traces and protocol violations. All layers record them, and `node` exports
//! them.

mod counts;
mod tracer;
mod violations;

pub use counts::{
    AccessLogCounts, ByName, Counter, ErasureCounts, GroupCounts, Histogram, NodeCounters, SinkCounts,
    exponential_bounds,
};
pub use tracer::{RequestTrace, SpanOutcome, TraceOptions, Tracer, WriteTrace};
pub use violations::{Violation, Violations};
