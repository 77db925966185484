//! Targets for peer frames and the batches and requests that they contain.

use atoll::context::errors::RegionError;
use atoll::context::views::Answer;
use atoll::model::ids::PartitionCount;
use atoll::model::limits;
use atoll::model::request::{Action, Precondition};
use atoll::model::vector::VersionVector;
use atoll::wire::batch::{self, Packer};
use atoll::wire::messages::{AppliedThere, Batch, Heartbeat, Message, PartitionVector};
use atoll::wire::requests::{PeerRequest, decode_answer, encode_answer};

use super::Verdict;
use crate::judge::input_expands_to;

/// Checks that a decoded frame round-trips and that any batch in it unpacks within bounds.
pub(super) fn message(input: &[u8]) -> Verdict {
    let Ok(message) = Message::decode(input) else {
        return Verdict::Refused;
    };
    assert_eq!(Message::decode(&message.encode()).as_ref(), Ok(&message));
    assert!(!message.name().is_empty());
    match message {
        Message::Batch(batch) | Message::Fetched(batch) => {
            unpack(batch);
        }
        Message::Heartbeat(Heartbeat { vectors, .. })
        | Message::Vectors(AppliedThere { vectors, .. })
        | Message::Acknowledge(vectors) => use_as_a_receiver(&vectors),
        _ => {}
    }
    Verdict::Accepted
}

/// Checks that a forwarded request round-trips, and that its writes are within the request limits
/// and valid for a partition.
pub(super) fn peer_request(input: &[u8]) -> Verdict {
    let Ok(request) = PeerRequest::decode(input) else {
        return Verdict::Refused;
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
pub(super) fn peer_answer(input: &[u8]) -> Verdict {
    let decode = decode_answer::<Result<Answer, RegionError>>;
    let Ok(answer) = decode(input) else {
        return Verdict::Refused;
    };
    let encoded = encode_answer(&answer);
    assert_eq!(encode_answer(&decode(&encoded).unwrap()), encoded);
    Verdict::Accepted
}

/// Runs the operations that a region performs on a peer's untrusted version vectors.
fn use_as_a_receiver(vectors: &[PartitionVector]) {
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
    let Some((announced, compressed)) = input.split_first_chunk::<4>() else {
        return Verdict::Refused;
    };
    Verdict::of(unpack(Batch::Zstd {
        plain_bytes: u32::from_le_bytes(*announced),
        bytes: bytes::Bytes::copy_from_slice(compressed),
    }))
}

/// Unpacks a batch and checks that the result round-trips and does not exceed the declared size.
fn unpack(batch: Batch) -> bool {
    let announced_bytes = match &batch {
        Batch::Plain(_) => 0,
        Batch::Zstd { plain_bytes, bytes } => {
            let announced = usize::try_from(*plain_bytes).unwrap();
            if announced <= limits::FRAME_BYTES_MAX {
                // Count the decompressed bytes as input for the budget, since they may be valid.
                let plain = zstd::bulk::decompress(bytes, announced).map_or(0, |plain| plain.len());
                input_expands_to(plain + announced / super::CODEC.bytes_per_byte);
            }
            announced
        }
    };
    let is_compressed = matches!(batch, Batch::Zstd { .. });
    let Ok(commits) = batch::unpack(batch) else {
        return false;
    };
    let bytes: usize = commits
        .parts
        .iter()
        .flat_map(|(_, commits)| commits)
        .map(bytes::Bytes::len)
        .sum();
    assert!(!is_compressed || bytes <= announced_bytes);
    assert_eq!(batch::unpack(Packer::new(1).pack(commits.clone())), Ok(commits));
    true
}
