//! The `auth.key` file format: one line per version, with the version number followed by the
//! secret.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use atoll_net::certificates::{Overwrite, write_atomic};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::{SECRET_BYTES, new_secret};

/// Name of the key file in a node's certificate directory.
pub const FILE_NAME: &str = "auth.key";

/// Maximum file size. Allows a few hundred versions, and prevents an endless read if the path is a
/// device.
const FILE_BYTES_MAX: u64 = 16 * 1024;
pub(super) const FILE_HEADER: &str =
    "# Cluster secret. Grants admin access and must be identical on all nodes in all regions.\n";

/// An error reading or writing `auth.key`.
#[derive(Debug, thiserror::Error)]
pub enum AuthKeyError {
    #[error("cannot read {path}", path = .path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot write {path}", path = .path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error(
        "{path} already exists and was not overwritten, because that would invalidate all access \
         keys: pass --add to add a new version",
        path = .path.display()
    )]
    Exists { path: PathBuf },
    #[error("{path} does not exist: create it with `atoll key init`, or specify another file", path = .path.display())]
    Missing { path: PathBuf },
    /// A line is invalid. The message omits its contents, which may include a secret.
    #[error(
        "line {line} of {path} is malformed (expected an increasing version number and a \
         secret): copy the file from another node",
        path = .path.display()
    )]
    Malformed { path: PathBuf, line: usize },
    #[error("{path} holds no secret: copy the file from another node, or remove it and create it with `atoll key init`", path = .path.display())]
    Empty { path: PathBuf },
}

pub(super) fn generate_line(number: u32) -> String {
    format!("{number} {}\n", new_secret())
}

pub(super) fn parse_line(line: &str) -> Option<(u32, Vec<u8>)> {
    let (number, secret) = line.split_once(char::is_whitespace)?;
    let secret = URL_SAFE_NO_PAD.decode(secret.trim()).ok()?;
    let number = number.parse().ok()?;
    (secret.len() == SECRET_BYTES).then_some((number, secret))
}

pub(super) fn read(path: &Path) -> Result<Option<String>, AuthKeyError> {
    let read_error = |source| AuthKeyError::Read {
        path: path.to_owned(),
        source,
    };
    let file = match fs::File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(read_error)?,
    };
    let mut text = String::new();
    // Read one extra byte to detect an oversized file. Truncating it would lose the newest
    // versions.
    let bytes = file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text);
    if bytes.map_err(read_error)? as u64 > FILE_BYTES_MAX {
        let reason = format!(
            "the file is larger than {FILE_BYTES_MAX} bytes: remove versions that are no \
                 longer needed"
        );
        return Err(read_error(io::Error::other(reason)));
    }
    Ok(Some(text))
}

pub(super) fn write(path: &Path, text: &str, overwrite: Overwrite) -> Result<(), AuthKeyError> {
    let create = |directory| {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)
    };
    let created = path.parent().map_or(Ok(()), create);
    let written = created.and_then(|()| write_atomic(path, text, 0o600, overwrite));
    written.map_err(|source| match source.kind() {
        io::ErrorKind::AlreadyExists => AuthKeyError::Exists {
            path: path.to_owned(),
        },
        _ => AuthKeyError::Write {
            path: path.to_owned(),
            source,
        },
    })
}
