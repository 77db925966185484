//! Storage encoding of the nodes that were fenced after a lost quorum.

use std::collections::{BTreeMap, BTreeSet};

use crate::format::codec::{self, DecodeError};
use crate::model::consensus::MemberId;
use crate::model::ids::RegionId;

const FENCED_FORMAT: u8 = 1;

/// The fenced members of each region.
pub type FencedMembers = BTreeMap<RegionId, BTreeSet<MemberId>>;

#[must_use]
pub fn encode_fenced(fenced: &FencedMembers) -> Vec<u8> {
    codec::encode_versioned(FENCED_FORMAT, fenced)
}

/// Decodes the output of [`encode_fenced`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_fenced(bytes: &[u8]) -> Result<FencedMembers, DecodeError> {
    codec::decode_versioned("the fenced nodes", FENCED_FORMAT, bytes)
}
