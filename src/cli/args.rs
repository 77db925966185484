//! Arguments that several commands share: names, values from the command line, a file or stdin, and keys that make repeats safe.

use std::collections::hash_map::RandomState;
use std::ffi::OsString;
use std::fs::File;
use std::hash::{BuildHasher as _, Hasher as _};
use std::io::{self, IsTerminal as _, Read};

use bytes::Bytes;
use clap::Args;

use crate::cli::client::ClientError;
use crate::cli::client::types::RecordName;
use crate::cli::encoding;
use crate::cli::error::{CliError, note};
use crate::model::ids::{Key, NameError, Namespace, SubKey};
use crate::model::limits;

/// Which record.
#[derive(Debug, Args)]
pub(crate) struct RecordArgs {
    /// The namespace: 2 to 63 characters of a-z, 0-9 and '-'; to others than its tenant TENANT/NAME
    pub(crate) namespace: Namespace,
    /// The key: up to 1024 bytes of UTF-8
    #[arg(value_parser = parse_key, allow_negative_numbers = true)]
    pub(crate) key: Key,
}

impl RecordArgs {
    /// The record's name for a call.
    pub(crate) fn name(&self) -> RecordName<'_> {
        RecordName {
            namespace: &self.namespace,
            key: &self.key,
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

/// Where a value on the command line comes from.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ValueSource {
    /// `-`. Nothing else means it: in a loop that reads a file, a variable that is empty would make the rest of the file the value.
    Stdin,
    /// `@FILE`.
    File(OsString),
    /// The argument itself.
    Literal(Bytes),
}

impl ValueSource {
    /// Reads the notation.
    pub(crate) fn parse(argument: OsString) -> Self {
        match argument.as_encoded_bytes() {
            b"-" => Self::Stdin,
            [b'@', ..] => Self::File(file_name(&argument)),
            _ => Self::Literal(argument.into_encoded_bytes().into()),
        }
    }

    /// Gets the bytes as they are, at most as many as a value may have.
    pub(crate) fn read(self) -> Result<Bytes, CliError> {
        self.read_up_to(limits::VALUE_BYTES_MAX)
    }

    /// Gets text that is read by somebody, such as JSON: without the byte order mark that other programs begin it with.
    pub(crate) fn read_text(self, bytes_max: usize) -> Result<Bytes, CliError> {
        let name = self.name();
        let bytes = self.read_up_to(bytes_max)?;
        let text = encoding::without_mark(&bytes)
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
        let what = self.name();
        match self {
            Self::Literal(bytes) => Ok(bytes),
            Self::Stdin => {
                note_terminal();
                read_limited(io::stdin().lock(), &what, bytes_max)
            }
            Self::File(name) => {
                let file = File::open(&name).map_err(|source| CliError::Io {
                    action: format!("open {what}"),
                    source,
                })?;
                read_limited(file, &what, bytes_max)
            }
        }
    }
}

/// Tells who has forgotten to name a file why nothing happens.
pub(crate) fn note_terminal() {
    if io::stdin().is_terminal() {
        note("reading from the terminal; press Ctrl-D to finish");
    }
}

/// What makes it safe to repeat a write that must not be made twice.
#[derive(Debug, Args)]
pub(crate) struct IdempotencyArgs {
    /// A repeat with the same key within 24 hours changes nothing: makes it safe to try again after a timeout [default: a new
    /// one each time, which is shown when it is needed]
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
}

impl IdempotencyArgs {
    /// The key of this write.
    pub(crate) fn key(self) -> String {
        // The standard library's hash keys are random for each process and change with each use: 128 bits are never met again.
        let random = || RandomState::new().build_hasher().finish();
        self.idempotency_key
            .unwrap_or_else(|| format!("atoll-{:016x}{:016x}", random(), random()))
    }
}

/// Tells who does not know whether a write was made how to repeat it without making it twice.
pub(crate) fn repeatable(error: ClientError, key: &str) -> CliError {
    if error.may_have_run() {
        CliError::Unsure {
            message: error.to_string(),
            key: key.to_owned(),
        }
    } else {
        error.into()
    }
}

/// What follows the `@`.
#[cfg(unix)]
fn file_name(argument: &OsString) -> OsString {
    use std::os::unix::ffi::OsStrExt as _;
    std::ffi::OsStr::from_bytes(&argument.as_bytes()[1..]).to_owned()
}

/// What follows the `@`.
#[cfg(not(unix))]
fn file_name(argument: &OsString) -> OsString {
    argument.to_string_lossy()[1..].into()
}

fn read_limited(source: impl Read, what: &str, limit: usize) -> Result<Bytes, CliError> {
    let mut bytes = Vec::new();
    // One byte more than allowed tells "exactly full" from "too large".
    source
        .take(limit as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(|source| CliError::Io {
            action: format!("read {what}"),
            source,
        })?;
    if bytes.len() > limit {
        return Err(CliError::Input(format!(
            "{what} is larger than {limit} bytes, the limit for one request"
        )));
    }
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> ValueSource {
        ValueSource::parse(text.into())
    }

    #[test]
    fn values_come_from_the_line_a_file_or_stdin() {
        assert_eq!(parse("9.1"), ValueSource::Literal(Bytes::from_static(b"9.1")));
        assert_eq!(parse(""), ValueSource::Literal(Bytes::new()));
        assert_eq!(parse("-"), ValueSource::Stdin);
        assert_eq!(parse("@logo.png"), ValueSource::File("logo.png".into()));
    }

    #[test]
    fn text_is_read_without_its_mark_and_values_with_it() {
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
    fn keys_that_nobody_gave_are_new_each_time() {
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
    fn a_value_over_the_limit_is_refused_before_it_is_sent() {
        assert_eq!(read_limited(&[0; 10][..], "x", 10).unwrap().len(), 10);
        assert!(
            read_limited(&[0; 11][..], "logo.png", 10)
                .unwrap_err()
                .to_string()
                .contains("logo.png is larger")
        );
    }
}
