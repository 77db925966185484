//! Commands for buckets and objects.

pub(crate) mod bucket;
mod bucket_logging;
mod lock;
pub(crate) mod object;
