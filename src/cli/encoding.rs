//! How other programs write text: with a byte order mark, not as UTF-8, compressed. Pure.
//!
//! For what is read as text only. A value that is stored byte for byte (`atoll put`) does not pass here.

/// Why bytes are not the text that is wanted, and what makes it of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NotText {
    /// As PowerShell and "Unicode text" of spreadsheets have it.
    #[error("the input is UTF-16: save it as UTF-8, or convert it with `iconv -f UTF-16 -t UTF-8`")]
    Utf16,
    /// Gzip or zstd.
    #[error("the input is compressed: decompress it first, for example with `zcat FILE | atoll … -`")]
    Compressed,
    /// A workbook, too.
    #[error("the input is a ZIP archive, such as a spreadsheet workbook: export the sheet as text")]
    Archive,
    /// As very old programs for the Macintosh end lines.
    #[error("the input uses bare carriage returns as line endings: convert it with `tr '\\r' '\\n'`")]
    CarriageReturns,
}

/// The text without its byte order mark, which is no part of it. `start` is its beginning, or all of it.
pub(crate) fn without_mark(start: &[u8]) -> Result<&[u8], NotText> {
    match start {
        [0xef, 0xbb, 0xbf, text @ ..] => Ok(text),
        // Without a mark the zeros of Latin letters tell; two of them, since one may be meant.
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [1..=255, 0, 1..=255, 0, ..] | [0, 1..=255, 0, 1..=255, ..] => {
            Err(NotText::Utf16)
        }
        [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd, ..] => Err(NotText::Compressed),
        [b'P', b'K', 3, 4, ..] => Err(NotText::Archive),
        text => Ok(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_are_no_part_of_a_text_and_other_encodings_are_named() {
        for (bytes, expected) in [
            (b"\xef\xbb\xbfkey\tvalue".as_slice(), Ok(b"key\tvalue".as_slice())),
            (b"\xef\xbb\xbf", Ok(b"")),
            (b"key", Ok(b"key")),
            (b"a\0key", Ok(b"a\0key")),
            (b"", Ok(b"")),
            (b"\xff\xfek\0", Err(NotText::Utf16)),
            (b"\xfe\xff\0k", Err(NotText::Utf16)),
            (b"k\0e\0y\0", Err(NotText::Utf16)),
            (b"\0k\0e\0y", Err(NotText::Utf16)),
            (b"\x1f\x8b\x08\0", Err(NotText::Compressed)),
            (b"PK\x03\x04", Err(NotText::Archive)),
        ] {
            assert_eq!(without_mark(bytes), expected, "{bytes:?}");
        }
    }
}
