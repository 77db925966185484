//! Typed access to system records, which hold the cluster's own replicated state (decision 0129).
//!
//! System records are registers in partition 0, which every node stores. The `_system` namespace
//! holds the [`settings`] of namespaces and tenants, and the `_iam` namespace holds everything else.
//!
//! A [`SystemRecord`] is a record ID with a [`RecordCodec`]. It reads from the local replica, and
//! builds writes for the coordinator to commit. A [`SystemTable`] consists of the `_iam` records
//! with one key prefix, and adds scans.
//!
//! # Adding a table
//!
//! 1. Declare a [`SystemTable`] next to its value type, or in [`iam`] if that type is in the core
//!    crate. The prefix must not overlap with the prefix of another table.
//! 2. Pin the encoding of the value in `tests/formats/roots.rs`.
//! 3. Commit writes with the coordinator's `IamRecords`.
//! 4. If requests need the values without disk I/O, add a [`TableCache`] to
//!    `NamespaceCatalog::catalogs`. To derive other state from each change, implement [`Catalog`].
//! 5. Choose in `services/backup/system_records.rs` whether a restore copies the table.

mod cache;
mod codec;
pub mod iam;
mod record;
mod settings;
mod table;

pub(crate) use cache::{Catalog, OnDelete, TableCache, load_catalog, load_record};
pub use codec::RecordCodec;
pub use record::SystemRecord;
pub use settings::{
    binding_record, drop_record, generation_start_record, kms_record, merge_handler_record,
    name_claim_record, setting_record, vote_record,
};
pub use table::{SystemTable, record_ids};

#[cfg(test)]
mod tables_test;
