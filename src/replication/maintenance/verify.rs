//! Verifies a partition's rows against its digest and repairs silent corruption
//! ([`repair`](atoll_core::model::partitions::repair)). RocksDB detects corrupt blocks, but not incorrect rows
//! written by a fault.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_cluster::health::ScrubState;
use atoll_cluster::rpc::RowFetcher;
use atoll_cluster::state::GroupTable;
use atoll_core::inject_bug;
use atoll_core::model::ids::{NodeId, PartitionId, RegionId};
use atoll_core::model::limits;
use atoll_core::model::partitions::LeafId;
use atoll_core::model::partitions::repair::{LeafCorruption, Repair, repair};
use atoll_runtime::env::error_chain;
use atoll_runtime::env::store::Store;
use atoll_runtime::supervision::Throttle;
use atoll_storage::Database;
use atoll_storage::partition::{PartitionScrubber, derived_rows_in};
use tokio::time::Instant;

use crate::maintenance::error::ScanError;
use crate::maintenance::repair::{describe_row_key, run_maintenance};
use crate::maintenance::replicas::ReplicaFinder;
use crate::partition::{Maintenance, PartitionHandle};

/// Maximum repair attempts per partition and round. Another attempt is needed when clients
/// overwrite a corrupt row concurrently, which leaves the digest sum wrong.
const REPAIRS_MAX: usize = 3;

/// Finds corrupt local rows and replaces them with rows from other replicas.
pub struct Verifier {
    pub region: RegionId,
    pub database: Database,
    pub groups: Arc<GroupTable>,
    pub handles: Arc<[PartitionHandle]>,
    pub scrub: Arc<ScrubState>,
    pub replicas: Arc<ReplicaFinder>,
    pub fetcher: RowFetcher,
}

impl Verifier {
    /// Scans a partition and repairs corrupt rows. A repair is reported as successful only after
    /// another scan confirms it.
    pub(super) async fn verify_and_repair(&self, partition: PartitionId) -> Result<(), ScanError> {
        let region = self.region;
        let mut written: BTreeSet<LeafId> = BTreeSet::new();
        for repairs in 0..=REPAIRS_MAX {
            let Some(mut scrub) = self.read(partition).await? else {
                return Ok(());
            };
            let corruptions = scrub.mismatches();
            if repairs == 0 {
                self.scrub.progress().record_rows(scrub.rows);
            }
            written.retain(|leaf| {
                inject_bug!(SkipRepairVerification, return true);
                corruptions.iter().all(|corruption| corruption.leaf != *leaf)
            });
            if !written.is_empty() {
                let leaves = std::mem::take(&mut written).len();
                tracing::warn!(%region, %partition, leaves, "corrupt rows were repaired; the previous values are in the conflict log");
                self.scrub.progress().record_repaired(leaves);
            }
            if !corruptions.is_empty() && repairs < REPAIRS_MAX {
                let leaves = corruptions.len();
                tracing::error!(%region, %partition, leaves, "rows are corrupt: the disk or another program altered them; fetching them \
                     from other nodes");
                for corruptions in corruptions.chunks(limits::COMPARED_LEAVES_MAX) {
                    scrub =
                        Box::pin(self.repair(partition, scrub, corruptions.to_vec(), &mut written)).await?;
                }
            }
            if written.is_empty() {
                self.scrub.progress().record_corrupt(partition, corruptions.len());
                break;
            }
        }
        Ok(())
    }

    /// Scans all rows of a partition. Returns `None` if this node does not currently hold it.
    async fn read(&self, partition: PartitionId) -> Result<Option<PartitionScrubber>, ScanError> {
        let generation = self.groups.replica_generation(partition);
        if generation.is_none() {
            // The replica may have moved to another node.
            self.scrub.progress().record_corrupt(partition, 0);
            return Ok(None);
        }
        let open = move |store: &dyn Store| PartitionScrubber::open(store, partition);
        let mut scrub = self.database.run(open).await??;
        // The rows of a replica that is being installed do not match its digest yet.
        if self.groups.replica_generation(partition) != generation {
            return Ok(None);
        }
        loop {
            let started_at = Instant::now();
            let read = move || {
                let has_more = scrub.read_page();
                (scrub, has_more)
            };
            let has_more;
            (scrub, has_more) = self.database.blocking.run(read).await?;
            if !has_more? {
                return Ok(Some(scrub));
            }
            // Leave at least half of the disk and of one core to clients.
            Throttle::HALF.pause(started_at).await;
        }
    }

    /// Repairs the rows of corrupt digest leaves by fetching them from other nodes in this region,
    /// or else from other regions. Adds the rewritten leaves to `written`.
    async fn repair(
        &self,
        partition: PartitionId,
        scrub: PartitionScrubber,
        mut corruptions: Vec<LeafCorruption>,
        written: &mut BTreeSet<LeafId>,
    ) -> Result<PartitionScrubber, ScanError> {
        let region = self.region;
        let leaves: BTreeSet<LeafId> = corruptions.iter().map(|corruption| corruption.leaf).collect();
        let has_trusted_region = self.scrub.progress().trusted.is_some();
        let wanted = leaves.clone();
        let read = move || {
            let rows = scrub.rows_in(&wanted);
            (scrub, rows)
        };
        let (scrub, local_rows) = self.database.blocking.run(read).await?;
        let local_rows = Arc::new(local_rows?);
        let derived = derived_rows_in(&local_rows);
        for connection in self.replicas.connections(partition) {
            let source = connection.peer().node;
            let fetched = self
                .fetcher
                .fetch_differing_rows(&connection, partition, &leaves, &local_rows)
                .await;
            let (vector, peer_rows) = match fetched {
                Ok(peer_rows) => peer_rows,
                Err(error) => {
                    let error = error_chain(&error);
                    tracing::info!(%region, %partition, %source, %error, "failed to fetch rows for repair");
                    continue;
                }
            };
            // Matching rows prove the local rows correct only if the peer has applied all local
            // changes.
            let is_caught_up = vector.covers_all(&scrub.vector);
            let plan_repair = |corruption: &LeafCorruption| {
                let trusts_rows =
                    is_caught_up && (has_trusted_region || !derived.contains_key(&corruption.leaf));
                let found = repair(*corruption, &local_rows, &peer_rows);
                let found = found.filter(|found| trusts_rows || !matches!(found, Repair::Sum(_)));
                Some((corruption.leaf, found?))
            };
            let repairs = corruptions.iter().filter_map(plan_repair).collect();
            written.extend(self.replace(partition, source, repairs).await);
            corruptions.retain(|corruption| !written.contains(&corruption.leaf));
            if corruptions.is_empty() {
                break;
            }
        }
        if let Some(example) = corruptions
            .iter()
            .find_map(|corruption| derived.get(&corruption.leaf))
        {
            let example = describe_row_key(example);
            tracing::error!(%region, %partition, %example, "a corrupt value may have been incremented or given a new TTL, which would make it wrong in all \
                 regions: see `atoll repair --help`");
        }
        Ok(scrub)
    }

    /// Writes the repairs and returns the affected leaves, or an empty list on failure.
    async fn replace(
        &self,
        partition: PartitionId,
        source: NodeId,
        repairs: Vec<(LeafId, Repair)>,
    ) -> Vec<LeafId> {
        let (leaves, repairs): (Vec<LeafId>, Vec<Repair>) = repairs.into_iter().unzip();
        if !leaves.is_empty()
            && let Err(reason) = run_maintenance(&self.handles, partition, Maintenance::Repair(repairs)).await
        {
            let region = self.region;
            tracing::warn!(%region, %partition, %source, %reason, "failed to repair corrupt rows; retrying later");
            return Vec::new();
        }
        leaves
    }
}
