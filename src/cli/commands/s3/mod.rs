//! Commands for buckets and objects.

pub(crate) mod bucket;
mod bucket_logging;
mod bucket_website;
pub(crate) mod import;
mod lock;
pub(crate) mod object;
