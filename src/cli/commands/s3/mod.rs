//! Commands for buckets and objects.

pub mod bucket;
pub mod bucket_logging;
pub mod lock;
pub mod object;
