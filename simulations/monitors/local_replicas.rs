//! Compares the on-disk state of a region's nodes. All replicas of a partition must be identical,
//! and other nodes must have no data for it. The replicas are then combined into the region's final
//! state.

use std::collections::BTreeMap;

use atoll_core::format::keys::{ConflictLogKey, NameKey, RowKey, meta};
use atoll_core::format::values::{ConflictLogEntry, decode_conflict_log_entry};
use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::{PartitionCount, PartitionId, RegionId};
use atoll_core::model::partitions::{
    DigestSum, DigestTree, DigestUpdate, RowHasher, combined_root, partition_of,
};
use atoll_core::model::records::RecordId;
use atoll_core::model::records::rows::LossReason;
use atoll_runtime::env::store::{Family, Store as _};
use atoll_storage::partition::read_state;
use bytes::Bytes;
use data_encoding::HEXLOWER;

use crate::evidence::{FinalRegion, Observed};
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
struct ReplicaContents {
    families: BTreeMap<Family, BTreeMap<Bytes, Bytes>>,
    conflict_log: BTreeMap<Bytes, ConflictLogEntry>,
    vector: Option<VersionVector>,
    /// Digest reported by the node.
    digest: DigestSum,
    /// Digest recomputed from the rows.
    scanned: DigestSum,
}

/// Collects a region's final state, reporting divergent replicas and leftover data as violations.
/// Returns `None` if a partition has no replica.
pub fn collect_region(
    world: &World,
    region: RegionId,
    reads: BTreeMap<RecordId, Observed>,
) -> Option<FinalRegion> {
    let recorder = world.recorder();
    let mut held: BTreeMap<PartitionId, (Site, ReplicaContents)> = BTreeMap::new();
    for site in world.members_of(region) {
        let replicas = match collect_node(world, site) {
            Ok(replicas) => replicas,
            Err(detail) => {
                recorder.report_violation("final_states", format!("in {site}: {detail}"));
                continue;
            }
        };
        let holds = |partition| {
            world
                .handles(site)
                .is_some_and(|handles| handles.groups.holds(partition))
        };
        for (partition, replica) in replicas {
            if !holds(partition) {
                if replica != ReplicaContents::default() {
                    let detail = format!(
                        "{site} is not a replica of partition {partition} but has data for \
                             it: {replica:?}"
                    );
                    recorder.report_violation("replicas", detail);
                }
                recorder.reached("partition without a local replica");
                continue;
            }
            let (first, baseline) = held
                .entry(partition)
                .or_insert_with(|| (site, ReplicaContents::default()));
            if *first == site {
                *baseline = replica;
                continue;
            }
            for component in differences(baseline, &replica) {
                let detail = format!(
                    "final state of partition {partition} differs between {site} and \
                         {first}: {component}"
                );
                recorder.report_violation("replicas", detail);
            }
        }
    }
    let mut partitions = world.partitions().ids();
    if let Some(partition) = partitions.find(|partition| !held.contains_key(partition)) {
        let detail = format!("partition {partition} has no replica in {region} at the end of the run");
        recorder.report_violation("replicas", detail);
        return None;
    }
    Some(combine_replicas(held, reads))
}

fn differences(one: &ReplicaContents, other: &ReplicaContents) -> Vec<&'static str> {
    let is_different = |family: &Family| one.families.get(family) != other.families.get(family);
    let families = FAMILIES.into_iter().filter(is_different).map(Family::name);
    let rest = [
        ("conflict log", one.conflict_log == other.conflict_log),
        ("version vector", one.vector == other.vector),
        ("digest", one.digest == other.digest),
        ("scanned digest", one.scanned == other.scanned),
    ];
    let rest = rest.into_iter().filter(|(_, is_equal)| !is_equal);
    families.chain(rest.map(|(component, _)| component)).collect()
}

fn combine_replicas(
    held: BTreeMap<PartitionId, (Site, ReplicaContents)>,
    reads: BTreeMap<RecordId, Observed>,
) -> FinalRegion {
    let mut found = FinalRegion {
        reads,
        ..FinalRegion::default()
    };
    let mut roots = Vec::new();
    let mut conflict_log = BTreeMap::new();
    for (partition, (_, mut replica)) in held {
        let mut take = |family| replica.families.remove(&family).unwrap_or_default();
        found.rows.extend(take(Family::Rows));
        found.names.extend(take(Family::Names));
        conflict_log.extend(replica.conflict_log);
        found.digests.push(replica.digest.to_string());
        found.scanned_digests.push(replica.scanned.to_string());
        roots.push(replica.digest);
        found
            .vectors
            .extend(replica.vector.map(|vector| (partition, vector)));
    }
    found.conflict_log = conflict_log.into_values().collect();
    found.digest_root = HEXLOWER.encode(&combined_root(&roots));
    found
}

fn collect_node(world: &World, site: Site) -> Result<BTreeMap<PartitionId, ReplicaContents>, String> {
    let disk = &world.machine(site).disk;
    let count = world.partitions();
    let handles = world.handles(site).ok_or("the node is not serving")?;
    let mut replicas: BTreeMap<PartitionId, ReplicaContents> = count
        .ids()
        .map(|partition| (partition, ReplicaContents::default()))
        .collect();
    for family in FAMILIES.into_iter().chain([Family::ConflictLog]) {
        for (key, value) in disk.all(family) {
            let replica = replicas
                .get_mut(&partition_for_key(family, &key, count)?)
                .ok_or("key belongs to an unknown partition")?;
            if family != Family::ConflictLog {
                replica.families.entry(family).or_default().insert(key, value);
                continue;
            }
            let losing_version = decode_conflict_log_entry(&value).map_err(|error| error.to_string())?;
            // Skip entries created by repairing injected stray rows.
            if losing_version.reason != LossReason::Repaired {
                replica.conflict_log.insert(key, losing_version);
            }
        }
    }
    let hasher = RowHasher::default();
    for (partition, replica) in &mut replicas {
        let mut scanned = DigestTree::default();
        for (key, value) in replica.families.get(&Family::Rows).into_iter().flatten() {
            let row = DigestUpdate {
                key,
                before: None,
                after: Some(value),
            };
            scanned.update(&hasher, &row);
        }
        replica.scanned = scanned.root();
        replica.digest = handles.partitions.read(*partition, |view| view.digest_root);
        let state = read_state(disk.contents(), *partition).map_err(|error| error.to_string())?;
        let stored = disk
            .contents()
            .get(Family::Meta, &meta::partition_state(*partition));
        replica.vector = stored.map_err(|error| error.to_string())?.map(|_| state.vector);
    }
    Ok(replicas)
}

fn partition_for_key(family: Family, key: &[u8], count: PartitionCount) -> Result<PartitionId, String> {
    match family {
        Family::Rows => RowKey::decode(key).map(|key| key.partition),
        Family::Names => NameKey::decode(key).map(|NameKey(id)| partition_of(&id.namespace, &id.key, count)),
        Family::ConflictLog => ConflictLogKey::decode(key).map(|key| key.partition),
        // Keys in all other column families start with the partition ID.
        _ => {
            let prefix = key
                .first_chunk()
                .ok_or("key is too short to contain a partition ID")?;
            return Ok(PartitionId(u16::from_be_bytes(*prefix)));
        }
    }
    .map_err(|error| error.to_string())
}
