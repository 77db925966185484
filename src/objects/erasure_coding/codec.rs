//! Reed-Solomon encoding and decoding of stripes. All functions are CPU-bound.

use atoll_core::model::limits;
use atoll_core::model::objects::Scheme;
use bytes::Bytes;
use reed_solomon_simd::{ReedSolomonDecoder, ReedSolomonEncoder};

/// Bytes of each shard that are coded at a time. The library's work area is up to 32 times as
/// large.
const SLICE_BYTES: usize = 256 * 1024;

/// Splits a pack into padded data shards, and appends the parity shards.
pub(crate) fn encode(scheme: Scheme, mut pack: Vec<u8>) -> Vec<Bytes> {
    let data = usize::from(scheme.data);
    let shard_bytes = pack.len().div_ceil(data).max(1);
    let shard_bytes = shard_bytes.next_multiple_of(limits::SHARD_ALIGNMENT_BYTES as usize);
    pack.resize(shard_bytes * data, 0);
    let pack = Bytes::from(pack);
    let mut shards: Vec<Bytes> = pack
        .chunks(shard_bytes)
        .map(|shard| pack.slice_ref(shard))
        .collect();
    shards.extend(parity(scheme, &shards).expect("the scheme is valid, and all shards have one size"));
    shards
}

fn parity(scheme: Scheme, data: &[Bytes]) -> Option<Vec<Bytes>> {
    let count = usize::from(scheme.parity);
    let len = data[0].len();
    if scheme.is_mirror() {
        return Some(vec![data[0].clone(); count]);
    }
    let mut parity: Vec<_> = (0..count).map(|_| Vec::with_capacity(len)).collect();
    let mut encoder = ReedSolomonEncoder::new(data.len(), count, len.min(SLICE_BYTES)).ok()?;
    for start in (0..len).step_by(SLICE_BYTES) {
        let slice = start..len.min(start + SLICE_BYTES);
        encoder.reset(data.len(), count, slice.len()).ok()?;
        for shard in data {
            encoder.add_original_shard(&shard[slice.clone()]).ok()?;
        }
        for (shard, bytes) in parity.iter_mut().zip(encoder.encode().ok()?.recovery_iter()) {
            shard.extend_from_slice(bytes);
        }
    }
    Some(parity.into_iter().map(Bytes::from).collect())
}

/// Returns the shards at the indexes `wanted`, or `None` if too few `shards` are present. The input
/// may be any aligned range of the shards, in which case the output is the same range.
pub(crate) fn decode(scheme: Scheme, shards: &[Option<Bytes>], wanted: &[usize]) -> Option<Vec<Bytes>> {
    let data_count = usize::from(scheme.data);
    let first = shards.iter().flatten().next()?;
    if shards.iter().flatten().any(|shard| shard.len() != first.len()) {
        return None;
    }
    if scheme.is_mirror() {
        return Some(vec![first.clone(); wanted.len()]);
    }
    let mut all = match shards[..data_count].iter().cloned().collect() {
        Some(data) => data,
        None => restore_data(scheme, shards, first.len())?,
    };
    if wanted.iter().any(|index| *index >= data_count) {
        all.extend(parity(scheme, &all)?);
    }
    Some(wanted.iter().map(|index| all[*index].clone()).collect())
}

fn restore_data(scheme: Scheme, shards: &[Option<Bytes>], len: usize) -> Option<Vec<Bytes>> {
    let data = usize::from(scheme.data);
    let parity = usize::from(scheme.parity);
    let mut restored = vec![Vec::new(); data];
    let mut decoder = ReedSolomonDecoder::new(data, parity, len.min(SLICE_BYTES)).ok()?;
    for start in (0..len).step_by(SLICE_BYTES) {
        let slice = start..len.min(start + SLICE_BYTES);
        decoder.reset(data, parity, slice.len()).ok()?;
        for (index, shard) in shards.iter().enumerate() {
            match shard.as_ref().map(|shard| &shard[slice.clone()]) {
                Some(bytes) if index < data => decoder.add_original_shard(index, bytes).ok()?,
                Some(bytes) => decoder.add_recovery_shard(index - data, bytes).ok()?,
                None => {}
            }
        }
        for (index, bytes) in decoder.decode().ok()?.restored_original_iter() {
            restored[index].extend_from_slice(bytes);
        }
    }
    let data = shards.iter().zip(restored);
    Some(
        data.map(|(shard, restored)| shard.clone().unwrap_or_else(|| restored.into()))
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn random(len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        blake3::Hasher::new().finalize_xof().fill(&mut bytes);
        bytes
    }

    #[test]
    fn any_data_count_of_shards_restores_all_shards() {
        for scheme in [
            Scheme::new(4, 2),
            Scheme::new(2, 1),
            Scheme::new(2, 2),
            Scheme::new(1, 2),
        ] {
            let pack = random(1000);
            let all = Vec::from_iter(0..scheme.width());
            let shards = encode(scheme, pack.clone());
            assert!(shards.concat().starts_with(&pack));
            for mask in 0_u32..1 << scheme.width() {
                let present = all
                    .iter()
                    .map(|index| (mask >> index & 1 == 1).then(|| shards[*index].clone()));
                let expected = (mask.count_ones() >= scheme.data.into()).then(|| shards.clone());
                assert_eq!(
                    decode(scheme, &present.collect::<Vec<_>>(), &all),
                    expected,
                    "{scheme} {mask:b}"
                );
            }
        }
    }

    #[test]
    fn aligned_range_is_decoded_on_its_own() {
        let scheme = Scheme::new(6, 3);
        let shards = encode(scheme, random(6 * (SLICE_BYTES + 640)));
        for range in [64..128, 128..SLICE_BYTES + 640] {
            let mut present: Vec<_> = shards
                .iter()
                .map(|shard| Some(shard.slice(range.clone())))
                .collect();
            let lost = [0, 4, 7];
            let expected = lost.map(|index| present[index].take().unwrap());
            assert!(decode(scheme, &present, &lost).unwrap() == expected);
        }
    }

    /// A library upgrade that changed the code would make stored parity useless.
    #[test]
    fn parity_format_is_stable() {
        let shards = encode(Scheme::new(6, 3), random(6 * 128));
        assert_eq!(
            atoll_storage::crc64(&[&shards.concat()]),
            15_184_946_781_817_996_515
        );
    }
}
