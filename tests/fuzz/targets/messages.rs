//! Targets for peer frames and the batches and requests that they contain.

use atoll_core::format::batch::{self, BatchEncoder};
use atoll_core::format::{
    AppliedReport, Heartbeat, Message, PartitionVector, PeerRequest, ReplicationBatch, decode_response,
    encode_response,
};
use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::PartitionCount;
use atoll_core::model::request::{Action, Precondition};
use atoll_core::model::results::QueryResult;
use atoll_core::model::{RequestError, limits};

use super::Verdict;
use crate::judge::input_expands_to;

/// Checks that a decoded frame round-trips and that any batch in it unpacks within bounds.
pub(super) fn message(input: &[u8]) -> Verdict {
    let Ok(message) = Message::decode(input) else {
        return Verdict::Rejected;
    };
    assert_eq!(Message::decode(&message.encode()).as_ref(), Ok(&message));
    assert!(!message.name().is_empty());
    match message {
        Message::Batch(batch) | Message::Fetched(batch) => {
            unpack(batch);
        }
        Message::Heartbeat(Heartbeat { vectors, .. })
        | Message::Vectors(AppliedReport { vectors, .. })
        | Message::Acknowledge(vectors) => exercise_vectors(&vectors),
        _ => {}
    }
    Verdict::Accepted
}

/// Checks that a forwarded request round-trips, and that its writes are within the request limits
/// and valid for a partition.
pub(super) fn peer_request(input: &[u8]) -> Verdict {
    let Ok(request) = PeerRequest::decode(input) else {
        return Verdict::Rejected;
    };
    assert_eq!(PeerRequest::decode(&request.encode()).as_ref(), Ok(&request));
    let PeerRequest::Execute(request) = request else {
        return Verdict::Accepted;
    };
    let _ = request.scope(PartitionCount::new(64).unwrap());
    if let Action::Write(transaction) = &request.action {
        assert!((1..=limits::OPERATIONS_PER_REQUEST_MAX).contains(&transaction.writes.len()));
        assert!(transaction.size_bytes() <= limits::COMMIT_BYTES_MAX);
        for write in &transaction.writes {
            assert!(write.has_entity_tag() || write.precondition == Precondition::None);
        }
    }
    Verdict::Accepted
}

/// Checks that a decoded peer response has a stable encoding.
pub(super) fn peer_response(input: &[u8]) -> Verdict {
    let decode = decode_response::<Result<QueryResult, RequestError>>;
    let Ok(response) = decode(input) else {
        return Verdict::Rejected;
    };
    let encoded = encode_response(&response);
    assert_eq!(encode_response(&decode(&encoded).unwrap()), encoded);
    Verdict::Accepted
}

/// Runs the operations that a region performs on a peer's untrusted version vectors.
fn exercise_vectors(vectors: &[PartitionVector]) {
    let mut merged = VersionVector::new();
    let mut common = vectors
        .first()
        .map(|(_, vector)| vector.clone())
        .unwrap_or_default();
    for (_, vector) in vectors {
        merged.merge(vector);
        common.intersect(vector);
        assert!(merged.covers_all(vector) && vector.covers_all(&common));
        let _ = (merged.changes_beyond(vector), vector.changes_beyond(&merged));
    }
}

/// Unpacks a four-byte declared length followed by compressed data. The frame is omitted because
/// most mutations would only corrupt the framing.
pub(super) fn batch(input: &[u8]) -> Verdict {
    let Some((declared, compressed)) = input.split_first_chunk::<4>() else {
        return Verdict::Rejected;
    };
    Verdict::accepted_if(unpack(ReplicationBatch::Zstd {
        plain_bytes: u32::from_le_bytes(*declared),
        bytes: bytes::Bytes::copy_from_slice(compressed),
    }))
}

/// Unpacks a batch and checks that the result round-trips and does not exceed the declared size.
fn unpack(batch: ReplicationBatch) -> bool {
    let declared_bytes = match &batch {
        ReplicationBatch::Plain(_) => 0,
        ReplicationBatch::Zstd { plain_bytes, bytes } => {
            let declared = usize::try_from(*plain_bytes).unwrap();
            if declared <= limits::FRAME_BYTES_MAX {
                // Count the decompressed bytes as input for the budget, since they may be valid.
                let plain = zstd::bulk::decompress(bytes, declared).map_or(0, |plain| plain.len());
                input_expands_to(plain + declared / super::CODEC.bytes_per_byte);
            }
            declared
        }
    };
    let is_compressed = matches!(batch, ReplicationBatch::Zstd { .. });
    let Ok(commits) = batch::unpack(batch) else {
        return false;
    };
    let bytes: usize = commits
        .parts
        .iter()
        .flat_map(|(_, commits)| commits)
        .map(bytes::Bytes::len)
        .sum();
    assert!(!is_compressed || bytes <= declared_bytes);
    assert_eq!(
        batch::unpack(BatchEncoder::new(1).pack(commits.clone())),
        Ok(commits)
    );
    true
}
