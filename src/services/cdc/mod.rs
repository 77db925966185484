//! Change data capture: change feeds, and sinks that deliver events to other systems.

pub mod feed;
pub mod region_log;
pub mod sink;
