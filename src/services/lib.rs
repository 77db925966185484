//! Operator commands and data services: backups, change data capture, erasure, keys and
//! cluster administration.
//!
//! This crate builds on `atoll-coordinator` and `atoll-objects`. `atoll-api` exposes the services
//! over HTTP, and `atoll-node` creates them and starts their workers.
//!
//! # Design
//!
//! `ServiceLayer` holds the services of one engine. `ClusterMetadata` holds the services that exist
//! once per node, which all engines share (decision 0125).
//!
//! A long operation starts by writing a replicated record: a job, an erasure or a new region list.
//! A supervised worker, usually on the leader of the system partition, derives the remaining steps
//! from that record (decision 0129). Feeds, sinks and backups consume the replication log through
//! `RegionLog`, so a slow destination does not delay writes (decision 0073).
//!
//! # Modules
//!
//! - `access`: access keys, KMS keys, tenant names and audit log heads.
//! - `admin`: nodes, regions, placements, upgrades, durability surveys and dropped data.
//! - `backup`: archiving, verification, restores and the S3 cold store (decision 0074).
//! - `cdc`: change feeds, and sinks for webhooks, NATS and Kafka (decision 0075).
//! - `jobs`: leader workers, job records and progress reports.
//! - `merge_handlers`: built-in and WebAssembly conflict resolution (decision 0080).
//! - `redaction`: erasure of keys and tenants from every node's files (decision 0071).
//! - `construction` and `cluster_metadata`: create the services and start their workers.
//!
//! # Invariants
//!
//! - Job steps are idempotent, because a new leader repeats unfinished work.
//! - A sink or backup stores its log position only after delivering or archiving the changes.
//! - Replacing the root of the manifest is the only commit point of a backup.
//! - Changes to a backup or a cold store require a proof of ownership (decision 0098).
//! - A restore applies its data as new writes, and skips the keys of known later erasures.
//!
//! # Making changes
//!
//! - **Namespace or bucket setting:** handle the field in `backup/settings.rs`, which does not
//!   compile otherwise. Bucket documents are restored whatever their names. If a document must not
//!   apply to a copy of the bucket, exclude it in `bucket_changes`.
//! - **System table in `_iam`:** restore it in `backup/system_records.rs`, or add it to
//!   `OPERATIONAL_PREFIXES` in that file. A whole restore warns about any other table.
//! - **Admin job:** follow the steps in `jobs/mod.rs`. Pin the job's record in
//!   `tests/formats/roots.rs`. Its limits, and any types that lower crates read, belong in
//!   `model/limits` and `model/services` of `atoll-core`.
//! - **Service or worker:** create and start it in `construction.rs`, or in `cluster_metadata.rs`
//!   if it exists once per node. List a worker in `docs/operations/workers.md` and in
//!   `tests/in_process/cluster/workers.rs`.
//! - **Sink protocol:** extend `SinkProtocol` in `atoll-core`, and `cdc/sink/destination.rs`.
//! - **Record type:** render its values in `cdc/feed/json.rs`.

// Proving that a future is `Send` descends through every component that it references.
#![recursion_limit = "256"]

pub mod access;
pub mod admin;
pub mod backup;
pub mod cdc;
mod cluster_metadata;
mod construction;
#[doc(hidden)]
pub mod internals;
pub mod jobs;
pub mod join;
mod json_text;
pub mod merge_handlers;
pub mod redaction;

pub use cluster_metadata::ClusterMetadata;
pub use construction::{ErasureParts, ServiceLayer, ServiceParts};
pub use json_text::JsonText;
