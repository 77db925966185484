//! Inspection of a node's encryption at rest, and rotation of its root key.

use async_trait::async_trait;

/// The state of encryption at rest on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncryptionView {
    /// Name and version of the root key that wraps the node's data key.
    pub root_key: String,
    /// Reason why the last check of the root key failed. The node might not be able to restart.
    pub error: Option<String>,
    /// Size of the object data that was written before encryption was enabled.
    pub unencrypted_bytes: u64,
}

/// The condition under which a check replaces the stored data key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RewrapMode {
    /// The file is unreadable, or an earlier root key wraps the data key.
    IfOutdated,
    /// Even if no configured root key can unwrap the stored data key.
    Always,
}

/// The encryption of a node's data directory.
#[async_trait]
pub trait EncryptionAdmin: Send + Sync + 'static {
    /// Returns the state as of the last check of the root key.
    fn view(&self) -> EncryptionView;

    /// Checks the root key now, and wraps the data key with its current version if necessary.
    /// [`Self::view`] reports the result.
    async fn rewrap(&self, mode: RewrapMode);
}
