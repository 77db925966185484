//! Interfaces to the environment: clock, entropy, store, chunks, links and blocking work.
//!
//! Higher crates implement the storage and network ports. All implementations of the store, chunk,
//! shard and link ports pass the same tests.

mod back_reference;
pub mod blocking;
mod chunks;
mod clock;
mod cold;
mod entropy;
mod link;
mod response_window;
mod shards;
mod spans;
mod stall;
pub mod store;
mod write_set;

#[cfg(any(test, feature = "testing"))]
pub mod link_conformance;

pub use back_reference::BackReference;
pub use chunks::{
    ChunkError, ChunkInfo, ChunkPage, ChunkPin, ChunkPins, ChunkStore, ChunkUsage, DiskChanges, IsUsed,
};
pub use clock::{Clock, ClusterClock, SystemClock, format_time, format_wall_time};
pub use cold::{ColdError, ColdStore, ColdTier, parse_records};
pub use entropy::{Entropy, SeededEntropy, SystemEntropy};
pub use link::{
    BandwidthCaps, CloseCode, Connection, CredentialsFn, DialTarget, FrameReceiver, FrameSender, LinkError,
    Network, PeerIdentity, Priority, Stream, TlsCredentialStatus, Traffic, TrustedCa,
};
pub use response_window::{ResponseWindow, ResponseWindows, acknowledge_frame};
pub use shards::{ShardError, ShardListing, ShardStore};
pub use spans::{FinishedSpan, SpanKind, SpanSink, SpanValue};
pub use stall::detect_stall;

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
