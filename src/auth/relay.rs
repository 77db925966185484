//! Encryption of relayed HTTP requests and responses (decision 0076).
//!
//! TLS alone would let the holder of a stolen node certificate collect clients' credentials and
//! forge their source addresses.

use atoll_crypto::{NONCE_BYTES, SharedKey};

use crate::{AuthKey, random};

/// The cipher for one version of `auth.key`. On a node without that file, the cipher leaves
/// messages unchanged.
#[derive(Clone, Copy)]
pub struct RelayCipher<'a>(Option<&'a SharedKey>);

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
            let nonce = key.seal(context, &mut message);
            message.extend(nonce);
        }
        message
    }

    /// Decrypts the output of [`Self::seal`]. Returns `None` if the key or the context differs.
    pub fn open(self, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let Some(key) = self.0 else {
            return Some(sealed.to_vec());
        };
        let (ciphertext, nonce) = sealed.split_last_chunk::<NONCE_BYTES>()?;
        key.open(*nonce, context, ciphertext)
    }
}

/// The cipher for the frames of one proxied request. A key per request keeps bulk transfers from
/// exhausting the amount of data that is safe to encrypt under `auth.key`.
pub struct StreamCipher(Option<SharedKey>);

impl StreamCipher {
    pub fn new(key: Option<[u8; 32]>) -> Self {
        Self(key.as_ref().map(SharedKey::new))
    }

    pub fn get(&self) -> RelayCipher<'_> {
        RelayCipher(self.0.as_ref())
    }
}
