//! S3 server access logs (docs/guides/access-logs.md, decision 0090).
//!
//! `record` formats each request, `buffer` batches the records in memory, and `delivery` writes the
//! batches as objects. `journal` keeps a copy of the batches in the store. `configuration` stores and
//! validates a bucket's target.
//!
//! Both buckets are looked up in the catalog of the engine that executes the request. The records
//! of a placed bucket therefore never leave its placement.

mod buffer;
pub(crate) mod configuration;
pub(crate) mod delivery;
pub(crate) mod journal;
pub(super) mod record;

pub(crate) use buffer::AccessLogBuffer;
