//! Encryption of relayed HTTP requests and responses (decision 0076).
//!
//! TLS alone would let the holder of a stolen node certificate collect clients' credentials and
//! forge their source addresses.

use ring::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};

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
