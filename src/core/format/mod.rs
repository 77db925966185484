//! The encodings of all persisted and transmitted data. Formats are versioned and pinned by
//! the fuzz corpus (`tests/fuzz`).
//!
//! - [`keys`]: typed storage keys, one module per key family.
//! - [`values`], [`raft`], [`bootstrap`], [`pauses`], [`fenced`], [`chunks`], [`region_list`]:
//!   stored values.
//! - [`manifest`]: chunks that list other chunks.
//! - [`messages`], `batch`, [`heartbeat`]: messages between nodes.
//! - [`group`], [`snapshot`]: Raft group RPCs and partition snapshots.
//! - [`requests`]: requests between nodes on behalf of clients and operators.
//! - [`namespace`], [`access_key`], [`kms`]: system records.
//! - [`codec`]: the bincode wrapper.

pub mod access_key;
pub mod agreement;
pub mod batch;
pub mod binding;
pub mod bootstrap;
mod chunks;
pub mod codec;
mod durability;
mod fenced;
pub mod group;
mod heartbeat;
pub mod idempotency;
pub mod keys;
pub mod kms;
pub mod manifest;
pub mod merge_handler;
mod messages;
pub mod namespace;
pub mod packs;
mod pauses;
pub mod raft;
pub mod redaction;
mod region_list;
mod relay;
mod request_scope;
mod requests;
mod session;
pub mod snapshot;
pub mod values;

pub mod consumer;
mod log_requests;
#[cfg(test)]
mod samples_test;

pub use chunks::{
    ChunkLocation, ChunkSize, RecordHeader, SEALED_OVERHEAD_BYTES, SegmentHeader, SegmentNumber,
    SegmentUsage, decode_owner_bytes, encode_owner_bytes,
};
pub use durability::{
    DurabilityRequest, HeldPartitions, NodeDurabilityReport, StripeStep, SurveyCounts, SurveyResult,
    SurveyRoster, SurveyScope, SurveyStep,
};
pub use fenced::{FencedMembers, decode_fenced, encode_fenced};
pub use heartbeat::{Acknowledgement, HealthSample, HeartbeatNumber, NodeHeartbeat, RepeatedHeartbeat};
pub use log_requests::{LogEnd, LogFilter, LogPage, LogRequest};
pub use messages::{
    AppliedReport, CallId, CallRequest, CallResponse, Commits, ENVELOPE_BYTES_MAX, Heartbeat, Introduction,
    LevelReport, Message, PROTOCOL_VERSION, PartitionVector, Ping, ReplicationBatch, Rewind, RewindReason,
    TracedCommit,
};
pub use pauses::{decode_pause, encode_pause};
pub use region_list::{decode_region_list, encode_region_list};
pub use relay::{
    ProxiedRequest, ProxiedResponse, ProxyFrame, RelayOutcome, RelayedHeaders, RelayedRequest,
    RelayedResponse,
};
pub use request_scope::{RpcScope, ScopeRejection};
pub use requests::{
    BarrierRequest, ChunkRequest, DepartureRequest, PeerRequest, decode_response, encode_response,
};
pub use session::{ENGINES_MAX, ENTRIES_MAX, EngineTokens, TokenCodec, TokenError};
