//! Invites, joins and the configuration that the nodes of a cluster share (decision 0139).
//!
//! A cluster that was started from a directory keeps its `regions.toml` and its invites in one
//! versioned document. A majority of regions chooses each revision, and nodes exchange the latest
//! revision directly. Each node then rewrites its own file and reloads it.
//!
//! - `document`, `topology`: the document and its transitions, without I/O.
//! - `token`: the token that `atoll invite` prints.
//! - `store`: a node's copy of the document and of the shared secrets.
//! - `shared_config`: changes and exchanges the document.
//! - `enrollment`: creates invites and handles the requests of joining nodes.
//! - `workers`: reloads the configuration, and reconciles it with the membership.

mod document;
mod enrollment;
mod shared_config;
mod store;
mod token;
mod topology;
mod workers;

pub use document::{Invite, InviteOptions, InviteState};
pub use enrollment::{Enroller, JoinGrant, JoinRequest, JoinResponse};
pub use shared_config::{ApplyState, SharedConfig};
pub use store::{SharedState, SharedStore};
pub use token::{JoinToken, TokenError};
pub(crate) use workers::start_workers;

#[cfg(test)]
mod document_test;
