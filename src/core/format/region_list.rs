//! Encoding of the region list, as stored by each node and proposed to other regions.

use crate::format::codec::{self, DecodeError};
use crate::model::cluster::RegionList;

const FORMAT: u8 = 1;
const SUBJECT: &str = "the region list";

#[must_use]
pub fn encode_region_list(list: &RegionList) -> Vec<u8> {
    codec::encode_versioned(FORMAT, list)
}

/// Decodes the output of [`encode_region_list`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_region_list(bytes: &[u8]) -> Result<RegionList, DecodeError> {
    let list: RegionList = codec::decode_versioned(SUBJECT, FORMAT, bytes)?;
    if list.is_valid() {
        Ok(list)
    } else {
        Err(DecodeError::new(SUBJECT, "its regions are not valid"))
    }
}
