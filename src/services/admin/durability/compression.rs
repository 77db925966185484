//! Compresses the requests that contain a survey's roster (decision 0152). A compressed request is
//! one zstd frame around an encoded `PeerRequest`, and requires support for feature level 3.

use atoll_core::format::codec::DecodeError;
use atoll_core::format::{DurabilityRequest, PeerRequest};
use atoll_core::model::limits;
use bytes::Bytes;

/// Start of every zstd frame. An uncompressed request starts with its format version instead.
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
const COMPRESSION_LEVEL: i32 = 6;

pub(super) fn encode_request(request: &PeerRequest) -> Bytes {
    let plain = request.encode();
    match request {
        PeerRequest::Durability(DurabilityRequest::Step(_) | DurabilityRequest::VerifyStripes(_)) => {
            zstd::bulk::compress(&plain, COMPRESSION_LEVEL).map_or(plain, Bytes::from)
        }
        _ => plain,
    }
}

/// Decodes a request from a node of this region, which may be compressed.
///
/// # Errors
/// Fails if the request is malformed, or would exceed the size of a frame when decompressed.
pub fn decode_regional_request(bytes: &Bytes) -> Result<PeerRequest, DecodeError> {
    if !bytes.starts_with(&ZSTD_MAGIC) {
        return PeerRequest::decode_shared(bytes);
    }
    let plain = zstd::zstd_safe::get_frame_content_size(bytes)
        .ok()
        .flatten()
        .and_then(|size| usize::try_from(size).ok())
        .filter(|size| *size <= limits::FRAME_BYTES_MAX)
        .and_then(|size| zstd::bulk::decompress(bytes, size).ok())
        .ok_or_else(|| DecodeError::new("a request", "its zstd frame is corrupt or too large"))?;
    PeerRequest::decode(&plain)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use atoll_core::format::{SurveyRoster, SurveyScope, SurveyStep};
    use atoll_core::model::ids::{NodeId, PartitionId};
    use atoll_core::model::objects::StorageReport;
    use atoll_core::model::partitions::PartitionSet;

    use super::*;

    #[test]
    fn step_for_100_nodes_is_small_and_round_trips() {
        let mut roster = SurveyRoster::default();
        for number in 0..100 {
            let node: NodeId = format!("ap-{number}").parse().unwrap();
            let replicas = roster.partitions.entry(node).or_default();
            replicas.held.insert(PartitionId(number % 64));
            replicas.current = replicas.held;
            roster.reports.push((node, Some(StorageReport::default())));
            roster.members.insert(node);
            roster.sources.insert(node);
            roster.staying.insert(node);
            roster.receivers.insert(node);
        }
        let request = PeerRequest::Durability(DurabilityRequest::Step(Box::new(SurveyStep {
            roster,
            counted: PartitionSet::default(),
            scope: SurveyScope::All,
            recorded: BTreeMap::new(),
            check: None,
            after: None,
        })));
        let bytes = encode_request(&request);
        assert!(bytes.len() < 2000, "{} bytes", bytes.len());
        assert_eq!(decode_regional_request(&bytes).unwrap(), request);
        assert_eq!(decode_regional_request(&request.encode()).unwrap(), request);
        assert!(decode_regional_request(&bytes.slice(..bytes.len() - 1)).is_err());
    }
}
