//! Key derivation and key wrapping for S3 server-side encryption (decision 0088).
//!
//! A [`Secret`] never encrypts anything directly. Every message and every segment has its own
//! AES-256-GCM key, derived with HMAC-SHA256 from a purpose and a random salt.

use atoll_crypto::{KeyBytes, SingleUseKey, random};
use ring::hmac;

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

    /// Derives a key. `purpose` must not contain a NUL byte.
    pub fn derive(&self, purpose: &str, salt: &[u8]) -> KeyBytes {
        let input = [purpose.as_bytes(), &[0], salt].concat();
        atoll_crypto::derive(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), &input)
    }

    /// Encrypts a short message.
    pub fn seal(&self, purpose: &str, mut message: Vec<u8>) -> Vec<u8> {
        let (key, salt) = SingleUseKey::generate(|salt: &[u8; SALT_BYTES]| self.derive(purpose, salt));
        key.seal(&[], &mut message);
        message.extend(salt);
        message
    }

    /// Decrypts the output of [`Self::seal`]. Returns `None` if the secret or the purpose differs,
    /// or if the ciphertext was modified.
    pub fn open(&self, purpose: &str, sealed: &[u8]) -> Option<Vec<u8>> {
        let (ciphertext, salt) = sealed.split_last_chunk::<SALT_BYTES>()?;
        atoll_crypto::open_single_use(&self.derive(purpose, salt), &[], ciphertext)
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
