//! Key derivation and key wrapping for S3 server-side encryption (decision 0088).
//!
//! A [`Secret`] never encrypts anything directly. Every message and every segment has its own
//! AES-256-GCM key, derived with HMAC-SHA256 from a purpose and a random salt.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

use crate::auth::random;

/// Length of the salt of a message. Collisions are negligible for any number of objects per key.
const SALT_BYTES: usize = 24;

/// A customer's key, a KMS key or an object's data key. Does not implement `Debug`, so that it
/// cannot be logged.
pub struct Secret(Vec<u8>);

impl Secret {
    /// Takes key material with at least 256 bits of entropy.
    pub fn new(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }

    pub fn generate() -> Self {
        Self(random::<32>().to_vec())
    }

    /// Derives a cipher. `purpose` must not contain a NUL byte.
    pub fn cipher(&self, purpose: &str, salt: &[u8]) -> LessSafeKey {
        let input = [purpose.as_bytes(), &[0], salt].concat();
        let key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), &input);
        let key = UnboundKey::new(&AES_256_GCM, key.as_ref());
        LessSafeKey::new(key.expect("an HMAC-SHA256 tag has the length of an AES-256 key"))
    }

    /// Encrypts a short message.
    pub fn seal(&self, purpose: &str, mut message: Vec<u8>) -> Vec<u8> {
        let salt = random::<SALT_BYTES>();
        self.cipher(purpose, &salt)
            .seal_in_place_append_tag(only_nonce(), Aad::empty(), &mut message)
            .expect("the message is far below the AES-GCM size limit");
        message.extend(salt);
        message
    }

    /// Decrypts the output of [`Self::seal`]. Returns `None` if the secret or the purpose differs,
    /// or if the ciphertext was modified.
    pub fn open(&self, purpose: &str, sealed: &[u8]) -> Option<Vec<u8>> {
        let (ciphertext, salt) = sealed.split_last_chunk::<SALT_BYTES>()?;
        let (mut message, cipher) = (ciphertext.to_vec(), self.cipher(purpose, salt));
        let len = cipher
            .open_in_place(only_nonce(), Aad::empty(), &mut message)
            .ok()?
            .len();
        message.truncate(len);
        Some(message)
    }

    /// Encrypts a data key.
    pub fn wrap(&self, key: &Self) -> Vec<u8> {
        self.seal("data key", key.0.clone())
    }

    /// Decrypts the output of [`Self::wrap`]. Returns `None` if another secret wrapped the key.
    pub fn unwrap_key(&self, wrapped: &[u8]) -> Option<Self> {
        self.open("data key", wrapped).map(Self)
    }
}

impl Drop for Secret {
    fn drop(&mut self) {
        self.0.fill(0);
        // Prevent the compiler from eliminating the zeroing as a dead store.
        std::hint::black_box(&self.0);
    }
}

/// Returns the nonce for a key that encrypts a single message.
fn only_nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}
