//! The AES-256-GCM primitive.
#![allow(clippy::disallowed_types, reason = "the only file that may use `ring::aead`")]

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use crate::{KeyBytes, NONCE_BYTES};

pub(super) const TAG_BYTES: usize = 16;

pub(super) struct Gcm(LessSafeKey);

impl Gcm {
    pub(super) fn new(key: &KeyBytes) -> Self {
        Self(LessSafeKey::new(
            UnboundKey::new(&AES_256_GCM, key).expect("the key has 256 bits"),
        ))
    }

    /// Encrypts `buffer[start..]` and appends the tag. A key must never encrypt two different
    /// messages under one nonce.
    pub(super) fn seal(&self, nonce: [u8; NONCE_BYTES], context: &[u8], buffer: &mut Vec<u8>, start: usize) {
        let nonce = Nonce::assume_unique_for_key(nonce);
        let tag = self
            .0
            .seal_in_place_separate_tag(nonce, Aad::from(context), &mut buffer[start..]);
        let tag = tag.expect("messages are far below the AES-GCM size limit");
        buffer.extend_from_slice(tag.as_ref());
    }

    /// Returns the plaintext of `buffer[start..]`, or `None` if authentication fails.
    pub(super) fn open(
        &self,
        nonce: [u8; NONCE_BYTES],
        context: &[u8],
        mut buffer: Vec<u8>,
        start: usize,
    ) -> Option<Vec<u8>> {
        let nonce = Nonce::assume_unique_for_key(nonce);
        let plain = self
            .0
            .open_within(nonce, Aad::from(context), &mut buffer, start..);
        let len = plain.ok()?.len();
        buffer.truncate(len);
        Some(buffer)
    }
}
