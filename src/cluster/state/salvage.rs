//! Tracks salvage requests. A diverged replica in this region sends such a request to have the
//! partition leader merge its rows (decision 0046).

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::time::Tick;
use atoll_runtime::env::Connection;
use parking_lot::Mutex;

/// Time after which a salvage request expires. A diverged node repeats its request every second
/// until the leader has merged its rows.
const REQUEST_LIFETIME_MS: u64 = 5000;

/// A request to merge the rows of a diverged replica, which has changes that the leader is missing.
#[derive(Clone)]
pub struct SalvageRequest {
    /// Version vector of the replica.
    pub vector: VersionVector,
    /// Connection to the node that holds the replica.
    pub connection: Arc<dyn Connection>,
    received_at: Tick,
}

/// The latest salvage request for each partition.
#[derive(Default)]
pub struct SalvageRequests(Mutex<BTreeMap<PartitionId, SalvageRequest>>);

impl SalvageRequests {
    /// Records a salvage request, replacing any earlier request for the partition.
    pub fn request(
        &self,
        partition: PartitionId,
        vector: VersionVector,
        connection: Arc<dyn Connection>,
        received_at: Tick,
    ) {
        let request = SalvageRequest {
            vector,
            connection,
            received_at,
        };
        self.0.lock().insert(partition, request);
    }

    /// Returns the salvage request for a partition, or `None` if there is none or it has expired.
    pub fn get(&self, partition: PartitionId, now: Tick) -> Option<SalvageRequest> {
        let mut requests = self.0.lock();
        requests.retain(|_, request| now.millis_since(request.received_at) < REQUEST_LIFETIME_MS);
        requests.get(&partition).cloned()
    }
}
