//! Commands for buckets and objects.

pub(crate) mod bucket;
mod bucket_logging;
mod bucket_website;
mod lock;
pub(crate) mod object;
