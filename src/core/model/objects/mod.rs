//! Buckets and their settings, object versions, and the layout of object data.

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
