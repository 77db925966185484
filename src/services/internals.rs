//! Items that only tests and benchmarks use. Production code must not import them.

pub use crate::admin::departure_scan::CheckedPage;
pub use crate::admin::departure_survey::UnshippedRange;
pub use crate::backup::target::Target;
