//! An async client for Atoll's record API. Start with [`Client`].
//!
#![doc = include_str!("../README.md")]

pub mod admin;
mod attempts;
mod client;
mod config;
mod error;
mod namespace;
pub mod node;
mod router;
mod session;
mod values;
mod watch;
mod write;

pub use client::Client;
pub use config::{Config, Consistency, Credentials};
pub use error::ClientError;
pub use namespace::Namespace;
pub use node::types::RecordKind;
pub use values::{ListedKey, ObjectInfo, Register, Sibling, Versioned};
pub use watch::{Change, Event, Start, WatchOptions};
pub use write::{Write, WriteResult};

/// A stream that sends requests as it is polled, and ends after its first error.
pub type Stream<T> = futures_util::stream::BoxStream<'static, Result<T, ClientError>>;
