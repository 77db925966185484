//! Counters, request traces and protocol violations. All layers record them, and `node` exports
//! them.

pub mod counts;
pub mod tracer;
pub mod violations;
