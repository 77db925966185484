//! Arguments shared by several commands: record names, ranges, value sources and idempotency keys.

use std::collections::hash_map::RandomState;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::hash::{BuildHasher as _, Hasher as _};
use std::io::{self, IsTerminal as _, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::time::{SystemTime, UNIX_EPOCH};

use atoll_client::NameRange;
use atoll_client::node::types::{PageQuery, RecordName};
use atoll_core::model::ids::{Key, NameError, Namespace, SubKey};
use atoll_core::model::limits;
use atoll_runtime::env::format_time;
use bytes::Bytes;
use clap::Args;

use crate::client::ClientError;
use crate::encoding;
use crate::error::{CliError, note};
use crate::pages::Paginator;

/// Arguments that identify a record.
#[derive(Debug, Args)]
pub(crate) struct RecordArgs {
    /// Namespace: 2 to 63 characters of a-z, 0-9 and '-'; use TENANT/NAME from outside its tenant
    pub(crate) namespace: Namespace,
    /// The key: up to 1024 bytes of UTF-8
    #[arg(value_parser = parse_key, allow_negative_numbers = true)]
    pub(crate) key: Key,
}

impl RecordArgs {
    pub(crate) fn name(&self) -> RecordName<'_> {
        RecordName {
            namespace: self.namespace.as_str(),
            key: self.key.as_str(),
        }
    }
}

/// Arguments that select a range of keys, members or fields.
#[derive(Debug, Args)]
pub(crate) struct RangeArgs {
    /// Only list names that sort at or after this name
    #[arg(long, value_name = "NAME", allow_negative_numbers = true)]
    start: Option<String>,
    /// Only list names that sort before this name
    #[arg(long, value_name = "NAME", allow_negative_numbers = true)]
    end: Option<String>,
    /// List in descending order; --start remains the lower bound
    #[arg(long)]
    reverse: bool,
    /// Continue a listing after this name
    #[arg(long, value_name = "NAME", allow_negative_numbers = true)]
    after: Option<String>,
    /// Maximum number of entries [default: all]
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
}

impl RangeArgs {
    pub(crate) fn pages(&self) -> Paginator {
        Paginator::new(self.after.clone(), self.limit)
    }

    /// Returns the parameters that are the same for every page.
    pub(crate) fn filter(&self) -> PageQuery<'_> {
        PageQuery {
            names: NameRange {
                start: self.start.as_deref(),
                end: self.end.as_deref(),
                reverse: self.reverse,
            },
            ..PageQuery::default()
        }
    }
}

/// Parses a key for clap.
pub(crate) fn parse_key(text: &str) -> Result<Key, NameError> {
    Key::new(text)
}

/// Parses a member or field for clap.
pub(crate) fn parse_sub_key(text: &str) -> Result<SubKey, NameError> {
    SubKey::new(text)
}

/// The source of a value argument.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ValueSource {
    /// Standard input, selected by `-`. An omitted value does not default to stdin. If it did, an
    /// empty variable in a `while read` shell loop would make the command consume the rest of the
    /// loop's input.
    Stdin,
    /// A file, selected by `@FILE`.
    File(OsString),
    /// A value given directly on the command line.
    Literal(Bytes),
}

impl ValueSource {
    /// Parses `-`, `@FILE` or a literal value.
    pub(crate) fn parse(argument: OsString) -> Self {
        match argument.as_encoded_bytes() {
            b"-" => Self::Stdin,
            [b'@', name @ ..] => Self::File(OsStr::from_bytes(name).to_owned()),
            _ => Self::Literal(argument.into_encoded_bytes().into()),
        }
    }

    /// Reads the raw bytes, up to the maximum value size.
    pub(crate) fn read(self) -> Result<Bytes, CliError> {
        self.read_up_to(limits::VALUE_BYTES_MAX)
    }

    /// Reads text such as JSON, stripping any leading byte order mark.
    pub(crate) fn read_text(self, bytes_max: usize) -> Result<Bytes, CliError> {
        let name = self.name();
        let bytes = self.read_up_to(bytes_max)?;
        let text = encoding::strip_bom(&bytes)
            .map_err(|error| CliError::Input(format!("cannot use {name}: {error}")))?;
        Ok(bytes.slice_ref(text))
    }

    fn name(&self) -> String {
        match self {
            Self::Literal(_) => "the argument".to_owned(),
            Self::Stdin => "standard input".to_owned(),
            Self::File(name) => name.to_string_lossy().into_owned(),
        }
    }

    fn read_up_to(self, bytes_max: usize) -> Result<Bytes, CliError> {
        let label = self.name();
        match self {
            Self::Literal(bytes) => Ok(bytes),
            Self::Stdin => {
                hint_if_terminal();
                read_limited(io::stdin().lock(), &label, bytes_max)
            }
            Self::File(name) => {
                let file =
                    File::open(&name).map_err(|source| CliError::io(format!("open {label}"), source))?;
                read_limited(file, &label, bytes_max)
            }
        }
    }
}

/// Prints a hint if stdin is a terminal, so that the command does not appear to hang.
pub(crate) fn hint_if_terminal() {
    if io::stdin().is_terminal() {
        note("reading from the terminal; press Ctrl-D to finish");
    }
}

/// Arguments that make a non-idempotent write safe to retry.
#[derive(Debug, Args)]
pub(crate) struct IdempotencyArgs {
    /// Makes it safe to retry after a timeout: repeating a write with the same key within 24 hours
    /// has no effect [default: a random key, printed if a retry is needed]
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
}

impl IdempotencyArgs {
    /// Returns the given idempotency key, or generates a random one.
    pub(crate) fn key(self) -> String {
        self.idempotency_key.unwrap_or_else(random_key)
    }
}

/// Generates a key that identifies all attempts of one write.
pub(crate) fn random_key() -> String {
    // `RandomState` is seeded randomly per process and differs on each use. With 128 bits,
    // collisions are negligible.
    let random = || RandomState::new().build_hasher().finish();
    format!("atoll-{:016x}{:016x}", random(), random())
}

/// Converts a client error. If the write's outcome is unknown, attaches the idempotency key needed
/// to retry safely.
pub(crate) fn with_retry_hint(error: ClientError, key: &str) -> CliError {
    if error.may_have_run() {
        CliError::OutcomeUnknown {
            message: error.to_string(),
            key: key.to_owned(),
        }
    } else {
        error.into()
    }
}

fn read_limited(source: impl Read, label: &str, limit: usize) -> Result<Bytes, CliError> {
    let mut bytes = Vec::new();
    // Read one extra byte to detect input that exceeds the limit.
    source
        .take(limit as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(|source| CliError::io(format!("read {label}"), source))?;
    if bytes.len() > limit {
        return Err(CliError::Input(format!(
            "{label} is larger than {limit} bytes, the limit for one request"
        )));
    }
    Ok(bytes.into())
}

/// Converts a duration such as `10m` or `1h ago` to the time that long ago. Returns any other text
/// unchanged, for the server to validate.
pub(crate) fn absolute_time(text: &str) -> Result<String, String> {
    let Ok(age) = humantime::parse_duration(text.trim_end_matches(" ago")) else {
        return Ok(text.to_owned());
    };
    let time = SystemTime::now()
        .checked_sub(age)
        .filter(|time| *time >= UNIX_EPOCH);
    time.map(format_time)
        .ok_or_else(|| "the duration is too long".to_owned())
}

/// Prompts for `word` on a terminal before an action that cannot be undone.
pub(crate) fn confirm(action: &str, word: &str) -> Result<(), CliError> {
    if !std::io::stdin().is_terminal() {
        return Err(CliError::Usage(format!(
            "{action} cannot be undone, so nothing was changed: add --yes to confirm"
        )));
    }
    note(&format!("{action} cannot be undone. Type {word:?} to confirm:"));
    let mut reply = String::new();
    std::io::stdin()
        .read_line(&mut reply)
        .map_err(|source| CliError::io("read the confirmation", source))?;
    if reply.trim() == word {
        Ok(())
    } else {
        Err(CliError::Input(format!(
            "{action} was not confirmed, so nothing was changed"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> ValueSource {
        ValueSource::parse(text.into())
    }

    #[test]
    fn parses_literal_file_and_stdin_sources() {
        assert_eq!(parse("9.1"), ValueSource::Literal(Bytes::from_static(b"9.1")));
        assert_eq!(parse(""), ValueSource::Literal(Bytes::new()));
        assert_eq!(parse("-"), ValueSource::Stdin);
        assert_eq!(parse("@logo.png"), ValueSource::File("logo.png".into()));
    }

    #[test]
    fn bom_is_stripped_from_text_but_not_values() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let source = || ValueSource::File(file.path().as_os_str().to_owned());
        std::fs::write(file.path(), b"\xef\xbb\xbf{}").unwrap();
        assert_eq!(source().read_text(10).unwrap(), "{}");
        assert_eq!(source().read().unwrap(), &b"\xef\xbb\xbf{}"[..]);
        std::fs::write(file.path(), b"\xff\xfe{\0}\0").unwrap();
        let error = source().read_text(10).unwrap_err().to_string();
        assert!(error.contains("UTF-16"), "{error}");
    }

    #[test]
    fn default_idempotency_keys_are_unique() {
        let key = |given: Option<&str>| {
            IdempotencyArgs {
                idempotency_key: given.map(str::to_owned),
            }
            .key()
        };
        assert_eq!(key(Some("order-1")), "order-1");
        assert_ne!(key(None), key(None));
    }

    #[test]
    fn oversized_value_is_rejected_locally() {
        assert_eq!(read_limited(&[0; 10][..], "x", 10).unwrap().len(), 10);
        assert!(
            read_limited(&[0; 11][..], "logo.png", 10)
                .unwrap_err()
                .to_string()
                .contains("logo.png is larger")
        );
    }
}
