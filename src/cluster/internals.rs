//! Items that only tests and benchmarks use. Production code must not import them.

pub use crate::health::status::ResyncStatus;
pub use crate::metadata::retention_caps::RetentionCap;
pub use crate::state::partition_table::PurgeBacklog;
