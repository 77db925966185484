//! Reads small ZIP archives whose files are stored or compressed with Deflate.

use std::collections::BTreeMap;

use crc_fast::CrcAlgorithm;
use miniz_oxide::inflate::decompress_to_vec_with_limit;

const END_SIGNATURE: &[u8] = b"PK\x05\x06";
const DIRECTORY_ENTRY_BYTES: usize = 46;
const LOCAL_HEADER_BYTES: usize = 30;
const STORED: usize = 0;
const DEFLATED: usize = 8;
/// Maximum total size of the files. 10,000 accounts with the largest inline policies take 150 MB.
const CONTENT_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Returns the files by path, or `None` if the archive is corrupt or unsupported. The offsets are
/// those in section 4.3 of PKWARE's `APPNOTE.TXT`.
pub(super) fn read(archive: &[u8]) -> Option<BTreeMap<String, Vec<u8>>> {
    let slice = |start: usize, length: usize| archive.get(start..)?.get(..length);
    let number = |start: usize, length: usize| {
        let bytes = slice(start, length)?.iter().rev();
        Some(bytes.fold(0_usize, |sum, byte| (sum << 8) | usize::from(*byte)))
    };
    let end = archive
        .windows(END_SIGNATURE.len())
        .rposition(|window| window == END_SIGNATURE)?;
    let count = number(end + 10, 2)?;
    let mut entry = number(end + 16, 4)?;
    let mut bytes_left = CONTENT_BYTES_MAX;
    let mut files = BTreeMap::new();
    for _ in 0..count {
        let method = number(entry + 10, 2)?;
        let checksum = number(entry + 16, 4)?;
        let stored_bytes = number(entry + 20, 4)?;
        let name = slice(entry + DIRECTORY_ENTRY_BYTES, number(entry + 28, 2)?)?;
        let header = number(entry + 42, 4)?;
        let start = header + LOCAL_HEADER_BYTES + number(header + 26, 2)? + number(header + 28, 2)?;
        let stored = slice(start, stored_bytes)?;
        let content = match method {
            STORED => stored.to_vec(),
            DEFLATED => decompress_to_vec_with_limit(stored, bytes_left).ok()?,
            _ => return None,
        };
        bytes_left = bytes_left.checked_sub(content.len())?;
        if crc_fast::checksum(CrcAlgorithm::Crc32IsoHdlc, &content) != checksum as u64 {
            return None;
        }
        files.insert(String::from_utf8_lossy(name).into_owned(), content);
        entry += DIRECTORY_ENTRY_BYTES + name.len() + number(entry + 30, 2)? + number(entry + 32, 2)?;
    }
    Some(files)
}
