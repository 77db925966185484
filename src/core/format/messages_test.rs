//! Tests for invalid frames and frame sizes. The fuzzer's corpus pins the encoding of every
//! message, and the fuzzer covers corrupted input.

use super::*;
use crate::model::limits;

/// Number of message variants.
const VARIANTS: u8 = 31;

fn introduction() -> Introduction {
    Introduction {
        protocol_min: 1,
        protocol_max: 300,
        software: "0.1.0".to_owned(),
        cluster: "demo".parse().unwrap(),
        region: "eu".parse().unwrap(),
        node: "eu-1".parse().unwrap(),
        partitions: PartitionCount::new(64).unwrap(),
        incarnation: Incarnation(300),
        boot_id: 9,
        auth_key: None,
        regions: None,
    }
}

#[test]
fn unknown_message_or_format_is_rejected() {
    assert!(Message::decode(&[FRAME_FORMAT, VARIANTS, 0, 0, 0]).is_err());
    let error = Message::decode(&[1, 9]).unwrap_err();
    assert!(error.detail.contains("format 1"), "{error}");
    assert!(Message::decode(&[]).is_err());
}

#[test]
fn hello_with_invalid_name_or_partition_count_is_rejected() {
    let frame = Message::Hello(introduction()).encode();
    let replaced = |from: &[u8], to: &[u8]| {
        let position = frame
            .windows(from.len())
            .position(|window| window == from)
            .unwrap();
        let mut bytes = frame.to_vec();
        bytes[position..position + to.len()].copy_from_slice(to);
        Message::decode(&bytes)
    };
    assert!(replaced(b"demo", b"demo").is_ok());
    assert!(replaced(b"demo", b"Demo").is_err());
    assert!(replaced(b"eu-1", b"-u-1").is_err());
    assert!(replaced(b"eu-1@", b"eu-1\x3f").is_err(), "63 partitions");
}

#[test]
fn largest_body_and_envelope_fit_in_a_frame() {
    let requests = |bodies: &[usize]| {
        let request = |bytes: &usize| CallRequest {
            id: CallId(u64::MAX),
            partition: PartitionId(u16::MAX),
            timeout_ms: u32::MAX,
            body: vec![7; *bytes].into(),
        };
        Message::Requests(bodies.iter().map(request).collect()).encode()
    };
    let frame = requests(&[limits::CALL_BODY_BYTES_MAX]);
    assert!(frame.len() <= limits::FRAME_BYTES_MAX);
    assert!(Message::decode(&frame).is_ok());
    let two = requests(&[0, limits::CALL_BODY_BYTES_MAX]);
    assert!(two.len() - frame.len() <= ENVELOPE_BYTES_MAX);
    let responses = |count: usize| {
        let response = CallResponse {
            id: CallId(u64::MAX),
            result: Ok(vec![7; limits::CALL_RESPONSE_BYTES_MAX].into()),
        };
        Message::Responses(vec![response; count]).encode().len()
    };
    assert!(responses(2) - responses(1) <= limits::CALL_RESPONSE_BYTES_MAX + ENVELOPE_BYTES_MAX);
}

#[test]
fn handshake_of_a_later_release_is_explained() {
    let hello = (0_u8, FeatureLevel(40).protocol_version(), "unknown fields");
    let error = Message::decode(&codec::encode_versioned(FRAME_FORMAT, &hello)).unwrap_err();
    assert!(error.detail.contains("requires feature level 40"), "{error}");
}

#[test]
fn stream_payloads_are_decoded_without_a_copy() {
    for wrap in [Message::StreamRequest, Message::ResponsePart] {
        let message = wrap(vec![7; 1000].into());
        let frame = message.encode();
        let decoded = Message::decode_shared(&frame).unwrap();
        assert_eq!(decoded, message);
        assert!(!frame.is_unique());
        assert!(Message::decode_shared(&frame.slice(..500)).is_err());
    }
}
