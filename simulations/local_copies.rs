//! Compares the on-disk state of a region's nodes. All replicas of a partition must be identical,
//! and other nodes must have no data for it. The replicas are then combined into the region's final
//! state.

use std::collections::BTreeMap;

use atoll::model::digest::{Digest, DigestSum, RowExchange, RowHasher, combined_root};
use atoll::model::ids::{PartitionCount, PartitionId, RegionId};
use atoll::model::placement::partition_of;
use atoll::model::record::RecordId;
use atoll::model::rows::LossReason;
use atoll::model::vector::VersionVector;
use atoll::ports::store::{Family, Store as _};
use atoll::wire::hex;
use atoll::wire::keys::ledger::LedgerKey;
use atoll::wire::keys::meta;
use atoll::wire::keys::names::NameKey;
use atoll::wire::keys::row::RowKey;
use atoll::wire::values::{LedgerEntry, decode_ledger_entry, decode_partition_state};
use bytes::Bytes;

use crate::evidence::{FinalRegion, Shown};
use crate::world::World;
use crate::world::site::Site;

/// Column families compared byte for byte: rows, the listing index, the log and its index, and
/// idempotency records.
const FAMILIES: [Family; 5] = [
    Family::Rows,
    Family::Names,
    Family::Log,
    Family::LogSeqs,
    Family::Idempotency,
];

/// One node's data for one partition.
#[derive(Debug, Default, PartialEq)]
struct LocalCopy {
    families: BTreeMap<Family, BTreeMap<Bytes, Bytes>>,
    losers: BTreeMap<Bytes, LedgerEntry>,
    vector: Option<VersionVector>,
    /// Digest reported by the node.
    digest: DigestSum,
    /// Digest recomputed from the rows.
    scanned: DigestSum,
}

/// Collects a region's final state, reporting divergent replicas and leftover data as violations.
/// Returns `None` if a partition has no replica.
pub fn of_region(world: &World, region: RegionId, reads: BTreeMap<RecordId, Shown>) -> Option<FinalRegion> {
    let recorder = world.recorder();
    let mut held: BTreeMap<PartitionId, (Site, LocalCopy)> = BTreeMap::new();
    for site in world.members_of(region) {
        let copies = match of_node(world, site) {
            Ok(copies) => copies,
            Err(detail) => {
                recorder.violated("finals", format!("in {site}: {detail}"));
                continue;
            }
        };
        let holds = |partition| {
            world
                .context(site)
                .is_some_and(|context| context.groups.holds(partition))
        };
        for (partition, copy) in copies {
            if !holds(partition) {
                if copy != LocalCopy::default() {
                    let detail = format!(
                        "{site} is not a replica of partition {partition} but has data for \
                             it: {copy:?}"
                    );
                    recorder.violated("replicas", detail);
                }
                recorder.reached("partition held by others of its region only");
                continue;
            }
            let (first, theirs) = held
                .entry(partition)
                .or_insert_with(|| (site, LocalCopy::default()));
            if *first == site {
                *theirs = copy;
                continue;
            }
            for what in differences(theirs, &copy) {
                let detail = format!(
                    "final state of partition {partition} differs between {site} and {first}: {what}"
                );
                recorder.violated("replicas", detail);
            }
        }
    }
    let mut partitions = world.partitions().ids();
    if let Some(partition) = partitions.find(|partition| !held.contains_key(partition)) {
        let detail = format!("partition {partition} has no replica in {region} at the end of the run");
        recorder.violated("replicas", detail);
        return None;
    }
    Some(put_together(held, reads))
}

fn differences(one: &LocalCopy, other: &LocalCopy) -> Vec<&'static str> {
    let is_different = |family: &Family| one.families.get(family) != other.families.get(family);
    let families = FAMILIES.into_iter().filter(is_different).map(Family::name);
    let rest = [
        ("conflict log", one.losers == other.losers),
        ("version vector", one.vector == other.vector),
        ("digest", one.digest == other.digest),
        ("scanned digest", one.scanned == other.scanned),
    ];
    let rest = rest.into_iter().filter(|(_, is_equal)| !is_equal);
    families.chain(rest.map(|(what, _)| what)).collect()
}

fn put_together(
    held: BTreeMap<PartitionId, (Site, LocalCopy)>,
    reads: BTreeMap<RecordId, Shown>,
) -> FinalRegion {
    let mut found = FinalRegion {
        reads,
        ..FinalRegion::default()
    };
    let (mut roots, mut losers) = (Vec::new(), BTreeMap::new());
    for (partition, (_, mut copy)) in held {
        let mut take = |family| copy.families.remove(&family).unwrap_or_default();
        found.rows.extend(take(Family::Rows));
        found.names.extend(take(Family::Names));
        losers.extend(copy.losers);
        found.digests.push(copy.digest.to_string());
        found.scanned_digests.push(copy.scanned.to_string());
        roots.push(copy.digest);
        found
            .vectors
            .extend(copy.vector.map(|vector| (partition, vector)));
    }
    found.losers = losers.into_values().collect();
    found.digest_root = hex::encode(&combined_root(&roots));
    found
}

fn of_node(world: &World, site: Site) -> Result<BTreeMap<PartitionId, LocalCopy>, String> {
    let (disk, count) = (&world.machine(site).disk, world.partitions());
    let context = world.context(site).ok_or("the node is not serving")?;
    let copies = count.ids().map(|partition| (partition, LocalCopy::default()));
    let mut copies: BTreeMap<PartitionId, LocalCopy> = copies.collect();
    for family in FAMILIES.into_iter().chain([Family::Losers]) {
        for (key, value) in disk.all(family) {
            let copy = copies.get_mut(&partition_at(family, &key, count)?);
            let copy = copy.ok_or("key belongs to an unknown partition")?;
            if family != Family::Losers {
                copy.families.entry(family).or_default().insert(key, value);
                continue;
            }
            let loser = decode_ledger_entry(&value).map_err(|error| error.to_string())?;
            // Skip entries created by repairing injected stray rows.
            if loser.reason != LossReason::Repaired {
                copy.losers.insert(key, loser);
            }
        }
    }
    let hasher = RowHasher::default();
    for (partition, copy) in &mut copies {
        let mut scanned = Digest::default();
        for (key, value) in copy.families.get(&Family::Rows).into_iter().flatten() {
            let row = RowExchange {
                key,
                before: None,
                after: Some(value),
            };
            scanned.exchange(&hasher, &row);
        }
        copy.scanned = scanned.root();
        copy.digest = context.partitions.read(*partition, |view| view.digest_root);
        let stored = disk
            .contents()
            .get(Family::Meta, &meta::partition_state(*partition));
        if let Some(bytes) = stored.map_err(|error| error.to_string())? {
            let state = decode_partition_state(&bytes).map_err(|error| error.to_string())?;
            copy.vector = Some(state.vector);
        }
    }
    Ok(copies)
}

fn partition_at(family: Family, key: &[u8], count: PartitionCount) -> Result<PartitionId, String> {
    match family {
        Family::Rows => RowKey::decode(key).map(|key| key.partition),
        Family::Names => NameKey::decode(key).map(|NameKey(id)| partition_of(&id.namespace, &id.key, count)),
        Family::Losers => LedgerKey::decode(key).map(|key| key.partition),
        // Keys in all other column families start with the partition ID.
        _ => {
            let front = key
                .first_chunk()
                .ok_or("key is too short to contain a partition ID")?;
            return Ok(PartitionId(u16::from_be_bytes(*front)));
        }
    }
    .map_err(|error| error.to_string())
}
