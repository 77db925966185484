//! Routes and executes client and operator requests, and enforces their consistency guarantees.
//!
//! The coordinator submits writes to the partitions of `atoll-replication`, and reads from the
//! local store. `atoll-objects`, `atoll-services` and `atoll-api` call its `Executor`. It is
//! independent of client protocols, and object chunks bypass it.
//!
//! # Design
//!
//! ```text
//! Executor ──> Guarantees::enter ──> Reader, Writer or Settings ──> Guard::finish ──> Response
//!                  └──> Forwarder ──> another region (Regions)
//!                           ├───────> another node (NodeForwarder)
//!                           └───────> several nodes that together hold the data (Gatherer)
//! ```
//!
//! Client requests and forwarded requests take the same path. If a leader, replica or home region
//! moves before anything is written, the executor routes the request again. A step that needs
//! further requests issues them through `Subrequests`, so components form no reference cycles.
//!
//! # Modules
//!
//! - `request`: admission, the executor, local reads and writes, and escrow (decision 0081).
//! - `routing`: forwarding to nodes, regions and placements, and read failover (decision 0056).
//! - `consistency`: sessions and global quorums (decision 0015), bounded staleness, barriers
//!   (decision 0102), read-after-create (decision 0103) and retries (decision 0105).
//! - `namespaces`: settings (decision 0054), home regions and bindings (decision 0086).
//! - `cluster`: Paxos (decision 0065), the region list (decision 0064) and rollback detection.
//! - `iam` and `system_transaction`: the write path of system records.
//! - `construction`: creates the components in dependency order, and starts their workers.
//!
//! # Invariants
//!
//! - A request never succeeds with a weaker guarantee than it specified. Its error states whether
//!   the write was applied, was not applied, or has an unknown outcome.
//! - A forwarded write that may have been applied is not retried on another node.
//! - A namespace has at most one active home region, unless an operator forces a move.
//! - A read is discarded if its replica was dropped while the read ran.
//!
//! # Making changes
//!
//! - **A query:** append variants to `Query` and `QueryResult` in `atoll-core`, and execute the
//!   query in `request/reader.rs`. If it spans partitions, merge the results in `routing/gather.rs`.
//! - **A record operation:** the writer passes transactions through, so most operations need no
//!   change here. `routing/home_claims.rs` selects the requests that must run in the home region.
//! - **A namespace setting:** extend `NamespaceChange` and `StoredSetting` in `atoll-core`, the
//!   namespace catalog in `atoll-cluster`, and `settings_to_write` and the validation in
//!   `namespaces/settings.rs`. Restore the setting in the `backup` module of `atoll-services`.
//! - **A bucket setting:** all settings of a bucket share one record, so a new document needs no
//!   change here. `atoll-api` validates the documents.
//! - **A component:** add a `component!` entry to `construction.rs`, after its dependencies.
// Proving that a future is `Send` descends through every component that it references.
#![recursion_limit = "256"]

pub mod cluster;
pub mod consistency;
mod construction;
mod iam;
#[doc(hidden)]
pub mod internals;
pub mod namespaces;
pub mod request;
pub mod routing;
mod system_transaction;

pub use construction::{Coordinator, CoordinatorParts};
pub use iam::IamRecords;
