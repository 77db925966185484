//! Stateless temporary credentials (decision 0044).
//!
//! The session token carries all attributes of the credentials. The access key ID and secret are
//! derived from the token and `auth.key`. Nothing has to be replicated, so every node accepts new
//! credentials immediately. The token is signed but not encrypted, and must not contain secrets.

use std::sync::LazyLock;

use atoll_core::format::access_key::SignedKey;
use atoll_core::format::codec;
use atoll_core::model::limits;
use atoll_core::model::security::policy::Policy;
use atoll_core::model::time::WallTime;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use data_encoding::HEXLOWER;
use ring::hmac;
use serde::{Deserialize, Serialize};

use crate::session::{Parent, Session, SessionOrigin};
use crate::{ANONYMOUS_SECRET, AuthKey, Version};

/// Access key ID prefix reserved for temporary credentials.
const ID_PREFIX: &str = "temp";
/// Session name of the credentials in a link.
pub const LINK_SESSION: &str = "presigned-link";
const FORMAT: u8 = 2;

/// Publicly known signing key for nodes without an `auth.key`. Tokens signed with this key grant
/// only anonymous access. Its version number is 0, which never occurs in a key file.
static ANONYMOUS_VERSION: LazyLock<Version> = LazyLock::new(|| Version::new(0, ANONYMOUS_SECRET.as_bytes()));

/// The contents of a session token. The token grants no permissions of its own. Each request is
/// checked against the current permissions of its parent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemporaryKey {
    /// `None` if the credentials were issued to an anonymous client.
    pub parent: Option<Parent>,
    /// Session name recorded in the audit log.
    pub session: String,
    /// Expiry time (exclusive).
    pub until: WallTime,
    /// Session policy that further restricts the permissions of the issuing access key.
    pub policy: Option<Policy>,
    /// Encoded separately, by [`SessionOrigin::append_to`].
    #[serde(skip)]
    pub origin: SessionOrigin,
}

/// Temporary credentials as returned to the client.
pub struct Credentials {
    /// The access key ID.
    pub id: String,
    /// The secret access key.
    pub secret: String,
    /// The session token, sent with every request.
    pub token: String,
}

/// The reason a session token was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CredentialTokenError {
    #[error(
        "the session token was not issued for this access key ID, or not with this node's \
         auth.key: use the ID, secret and token returned by AssumeRole together, or omit the \
         token for a permanent key"
    )]
    Unknown,
    #[error("the temporary credentials have expired: request new ones with AssumeRole")]
    Expired,
    #[error(
        "the temporary credentials exceed the maximum lifetime: check the clock of the node that \
         issued them"
    )]
    TooLong,
}

impl TemporaryKey {
    /// Returns the session that the credentials represent, or `None` if they are anonymous.
    pub fn to_session(&self) -> Option<Session> {
        Some(Session {
            parent: self.parent.clone()?,
            until: self.until,
            origin: self.origin,
        })
    }

    /// Issues temporary credentials. The token is signed with the oldest version of `auth.key`,
    /// because some nodes may not have loaded the newer versions yet.
    pub fn issue(&self, auth_key: Option<&AuthKey>) -> Credentials {
        let version = auth_key.map_or(&*ANONYMOUS_VERSION, AuthKey::oldest);
        let key = self.origin.append_to(codec::encode_versioned(FORMAT, self));
        let proof = hmac::sign(&version.token_key, &key);
        let signed = SignedKey {
            version: version.number,
            proof: proof.as_ref().try_into().expect("SHA-256 has 32 bytes"),
            key: key.into(),
        };
        Credentials {
            id: derive_id(&signed),
            secret: derive_secret(version, &signed),
            token: URL_SAFE_NO_PAD.encode(signed.encode()),
        }
    }

    /// Verifies a temporary access key ID and its session token. Returns the token's contents and
    /// the secret access key. Does not check that the issuing access key is still valid.
    pub fn read(
        auth_key: Option<&AuthKey>,
        (id, token): (&str, &str),
        now: WallTime,
    ) -> Result<(Self, String), CredentialTokenError> {
        let bytes = URL_SAFE_NO_PAD
            .decode(token)
            .map_err(|_| CredentialTokenError::Unknown)?;
        let signed = SignedKey::decode(&bytes).map_err(|_| CredentialTokenError::Unknown)?;
        let version = auth_key
            .map_or(Some(&*ANONYMOUS_VERSION), |key| key.version(signed.version))
            .filter(|_| id == derive_id(&signed))
            .ok_or(CredentialTokenError::Unknown)?;
        hmac::verify(&version.token_key, &signed.key, &signed.proof)
            .map_err(|_| CredentialTokenError::Unknown)?;
        let decoded = signed
            .key
            .strip_prefix(&[FORMAT])
            .and_then(SessionOrigin::split::<Self>);
        let (mut key, origin) = decoded.ok_or(CredentialTokenError::Unknown)?;
        key.origin = origin;
        key.origin.credentials = parse_id(id);
        // Anyone can sign with the publicly known key.
        if auth_key.is_none() && key.parent.is_some() {
            return Err(CredentialTokenError::Unknown);
        }
        // The expiry time is exclusive.
        if key.until <= now {
            return Err(CredentialTokenError::Expired);
        }
        // Allow twice the maximum lifetime for clock skew. A node whose clock is a year ahead must
        // not issue credentials that last a year.
        let seconds_max = if key.session == LINK_SESSION {
            limits::LINK_SECONDS_MAX
        } else {
            2 * limits::TEMPORARY_CREDENTIALS_SECONDS_MAX
        };
        if key.until.millis_since(now) > 1000 * seconds_max {
            return Err(CredentialTokenError::TooLong);
        }
        Ok((key, derive_secret(version, &signed)))
    }
}

/// Returns the number in the access key ID of temporary credentials.
pub fn parse_id(text: &str) -> Option<u64> {
    let digits = text.strip_prefix(ID_PREFIX).filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

/// Derives the access key ID, which has the same length as a permanent ID.
fn derive_id(signed: &SignedKey) -> String {
    format!("{ID_PREFIX}{}", HEXLOWER.encode(&signed.proof[..8]))
}

fn derive_secret(version: &Version, signed: &SignedKey) -> String {
    URL_SAFE_NO_PAD.encode(hmac::sign(&version.temporary_secret_key, &signed.key))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::key_file::generate_line;
    use crate::new_key_id;

    const END_MS: u64 = 1_800_000_000_000;

    fn auth_key(text: &str) -> AuthKey {
        AuthKey::parse(Path::new("auth.key"), text).unwrap()
    }

    fn temporary() -> TemporaryKey {
        TemporaryKey {
            parent: Some(Parent::key(new_key_id(), "secret")),
            session: "job".to_owned(),
            until: WallTime::from_millis(END_MS),
            policy: None,
            origin: SessionOrigin::new(WallTime::default()),
        }
    }

    fn read(
        auth_key: Option<&AuthKey>,
        credentials: &Credentials,
        now_ms: u64,
    ) -> Result<String, CredentialTokenError> {
        let read = TemporaryKey::read(
            auth_key,
            (&credentials.id, &credentials.token),
            WallTime::from_millis(now_ms),
        );
        read.map(|(_, secret)| secret)
    }

    #[test]
    fn token_is_valid_until_expiry_if_key_version_is_known() {
        let one = generate_line(1);
        let two = generate_line(2);
        let [old, both, new, other] =
            [&one, &format!("{one}{two}"), &two, &generate_line(1)].map(|text| auth_key(text));
        let credentials = temporary().issue(Some(&both));
        for (auth_key, now_ms, expected) in [
            (Some(&both), END_MS - 1, Ok(())),
            (Some(&old), END_MS - 1, Ok(())),
            (Some(&both), END_MS, Err(CredentialTokenError::Expired)),
            (Some(&both), 0, Err(CredentialTokenError::TooLong)),
            (Some(&new), END_MS - 1, Err(CredentialTokenError::Unknown)),
            (Some(&other), END_MS - 1, Err(CredentialTokenError::Unknown)),
            (None, END_MS - 1, Err(CredentialTokenError::Unknown)),
        ] {
            assert_eq!(
                read(auth_key, &credentials, now_ms),
                expected.map(|()| credentials.secret.clone())
            );
        }
    }

    #[test]
    fn token_cannot_be_forged_or_modified() {
        let auth_key = auth_key(&generate_line(1));
        let mut credentials = temporary().issue(Some(&auth_key));
        let bytes = URL_SAFE_NO_PAD.decode(&credentials.token).unwrap();
        let secret = URL_SAFE_NO_PAD.decode(&credentials.secret).unwrap();
        assert!(!bytes.windows(secret.len()).any(|window| window == secret));
        for index in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[index] ^= 1;
            credentials.token = URL_SAFE_NO_PAD.encode(changed);
            assert_eq!(
                read(Some(&auth_key), &credentials, END_MS - 1),
                Err(CredentialTokenError::Unknown),
                "{index}"
            );
        }
        let anonymous = temporary().issue(None);
        assert_eq!(
            read(None, &anonymous, END_MS - 1),
            Err(CredentialTokenError::Unknown)
        );
        assert_eq!(
            read(Some(&auth_key), &anonymous, END_MS - 1),
            Err(CredentialTokenError::Unknown)
        );
    }
}
