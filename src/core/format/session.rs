//! Binary encoding of session tokens: a version, a cluster tag, an epoch, the name and timestamp of
//! each region, and a checksum. Tokens are opaque to clients, which copy them from one response to
//! the next request.
//!
//! Decoding does not depend on the region list, so a token stays valid when the list changes.
//!
//! Each placement has its own timestamps and region list. Its entries are named `N/REGION`, where
//! `N` is the epoch in which the placement was created, and the entry `N/` holds its epoch.
//!
//! From feature level 3, an engine's timestamps can be followed by its footprint. The entry `REGION@`
//! applies to all partitions. A second entry packs the region's individual partitions into the name,
//! after the `@`, so that the client libraries can still parse the token.
//!
//! The libraries in `src/clients` read the timestamps, so update them with the format (decision
//! 0079).

use std::collections::BTreeMap;

use crate::model::causality::SessionToken;
use crate::model::causality::footprint::{self, Footprint};
use crate::model::cluster::Epoch;
use crate::model::cluster::placement::PLACEMENTS_MAX;
use crate::model::ids::{ClusterName, PartitionId, RegionId};
use crate::model::limits;
use crate::model::time::Hlc;

/// Number of value bits in each byte of a variable-length number.
const DIGIT_BITS: usize = 7;
/// Marks every byte of a variable-length number except the last.
const CONTINUATION_BIT: u8 = 0x80;

const VERSION: u8 = 2;
/// Size in bytes of the truncated hashes in a token: the cluster tag and the checksum.
const TAG_BYTES: usize = 4;
/// Initial buffer size, which fits a token with three or four regions.
const TYPICAL_BYTES: usize = 96;
/// Maximum number of regions per engine. A token can also name regions that have been removed.
pub const ENTRIES_MAX: usize = 2 * limits::REGIONS_MAX;

/// Maximum number of engines in a token, which can also name placements that have been deleted.
pub const ENGINES_MAX: usize = 2 * PLACEMENTS_MAX;

/// A client's session in each engine. The key is the epoch in which the placement was created, or
/// `None` for the global engine.
pub type EngineTokens = BTreeMap<Option<Epoch>, SessionToken>;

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
    #[error(
        "is a session token from another cluster (this cluster is {0}) or from before a restore: omit it"
    )]
    OtherCluster(ClusterName),
}

fn tag(bytes: &[u8]) -> Tag {
    let mut tag = Tag::default();
    tag.copy_from_slice(&blake3::hash(bytes).as_bytes()[..TAG_BYTES]);
    tag
}

/// Encodes and decodes a cluster's session tokens.
#[derive(Debug, Clone, Copy)]
pub struct TokenCodec {
    cluster: ClusterName,
    cluster_tag: Tag,
}

impl TokenCodec {
    #[must_use]
    pub fn new(cluster: ClusterName) -> Self {
        Self {
            cluster,
            cluster_tag: tag(cluster.as_str().as_bytes()),
        }
    }

    /// Returns the codec of a cluster that was created by the given restore. 0 stands for no
    /// restore.
    #[must_use]
    pub fn restored(self, restore_id: u64) -> Self {
        let cluster_tag = (u32::from_be_bytes(self.cluster_tag) ^ restore_id as u32).to_be_bytes();
        Self { cluster_tag, ..self }
    }

    /// Encodes a session that involves only the global engine.
    #[must_use]
    pub fn encode(&self, token: &SessionToken) -> Vec<u8> {
        self.encode_all([(&None, token)])
    }

    /// Encodes the entries of [`EngineTokens`], which must be in order.
    #[must_use]
    pub fn encode_all<'a>(
        &self,
        tokens: impl IntoIterator<Item = (&'a Option<Epoch>, &'a SessionToken)>,
    ) -> Vec<u8> {
        let mut tokens = tokens.into_iter().peekable();
        let global = tokens.peek().filter(|(engine, _)| engine.is_none());
        let epoch = global.map_or(0, |(_, token)| token.epoch);
        let mut bytes = Vec::with_capacity(TYPICAL_BYTES);
        bytes.push(VERSION);
        bytes.extend(self.cluster_tag);
        bytes.extend(u32::try_from(epoch).unwrap_or(u32::MAX).to_be_bytes());
        for (engine, token) in tokens {
            let prefix = engine
                .map(|created| format!("{}/", created.0))
                .unwrap_or_default();
            let mut push = |name: &[u8], value: u64| {
                bytes.extend(prefix.as_bytes());
                // A region name never contains a zero byte or a slash.
                bytes.extend_from_slice(name);
                bytes.push(0);
                bytes.extend(value.to_be_bytes());
            };
            if engine.is_some() && token.epoch > 0 {
                push(b"", token.epoch);
            }
            for (region, timestamp) in token.iter() {
                push(region.as_str().as_bytes(), timestamp.0);
            }
            for region in token.footprint.regions() {
                let mut name = format!("{region}@").into_bytes();
                let mut bounds = Vec::new();
                for ((_, partition), bound) in
                    token.footprint.iter().filter(|((other, _), _)| *other == region)
                {
                    match partition {
                        Some(partition) => bounds.push((bound, partition)),
                        None => push(&name, bound.0),
                    }
                }
                if let Some(lowest) = pack_bounds(&mut bounds, &mut name) {
                    push(&name, lowest.0);
                }
            }
        }
        let checksum = tag(&bytes);
        bytes.extend(checksum);
        bytes
    }

    /// Decodes the global engine's part of a token.
    ///
    /// # Errors
    /// [`TokenError`] if the token is malformed or does not match this cluster.
    pub fn decode(&self, bytes: &[u8]) -> Result<SessionToken, TokenError> {
        Ok(self.decode_all(bytes)?.remove(&None).unwrap_or_default())
    }

    /// Decodes the output of [`Self::encode_all`]. Engines without any state are omitted.
    ///
    /// # Errors
    /// [`TokenError`] if the token is malformed or does not match this cluster.
    pub fn decode_all(&self, bytes: &[u8]) -> Result<EngineTokens, TokenError> {
        let (content, checksum) = bytes
            .split_last_chunk::<TAG_BYTES>()
            .ok_or(TokenError::Malformed)?;
        if tag(content) != *checksum {
            return Err(TokenError::Malformed);
        }
        let (version, content) = content.split_first().ok_or(TokenError::Malformed)?;
        if *version != VERSION {
            return Err(TokenError::Version(*version));
        }
        let (cluster_tag, content) = content
            .split_first_chunk::<TAG_BYTES>()
            .ok_or(TokenError::Malformed)?;
        if *cluster_tag != self.cluster_tag {
            return Err(TokenError::OtherCluster(self.cluster));
        }
        decode_content(content).ok_or(TokenError::Malformed)
    }
}

/// Appends each partition, in timestamp order, with the increase of its bound over the previous bound.
/// Returns the lowest bound, or `None` if there are no partitions.
fn pack_bounds(bounds: &mut [(Hlc, PartitionId)], bytes: &mut Vec<u8>) -> Option<Hlc> {
    bounds.sort_unstable();
    let &(lowest, _) = bounds.first()?;
    let mut previous = lowest;
    for (bound, partition) in &*bounds {
        push_number(bytes, u64::from(partition.0));
        push_number(bytes, bound.0 - previous.0);
        previous = *bound;
    }
    Some(lowest)
}

/// Adds the output of [`pack_bounds`] to `target`. Returns `None` if it is malformed or too long.
fn unpack_bounds(mut bytes: &[u8], region: RegionId, lowest: Hlc, target: &mut Footprint) -> Option<()> {
    let mut bound = lowest;
    for _ in 0..ENTRIES_MAX + footprint::PARTITIONS_MAX {
        let partition = PartitionId(u16::try_from(take_number(&mut bytes)?).ok()?);
        bound = Hlc(bound.0.checked_add(take_number(&mut bytes)?)?);
        target.observe((region, Some(partition)), bound);
        if bytes.is_empty() {
            return Some(());
        }
    }
    None
}

/// Appends `number + 1` in LEB128, which never produces the zero byte that ends a name.
fn push_number(bytes: &mut Vec<u8>, number: u64) {
    let mut rest = u128::from(number) + 1;
    while rest >= u128::from(CONTINUATION_BIT) {
        bytes.push(rest.to_le_bytes()[0] | CONTINUATION_BIT);
        rest >>= DIGIT_BITS;
    }
    bytes.push(rest.to_le_bytes()[0]);
}

/// Removes the output of [`push_number`] from the start of `bytes`.
fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0_u128;
    for shift in (0..u64::BITS).step_by(DIGIT_BITS) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        number |= u128::from(*byte & !CONTINUATION_BIT) << shift;
        if *byte < CONTINUATION_BIT {
            return u64::try_from(number.checked_sub(1)?).ok();
        }
    }
    None
}

/// Decodes the epoch and the entries. Returns `None` if they are malformed.
fn decode_content(content: &[u8]) -> Option<EngineTokens> {
    let (epoch, mut entries) = content.split_first_chunk()?;
    let mut tokens = EngineTokens::new();
    tokens.entry(None).or_default().epoch = u32::from_be_bytes(*epoch).into();
    while !entries.is_empty() {
        let (name, rest) = entries.split_at(entries.iter().position(|byte| *byte == 0)?);
        let (value, rest) = rest[1..].split_first_chunk()?;
        let value = u64::from_be_bytes(*value);
        let mut parts = name.splitn(2, |byte| *byte == b'@');
        let name = std::str::from_utf8(parts.next()?).ok()?;
        let (engine, region) = match name.split_once('/') {
            Some((created, region)) => (Some(Epoch(created.parse().ok()?)), region),
            None => (None, name),
        };
        let token = tokens.entry(engine).or_default();
        match parts.next() {
            Some([]) => token.footprint.observe((region.parse().ok()?, None), Hlc(value)),
            Some(packed) => unpack_bounds(packed, region.parse().ok()?, Hlc(value), &mut token.footprint)?,
            None if engine.is_some() && region.is_empty() => token.epoch = value,
            None => token.observe(region.parse::<RegionId>().ok()?, Hlc(value)),
        }
        let is_footprint_too_large = token.footprint.iter().count() > ENTRIES_MAX + footprint::PARTITIONS_MAX;
        if token.iter().count() > ENTRIES_MAX || is_footprint_too_large || tokens.len() > ENGINES_MAX {
            return None;
        }
        entries = rest;
    }
    tokens.retain(|_, token| !token.is_empty());
    Some(tokens)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn codec(cluster: &str) -> TokenCodec {
        TokenCodec::new(cluster.parse().unwrap())
    }

    fn regions() -> impl Iterator<Item = RegionId> {
        ["eu-west", "us-east"]
            .into_iter()
            .map(|name| name.parse().unwrap())
    }

    fn token() -> SessionToken {
        let mut token = SessionToken::from_iter(regions().zip([Hlc(7), Hlc(u64::MAX)]));
        token.epoch = 3;
        token
    }

    #[test]
    fn token_round_trips() {
        let codec = codec("test");
        let bytes = codec.encode(&token());
        assert_eq!(bytes.len(), 13 + 2 * 16);
        assert_eq!(codec.decode(&bytes), Ok(token()));
        let empty = SessionToken::default();
        assert_eq!(codec.decode(&codec.encode(&empty)), Ok(empty));
    }

    #[test]
    fn token_of_all_placements_round_trips_and_fits_in_a_header() {
        let codec = codec("test");
        let placements = |count| (100..).take(count).map(|created| (Some(Epoch(created)), token()));
        let mut tokens: EngineTokens = placements(PLACEMENTS_MAX).collect();
        assert_eq!(
            codec.decode(&codec.encode_all(&tokens)),
            Ok(SessionToken::default())
        );
        tokens.insert(None, token());
        let bytes = codec.encode_all(&tokens);
        assert!(bytes.len() < 1024);
        assert_eq!(codec.decode_all(&bytes), Ok(tokens));
        let too_many: EngineTokens = placements(ENGINES_MAX).collect();
        assert_eq!(
            codec.decode_all(&codec.encode_all(&too_many)),
            Err(TokenError::Malformed)
        );
    }

    #[test]
    fn footprint_round_trips() {
        let mut token = token();
        for (region, step) in regions().zip([1_u64 << 32, 0]) {
            token.footprint.observe((region, None), Hlc(5));
            for number in 0..64_u16 {
                let bound = Hlc(u64::from(64 - number) * step);
                token
                    .footprint
                    .observe((region, Some(PartitionId(number))), bound);
            }
            token
                .footprint
                .observe((region, Some(PartitionId(1023))), Hlc(u64::MAX));
        }
        assert!(codec("test").encode(&token).len() < 700);
        let tokens = EngineTokens::from([(None, token.clone()), (Some(Epoch(2)), token)]);
        let bytes = codec("test").encode_all(&tokens);
        assert_eq!(codec("test").decode_all(&bytes), Ok(tokens));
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
    fn foreign_cluster_has_specific_error() {
        let codec = codec("test");
        let bytes = self::codec("other").encode(&token());
        let cluster = "test".parse().unwrap();
        assert_eq!(codec.decode(&bytes), Err(TokenError::OtherCluster(cluster)));
    }

    #[test]
    fn number_of_entries_is_limited() {
        let codec = codec("test");
        let is_accepted = |count: usize| {
            let entries = (0..count).map(|number| (format!("r{number}").parse().unwrap(), Hlc(1)));
            codec.decode(&codec.encode(&entries.collect())).is_ok()
        };
        assert!(is_accepted(ENTRIES_MAX) && !is_accepted(ENTRIES_MAX + 1));
    }
}
