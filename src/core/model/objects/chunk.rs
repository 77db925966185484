//! Chunk addresses. An address consists of a scope and a hash, so equal content is deduplicated
//! only within one scope (decision 0050).

use std::fmt;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use crate::model::ids::{Namespace, Tenant};

const OWNER_BYTES: usize = 12;
const GUEST_BYTES: usize = 4;
/// Size of the scope that precedes the hash in a chunk ID.
const SCOPE_BYTES: usize = OWNER_BYTES + GUEST_BYTES;

const OWNER_CONTEXT: &str = "atoll 2026 chunk owner v1";
const GUEST_CONTEXT: &str = "atoll 2026 chunk guest v1";

/// Identifies the tenant or bucket whose storage usage includes a chunk. Buckets with neither a
/// tenant nor a byte quota all share the default value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ChunkOwner(pub [u8; OWNER_BYTES]);

impl ChunkOwner {
    /// Derives the owner from a bucket name or a whole-tenant name such as `acme/`.
    #[must_use]
    pub fn for_namespace(holder: &Namespace) -> Self {
        let hash = blake3::derive_key(OWNER_CONTEXT, holder.as_str().as_bytes());
        Self(*hash.first_chunk().expect("a hash has 32 bytes"))
    }
}

/// The domain within which chunks are deduplicated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ChunkScope {
    owner: ChunkOwner,
    /// Identifies a writer from outside the bucket's tenant, or is zero for that tenant's own
    /// writes. Outside writers are deduplicated separately. Otherwise they could time their uploads
    /// to discover which content the owner stores.
    guest: [u8; GUEST_BYTES],
}

impl ChunkScope {
    /// Returns the scope for chunks that a client of the tenant `writer` uploads to `bucket`.
    #[must_use]
    pub fn new(owner: ChunkOwner, bucket: &Namespace, writer: Option<Tenant>) -> Self {
        if bucket.whole_tenant() == writer.map(Namespace::for_tenant) {
            return Self {
                owner,
                guest: [0; GUEST_BYTES],
            };
        }
        let name = writer.as_ref().map_or("", Tenant::as_str);
        let [a, b, c, d, ..] = blake3::derive_key(GUEST_CONTEXT, name.as_bytes());
        let guest = [a | 1, b, c, d];
        Self { owner, guest }
    }
}

/// The address of a chunk: its deduplication scope, followed by a keyed BLAKE3 hash of its bytes.
/// The scope serves as the hash key. Addresses sort by owner first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ChunkId {
    scope: ChunkScope,
    hash: [u8; blake3::OUT_LEN],
}

impl ChunkId {
    /// Length of an encoded address.
    pub const BYTES: usize = SCOPE_BYTES + blake3::OUT_LEN;

    /// Computes the address of `bytes` in `scope`.
    #[must_use]
    pub fn new(scope: ChunkScope, bytes: &[u8]) -> Self {
        let mut key = [0; blake3::KEY_LEN];
        key[..OWNER_BYTES].copy_from_slice(&scope.owner.0);
        key[OWNER_BYTES..SCOPE_BYTES].copy_from_slice(&scope.guest);
        let hash = *blake3::keyed_hash(&key, bytes).as_bytes();
        Self { scope, hash }
    }

    /// Computes the address of `bytes` in the default scope.
    #[cfg(any(test, feature = "testing"))]
    #[must_use]
    pub fn in_default_scope(bytes: &[u8]) -> Self {
        Self::new(ChunkScope::default(), bytes)
    }

    /// Returns the lowest possible address for a chunk of `owner`.
    #[must_use]
    pub fn lower_bound(owner: ChunkOwner) -> Self {
        let scope = ChunkScope {
            owner,
            guest: [0; GUEST_BYTES],
        };
        Self {
            scope,
            hash: [0; blake3::OUT_LEN],
        }
    }

    /// Returns the highest possible address for a chunk of `owner`.
    #[must_use]
    pub fn upper_bound(owner: ChunkOwner) -> Self {
        let guest = [u8::MAX; GUEST_BYTES];
        let hash = [u8::MAX; blake3::OUT_LEN];
        let scope = ChunkScope { owner, guest };
        Self { scope, hash }
    }

    #[must_use]
    pub fn scope(&self) -> ChunkScope {
        self.scope
    }

    #[must_use]
    pub fn owner(&self) -> ChunkOwner {
        self.scope.owner
    }

    #[must_use]
    pub fn hash(&self) -> [u8; blake3::OUT_LEN] {
        self.hash
    }

    /// Returns whether this is the address of `bytes`.
    #[must_use]
    pub fn matches(&self, bytes: &[u8]) -> bool {
        Self::new(self.scope, bytes) == *self
    }

    /// Decodes the result of [`Self::to_bytes`].
    #[must_use]
    pub fn from_bytes(bytes: [u8; Self::BYTES]) -> Self {
        let mut id = Self::lower_bound(ChunkOwner::default());
        id.scope.owner.0.copy_from_slice(&bytes[..OWNER_BYTES]);
        id.scope.guest.copy_from_slice(&bytes[OWNER_BYTES..SCOPE_BYTES]);
        id.hash.copy_from_slice(&bytes[SCOPE_BYTES..]);
        id
    }

    /// Encodes the address. The encoding preserves the sort order.
    #[must_use]
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..OWNER_BYTES].copy_from_slice(&self.scope.owner.0);
        bytes[OWNER_BYTES..SCOPE_BYTES].copy_from_slice(&self.scope.guest);
        bytes[SCOPE_BYTES..].copy_from_slice(&self.hash);
        bytes
    }
}

impl fmt::Display for ChunkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        HEXLOWER.encode_write(&self.to_bytes(), f)
    }
}

impl fmt::Debug for ChunkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A chunk's data and its content address. Keeping them together lets each node hash the data only
/// once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    id: ChunkId,
    bytes: Bytes,
}

impl Chunk {
    /// Creates a chunk and computes its address. Hashing takes about 0.3 ms per MiB.
    #[must_use]
    pub fn new(scope: ChunkScope, bytes: Bytes) -> Self {
        let id = ChunkId::new(scope, &bytes);
        Self { id, bytes }
    }

    #[must_use]
    pub fn id(&self) -> ChunkId {
        self.id
    }

    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }
}

#[cfg(any(test, feature = "testing"))]
impl From<Bytes> for Chunk {
    fn from(bytes: Bytes) -> Self {
        Self::new(ChunkScope::default(), bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn equal_content_has_a_different_address_in_every_scope() {
        let mut hashes = BTreeSet::new();
        let tenants = ["acme", "other"];
        for tenant in tenants {
            let bucket: Namespace = format!("{tenant}/photos").parse().unwrap();
            let owner = ChunkOwner::for_namespace(&bucket.whole_tenant().unwrap());
            for writer in tenants.map(|name| name.parse().ok()).into_iter().chain([None]) {
                let id = ChunkId::new(ChunkScope::new(owner, &bucket, writer), b"x");
                assert!(hashes.insert(id.hash));
                assert!(id.matches(b"x") && !id.matches(b"y"));
                assert!(id.owner() == owner && ChunkId::lower_bound(owner) < id);
                assert_eq!(ChunkId::from_bytes(id.to_bytes()), id);
            }
        }
    }
}
