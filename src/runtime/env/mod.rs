//! Interfaces to the environment: clock, entropy, store, chunks, links and blocking work.
//!
//! Higher crates implement the storage and network ports. All implementations of the store, chunk,
//! shard and link ports pass the same tests.

pub mod back_reference;
pub mod blocking;
pub mod chunks;
pub mod clock;
pub mod cold;
pub mod entropy;
pub mod link;
pub mod response_window;
pub mod shards;
pub mod spans;
pub mod stall;
pub mod store;
mod write_set;

#[cfg(any(test, feature = "testing"))]
pub mod link_conformance;

/// Formats an error and its sources on one line.
#[must_use]
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        // Transparent errors repeat their source.
        if !text.ends_with(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        source = cause.source();
    }
    text
}
