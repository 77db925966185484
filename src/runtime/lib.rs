//! The execution environment of a node: ports, supervision, waiting and admission control.
//!
//! Within the workspace, this crate depends only on `atoll_core`. Higher crates reach clocks, disks
//! and peers through its traits, which are called ports. `atoll_storage` and `atoll_net` implement
//! the disk and network ports, and `atoll_node` selects the implementations. The simulator
//! substitutes deterministic ports and runs the same components (decision 0014).
//!
//! # Modules
//!
//! - `env`: the ports for time, entropy, the store, chunks, shards, cold storage, links and spans.
//!   Also contains the cluster clock, which tolerates a wrong local clock (decision 0028).
//! - `supervision`: the tree that runs background activities, restarts them with backoff and
//!   reports their state (decision 0058).
//! - `wait`: notifications for local state, and retry policies for remote calls (decision 0128).
//! - `admission`: limits on requests, memory and concurrent work. A request holds an `Admission`,
//!   through which it acquires all further capacity (decisions 0024 and 0047).
//! - `telemetry`: counters, request traces and protocol violations, which `atoll_node` exports.
//!
//! # Invariants
//!
//! - A simulation is reproducible from its seed. Timers use tokio time, jitter comes from the
//!   entropy port, and waiters wake in arrival order.
//! - An activity restarts only after its previous instance and all its subtasks have been dropped.
//! - A request reserves from its client's share before the node's pool, so a client that has
//!   exhausted its share never queues in front of other clients.
//!
//! # Making changes
//!
//! - **A background job:** implement `Worker` in the crate that owns the job, and pass it to
//!   `Supervisor::spawn_worker`. Status reports, health checks and metrics then include the job.
//! - **A condition to wait for:** give the owner of the state a `ChangeNotifier`, notify after
//!   every change, and wait with `wait_until`.
//! - **A resource pool:** extend `Budget` or `Queue` in `admission/pools.rs`, including `ALL`.
//!   Define the capacity in `atoll_core::model::limits`, and list the pool in
//!   `docs/reference/resource-limits.md`.
//! - **A counter:** add it to `telemetry/counts.rs`, export it in `src/node/metrics/`, and run
//!   `scripts/ci/docs --generate` to update the metrics reference.
//! - **A port method:** implement it for the real and the simulated port, and extend their
//!   conformance suite.

pub mod admission;
pub mod env;
pub mod supervision;
pub mod telemetry;
pub mod wait;
