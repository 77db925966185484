//! AES-256-GCM under a node's data key (decision 0087).
//!
//! | message | layout | key | nonce |
//! |---|---|---|---|
//! | value | salt (12), counter (4), ciphertext, tag (16) | derived from the salt | the counter |
//! | part of a key | nonce (12), ciphertext, tag (16) | fixed | keyed hash of the message |
//!
//! Each process draws a random salt, so no stored state is needed to avoid nonce reuse, and a disk
//! that is restored from a snapshot is safe.

use std::collections::HashMap;
use std::sync::Arc;

use atoll_core::format::SEALED_OVERHEAD_BYTES;
use data_encoding::HEXLOWER;
use parking_lot::{Mutex, RwLock};

use crate::gcm::{Gcm, TAG_BYTES};
use crate::{KeyBytes, NONCE_BYTES, random};

const SALT_BYTES: usize = 12;
const HEADER_BYTES: usize = SEALED_OVERHEAD_BYTES - TAG_BYTES;
/// A message advances the counter by one, and by one more for each unit of this size.
const COUNTER_UNIT_BYTES: usize = 4096;
/// Counter value at which a new subkey is derived. A subkey thus encrypts at most 64 GiB, which is
/// well within the limit for AES-GCM in RFC 8446, section 5.5.
const COUNTER_MAX: usize = 1 << 24;

type Salt = [u8; SALT_BYTES];

/// The subkey that encrypts new values.
struct Current {
    salt: Salt,
    key: Arc<Gcm>,
    counter: usize,
}

/// Encrypts and authenticates the data of one node.
pub struct Cipher {
    fingerprint: String,
    subkey_secret: KeyBytes,
    current: Mutex<Current>,
    /// Subkeys that have authenticated a value. Grows by one per restart and per 64 GiB written.
    subkeys: RwLock<HashMap<Salt, Arc<Gcm>>>,
    deterministic_key: Gcm,
    nonce_secret: KeyBytes,
}

fn subkey(secret: &KeyBytes, salt: &Salt) -> Arc<Gcm> {
    Arc::new(Gcm::new(blake3::keyed_hash(secret, salt).as_bytes()))
}

fn counter_nonce(counter: &[u8]) -> [u8; NONCE_BYTES] {
    let mut nonce = [0; NONCE_BYTES];
    nonce[..counter.len()].copy_from_slice(counter);
    nonce
}

/// Appends the ciphertext and the tag of `plain` to `output`.
fn append_sealed(key: &Gcm, nonce: [u8; NONCE_BYTES], context: &[u8], plain: &[u8], output: &mut Vec<u8>) {
    let start = output.len();
    output.extend_from_slice(plain);
    key.seal(nonce, context, output, start);
}

impl Current {
    fn new(secret: &KeyBytes) -> Self {
        let salt = random();
        Self {
            salt,
            key: subkey(secret, &salt),
            counter: 0,
        }
    }
}

impl Cipher {
    /// Creates a cipher. `key` must be uniformly random, because it is not stretched.
    #[must_use]
    pub fn new(key: &KeyBytes) -> Self {
        let derive = |context| blake3::derive_key(context, key);
        let subkey_secret = derive("atoll 2026 storage value subkeys v1");
        Self {
            fingerprint: HEXLOWER.encode(&derive("atoll 2026 storage key fingerprint v1")[..8]),
            current: Mutex::new(Current::new(&subkey_secret)),
            subkey_secret,
            subkeys: RwLock::default(),
            deterministic_key: Gcm::new(&derive("atoll 2026 storage key encryption v1")),
            nonce_secret: derive("atoll 2026 storage key nonces v1"),
        }
    }

    /// Returns 16 hexadecimal digits that identify the key without revealing it.
    #[must_use]
    pub fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    /// Appends the encrypted form of `plain` to `output`. It is [`SEALED_OVERHEAD_BYTES`] longer
    /// than `plain`, and can be opened only with the same `context`.
    pub fn seal(&self, context: &[u8], plain: &[u8], output: &mut Vec<u8>) {
        let mut current = self.current.lock();
        if current.counter >= COUNTER_MAX {
            *current = Current::new(&self.subkey_secret);
        }
        let counter = u32::try_from(current.counter).expect("the counter is below its limit");
        current.counter += 1 + plain.len() / COUNTER_UNIT_BYTES;
        let salt = current.salt;
        let key = Arc::clone(&current.key);
        let counter = counter.to_be_bytes();
        drop(current);
        output.reserve(plain.len() + SEALED_OVERHEAD_BYTES);
        output.extend_from_slice(&salt);
        output.extend_from_slice(&counter);
        append_sealed(&key, counter_nonce(&counter), context, plain, output);
    }

    /// Decrypts the output of [`Self::seal`] in place. Returns `None` if authentication fails.
    #[must_use]
    pub fn open(&self, context: &[u8], sealed: Vec<u8>) -> Option<Vec<u8>> {
        let (salt, counter) = sealed.get(..HEADER_BYTES)?.split_first_chunk::<SALT_BYTES>()?;
        let salt = *salt;
        let nonce = counter_nonce(counter);
        let cached = self.subkeys.read().get(&salt).cloned();
        let is_new = cached.is_none();
        let key = cached.unwrap_or_else(|| subkey(&self.subkey_secret, &salt));
        let plain = key.open(nonce, context, sealed, HEADER_BYTES)?;
        if is_new {
            self.subkeys.write().insert(salt, key);
        }
        Some(plain)
    }

    /// Like [`Self::seal`], but equal inputs have equal outputs, so that the result can be looked up.
    /// The nonce is a keyed hash of both inputs, as in the SIV construction (Rogaway and Shrimpton,
    /// 2006).
    pub fn seal_deterministic(&self, context: &[u8], plain: &[u8], output: &mut Vec<u8>) {
        let mut hasher = blake3::Hasher::new_keyed(&self.nonce_secret);
        hasher.update(&(context.len() as u64).to_be_bytes());
        let hash = hasher.update(context).update(plain).finalize();
        let nonce: [u8; NONCE_BYTES] = *hash.as_bytes().first_chunk().expect("a hash has 32 bytes");
        output.extend_from_slice(&nonce);
        append_sealed(&self.deterministic_key, nonce, context, plain, output);
    }

    /// Returns `context` followed by the plaintext of the output of [`Self::seal_deterministic`], or
    /// `None` if authentication fails.
    pub fn open_deterministic(&self, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, ciphertext) = sealed.split_first_chunk()?;
        let mut buffer = Vec::with_capacity(context.len() + ciphertext.len());
        buffer.extend_from_slice(ciphertext);
        let mut output = self.deterministic_key.open(*nonce, context, buffer, 0)?;
        output.extend_from_slice(context);
        output.rotate_right(context.len());
        Some(output)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seal(cipher: &Cipher) -> Vec<u8> {
        let mut sealed = Vec::new();
        cipher.seal(b"row", b"secret", &mut sealed);
        sealed
    }

    #[test]
    fn value_opens_only_unmodified_with_its_key_and_context() {
        let cipher = Cipher::new(&[1; 32]);
        let sealed = seal(&Cipher::new(&[1; 32]));
        assert_eq!(sealed.len(), 6 + SEALED_OVERHEAD_BYTES);
        assert_eq!(cipher.open(b"row", sealed.clone()).unwrap(), b"secret");
        assert_eq!(cipher.open(b"other", sealed.clone()), None);
        assert_eq!(Cipher::new(&[2; 32]).open(b"row", sealed.clone()), None);
        for index in 0..sealed.len() {
            let mut modified = sealed.clone();
            modified[index] ^= 1;
            assert_eq!(cipher.open(b"row", modified), None, "byte {index}");
            assert_eq!(cipher.open(b"row", sealed[..index].to_vec()), None);
        }
    }

    #[test]
    fn restarts_and_exhausted_counters_use_new_subkeys() {
        let cipher = Cipher::new(&[1; 32]);
        let first = seal(&cipher);
        let second = seal(&cipher);
        assert_ne!(first[..HEADER_BYTES], second[..HEADER_BYTES]);
        cipher.current.lock().counter = COUNTER_MAX;
        for later in [seal(&cipher), seal(&Cipher::new(&[1; 32]))] {
            assert_ne!(later[..SALT_BYTES], first[..SALT_BYTES]);
            assert!(cipher.open(b"row", later).is_some());
        }
    }
}
