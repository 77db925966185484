//! Options that apply to every request of a client.

use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};

use atoll_auth::{ANONYMOUS_ID, ANONYMOUS_SECRET};
use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::limits::REQUEST_TIMEOUT_MS_MAX;
use atoll_core::model::security::AccessKeyId;
use clap::Args;
use clap::builder::OsStringValueParser;

use crate::units;

pub(crate) use atoll_client::Consistency;

/// Consistency, timeout, authentication and TLS options for requests.
#[derive(Debug, Clone, Args)]
pub(crate) struct RequestOptions {
    /// Consistency level for reads and writes [default: the namespace's default level]
    #[arg(long, value_name = "LEVEL", global = true, help_heading = "Connection")]
    pub(crate) consistency: Option<Consistency>,

    /// Session token from an earlier response (shown by `--json`); guarantees that this request
    /// sees at least the same state
    #[arg(long, value_name = "TOKEN", global = true, help_heading = "Connection")]
    pub(crate) session: Option<String>,

    /// Fail without effect if the endpoint leads to another region. Use with a global DNS name,
    /// because idempotency keys replicate asynchronously
    #[arg(long, value_name = "REGION", global = true, help_heading = "Connection")]
    pub(crate) expect_region: Option<String>,

    /// Region that received the first attempt of a write with the same idempotency key
    #[arg(long, value_name = "REGION", global = true, help_heading = "Connection")]
    pub(crate) retry_of: Option<String>,

    /// Placement of a new namespace or bucket, or the placement that a listing or a cluster command
    /// applies to; `global` selects the data that all regions store
    #[arg(long, value_name = "NAME", global = true, help_heading = "Connection")]
    pub(crate) placement: Option<PlacementName>,

    /// Log in as an admin with the cluster's auth.key [default: the key in ATOLL_KEY, or the key
    /// saved by `atoll login`]
    #[arg(long, value_name = "FILE", global = true, help_heading = "Connection")]
    pub(crate) auth_key: Option<PathBuf>,

    /// A key that takes precedence over all other credential sources.
    #[arg(skip)]
    pub(crate) key: Option<BearerKey>,

    /// Server-side timeout for each request, such as 500ms or 30s
    #[arg(
        long = "timeout",
        value_name = "DURATION",
        default_value = "5s",
        value_parser = units::as_milliseconds(1..=REQUEST_TIMEOUT_MS_MAX),
        global = true,
        help_heading = "Connection"
    )]
    pub(crate) timeout_ms: u64,

    /// CA certificates for https:// endpoints, such as the cluster's ca.pem [default: the CA saved
    /// by `atoll login`, or else the system's CAs]
    #[arg(
        long = "ca",
        env = "ATOLL_CA",
        value_name = "FILE",
        value_parser = OsStringValueParser::new(),
        global = true,
        help_heading = "Connection"
    )]
    pub(crate) ca: Option<OsString>,
}

impl RequestOptions {
    /// Returns the CA file, if set. An empty value, as from a blank environment variable, counts as
    /// unset.
    pub(crate) fn ca_file(&self) -> Option<&Path> {
        self.ca.as_deref().filter(|path| !path.is_empty()).map(Path::new)
    }
}

/// A credential of the form `ID.SECRET`. Redacted in debug output.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct BearerKey(pub(super) String);

impl BearerKey {
    /// Returns the well-known credential for anonymous S3 requests.
    pub(crate) fn anonymous() -> Self {
        Self(format!("{ANONYMOUS_ID}.{ANONYMOUS_SECRET}"))
    }

    /// Returns the ID and the secret.
    pub(crate) fn parts(&self) -> (&str, &str) {
        self.0.split_once('.').expect("a key always contains a dot")
    }

    /// Returns whether this is an access key, as opposed to a session or login.
    pub(crate) fn is_access_key(&self) -> bool {
        AccessKeyId::candidates(&self.0).next().is_some()
    }

    /// Returns whether [`Self::parts`] can sign S3 requests. Only a node can split an imported key
    /// that contains several dots.
    pub(crate) fn can_sign(&self) -> bool {
        self.is_access_key() && !self.parts().1.contains('.')
    }

    /// Returns the value of the `Authorization` header.
    pub(crate) fn authorization(&self) -> String {
        format!("Bearer {}", self.0)
    }

    /// Extracts an `ID.SECRET` key from pasted text. Ignores surrounding quotes, byte order marks
    /// and words such as `Bearer`. Returns `None` unless the text contains exactly one key.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        // An imported key may contain any punctuation, so it is taken verbatim.
        let line = text.trim();
        let is_decorated = line.split('.').next()?.contains(['"', '\'', '`', '=']);
        if !is_decorated && !line.contains(char::is_control) && AccessKeyId::candidates(line).next().is_some()
        {
            return Some(Self(line.to_owned()));
        }
        let is_key_char = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
        let words = text.split(|letter: char| !is_key_char(letter));
        let mut keys = words.filter(|word| word.contains('.'));
        let key = keys.next()?;
        keys.next().is_none().then(|| Self(key.to_owned()))
    }
}

impl fmt::Debug for BearerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BearerKey")
    }
}

#[cfg(test)]
impl RequestOptions {
    /// Returns the default options.
    pub(crate) fn for_test() -> Self {
        Self {
            consistency: None,
            session: None,
            placement: None,
            expect_region: None,
            retry_of: None,
            auth_key: None,
            key: None,
            timeout_ms: 5000,
            ca: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_extracted_from_pasted_text() {
        for text in [
            "id.se-cr_et",
            " id.se-cr_et\r\n",
            "\u{feff}id.se-cr_et",
            "\"id.se-cr_et\"",
            "Bearer id.se-cr_et",
            "key     id.se-cr_et",
            "ATOLL_KEY='id.se-cr_et'",
        ] {
            let key = BearerKey::parse(text).expect(text);
            assert_eq!(key.authorization(), "Bearer id.se-cr_et");
        }
        for text in ["", "id", "id secret", "id.secret other.secret"] {
            assert!(BearerKey::parse(text).is_none(), "{text}");
        }
    }
}
