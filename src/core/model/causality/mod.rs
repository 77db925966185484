//! Version vectors, and the session and stability rules that are built on them.

pub mod coverage;
pub mod footprint;
pub mod frontier;
pub mod lineage;
pub mod releases;
pub mod session;
pub mod stability;
pub mod vector;
