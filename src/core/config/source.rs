//! Maps spans in the configuration text to line numbers and validates raw values.
//!
//! All errors about the file's contents are created here, so that each has a line and a field.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::str::FromStr;
use std::time::Duration;

use toml::Spanned;

use super::error::{ConfigError, FieldError};

/// Maximum length of the source excerpt in a syntax error. The limit is high enough to identify the
/// line, and keeps the message short if the file is binary.
const EXCERPT_CHARS_MAX: usize = 60;

/// A table of integers. Field names are validated when the table is read.
pub(super) type RawTable = BTreeMap<Spanned<String>, Spanned<i64>>;

/// The text of a configuration file, and its name for error messages.
pub(super) struct Source<'a> {
    pub(super) file_name: &'a str,
    pub(super) text: &'a str,
}

impl Source<'_> {
    /// Parses an optional TOML table of numeric settings with `read`, and rejects unknown fields.
    pub(super) fn table<T>(
        &self,
        name: &'static str,
        given: &RawTable,
        read: fn(&mut Table<'_>) -> Result<T, ConfigError>,
    ) -> Result<T, ConfigError> {
        let mut table = Table {
            source: self,
            name,
            given,
            known: Vec::new(),
        };
        let options = read(&mut table)?;
        let known = table.known;
        let Some(unknown) = given
            .keys()
            .find(|field| !known.contains(&field.get_ref().as_str()))
        else {
            return Ok(options);
        };
        let any = if known.len() > 1 { "one of " } else { "" };
        let message = format!(
            "unknown field `{}`, expected {any}`{}`",
            unknown.get_ref(),
            known.join("`, `")
        );
        Err(self.field_error(name, unknown.span(), FieldError::Schema(message)))
    }

    /// Checks that a number is within `range`. Returns `default` if the field is absent.
    pub(super) fn number(
        &self,
        field: &str,
        raw: Option<&Spanned<i64>>,
        range: RangeInclusive<u64>,
        default: u64,
    ) -> Result<u64, ConfigError> {
        let Some(raw) = raw else { return Ok(default) };
        let given = *raw.get_ref();
        if let Ok(number) = u64::try_from(given)
            && range.contains(&number)
        {
            return Ok(number);
        }
        let (minimum, maximum) = range.into_inner();
        let reason = FieldError::OutOfRange {
            given,
            minimum,
            maximum,
            default,
        };
        Err(self.field_error(field, raw.span(), reason))
    }

    /// Parses an optional string field as `T`.
    pub(super) fn optional<T>(
        &self,
        field: &str,
        raw: Option<&Spanned<String>>,
    ) -> Result<Option<T>, ConfigError>
    where
        T: FromStr,
        FieldError: From<T::Err>,
    {
        raw.map(|raw| self.text_field(field, raw)).transpose()
    }

    /// Parses a string field as `T`.
    pub(super) fn text_field<T>(&self, field: &str, raw: &Spanned<String>) -> Result<T, ConfigError>
    where
        T: FromStr,
        FieldError: From<T::Err>,
    {
        raw.get_ref()
            .parse()
            .map_err(|error: T::Err| self.field_error(field, raw.span(), error.into()))
    }

    /// Rejects a duplicate value, reporting the line of its first use.
    pub(super) fn check_unique(
        &self,
        field: &str,
        kind: &'static str,
        raw: &Spanned<String>,
        seen: &mut BTreeMap<String, usize>,
    ) -> Result<(), ConfigError> {
        match seen.insert(raw.get_ref().clone(), self.line(raw.span().start)) {
            None => Ok(()),
            Some(first_line) => {
                let reason = FieldError::Duplicate {
                    kind,
                    value: raw.get_ref().clone(),
                    first_line,
                };
                Err(self.field_error(field, raw.span(), reason))
            }
        }
    }

    /// Builds the error for an invalid field at the given span.
    pub(super) fn field_error(&self, field: &str, span: Range<usize>, reason: FieldError) -> ConfigError {
        ConfigError::Invalid {
            file: self.file_name.to_owned(),
            line: self.line(span.start),
            field: field.to_owned(),
            reason,
        }
    }

    /// Builds the error for invalid TOML syntax.
    pub(super) fn syntax_error(&self, error: &toml::de::Error) -> ConfigError {
        let span = error.span().unwrap_or_default();
        let excerpt: String = self
            .line_text(span.start)
            .chars()
            .take(EXCERPT_CHARS_MAX)
            .collect();
        self.field_error(
            "syntax",
            span,
            FieldError::Syntax {
                message: error.message().to_owned(),
                excerpt,
            },
        )
    }

    /// Builds the error for valid TOML that does not match the schema.
    pub(super) fn schema_error(&self, mut error: toml::de::Error) -> ConfigError {
        let span = error.span().unwrap_or_default();
        // Without its input, the error displays the field path instead of a source snippet.
        error.set_input(None);
        let rendered = error.to_string();
        let path = rendered
            .trim_end()
            .rsplit_once("\nin `")
            .and_then(|(_, path)| path.strip_suffix('`'));
        // Replace the Rust type names in serde's message.
        let message = error
            .message()
            .replace("expected i64", "expected a whole number")
            .replace("expected f64", "expected a number");
        self.field_error(path.unwrap_or("top level"), span, FieldError::Schema(message))
    }

    /// Returns the one-based line number of a byte offset. Offsets at the end of the file map to
    /// the last non-blank line.
    fn line(&self, byte: usize) -> usize {
        1 + self.text_before(byte).matches('\n').count()
    }

    /// Returns the trimmed line that contains a byte offset.
    fn line_text(&self, byte: usize) -> &str {
        self.text
            .lines()
            .nth(self.line(byte) - 1)
            .unwrap_or_default()
            .trim()
    }

    fn text_before(&self, byte: usize) -> &str {
        let written_len = self.text.trim_end().len();
        self.text.get(..byte.min(written_len)).unwrap_or_default()
    }
}

/// Reader for an optional table. Records the fields that are read, so that any other field can be
/// rejected as unknown.
pub(super) struct Table<'a> {
    source: &'a Source<'a>,
    name: &'static str,
    given: &'a RawTable,
    known: Vec<&'static str>,
}

impl Table<'_> {
    /// Reads a number within `range`, or returns `default` if the field is absent.
    pub(super) fn number<T: TryFrom<u64>>(
        &mut self,
        field: &'static str,
        range: RangeInclusive<u64>,
        default: u64,
    ) -> Result<T, ConfigError> {
        debug_assert!(range.contains(&default), "the default of {field} is out of range");
        self.known.push(field);
        let path = format!("{}.{field}", self.name);
        let number = self.source.number(&path, self.given.get(field), range, default)?;
        Ok(T::try_from(number).ok().expect("the range fits the type"))
    }

    /// Reads a duration in milliseconds within `range`, or returns `default` if the field is
    /// absent.
    pub(super) fn milliseconds(
        &mut self,
        field: &'static str,
        range: RangeInclusive<u64>,
        default: u64,
    ) -> Result<Duration, ConfigError> {
        self.number(field, range, default).map(Duration::from_millis)
    }
}
