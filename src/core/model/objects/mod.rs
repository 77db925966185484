//! Buckets and their settings, object versions, and the layout of object data.
//!
//! A bucket is a namespace, and an object is a record with one row per version. Large versions
//! reference content-addressed chunks, which replicate separately from the rows.
//!
//! - `object`, `bucket`: versions and bucket settings.
//! - `lifecycle`, `lock`, `notification`, `search`, `sse`, `storage_class`: bucket features.
//! - `chunk`, `missing_chunks`, `transfer_window`: chunk addresses, and the scheduling of
//!   transfers.
//! - `pack`, `striping`, `storage_report`: erasure coding and shard placement (decision 0092).
//! - `quarantine`: stored data that no record lists or deletes (decision 0096).

pub mod bucket;
pub mod chunk;
pub mod lifecycle;
pub mod lock;
pub mod missing_chunks;
pub mod notification;
pub mod object;
pub mod pack;
pub mod quarantine;
pub mod search;
pub mod sse;
pub mod storage_class;
pub mod storage_report;
pub mod striping;
pub mod transfer_window;
