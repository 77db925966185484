//! Encryption of relayed HTTP requests and responses (decision 0076).
//!
//! TLS alone would let the holder of a stolen node certificate collect clients' credentials and
//! forge their source addresses.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use crate::auth::{AuthKey, random};

/// The cipher for one version of `auth.key`. On a node without that file, the cipher leaves
/// messages unchanged.
#[derive(Clone, Copy)]
pub struct RelayCipher<'a>(Option<&'a LessSafeKey>);

impl<'a> RelayCipher<'a> {
    /// Returns a node's ciphers, newest first.
    pub fn all(auth_key: Option<&'a AuthKey>) -> Vec<Self> {
        match auth_key {
            Some(key) => key
                .versions()
                .map(|version| Self(Some(&version.relay_key)))
                .collect(),
            None => vec![Self(None)],
        }
    }

    /// Generates the key for a [`StreamCipher`], unless this cipher leaves messages unchanged.
    pub fn new_stream_key(self) -> Option<[u8; 32]> {
        self.0.map(|_| random())
    }

    /// Encrypts `message` and binds it to `context`.
    pub fn seal(self, context: &[u8], mut message: Vec<u8>) -> Vec<u8> {
        if let Some(key) = self.0 {
            let nonce = random::<NONCE_LEN>();
            key.seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(context),
                &mut message,
            )
            .expect("a relayed message is far below the AES-GCM size limit");
            message.extend(nonce);
        }
        message
    }

    /// Decrypts the output of [`Self::seal`]. Returns `None` if the key or the context differs.
    pub fn open(self, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let Some(key) = self.0 else {
            return Some(sealed.to_vec());
        };
        let (ciphertext, nonce) = sealed.split_last_chunk::<NONCE_LEN>()?;
        let (mut message, nonce) = (ciphertext.to_vec(), Nonce::assume_unique_for_key(*nonce));
        let len = key
            .open_in_place(nonce, Aad::from(context), &mut message)
            .ok()?
            .len();
        message.truncate(len);
        Some(message)
    }
}

/// The cipher for the frames of one proxied request. A key per request keeps bulk transfers from
/// exhausting the number of random nonces that are safe under `auth.key`.
pub struct StreamCipher(Option<LessSafeKey>);

impl StreamCipher {
    pub fn new(key: Option<[u8; 32]>) -> Self {
        let key = key.map(|key| UnboundKey::new(&AES_256_GCM, &key).expect("the key has 256 bits"));
        Self(key.map(LessSafeKey::new))
    }

    pub fn get(&self) -> RelayCipher<'_> {
        RelayCipher(self.0.as_ref())
    }
}
