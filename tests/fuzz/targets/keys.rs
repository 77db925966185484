//! A single target for the storage keys of all column families, so that each decoder is also tested
//! against the keys of other families.

use std::fmt::Debug;

use atoll_core::format::codec::DecodeError;
use atoll_core::format::keys::digest::{self, DigestKey};
use atoll_core::format::keys::idempotency::{OutcomeKey, OutcomeTimeKey};
use atoll_core::format::keys::log::{self, LogKey, LogSeqKey};
use atoll_core::format::keys::raft::RaftEntryKey;
use atoll_core::format::keys::staging::ChunkKey;
use atoll_core::format::keys::{
    ConflictLogKey, NameKey, ReferenceKey, RowKey, UsageKey, end_of_prefix, meta, search,
};

use super::Verdict;

/// Checks that each decoder either rejects the key or re-encodes it to exactly the same bytes. Key
/// encodings must be canonical.
pub(super) fn key(input: &[u8]) -> Verdict {
    let end = end_of_prefix(input);
    assert!(end.is_empty() || end.as_slice() > input);
    // These decoders return only a part of the key, so they cannot round-trip.
    let _ = (
        search::decode_document_key(input),
        search::decode_posting_key(input),
        search::decode_state(input, &[1]),
    );
    let accepted = [
        round_trips(input, RowKey::decode(input), |key| {
            RowKey::encode(key.partition, &key.row)
        }),
        round_trips(input, NameKey::decode(input), |key| {
            let mut encodings = NameKey::encode_all(&key.0);
            encodings.find(|encoding| encoding == input).unwrap_or_default()
        }),
        round_trips(input, LogKey::decode(input), |key| key.encode()),
        round_trips(input, LogSeqKey::decode(input), |key| key.encode()),
        round_trips(input, ConflictLogKey::decode(input), |key| key.encode()),
        round_trips(input, OutcomeKey::decode(input), |key| key.encode()),
        round_trips(input, OutcomeTimeKey::decode(input), |key| key.encode()),
        round_trips(input, DigestKey::decode(input), |key| key.encode()),
        round_trips(input, RaftEntryKey::decode(input), |key| key.encode()),
        round_trips(input, ChunkKey::decode(input), |key| key.encode()),
        round_trips(input, ReferenceKey::decode(input), |key| key.encode()),
        round_trips(input, UsageKey::decode(input), |key| {
            UsageKey::encode(key.partition, &key.namespace)
        }),
        round_trips(input, meta::decode_paused_link(input), meta::paused_link),
        round_trips(input, meta::decode_accepted_key(input), |id| {
            meta::accepted_key(*id)
        }),
        round_trips(input, digest::decode_sum(input), |sum| {
            digest::encode_sum(*sum).to_vec()
        }),
    ];
    Verdict::accepted_if(accepted.contains(&true))
}

/// Decodes the value of a [`LogSeqKey`]. Unlike a key, it uses the binary codec.
pub(super) fn log_index(input: &[u8]) -> Verdict {
    Verdict::accepted_if(log::decode_log_index(input).is_ok() && log::decode_resolutions(input).is_ok())
}

fn round_trips<T: Debug>(
    input: &[u8],
    decoded: Result<T, DecodeError>,
    encode: impl Fn(&T) -> Vec<u8>,
) -> bool {
    let Ok(key) = decoded else { return false };
    assert_eq!(encode(&key), input, "{key:?}");
    true
}
