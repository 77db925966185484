//! Change feeds: ordered streams of the changes to one namespace (decision 0073).
//!
//! - `service` opens feeds and manages their durable consumers.
//! - `reader` tracks the position of one open feed.
//! - `json` defines the events that clients and sinks receive.

mod json;
mod reader;
mod service;

pub use json::ChangeJson;
pub use reader::{Feed, FeedStart};
pub use service::Feeds;
