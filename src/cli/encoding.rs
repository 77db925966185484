//! Detects byte order marks, UTF-16 and compression in input files. Performs no I/O.
//!
//! Applies only to input that is parsed as text, not to values stored verbatim by `atoll put`.

/// The reason input is not usable as UTF-8 text. Each message explains how to convert it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NotText {
    /// UTF-16, as written by PowerShell and by the "Unicode text" export of spreadsheets.
    #[error("the input is UTF-16: save it as UTF-8, or convert it with `iconv -f UTF-16 -t UTF-8`")]
    Utf16,
    /// Gzip or zstd.
    #[error("the input is compressed: decompress it first, for example with `zcat FILE | atoll … -`")]
    Compressed,
    /// A ZIP archive, which includes spreadsheet workbooks.
    #[error("the input is a ZIP archive, such as a spreadsheet workbook: export the sheet as text")]
    Archive,
    /// Classic Mac OS line endings.
    #[error("the input uses bare carriage returns as line endings: convert it with `tr '\\r' '\\n'`")]
    CarriageReturns,
}

/// Strips a UTF-8 byte order mark, and rejects UTF-16 and compressed input. `start` can be the
/// whole input or only its first bytes.
pub(crate) fn strip_bom(start: &[u8]) -> Result<&[u8], NotText> {
    match start {
        [0xef, 0xbb, 0xbf, text @ ..] => Ok(text),
        // Without a byte order mark, detect UTF-16 by the zero bytes in Latin text. Require two,
        // since a single NUL may be intentional.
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
    fn strips_bom_and_detects_other_encodings() {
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
            assert_eq!(strip_bom(bytes), expected, "{bytes:?}");
        }
    }
}
