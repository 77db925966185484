//! CRC-32C (Castagnoli) as used in RocksDB's write-ahead log, for [`super::wal_tail`].
//!
//! A slow, table-driven implementation is sufficient because it is never on a hot path. It only
//! checks a few kilobytes of a corrupt tail, or identifies the corrupt file after a failed open.

const POLYNOMIAL_REFLECTED: u32 = 0x82f6_3b78;

const TABLE: [u32; 256] = build_table();

const fn build_table() -> [u32; 256] {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < 256 {
        let mut remainder = byte as u32;
        let mut bit = 0;
        while bit < 8 {
            remainder = if remainder & 1 == 1 {
                (remainder >> 1) ^ POLYNOMIAL_REFLECTED
            } else {
                remainder >> 1
            };
            bit += 1;
        }
        table[byte] = remainder;
        byte += 1;
    }
    table
}

pub(super) fn checksum(bytes: &[u8]) -> u32 {
    !bytes.iter().fold(u32::MAX, |remainder, byte| {
        (remainder >> 8) ^ TABLE[usize::from((remainder ^ u32::from(*byte)).to_le_bytes()[0])]
    })
}

/// Returns the masked CRC-32C that RocksDB stores. Masking rotates the checksum and adds a
/// constant, because a plain CRC is weak over data that itself contains CRCs.
pub(crate) fn masked_checksum(bytes: &[u8]) -> u32 {
    checksum(bytes).rotate_right(15).wrapping_add(0xa282_ead8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_published_test_vectors() {
        assert_eq!(checksum(b"123456789"), 0xe306_9283);
        assert_eq!(checksum(b""), 0);
        assert_eq!(checksum(&[0; 32]), 0x8a91_36aa);
    }
}
