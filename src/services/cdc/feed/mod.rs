//! Change feeds: ordered streams of the changes to one namespace (decision 0073).
//!
//! - `service` opens feeds and manages their durable consumers.
//! - `feed` tracks the position of one open feed.
//! - `json` defines the events that clients and sinks receive.

mod feed;
mod json;
mod service;

pub use feed::{Feed, FeedStart};
pub use json::ChangeJson;
pub use service::Feeds;
