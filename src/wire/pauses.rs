//! Storage encoding of the link pause states that operators set.

use crate::model::hlc::WallTime;
use crate::model::ids::NodeId;
use crate::model::pauses::{LinkPause, PauseTimestamp};
use crate::wire::codec::{self, DecodeError};

const PAUSE_FORMAT: u8 = 1;

#[must_use]
pub fn encode_pause(pause: &LinkPause) -> Vec<u8> {
    codec::encode_versioned(PAUSE_FORMAT, pause)
}

/// Decodes the output of [`encode_pause`] from the store of node `local_node`.
///
/// Older versions stored an empty value while the link was paused. That value decodes as a pause
/// that is older than any other update.
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_pause(local_node: NodeId, bytes: &[u8]) -> Result<LinkPause, DecodeError> {
    if bytes.is_empty() {
        let timestamp = PauseTimestamp {
            at: WallTime::from_micros(0),
            node: local_node,
        };
        return Ok(LinkPause {
            is_paused: true,
            timestamp,
        });
    }
    codec::decode_versioned("a paused link", PAUSE_FORMAT, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_round_trips_and_legacy_empty_value_means_paused() {
        let local_node: NodeId = "n1".parse().unwrap();
        let pause = LinkPause {
            is_paused: false,
            timestamp: PauseTimestamp {
                at: WallTime::from_micros(300),
                node: "n2".parse().unwrap(),
            },
        };
        let bytes = encode_pause(&pause);
        assert_eq!(decode_pause(local_node, &bytes), Ok(pause));
        let old = decode_pause(local_node, &[]).unwrap();
        assert!(old.is_paused && old.timestamp < pause.timestamp);
        assert!(decode_pause(local_node, &bytes[..bytes.len() - 1]).is_err());
    }
}
