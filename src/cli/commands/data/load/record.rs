//! Parses input lines into records. Performs no I/O.

use std::time::SystemTime;

use atoll_core::model::ids::{Key, NameError};
use atoll_core::model::limits;
use bytes::Bytes;
use clap::ValueEnum;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::csv::{CsvError, CsvReader};
use super::line::{LineError, Overrides, RecordLine};

pub(super) const TEXT: &str = "text/plain; charset=utf-8";
const BINARY: &str = "application/octet-stream";
const JSON: &str = "application/json";

/// Input format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum InputFormat {
    /// Key, tab, value; the value is the rest of the line, including any quotes
    Tsv,
    /// Two columns separated by a comma, semicolon or tab, with optional quoting
    Csv,
    /// One object per line: {"key": "…", "value": …}
    Ndjson,
}

impl InputFormat {
    /// Detects the input format from the first non-blank line. The line is NDJSON only if it starts
    /// with `{` followed by a quote or `}`. A TSV key such as `{tag}name` is therefore not mistaken
    /// for JSON.
    pub(crate) fn detect(line: &[u8]) -> Self {
        let object = line
            .trim_ascii_start()
            .strip_prefix(b"{")
            .map(<[u8]>::trim_ascii_start);
        match object {
            Some([b'"' | b'}', ..]) => Self::Ndjson,
            _ => Self::Tsv,
        }
    }
}

/// Turns lines of input into records.
#[derive(Debug)]
pub struct InputRecordReader {
    format: Option<InputFormat>,
    csv: Option<CsvReader>,
    /// Applies to typed lines. Other lines are overridden when they are sent.
    pub overrides: Overrides,
}

impl InputRecordReader {
    /// Creates a reader. If `format` is `None`, it is detected from the first non-blank line.
    pub fn new(format: Option<InputFormat>) -> Self {
        Self {
            format,
            csv: None,
            overrides: Overrides::default(),
        }
    }

    /// Parses one line. `line` is `None` if the line was too long. Returns `None` for blank lines,
    /// for expired records and while a CSV record is incomplete.
    pub fn read(&mut self, line: Option<Vec<u8>>) -> Option<Result<InputRecord, InputRecordError>> {
        let Some(line) = line else {
            self.csv = None;
            return Some(Err(InputRecordError::LineTooLong));
        };
        let has_partial_record = self.csv.as_ref().is_some_and(CsvReader::has_partial_record);
        if !has_partial_record && line.trim_ascii().is_empty() && !line.contains(&b'\t') {
            return None;
        }
        let record = match *self.format.get_or_insert_with(|| InputFormat::detect(&line)) {
            InputFormat::Tsv => parse_tsv(line),
            InputFormat::Ndjson if is_typed(&line) => parse_typed(&line, &self.overrides).transpose()?,
            InputFormat::Ndjson => parse_ndjson(&line),
            InputFormat::Csv => {
                let csv = self.csv.get_or_insert_with(|| CsvReader::new(&line));
                csv.read(line)?
                    .map_err(InputRecordError::Csv)
                    .and_then(|[key, value]| record(&key, value.into()))
            }
        };
        Some(record.and_then(InputRecord::validated))
    }

    /// Returns an error if the input ended in the middle of a record.
    pub fn finish(&self) -> Option<InputRecordError> {
        let has_partial_record = self.csv.as_ref().is_some_and(CsvReader::has_partial_record);
        has_partial_record.then_some(InputRecordError::Csv(CsvError::QuoteNotClosed))
    }
}

/// A register to write, or a batch that writes a record of any type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InputRecord {
    pub key: Key,
    pub value: Bytes,
    /// Content type inferred from the line.
    pub content_type: &'static str,
    /// Whether `value` is the body of a batch.
    pub is_batch: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum InputRecordError {
    #[error(
        "no tab: expected key<TAB>value; use --format csv for spreadsheets, or one JSON object \
         per line (`jq -c '.[]'`)"
    )]
    NoTab,
    #[error("the key is not UTF-8")]
    KeyNotUtf8,
    #[error(transparent)]
    Key(#[from] NameError),
    #[error("the key {0:?} cannot be part of a URL path, where `.` and `..` refer to directories")]
    DotKey(String),
    #[error("not an object {{\"key\": \"…\", \"value\": …}}: {0}")]
    Json(serde_json::Error),
    #[error("the value has {0} bytes: at most {max} are allowed", max = limits::VALUE_BYTES_MAX)]
    ValueTooLarge(usize),
    #[error(transparent)]
    Csv(#[from] CsvError),
    #[error(transparent)]
    Line(#[from] LineError),
    #[error("not a line in the format of `atoll export`: {0}")]
    TypedJson(serde_json::Error),
    #[error("the line exceeds the maximum record length")]
    LineTooLong,
}

impl InputRecord {
    /// Checks that the key is usable in a URL path and that the value is within the size limit.
    fn validated(self) -> Result<Self, InputRecordError> {
        if matches!(self.key.as_str(), "." | "..") {
            return Err(InputRecordError::DotKey(self.key.as_str().to_owned()));
        }
        if !self.is_batch && self.value.len() > limits::VALUE_BYTES_MAX {
            return Err(InputRecordError::ValueTooLarge(self.value.len()));
        }
        Ok(self)
    }
}

fn parse_tsv(line: Vec<u8>) -> Result<InputRecord, InputRecordError> {
    let tab = line
        .iter()
        .position(|byte| *byte == b'\t')
        .ok_or(InputRecordError::NoTab)?;
    // The value is a slice of the line's buffer, so it is not copied.
    let line = Bytes::from(line);
    record(&line[..tab], line.slice(tab + 1..))
}

fn record(key: &[u8], value: Bytes) -> Result<InputRecord, InputRecordError> {
    let key = Key::new(std::str::from_utf8(key).map_err(|_| InputRecordError::KeyNotUtf8)?)?;
    let content_type = if std::str::from_utf8(&value).is_ok() {
        TEXT
    } else {
        BINARY
    };
    Ok(InputRecord {
        key,
        value,
        content_type,
        is_batch: false,
    })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonRecord {
    key: String,
    value: Box<RawValue>,
}

/// Returns whether an NDJSON line has a `type` field.
fn is_typed(line: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Typed {
        r#type: Option<serde::de::IgnoredAny>,
    }
    serde_json::from_slice::<Typed>(line).is_ok_and(|line| line.r#type.is_some())
}

/// Parses a typed line. Returns `None` if the record has expired.
fn parse_typed(line: &[u8], overrides: &Overrides) -> Result<Option<InputRecord>, InputRecordError> {
    let line: RecordLine = serde_json::from_slice(line).map_err(InputRecordError::TypedJson)?;
    let key = Key::new(&line.key)?;
    Ok(line
        .to_batch(overrides, SystemTime::now())?
        .map(|body| InputRecord {
            key,
            value: body.into(),
            content_type: JSON,
            is_batch: true,
        }))
}

/// Parses an NDJSON line. A string value is decoded, and any other value is kept as verbatim JSON.
fn parse_ndjson(line: &[u8]) -> Result<InputRecord, InputRecordError> {
    let record: JsonRecord = serde_json::from_slice(line).map_err(InputRecordError::Json)?;
    let key = Key::new(&record.key)?;
    let json = record.value.get();
    if json.starts_with('"') {
        let text: String = serde_json::from_str(json).map_err(InputRecordError::Json)?;
        return Ok(InputRecord {
            key,
            value: text.into(),
            content_type: TEXT,
            is_batch: false,
        });
    }
    Ok(InputRecord {
        key,
        value: Bytes::copy_from_slice(json.as_bytes()),
        content_type: JSON,
        is_batch: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &[u8], format: InputFormat) -> Result<(String, Vec<u8>, &'static str), String> {
        InputRecordReader::new(Some(format))
            .read(Some(line.to_vec()))
            .expect("the line is a complete record")
            .map(|record| {
                (
                    record.key.as_str().to_owned(),
                    record.value.to_vec(),
                    record.content_type,
                )
            })
            .map_err(|error| error.to_string())
    }

    fn ok_record(
        key: &str,
        value: &[u8],
        content_type: &'static str,
    ) -> Result<(String, Vec<u8>, &'static str), String> {
        Ok((key.to_owned(), value.to_vec(), content_type))
    }

    #[test]
    fn tab_separated_values_are_kept_byte_for_byte() {
        assert_eq!(
            parse(b"vim\t2:9.0", InputFormat::Tsv),
            ok_record("vim", b"2:9.0", TEXT)
        );
        assert_eq!(parse(b"k\ta\tb", InputFormat::Tsv), ok_record("k", b"a\tb", TEXT));
        assert_eq!(
            parse(b"k\t\"a\"", InputFormat::Tsv),
            ok_record("k", b"\"a\"", TEXT)
        );
        assert_eq!(parse(b"k\t", InputFormat::Tsv), ok_record("k", b"", TEXT));
        assert_eq!(
            parse(b"k\t\xff", InputFormat::Tsv),
            ok_record("k", b"\xff", BINARY)
        );
    }

    #[test]
    fn json_strings_are_decoded_and_other_values_kept_verbatim() {
        assert_eq!(
            parse(br#"{"key":"a\nb","value":"x\ty"}"#, InputFormat::Ndjson),
            ok_record("a\nb", b"x\ty", TEXT)
        );
        assert_eq!(
            parse(br#"{"value": {"n": 1.10}, "key": "k"}"#, InputFormat::Ndjson),
            ok_record("k", br#"{"n": 1.10}"#, JSON)
        );
        assert_eq!(
            parse(b"{\"key\":\"k\",\"value\":null}", InputFormat::Ndjson),
            ok_record("k", b"null", JSON)
        );
    }

    #[test]
    fn malformed_lines_have_specific_errors() {
        let long = [b"k\t".as_slice(), &vec![b'x'; limits::VALUE_BYTES_MAX + 1]].concat();
        for (line, format, expected) in [
            (b"no tab here".as_slice(), InputFormat::Tsv, "no tab"),
            (b"\tvalue", InputFormat::Tsv, "1 to 1024 bytes"),
            (b"\xff\tvalue", InputFormat::Tsv, "not UTF-8"),
            (b"..\tvalue", InputFormat::Tsv, "URL path"),
            (&long, InputFormat::Tsv, "1048577 bytes"),
            (b"{\"key\":\"k\"}", InputFormat::Ndjson, "missing field `value`"),
            (
                br#"{"type":"list","key":"k"}"#,
                InputFormat::Ndjson,
                "unknown variant `list`",
            ),
            (
                br#"{"type":"counter","key":"k","value":1.5}"#,
                InputFormat::Ndjson,
                "64-bit integer",
            ),
            (
                br#"{"type":"set","key":"k","members":[],"value":1}"#,
                InputFormat::Ndjson,
                "only `members`",
            ),
            (
                br#"{"type":"register","key":"k","value":"","expires_at":"soon"}"#,
                InputFormat::Ndjson,
                "UTC time",
            ),
            (
                b"{\"key\":1,\"value\":1}",
                InputFormat::Ndjson,
                "expected a string",
            ),
            (
                b"{\"key\":\"k\",\"value\":1,\"ttl\":3}",
                InputFormat::Ndjson,
                "unknown field `ttl`",
            ),
            (b"{\"key\":\"k\",\"value\":", InputFormat::Ndjson, "EOF"),
            (
                b"{\"key\":\"k\",\"value\":\"\xff\"}",
                InputFormat::Ndjson,
                "not an object",
            ),
        ] {
            let error = parse(line, format).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn format_is_detected_from_first_line() {
        for line in ["{\"key\": 1}", " { \"key\"", "{}"] {
            assert_eq!(
                InputFormat::detect(line.as_bytes()),
                InputFormat::Ndjson,
                "{line}"
            );
        }
        for line in ["vim\t9.1", "{tag}key\tvalue", "{", "[1]"] {
            assert_eq!(InputFormat::detect(line.as_bytes()), InputFormat::Tsv, "{line}");
        }
    }

    /// Parses `text` as CSV and returns every record and error.
    fn parse_csv(text: &str) -> Vec<Result<(String, String), String>> {
        let mut reader = InputRecordReader::new(Some(InputFormat::Csv));
        let mut records = Vec::new();
        let lines = text.lines().map(|line| Some(line.as_bytes().to_vec()));
        records.extend(lines.filter_map(|line| reader.read(line)));
        records.extend(reader.finish().map(Err));
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        records
            .into_iter()
            .map(|record| {
                record
                    .map(|record| (record.key.to_string(), text(&record.value)))
                    .map_err(|error| error.to_string())
            })
            .collect()
    }

    #[test]
    fn csv_accepts_comma_semicolon_and_tab() {
        let expected = [
            ("a", "1,5; \t"),
            ("b \"x\"", "one\n\ntwo"),
            ("c", ""),
            ("d", "\""),
        ];
        for separator in [",", ";", "\t"] {
            let text = "key|value\n\"a\"|\"1,5; \t\"\n\n\"b \"\"x\"\"\"|\"one\n\ntwo\"\nc|\nd|\"\"\"\"\n";
            let records = parse_csv(&text.replace('|', separator));
            assert_eq!(
                records,
                expected.map(|(key, value)| Ok((key.to_owned(), value.to_owned())))
            );
        }
    }

    #[test]
    fn malformed_csv_is_reported() {
        let errors =
            |text: &str| -> Vec<String> { parse_csv(text).into_iter().filter_map(Result::err).collect() };
        assert_eq!(
            errors("a,1\nb,2,3\nc\nd,4"),
            [
                "expected two columns, key and value; found 3",
                "expected two columns, key and value; found 1"
            ]
        );
        assert_eq!(errors("a,\"1\nb,2\n"), ["a quoted field is never closed"]);
        // A quote in the middle of a field does not start a quoted section.
        assert_eq!(parse_csv("a,5\" pipe\nb,2").len(), 2);
    }
}
