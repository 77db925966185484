//! Storage encoding of the link pause states that operators set.

use crate::format::codec::{self, DecodeError};
use crate::model::cluster::LinkPause;

const PAUSE_FORMAT: u8 = 1;

#[must_use]
pub fn encode_pause(pause: &LinkPause) -> Vec<u8> {
    codec::encode_versioned(PAUSE_FORMAT, pause)
}

/// Decodes the output of [`encode_pause`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_pause(bytes: &[u8]) -> Result<LinkPause, DecodeError> {
    codec::decode_versioned("a paused link", PAUSE_FORMAT, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster::pauses::PauseTimestamp;
    use crate::model::time::WallTime;

    #[test]
    fn pause_round_trips_and_truncated_input_is_rejected() {
        let pause = LinkPause {
            is_paused: false,
            timestamp: PauseTimestamp {
                at: WallTime::from_micros(300),
                node: "n2".parse().unwrap(),
            },
        };
        let bytes = encode_pause(&pause);
        assert_eq!(decode_pause(&bytes), Ok(pause));
        assert!(decode_pause(&bytes[..bytes.len() - 1]).is_err());
    }
}
