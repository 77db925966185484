//! Buckets and their settings, object versions, and the layout of object data.
//!
//! A bucket is a namespace, and an object is a record with one row per version. Large versions
//! reference content-addressed chunks, which replicate separately from the rows.
//!
//! - `object`, `bucket`: versions and bucket settings.
//! - `lifecycle`, `lock`, `notification`, `search`, `sse`, `storage_class`: bucket features.
//! - `import`: versions that were copied from another store (decision 0144).
//! - `chunk`, `missing_chunks`, `transfer_window`: chunk addresses, and the scheduling of
//!   transfers.
//! - `pack`, `striping`, `storage_report`: erasure coding and shard placement (decision 0092).
//! - `catalog_slots`: the division of the pack catalog among nodes (decision 0147).
//! - `quarantine`: stored data that no record lists or deletes (decision 0096).

pub mod bucket;
mod catalog_slots;
mod chunk;
pub mod import;
mod lifecycle;
mod lifecycle_rules;
pub mod lock;
mod missing_chunks;
mod notification;
pub mod object;
mod pack;
pub(crate) mod quarantine;
mod search;
pub mod sse;
mod storage_class;
mod storage_report;
pub(crate) mod striping;
pub mod transfer_window;

pub use catalog_slots::{
    CatalogRows, ShardingState, ShardingStep, SlotCopy, SlotPage, SlotQuery, SlotSet, SlotVersion,
};
pub use chunk::{Chunk, ChunkId, ChunkOwner, ChunkScope};
pub use lifecycle::{
    Day, Expiration, ExpirationCandidate, ExpirationRule, ExpiredKind, NoncurrentExpiration,
    TransitionMinimum, VersionScanState, earliest_expiration, is_upload_expired,
};
pub use lifecycle_rules::LifecycleRules;
pub use missing_chunks::{DueChunk, MissingChunks};
pub use notification::{Cause, EventType, Notification, NotificationRule, RuleKind};
pub use pack::{
    CatalogTotals, Extent, Pack, PackChange, PackContents, PackDescription, PackId, PackState, Shard,
    ShardId, ShardState, Stripe,
};
pub use quarantine::{
    Amount, ChunkRelease, Evidence, HeldChunk, HeldPack, QuarantineAction, QuarantineReport, Remainder,
    UnknownKind, Uptime,
};
pub use search::{
    Attribute, Comparison, FoundObject, IndexState, Search, SearchCondition, SearchIndexes, SearchPage,
};
pub use storage_class::{
    CLASS_HEADER, COLD_AFTER_DAYS, Demand, ObjectStorage, RESTORE_HEADER, StorageClass, Tier,
};
pub use storage_report::{
    DiskReport, DiskState, Reclaimable, ScanProgress, StorageReport, StorageTally, TierUsage, is_low_on_space,
};
pub use striping::{Coding, Scheme, ShardCandidate, ShardHealth, StripeLayout, weighted_score};
