//! Routes and executes client and operator requests, and enforces their consistency guarantees.
//!
//! The coordinator is independent of client protocols. Nodes forward requests in the same form and
//! execute them in the same way.
//!
//! ```text
//! Executor ──> Guarantees::enter ──> Reader, Writer or Settings ──> Guard::finish ──> Response
//!                  └──> Forwarder ──> another region (Regions)
//!                           ├───────> another node (NodeForwarder)
//!                           └───────> several nodes that together hold the data (Gatherer)
//! ```
//!
//! If a guarantee cannot be met in time, the request fails with an error that states whether the
//! write was applied. It never succeeds with a weaker guarantee.
//!
//! Access keys, audit log heads, operator queries and peer requests are built on the executor.
//! Object chunks bypass it. [`construction`] creates all components in dependency
//! order, and their fields are visible to the crate only for that purpose.
// Proving that a future is `Send` descends through every component that it references.
#![recursion_limit = "256"]

pub mod cluster;
pub mod consistency;
pub mod construction;
pub mod iam;
pub mod namespaces;
pub mod request;
pub mod routing;
mod system_transaction;
