//! Stateless sessions, and the encrypted tickets in which clients store them (decision 0077).

use atoll_core::format::codec;
use atoll_core::model::ids::ProviderName;
use atoll_core::model::security::{AccessKeyId, Principal, SessionOwner, UserPrincipal};
use atoll_core::model::time::WallTime;
use atoll_crypto::SingleUseKey;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::AuthKey;

const SALT_BYTES: usize = 24;

/// A user whose token has been verified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub principal: UserPrincipal,
    pub provider: ProviderName,
    /// The `sub` claim.
    pub subject: String,
    /// A name for display only, because users may be able to choose it.
    pub name: String,
}

/// The identity from which a session or temporary credentials derive their permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Parent {
    Key {
        id: AccessKeyId,
        /// Ensures that rotating a stolen secret also invalidates everything obtained with it. The
        /// hash reveals no more about the secret than a request signature does.
        secret_hash: [u8; 32],
    },
    Operator,
    User(Box<User>),
}

impl Parent {
    /// Creates a reference to one secret of an access key.
    pub fn key(id: AccessKeyId, secret: &str) -> Self {
        let secret_hash = blake3::derive_key("atoll names the secret of a parent key", secret.as_bytes());
        Self::Key { id, secret_hash }
    }

    pub fn owner(&self) -> SessionOwner {
        match self {
            Self::Key { id, .. } => SessionOwner::Key(*id),
            Self::Operator => SessionOwner::Operator,
            Self::User(user) => SessionOwner::User(user.principal.id),
        }
    }

    pub fn principal(&self) -> Principal {
        match self {
            Self::Key { id, .. } => Principal::Key(*id),
            Self::Operator => Principal::Operator,
            Self::User(user) => Principal::User(user.principal),
        }
    }
}

/// The sign-in from which credentials derive. Revoking any of its IDs revokes the credentials.
/// Credentials issued before feature level 3 have the default value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "SessionOrigin")]
pub struct SessionOrigin {
    /// Time of the sign-in.
    pub at: WallTime,
    /// ID of the JWT or operator login that was exchanged for the session, or else of the session.
    token: u64,
    pub session: u64,
    /// ID of the temporary credentials in use, which is derived from their token.
    #[serde(skip)]
    pub credentials: Option<u64>,
}

impl SessionOrigin {
    /// Starts a new session.
    pub fn new(at: WallTime) -> Self {
        Self::of_token(&crate::new_secret(), at)
    }

    /// Identifies a token that no node issued. `text` must exclude the signature, which can have
    /// several valid encodings.
    pub fn of_token(text: &str, at: WallTime) -> Self {
        let mut bytes = [0; 8];
        bytes.copy_from_slice(&blake3::hash(text.as_bytes()).as_bytes()[..8]);
        let token = u64::from_le_bytes(bytes);
        Self {
            at,
            token,
            session: token,
            credentials: None,
        }
    }

    /// Starts a session that ends with this token, but can also be revoked separately.
    #[must_use]
    pub fn exchanged(self) -> Self {
        Self {
            token: self.token,
            ..Self::new(self.at)
        }
    }

    pub fn ids(self) -> [u64; 3] {
        [self.token, self.session, self.credentials.unwrap_or(self.session)]
    }

    /// Appends the origin to encoded credentials. Omits the default, so that 1.0 can read them.
    pub(crate) fn append_to(self, mut bytes: Vec<u8>) -> Vec<u8> {
        if self != Self::default() {
            codec::encode_into(&self, &mut bytes);
        }
        bytes
    }

    /// Decodes the output of [`Self::append_to`].
    pub(super) fn split<T: DeserializeOwned>(bytes: &[u8]) -> Option<(T, Self)> {
        let (value, used) = codec::decode_prefix("credentials", bytes).ok()?;
        if used == bytes.len() {
            return Some((value, Self::default()));
        }
        Some((value, codec::decode("an origin", &bytes[used..]).ok()?))
    }
}

/// A time-limited proof of identity. Each request uses the parent's current permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub parent: Parent,
    /// Expiry time (exclusive).
    pub until: WallTime,
    /// Encoded separately, by [`SessionOrigin::append_to`].
    #[serde(skip)]
    pub origin: SessionOrigin,
}

impl Session {
    pub fn user(&self) -> Option<&User> {
        match &self.parent {
            Parent::User(user) => Some(user),
            Parent::Key { .. } | Parent::Operator => None,
        }
    }
}

impl Ticket for Session {
    const PURPOSE: &'static str = "session";

    fn to_bytes(&self) -> Vec<u8> {
        self.origin.append_to(codec::encode(self))
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (ticket, origin) = SessionOrigin::split::<Self>(bytes)?;
        Some(Self { origin, ..ticket })
    }
}

/// State that a client stores but can neither read nor modify. Every node can decrypt it.
pub trait Ticket: Serialize + DeserializeOwned {
    /// A unique label that prevents one type of ticket from being accepted as another.
    const PURPOSE: &'static str;

    /// Returns the plaintext.
    fn to_bytes(&self) -> Vec<u8> {
        codec::encode(self)
    }

    /// Parses the plaintext.
    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        codec::decode("a ticket", bytes).ok()
    }

    /// Returns the ticket as URL-safe text. Uses the oldest version of `auth.key`, because some
    /// nodes may not have loaded the newer versions yet.
    fn seal(&self, auth_key: &AuthKey) -> String {
        let secret = &auth_key.oldest().ticket_key;
        let (key, salt) =
            SingleUseKey::generate(|salt: &[u8; SALT_BYTES]| atoll_crypto::derive(secret, salt));
        let mut bytes = self.to_bytes();
        key.seal(Self::PURPOSE.as_bytes(), &mut bytes);
        URL_SAFE_NO_PAD.encode([salt.as_slice(), bytes.as_slice()].concat())
    }

    /// Decrypts a ticket, or returns `None` if it is not authentic. Does not check its expiry.
    fn open(auth_key: &AuthKey, text: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (salt, ciphertext) = bytes.split_at_checked(SALT_BYTES)?;
        auth_key.versions().find_map(|version| {
            let key = atoll_crypto::derive(&version.ticket_key, salt);
            let plaintext = atoll_crypto::open_single_use(&key, Self::PURPOSE.as_bytes(), ciphertext)?;
            Self::from_bytes(&plaintext)
        })
    }
}
