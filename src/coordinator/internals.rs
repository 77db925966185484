//! Items that only tests and benchmarks use. Production code must not import them.

pub use crate::consistency::forwarded_writes::WAIT_MAX;
pub use crate::consistency::proxied::cleanup::delete_orphans;
pub use crate::namespaces::elections::{ArbiterCandidate, BucketNameReservation};
