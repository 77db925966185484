//! The data model, formats and configuration of Atoll, as deterministic code.
//!
//! The other server crates build on this crate. They perform I/O, pass the results and the current
//! time to the state machines in `model`, and execute the returned decisions. Those state machines
//! can therefore be tested without a runtime, a disk or a network.
//!
//! # Design
//!
//! A record is a CRDT that consists of one or more rows, and belongs to one partition. The region
//! that receives a client's `Operation` checks its precondition and converts it to a `Delta`.
//! Deltas are grouped into commits, which every region applies in causal order. Each region is a
//! single writer, so a partition's version vector does not grow with the number of nodes or
//! clients. Within a region, Raft orders the entries that carry the commits (decision 0018).
//!
//! # Modules
//!
//! - `model::{records, partitions, namespaces, objects}`: the data and its merge rules.
//! - `model::{time, causality, replication}`: ordering and replication between regions.
//! - `model::{consensus, cluster}`: membership and consensus within and among regions.
//! - `model::{health, durability, security, services}`: the rules of operational features.
//! - `model::{ids, request, results, errors, limits}`: types and limits that all layers share.
//! - `model::mutation`: deliberate bugs that prove the sensitivity of the simulation's checkers.
//! - `format`: storage keys, stored values and messages between nodes.
//! - `config`: the parser and the validated form of `regions.toml`.
//!
//! # Invariants
//!
//! - `model` and `format` perform no I/O, and take time and randomness as arguments.
//! - The same commits produce identical rows in any causal order (invariant 16). Applying a commit
//!   never depends on the local clock or configuration.
//! - The binary encoding is positional (decision 0002), so fields and variants are never reordered.
//!   A new format requires a feature level (decision 0094), and `tests/formats` pins the released
//!   formats (decision 0095).
//!
//! # Making changes
//!
//! - **A record operation:** append a variant in `model/records/rows/operation.rs`, and handle it
//!   in the file of its record type. An operation on several rows also needs a case in
//!   `model/records/overlay/preparation.rs`. Declare its permission in `model/request/write.rs`.
//!   Add it to `model/records/rows/actions_test.rs` for the convergence tests, and expose it in
//!   `atoll_api`. Extend `delta.rs` only if no existing delta expresses the change. A new variant
//!   is a format change, and needs a sample in `tests/fuzz/seeds/peer_requests.rs`.
//! - **A bucket setting:** name its document in `model/objects/bucket.rs`, and parse it in
//!   `src/api/s3/`. Declare its permissions in `model/security/policy/permission.rs`. Documents
//!   replicate with the namespace configuration. Record new permissions in
//!   `tests/formats/unreleased.txt`, and define any size limit in `model/limits/objects.rs`.
//! - **A configuration option:** extend `raw.rs`, `parse.rs` and `options.rs` in `config/`.
//!   Describe the option in `regions.toml`, and run `scripts/ci/docs --generate`.
//! - **A request between nodes:** append it in `format/requests.rs`, and declare its permitted
//!   senders in `format/request_scope.rs`. Add the call to `src/cluster/rpc/calls.rs`, the handler
//!   to `src/node/peer_requests.rs`, and a sample to `tests/fuzz/seeds/peer_requests.rs`.

pub mod config;
pub mod format;
pub mod model;
