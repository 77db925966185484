//! All use of AES-256-GCM, and the rules that keep its nonces unique (decision 0114).
//!
//! No public function encrypts under a nonce that the caller chose.
//!
//! | type | nonce | used for |
//! |---|---|---|
//! | [`SingleUseKey`] | zero, under a key from a random salt | tickets, wrapped keys, backups |
//! | [`FrameSealer`] | frame index, under a key from a random salt | SSE-C and SSE-KMS objects |
//! | [`SharedKey`] | counter with a random start | stored secrets, relayed requests |
//! | [`Cipher`] | counter under a subkey, or hash of the message | encryption at rest |
//!
//! Within the workspace, this crate depends only on `atoll_core`. It stores no keys. `atoll_node`
//! unwraps the data key for encryption at rest (decision 0087), and TLS belongs to `atoll_net`.
//!
//! # Modules
//!
//! - `gcm`: the private wrapper of `ring::aead`. Clippy rejects direct use of `ring::aead` keys in
//!   any other file.
//! - `cipher`: encryption of stored values and keys under a node's data key.
//! - The crate root: key derivation, secure random bytes and the other key types.
//!
//! # Invariants
//!
//! - A key never encrypts two different messages under one nonce. No counter is persisted, so a
//!   disk rollback cannot repeat a nonce.
//! - Decryption returns either authenticated plaintext or `None`.
//! - Derivation labels and nonce layouts are stored formats, and must never change.
//!
//! # Making changes
//!
//! - **A new kind of encrypted message:** prefer [`SingleUseKey`]. Derive the key from a unique
//!   label and the whole salt, and store the salt with the message. Pass the message's identity as
//!   the context, so that a ciphertext cannot replace another.
//! - **A new nonce scheme:** add a type that generates its nonces internally, list it in the table,
//!   and test the layout in `crypto_test.rs`.

mod cipher;
#[cfg(test)]
mod crypto_test;
mod gcm;

use std::sync::atomic::{AtomicU64, Ordering};

use atoll_core::model::mutation::next_simulated_draw;
use ring::hmac;
use ring::rand::{SecureRandom as _, SystemRandom};

use crate::gcm::Gcm;

pub use cipher::Cipher;

/// Length of a nonce in stored and sent messages.
pub const NONCE_BYTES: usize = 12;
/// The nonce of a key that encrypts one message.
const ONLY_NONCE: [u8; NONCE_BYTES] = [0; NONCE_BYTES];

/// A 256-bit secret.
pub type KeyBytes = [u8; 32];

/// Returns bytes from the cryptographically secure generator of the operating system. Only the
/// simulator, which release builds do not contain, receives a reproducible sequence instead.
#[must_use]
pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    if let Some(draw) = next_simulated_draw() {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&draw.to_le_bytes());
        hasher.finalize_xof().fill(&mut bytes);
        return bytes;
    }
    let result = SystemRandom::new().fill(&mut bytes);
    result.expect("the system random number generator is always available after boot");
    bytes
}

/// Derives a key from `secret`, which must be an HMAC-SHA256 key.
#[must_use]
pub fn derive(secret: &hmac::Key, input: &[u8]) -> KeyBytes {
    let tag = hmac::sign(secret, input);
    KeyBytes::try_from(tag.as_ref()).expect("an HMAC-SHA256 tag has the length of an AES-256 key")
}

/// A key that has not encrypted anything. Encryption consumes the key.
pub struct SingleUseKey(Gcm);

impl SingleUseKey {
    /// Draws a salt, and returns it with the key that `derive_key` derives from the whole salt.
    pub fn generate<const N: usize>(derive_key: impl FnOnce(&[u8; N]) -> KeyBytes) -> (Self, [u8; N]) {
        const { assert!(N >= NONCE_BYTES, "a shorter salt could repeat") };
        let salt = random();
        (Self(Gcm::new(&derive_key(&salt))), salt)
    }

    /// Encrypts `message` in place, binds it to `context` and appends the tag.
    pub fn seal(self, context: &[u8], message: &mut Vec<u8>) {
        self.0.seal(ONLY_NONCE, context, message, 0);
    }

    /// Uses the key for one sequence of frames.
    pub fn into_frames(self) -> FrameSealer {
        FrameSealer {
            key: Box::new(self.0),
            index: 0,
        }
    }
}

/// Decrypts the output of [`SingleUseKey::seal`]. Returns `None` if authentication fails.
pub fn open_single_use(key: &KeyBytes, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
    Gcm::new(key).open(ONLY_NONCE, context, sealed.to_vec(), 0)
}

/// Encrypts frames with the STREAM construction (Hoang, Reyhanitabar, Rogaway and Vizár, 2015). A
/// nonce consists of the frame's index and a flag that marks the last frame.
pub struct FrameSealer {
    key: Box<Gcm>,
    index: u64,
}

impl FrameSealer {
    /// Encrypts a frame other than the last in place, and appends the tag.
    pub fn seal(&mut self, frame: &mut Vec<u8>) {
        self.key
            .seal(frame_nonce(self.index, FramePosition::Inner), &[], frame, 0);
        self.index += 1;
    }

    /// Encrypts the last frame in place, and appends the tag.
    pub fn seal_last(self, frame: &mut Vec<u8>) {
        self.key
            .seal(frame_nonce(self.index, FramePosition::Last), &[], frame, 0);
    }
}

/// Decrypts the frames of a [`FrameSealer`] in any order.
pub struct FrameOpener(Gcm);

impl FrameOpener {
    pub fn new(key: &KeyBytes) -> Self {
        Self(Gcm::new(key))
    }

    /// Decrypts frame `index` of `count`. Returns `None` if authentication fails.
    pub fn open(&self, index: u64, count: u64, frame: Vec<u8>) -> Option<Vec<u8>> {
        let position = if index + 1 == count {
            FramePosition::Last
        } else {
            FramePosition::Inner
        };
        self.0.open(frame_nonce(index, position), &[], frame, 0)
    }
}

/// The flag in a frame's nonce. The values are part of the stored format.
#[derive(Clone, Copy)]
enum FramePosition {
    Inner = 0,
    Last = 1,
}

fn frame_nonce(index: u64, position: FramePosition) -> [u8; NONCE_BYTES] {
    let mut nonce = [0; NONCE_BYTES];
    nonce[..8].copy_from_slice(&index.to_be_bytes());
    nonce[8] = position as u8;
    nonce
}

/// A key with which many processes encrypt without coordination.
///
/// Each instance counts nonces from a random start. For `k` instances and `n` messages in total, the
/// probability of a collision is below `k * n / 2^96`. With random nonces it would grow with `n^2`.
pub struct SharedKey {
    key: Gcm,
    start: u128,
    count: AtomicU64,
}

impl SharedKey {
    pub fn new(key: &KeyBytes) -> Self {
        Self {
            key: Gcm::new(key),
            start: u128::from_le_bytes(random()),
            count: AtomicU64::new(0),
        }
    }

    /// Encrypts `message` in place, binds it to `context` and appends the tag. Returns the nonce.
    #[must_use]
    pub fn seal(&self, context: &[u8], message: &mut Vec<u8>) -> [u8; NONCE_BYTES] {
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        let counter = self.start.wrapping_add(u128::from(count)).to_le_bytes();
        let nonce = *counter
            .first_chunk::<NONCE_BYTES>()
            .expect("the counter has 16 bytes");
        self.key.seal(nonce, context, message, 0);
        nonce
    }

    /// Decrypts the output of [`Self::seal`]. Returns `None` if authentication fails.
    pub fn open(&self, nonce: [u8; NONCE_BYTES], context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        self.key.open(nonce, context, sealed.to_vec(), 0)
    }
}
