//! Encoding of the region bootstrap state that a node stores under
//! [`meta::bootstrap`](crate::format::keys::meta::bootstrap).

use crate::format::codec::{self, DecodeError};
use crate::model::consensus::BootstrapState;

const BOOTSTRAP_FORMAT: u8 = 1;

#[must_use]
pub fn encode_bootstrap(state: &BootstrapState) -> Vec<u8> {
    codec::encode_versioned(BOOTSTRAP_FORMAT, state)
}

/// Decodes the output of [`encode_bootstrap`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_bootstrap(bytes: &[u8]) -> Result<BootstrapState, DecodeError> {
    const SUBJECT: &str = "the bootstrap record";
    let state: BootstrapState = codec::decode_versioned(SUBJECT, BOOTSTRAP_FORMAT, bytes)?;
    if state.is_valid() {
        Ok(state)
    } else {
        Err(DecodeError::new(
            SUBJECT,
            "it lists a node twice or has fewer than two nodes",
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::consensus::{BootstrapRecord, MemberId};
    use crate::model::ids::Incarnation;

    fn member(node: &str, incarnation: u32) -> MemberId {
        MemberId {
            node: node.parse().unwrap(),
            incarnation: Incarnation(incarnation),
        }
    }

    fn record(members: &[MemberId]) -> BootstrapRecord {
        BootstrapRecord {
            replica: Incarnation(7),
            members: members.iter().copied().collect(),
        }
    }

    #[test]
    fn invalid_records_are_rejected() {
        for members in [&[member("n1", 1)][..], &[member("n1", 1), member("n1", 2)], &[]] {
            let state = BootstrapState::Recorded(record(members));
            assert!(decode_bootstrap(&encode_bootstrap(&state)).is_err());
        }
        assert!(decode_bootstrap(&[2, 0, 0]).is_err());
        assert!(decode_bootstrap(&[]).is_err());
        assert!(decode_bootstrap(&[1, 3]).is_err());
    }
}
