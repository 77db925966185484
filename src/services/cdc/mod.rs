//! Change data capture: change feeds, and sinks that deliver events to other systems.

pub mod feed;
pub(crate) mod region_log;
pub mod sink;

pub use region_log::RegionLog;
