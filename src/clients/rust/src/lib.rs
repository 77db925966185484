//! An async client for Atoll's record API. Start with [`Client`].
//!
#![doc = include_str!("../README.md")]
//!
//! # Design
//!
//! This crate depends on no other Atoll crate. Applications and the `atoll` command use it, and
//! nodes serialize its admin types (decisions 0079 and 0130).
//!
//! | Modules | Purpose |
//! |---|---|
//! | `client`, `config`, `error` | The entry point, its settings and its errors |
//! | `namespace`, `write`, `watch` | Record operations and change feeds |
//! | `selection`, `values`, `entry` | Arguments and results of reads |
//! | `attempts`, `router` | Retries, failover, and ranking of endpoints |
//! | `session` | Session tokens for each key |
//! | `node` | Single requests to one node, without retries |
//! | `admin` | The bodies and calls of the admin API |
//!
//! A `Namespace` method builds a request and passes it to `Client::call`. For each attempt, the
//! router selects an endpoint and the session supplies the tokens that the key depends on. The
//! token in the response is added to the session.
//!
//! # Invariants
//!
//! - Every write has an idempotency key. Once a write may have run in a region, it is retried only
//!   in that region.
//! - A redirect only selects among the configured endpoints, so no other server gets credentials.
//! - Admin types accept the unknown fields and enum values of newer nodes.
//!
//! # Making changes
//!
//! - **Record operation:** add a constructor to `write.rs`, or a read to `namespace.rs`. A new
//!   record type also needs a `RecordKind` in `node/types.rs`. Update the other clients too.
//! - **Admin endpoint or job:** add its bodies and a `NodeClient` method to the area's file in
//!   `admin/`. Define enums with `open_enum!`, and make new fields of existing bodies optional.
//! - **Namespace or bucket setting:** add it to the response and to `NamespaceSettingsChange` in
//!   `admin/namespaces.rs`.

pub mod admin;
mod attempts;
mod client;
mod config;
mod entry;
mod error;
mod namespace;
pub mod node;
mod router;
mod selection;
mod session;
mod values;
mod watch;
mod write;

pub use client::Client;
pub use config::{Config, Consistency, Credentials};
pub use entry::{Entry, EntryValue};
pub use error::ClientError;
pub use namespace::Namespace;
pub use node::types::RecordKind;
pub use selection::{NameRange, ScoreRange, Target};
pub use values::{CollectionSize, ListedKey, ObjectInfo, Register, ScoredMember, Sibling, Versioned};
pub use watch::{Change, Event, Start, WatchOptions};
pub use write::{Write, WriteResult};

/// A stream that sends requests as it is polled, and ends after its first error.
pub type Stream<T> = futures_util::stream::BoxStream<'static, Result<T, ClientError>>;
