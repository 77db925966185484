//! Parses two-column CSV with optional quoting, as exported by spreadsheets. Performs no I/O.
//!
//! A quoted field may contain line breaks, so a partial record of up to [`limits::LINE_BYTES_MAX`]
//! bytes may be buffered between lines.

use csv_core::{ReadFieldResult, ReaderBuilder, Terminator};

use crate::limits;

#[derive(Debug, thiserror::Error)]
pub enum CsvError {
    #[error("expected two columns, key and value; found {0}")]
    Columns(usize),
    #[error("a quoted field is never closed")]
    QuoteNotClosed,
}

/// Assembles CSV records from lines.
#[derive(Debug)]
pub(super) struct CsvReader {
    core: csv_core::Reader,
    /// Completed fields of the current record. `field` holds the field being read.
    fields: Vec<Vec<u8>>,
    field: Vec<u8>,
    buffered_bytes: usize,
    has_read_record: bool,
}

impl CsvReader {
    /// Detects the delimiter from the first line: a comma, a tab, or a semicolon (used in locales
    /// with a decimal comma).
    pub(super) fn new(first_line: &[u8]) -> Self {
        let mut is_quoted = false;
        let separator = first_line.iter().find(|byte| {
            is_quoted ^= **byte == b'"';
            !is_quoted && b",;\t".contains(byte)
        });
        Self {
            core: ReaderBuilder::new()
                .delimiter(*separator.unwrap_or(&b','))
                .terminator(Terminator::Any(b'\n'))
                .build(),
            fields: Vec::new(),
            field: Vec::new(),
            buffered_bytes: 0,
            has_read_record: false,
        }
    }

    /// Consumes a line and returns the key and value once a record is complete. Skips a leading
    /// `key,value` header row.
    pub(super) fn read(&mut self, mut line: Vec<u8>) -> Option<Result<[Vec<u8>; 2], CsvError>> {
        line.push(b'\n');
        self.buffered_bytes += line.len();
        // `>`: a record may be exactly as long as the maximum line length.
        if self.buffered_bytes > limits::LINE_BYTES_MAX {
            *self = Self::new(b"");
            return Some(Err(CsvError::QuoteNotClosed));
        }
        let mut rest = line.as_slice();
        let mut part = [0; 4096];
        while !rest.is_empty() {
            let (result, consumed, written) = self.core.read_field(rest, &mut part);
            rest = &rest[consumed..];
            self.field.extend_from_slice(&part[..written]);
            let ReadFieldResult::Field { record_end } = result else {
                continue;
            };
            self.fields.push(std::mem::take(&mut self.field));
            if record_end {
                self.buffered_bytes = 0;
                let is_first = !self.has_read_record;
                self.has_read_record = true;
                let fields = std::mem::take(&mut self.fields);
                return match <[Vec<u8>; 2]>::try_from(fields) {
                    Ok([key, value])
                        if is_first
                            && key.eq_ignore_ascii_case(b"key")
                            && value.eq_ignore_ascii_case(b"value") =>
                    {
                        None
                    }
                    Ok(record) => Some(Ok(record)),
                    Err(fields) => Some(Err(CsvError::Columns(fields.len()))),
                };
            }
        }
        None
    }

    pub(super) fn has_partial_record(&self) -> bool {
        self.buffered_bytes > 0
    }
}
