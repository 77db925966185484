//! Stateless sessions, and the encrypted tickets in which clients store them (decision 0077).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::auth::AuthKey;
use crate::crypto::{self, SingleUseKey};
use crate::model::access::{AccessKeyId, Principal, UserPrincipal};
use crate::model::hlc::WallTime;
use crate::model::ids::ProviderName;
use crate::wire::codec;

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
        /// hash is safe to expose, because the secret has 256 random bits.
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

    pub fn principal(&self) -> Principal {
        match self {
            Self::Key { id, .. } => Principal::Key(*id),
            Self::Operator => Principal::Operator,
            Self::User(user) => Principal::User(user.principal),
        }
    }
}

/// A time-limited proof of identity. Each request uses the parent's current permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub parent: Parent,
    /// Expiry time (exclusive).
    pub until: WallTime,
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
}

/// State that a client stores but can neither read nor modify. Every node can decrypt it.
pub trait Ticket: Serialize + DeserializeOwned {
    /// A unique label that prevents one type of ticket from being accepted as another.
    const PURPOSE: &'static str;

    /// Returns the ticket as URL-safe text. Uses the oldest version of `auth.key`, because some
    /// nodes may not have loaded the newer versions yet.
    fn seal(&self, auth_key: &AuthKey) -> String {
        let secret = &auth_key.oldest().ticket_key;
        let (key, salt) = SingleUseKey::generate(|salt: &[u8; SALT_BYTES]| crypto::derive(secret, salt));
        let mut bytes = codec::encode(self);
        key.seal(Self::PURPOSE.as_bytes(), &mut bytes);
        URL_SAFE_NO_PAD.encode([salt.as_slice(), bytes.as_slice()].concat())
    }

    /// Decrypts a ticket, or returns `None` if it is not authentic. Does not check its expiry.
    fn open(auth_key: &AuthKey, text: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (salt, ciphertext) = bytes.split_at_checked(SALT_BYTES)?;
        auth_key.versions().find_map(|version| {
            let key = crypto::derive(&version.ticket_key, salt);
            let plaintext = crypto::open_single_use(&key, Self::PURPOSE.as_bytes(), ciphertext)?;
            codec::decode("a ticket", &plaintext).ok()
        })
    }
}
