//! Version vectors, and the session and stability rules that are built on them.
//!
//! Each partition has a separate version vector. A session spans partitions, and records one
//! timestamp per region instead.
//!
//! - `vector`, `lineage`: dots and version vectors, and the pruning of retired incarnations.
//! - `session`, `footprint`: consistency levels, and the writes that a session has observed.
//! - `coverage`: the timestamp through which a partition has applied another region's changes.
//! - `frontier`, `releases`: dependencies between partitions (decision 0102).
//! - `stability`: the point at which a tombstone can be purged (decision 0068).

mod coverage;
pub mod footprint;
mod frontier;
mod lineage;
mod releases;
mod session;
pub(crate) mod stability;
mod vector;

pub use coverage::{Coverage, CoverageReport};
pub use frontier::Frontier;
pub use lineage::Lineage;
pub use releases::{BucketHash, Releases};
pub use session::{Consistency, SessionToken};
pub use stability::{MemberVector, Stability, are_predecessors_stable};
pub use vector::{Dot, VersionVector};
