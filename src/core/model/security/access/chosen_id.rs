//! Access key IDs that an admin chooses, so that applications keep their credentials.
//!
//! Records and messages identify such a key by its canonical ID, a hash of the chosen ID. Regions
//! that import the same ID concurrently therefore write the same record (decision 0145).

use std::ops::RangeInclusive;
use std::str::FromStr;
use std::sync::Arc;

use data_encoding::BASE64URL_NOPAD;
use derive_more::derive::Display;

use crate::model::security::access::{AccessKeyId, UserId};

/// Length of an ID. The minimum is that of MinIO, and the maximum is that of AWS.
const ID_BYTES: RangeInclusive<usize> = 3..=128;
/// Length of a secret. The minimum is that of MinIO.
const SECRET_BYTES: RangeInclusive<usize> = 8..=256;

/// An unusable ID or secret. The messages omit the input, which may be a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ChosenKeyError {
    #[error("invalid access key ID: use 3 to 128 ASCII characters other than spaces, slashes and commas")]
    Id,
    #[error("the access key ID has a form that is reserved for other credentials: choose another ID")]
    Reserved,
    #[error(
        "invalid secret: use 8 to 256 bytes, without control characters and without spaces at \
         either end"
    )]
    Secret,
}

/// The ID that clients send for an imported access key, such as `minioadmin`.
#[derive(Debug, Clone, PartialEq, Eq, Display)]
pub struct ChosenKeyId(Arc<str>);

impl ChosenKeyId {
    /// Returns the canonical ID. An ID in the format of generated IDs is its own canonical ID.
    #[must_use]
    pub fn canonical(&self) -> AccessKeyId {
        AccessKeyId::parse(&self.0).unwrap_or_else(|| {
            let hash = blake3::derive_key("atoll derives canonical access key IDs", self.0.as_bytes());
            AccessKeyId::new(u128::from_be_bytes(std::array::from_fn(|index| hash[index])))
        })
    }

    /// Checks that `secret` can be the secret of an imported key.
    ///
    /// # Errors
    /// [`ChosenKeyError::Secret`] if the length is invalid or an HTTP header cannot carry the secret.
    pub fn check_secret(secret: &str) -> Result<(), ChosenKeyError> {
        let is_valid = SECRET_BYTES.contains(&secret.len())
            && secret.trim() == secret
            && !secret.contains(char::is_control);
        is_valid.then_some(()).ok_or(ChosenKeyError::Secret)
    }
}

impl FromStr for ChosenKeyId {
    type Err = ChosenKeyError;

    fn from_str(text: &str) -> Result<Self, ChosenKeyError> {
        // Slashes and commas are delimiters in Signature Version 4.
        let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"/,".contains(&byte);
        if !ID_BYTES.contains(&text.len()) || !text.bytes().all(is_allowed) {
            return Err(ChosenKeyError::Id);
        }
        let first = text.split('.').next().unwrap_or_default();
        let extends_generated_id = first != text && AccessKeyId::parse(first).is_some();
        if extends_generated_id || starts_other_credentials(first) {
            return Err(ChosenKeyError::Reserved);
        }
        Ok(Self(text.into()))
    }
}

/// Returns whether `name` identifies a session, an operator login, temporary credentials or a user,
/// or is the header of a JWT.
fn starts_other_credentials(name: &str) -> bool {
    let is_login = name
        .strip_prefix("admin-")
        .and_then(|numbers| numbers.split_once('-'))
        .is_some_and(|(version, expiry)| version.parse::<u32>().is_ok() && expiry.parse::<u64>().is_ok());
    let is_temporary = name
        .strip_prefix("temp")
        .is_some_and(|digits| digits.len() == 16 && u64::from_str_radix(digits, 16).is_ok());
    let is_jwt = BASE64URL_NOPAD
        .decode(name.as_bytes())
        .is_ok_and(|header| header.starts_with(b"{") && header.windows(5).any(|word| word == b"\"alg\""));
    name == "session" || is_login || is_temporary || is_jwt || UserId::parse(name).is_some()
}

impl AccessKeyId {
    /// Returns the canonical ID for a generated or chosen ID. The key does not have to exist.
    #[must_use]
    pub fn resolve(text: &str) -> Option<Self> {
        Self::parse(text).or_else(|| Some(text.parse::<ChosenKeyId>().ok()?.canonical()))
    }

    /// Returns the possible IDs and secrets in a token of the form `ID.SECRET`. There can be several,
    /// because both parts of an imported key may contain dots. Other types of token yield nothing.
    pub fn candidates(token: &str) -> impl Iterator<Item = (Self, &str)> {
        token
            .match_indices('.')
            .take_while(|(dot, _)| dot <= ID_BYTES.end())
            .filter_map(move |(dot, _)| Some((Self::resolve(&token[..dot])?, &token[dot + 1..])))
    }

    /// Returns the secret in a token that consists of this key's ID and a secret.
    #[must_use]
    pub fn secret_in(self, token: &str) -> Option<&str> {
        Self::candidates(token).find_map(|(id, secret)| (id == self).then_some(secret))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_ids_of_other_stores() {
        for text in [
            "minioadmin",
            "AKIAIOSFODNN7EXAMPLE",
            "j.doe@example.com",
            "tempo",
            "admin-1",
        ] {
            let id = AccessKeyId::resolve(text).expect(text);
            assert_eq!(AccessKeyId::resolve(&id.to_string()), Some(id));
            assert_eq!(id.secret_in(&format!("{text}.se.cr/et+")), Some("se.cr/et+"));
        }
        assert_ne!(AccessKeyId::resolve("ada"), AccessKeyId::resolve("Ada"));
    }

    #[test]
    fn other_credentials_are_never_access_keys() {
        for token in [
            "session.ticket",
            "admin-001-01800000000.proof",
            "temp0123456789abcdef.secret",
            "eyJhbGciOiJub25lIn0.e30.signature",
        ] {
            assert_eq!(AccessKeyId::candidates(token).next(), None, "{token}");
        }
        for text in ["ab", "a b c", "a/b", "a,b", "0123456789abcdef0123.x"] {
            assert_eq!(AccessKeyId::resolve(text), None, "{text}");
        }
    }
}
