//! Replication of partitions: Raft within a region, and asynchronous log shipping between regions.
//!
//! This crate owns the write path of a partition and keeps its replicas in sync. It performs the
//! I/O for the decisions in `atoll_core`, stores entries through `atoll_storage`, and publishes its
//! state in the tables of `atoll_cluster`. Above it, `atoll_coordinator` routes requests and
//! enforces consistency levels, and `atoll_node` creates and starts the components.
//!
//! # Design
//!
//! A write reaches the partition's leader through a `PartitionHandle`. The partition combines
//! queued client writes and remote commits into one entry. A single-node region stores the entry
//! directly. A multi-node region first commits it through a Raft group, which carries a range of
//! partitions, and the followers replay it. The partition then publishes its version vector,
//! responds to the clients and notifies the shippers.
//!
//! Each shipper sends new commits to one node of another region. The receiving partition buffers a
//! commit until its dependencies are applied, and acknowledges it once it is durable. Missing
//! commits are fetched from any region. If no log has them, a resync merges another region's rows.
//!
//! # Modules
//!
//! | Module | Responsibility |
//! |---|---|
//! | `raft` | One Raft group: log, snapshots and proposals. The only user of openraft. |
//! | `partition` | The write path of one partition, and reads of its rows and log. |
//! | `multiraft` | All groups of a node: elections, leases, membership, splits and recovery. |
//! | `geo` | Links between regions: log shipping, heartbeats and resyncs. |
//! | `maintenance` | Workers for retention, purging, scrubbing and search indexes. |
//!
//! # Invariants
//!
//! - A partition has one entry in flight, and nothing else changes its state while that entry is
//!   written (invariant 7). Background workers submit their changes as `Maintenance` operations.
//! - Sequence numbers are never reused (invariant 1). A failed partition reloads only after its
//!   writes have finished, and a region that may have lost changes starts a new incarnation.
//! - Replaying an entry produces the same writes as building it (invariant 18).
//! - In a multi-node region, only a leader with a valid lease closes timestamps for other regions.
//! - Shippers read the log independently, so an unreachable region never blocks a local commit.
//!
//! # Decisions
//!
//! See decisions 0018 and 0063 (Raft groups), 0043 (inline execution), 0027 (resync), 0034 (trust
//! between nodes), 0046 and 0067 (recovery), 0068 (purging), 0083 (hubs) and 0100 (full disks).
//!
//! # Making changes
//!
//! - **A record operation** is defined in `atoll_core`. If it deletes data, list it in
//!   `partition/space.rs` so that a full disk admits it. A new row type also needs a value for
//!   change feeds in `partition/events.rs`.
//! - **A maintenance operation** needs a `Maintenance` variant in `partition/maintenance.rs` and an
//!   `EntryBuilder` method in `src/storage/partition/entry/`. Followers must be able to replay it.
//! - **A background worker** belongs in `maintenance`. Start it in `src/node/wiring/maintenance.rs`.
//! - **A request between the nodes of a region** is a `GroupRequest` in `src/core/format/group.rs`.
//!   Dispatch it in `multiraft/service.rs`, and list it among the rejected requests in
//!   `raft/group.rs`. Create any new component in `multiraft/parts.rs`.
//! - **A message between regions** is a `Message` in `src/core/format/messages.rs`. Handle it in
//!   `geo/heartbeats.rs` (control stream), `geo/inbound.rs` (lanes) or `geo/queries.rs`.
//!
//! Older nodes cannot decode new messages or entries, so gate both on a feature level and pin them
//! in `tests/formats`. A protocol change also needs a simulation scenario and an `inject_bug!` site
//! that a checker detects.

pub mod geo;
pub mod maintenance;
pub mod multiraft;
pub mod partition;
mod raft;
#[cfg(any(test, feature = "testing"))]
pub mod test_kit;
