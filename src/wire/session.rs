//! Binary encoding of session tokens: a version, a cluster tag, 12 bytes per region, and a
//! checksum. Tokens are opaque to clients, which copy them from one response to the next request.

use crate::model::hlc::Hlc;
use crate::model::ids::{ClusterName, RegionId};
use crate::model::session::SessionToken;

const VERSION: u8 = 1;
/// Size in bytes of the truncated hashes in a token: the cluster tag, the region tags and the
/// checksum.
///
/// In a cluster with the maximum number of regions, the chance that two region tags collide is
/// about one in eight million. Colliding tags decode as the same region, which can make a request
/// wait longer for replication.
const TAG_BYTES: usize = 4;
const TIMESTAMP_BYTES: usize = 8;
const ENTRY_BYTES: usize = TAG_BYTES + TIMESTAMP_BYTES;

type Tag = [u8; TAG_BYTES];

/// The reason a session token is not valid for this cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The input is not a token, or was altered.
    #[error("is not a session token: send the exact Atoll-Session value from a response, or omit it")]
    Malformed,
    /// The token was created by a newer version.
    #[error(
        "is a session token of version {0}, but this node reads version {VERSION}: upgrade the \
         node, or omit the token"
    )]
    Version(u8),
    /// The token was created by another cluster.
    #[error("is a session token from another cluster (this cluster is {0}): omit it")]
    OtherCluster(ClusterName),
    /// The token refers to a region that is not in this node's `regions.toml`.
    #[error("refers to a region that this cluster does not have: omit it, or update regions.toml")]
    UnknownRegion,
}

fn name_tag(kind: &str, name: &str) -> Tag {
    // Hash in one call, because creating a hasher costs more than hashing this short input.
    first_bytes(&blake3::hash([kind, name].join("\0").as_bytes()))
}

fn first_bytes(hash: &blake3::Hash) -> Tag {
    let mut tag = Tag::default();
    tag.copy_from_slice(&hash.as_bytes()[..TAG_BYTES]);
    tag
}

fn tag_for_region(region: &RegionId) -> Tag {
    name_tag("region", region.as_str())
}

/// Encodes and decodes a cluster's session tokens. Caches the hashes of the cluster and region
/// names, because every response carries a token and hashing the names would dominate the encoding
/// cost.
#[derive(Debug)]
pub struct TokenCodec {
    cluster: ClusterName,
    cluster_tag: Tag,
    regions: Vec<(RegionId, Tag)>,
}

impl TokenCodec {
    /// Creates a codec for a cluster with the given regions.
    #[must_use]
    pub fn new(cluster: ClusterName, regions: impl IntoIterator<Item = RegionId>) -> Self {
        let regions = regions.into_iter();
        Self {
            cluster,
            cluster_tag: name_tag("cluster", cluster.as_str()),
            regions: regions.map(|region| (region, tag_for_region(&region))).collect(),
        }
    }

    #[must_use]
    pub fn encode(&self, token: &SessionToken) -> Vec<u8> {
        let entries_bytes = token.iter().count() * ENTRY_BYTES;
        let mut bytes = Vec::with_capacity(1 + TAG_BYTES + entries_bytes + TAG_BYTES);
        bytes.push(VERSION);
        bytes.extend(self.cluster_tag);
        for (region, timestamp) in token.iter() {
            let known = self.regions.iter().find(|(known, _)| *known == region);
            // The token may include a region that has since been removed.
            let tag = known.map_or_else(|| tag_for_region(&region), |(_, tag)| *tag);
            bytes.extend(tag);
            bytes.extend(timestamp.0.to_be_bytes());
        }
        let checksum = first_bytes(&blake3::hash(&bytes));
        bytes.extend(checksum);
        bytes
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// [`TokenError`] if the token is malformed or does not match this cluster.
    pub fn decode(&self, bytes: &[u8]) -> Result<SessionToken, TokenError> {
        let (content, checksum) = bytes
            .split_last_chunk::<TAG_BYTES>()
            .ok_or(TokenError::Malformed)?;
        if first_bytes(&blake3::hash(content)) != *checksum {
            return Err(TokenError::Malformed);
        }
        let (version, content) = content.split_first().ok_or(TokenError::Malformed)?;
        if *version != VERSION {
            return Err(TokenError::Version(*version));
        }
        let (cluster_tag, entries) = content
            .split_first_chunk::<TAG_BYTES>()
            .ok_or(TokenError::Malformed)?;
        if *cluster_tag != self.cluster_tag {
            return Err(TokenError::OtherCluster(self.cluster));
        }
        let (entries, rest) = entries.as_chunks::<ENTRY_BYTES>();
        if !rest.is_empty() || entries.len() > self.regions.len() {
            return Err(TokenError::Malformed);
        }
        entries
            .iter()
            .map(|entry| {
                let (region_tag, timestamp) = entry
                    .split_first_chunk::<TAG_BYTES>()
                    .ok_or(TokenError::Malformed)?;
                let timestamp = timestamp.try_into().map_err(|_| TokenError::Malformed)?;
                let found = self.regions.iter().find(|(_, tag)| tag == region_tag);
                let (region, _) = found.ok_or(TokenError::UnknownRegion)?;
                Ok((*region, Hlc(u64::from_be_bytes(timestamp))))
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn codec(cluster: &str) -> TokenCodec {
        TokenCodec::new(cluster.parse().unwrap(), regions())
    }

    fn regions() -> impl Iterator<Item = RegionId> {
        ["eu-west", "us-east"]
            .into_iter()
            .map(|name| name.parse().unwrap())
    }

    fn token() -> SessionToken {
        SessionToken::from_iter(regions().zip([Hlc(7), Hlc(u64::MAX)]))
    }

    #[test]
    fn token_round_trips_with_twelve_bytes_per_region() {
        let codec = codec("test");
        let bytes = codec.encode(&token());
        assert_eq!(bytes.len(), 9 + 2 * 12);
        assert_eq!(codec.decode(&bytes), Ok(token()));
        let empty = SessionToken::default();
        assert_eq!(codec.decode(&codec.encode(&empty)), Ok(empty));
    }

    #[test]
    fn altered_token_is_rejected() {
        let codec = codec("test");
        let bytes = codec.encode(&token());
        for end in 0..bytes.len() {
            assert_eq!(codec.decode(&bytes[..end]), Err(TokenError::Malformed));
        }
        for index in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[index] ^= 1;
            assert_eq!(codec.decode(&changed), Err(TokenError::Malformed));
        }
    }

    #[test]
    fn foreign_cluster_and_unknown_region_have_specific_errors() {
        let codec = codec("test");
        let bytes = self::codec("other").encode(&token());
        let cluster = "test".parse().unwrap();
        assert_eq!(codec.decode(&bytes), Err(TokenError::OtherCluster(cluster)));
        let bytes = codec.encode(&SessionToken::from_iter([("moon".parse().unwrap(), Hlc(1))]));
        assert_eq!(codec.decode(&bytes), Err(TokenError::UnknownRegion));
    }
}
