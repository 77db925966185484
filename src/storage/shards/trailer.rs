//! The end of a shard file, which describes the shard's pack. The last block is padded to the
//! full size, so version 1.0 never reads the trailer.
//!
//! ```text
//! blocks | description | checksum (8) | length (4) | magic (8) | checksum (8)
//! ```
//!
//! The description is encrypted instead of followed by a checksum if the blocks are. The last
//! checksum covers the random pack ID, so that no object can contain a valid footer.

use std::io;
use std::ops::Range;

use atoll_core::format::packs::{decode, encode};
use atoll_core::model::objects::{PackDescription, ShardId};
use atoll_crypto::Cipher;

use super::{block_context, crc64, open_block, seal_block};
use crate::read_at::ReadAt;

const MAGIC: &[u8; 8] = b"atollpk1";
const FOOTER_BYTES: usize = 20;
/// The block number of the description.
const NUMBER: usize = u32::MAX as usize;

fn footer(id: ShardId, len: [u8; 4]) -> Vec<u8> {
    let checksum = crc64(&[&block_context(id, NUMBER), &len]);
    [&len[..], MAGIC, &checksum.to_le_bytes()].concat()
}

pub(super) fn append(
    id: ShardId,
    description: &PackDescription,
    cipher: Option<&Cipher>,
    file: &mut Vec<u8>,
) {
    let start = file.len();
    seal_block(&block_context(id, NUMBER), &encode(description), cipher, file);
    let len = (file.len() - start) as u32;
    file.extend(footer(id, len.to_le_bytes()));
}

/// Returns the position of the description, which starts where the blocks end. The range is empty
/// if the file has no description.
pub(super) fn locate(file: &impl ReadAt, id: ShardId) -> io::Result<Range<u64>> {
    let size = file.size()?;
    let Some(end) = size.checked_sub(FOOTER_BYTES as u64) else {
        return Ok(size..size);
    };
    let stored = file
        .bytes_at(end, FOOTER_BYTES)?
        .ok_or(io::ErrorKind::UnexpectedEof)?;
    let len = [stored[0], stored[1], stored[2], stored[3]];
    if stored[..] != footer(id, len)[..] {
        return Ok(size..size);
    }
    Ok(end.saturating_sub(u32::from_le_bytes(len).into())..end)
}

/// Returns `None` if the description is absent or corrupt.
pub(super) fn read(file: &impl ReadAt, id: ShardId, cipher: Option<&Cipher>) -> Option<PackDescription> {
    let range = locate(file, id).ok()?;
    let stored = file
        .bytes_at(range.start, (range.end - range.start) as usize)
        .ok()??;
    let mut plain = Vec::new();
    open_block(&block_context(id, NUMBER), &stored, cipher, &mut plain)?;
    decode(&plain).ok().filter(PackDescription::is_valid)
}
