//! Measures this node's search indexes, so that they count toward byte quotas (decision 0117).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::Quotas;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::state::{GroupTable, PartitionTable};
use atoll_core::model::ids::{Namespace, PartitionId};
use atoll_core::model::namespaces::usage::Usage;
use atoll_runtime::env::store::Store;
use atoll_runtime::supervision::{Activity, Failure, Schedule, Spec, Supervisor, external};
use atoll_storage::Database;
use atoll_storage::partition::{ReadError, SearchIndex, StoredRows};
use parking_lot::Mutex;

const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Number of objects after which a bucket's turn ends, which takes a few milliseconds.
const ROUND_OBJECTS: u64 = 2048;
/// Rounds between scans of a bucket with constant usage. Overwrites can still change its index.
const IDLE_ROUNDS: u32 = 600;

/// A scan of one bucket's index, which can span many rounds.
#[derive(Default)]
pub struct Measurement {
    /// The bucket's usage when the scan started, or `None` if the index was incomplete.
    usage: Option<Usage>,
    /// The unfinished partitions, each with the key at which to continue.
    remaining: Vec<(PartitionId, Vec<u8>)>,
    objects: u64,
    bytes: u64,
    /// Bytes per object according to the previous scan.
    previous_rate: u64,
    idle_rounds: u32,
}

impl Measurement {
    /// Returns the bytes to charge per object. An unfinished scan is a biased sample, so it counts
    /// only if there is no previous result.
    fn rate(&self) -> u64 {
        if self.remaining.is_empty() || self.previous_rate == 0 {
            self.bytes.div_ceil(self.objects.max(1))
        } else {
            self.previous_rate
        }
    }

    fn advance(&mut self, store: &dyn Store, bucket: &Namespace) -> Result<(), ReadError> {
        let until = self.objects + ROUND_OBJECTS;
        while self.objects < until
            && let Some((partition, from)) = self.remaining.pop()
        {
            let rows = StoredRows { store, partition };
            let rest = SearchIndex(&rows).measure(bucket, &from, |bytes| {
                self.objects += 1;
                self.bytes += bytes as u64;
            })?;
            self.remaining.extend(rest.map(|from| (partition, from)));
        }
        Ok(())
    }
}

/// Publishes the mean index size per object of each indexed bucket that a byte quota covers.
pub struct SearchMeter {
    pub database: Database,
    pub namespaces: Arc<NamespaceCatalog>,
    pub quotas: Arc<Quotas>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub measurements: Mutex<BTreeMap<Namespace, Measurement>>,
}

impl SearchMeter {
    pub fn start(self, supervisor: &Supervisor) {
        let schedule = Schedule::every(ROUND_INTERVAL);
        supervisor.spawn_periodic(Spec::new("search-usage"), schedule, Arc::new(self), Self::run);
    }

    async fn run(self: Arc<Self>, _: Activity) -> Result<(), Failure> {
        let mut previous = std::mem::take(&mut *self.measurements.lock());
        let mut rates = BTreeMap::new();
        let mut result: Result<(), ReadError> = Ok(());
        for bucket in self.namespaces.indexed_buckets() {
            let usage = self.quotas.stored_in_region(&bucket);
            if usage.records == 0 || self.namespaces.byte_quotas(&bucket).is_empty() {
                continue;
            }
            let mut measurement = previous.remove(&bucket).unwrap_or_default();
            if measurement.remaining.is_empty() {
                measurement.idle_rounds += 1;
                if measurement.usage != Some(usage) || measurement.idle_rounds >= IDLE_ROUNDS {
                    measurement = self.begin(&bucket, usage, measurement.rate());
                }
            }
            let name = bucket.clone();
            let scanning = self.database.run(move |store| {
                let scanned = measurement.advance(store, &name);
                (measurement, scanned)
            });
            let (measurement, scanned) = scanning.await.map_err(external)?;
            result = result.and(scanned);
            rates.insert(bucket.clone(), measurement.rate());
            self.measurements.lock().insert(bucket, measurement);
        }
        self.quotas.usage.set_index_rates(rates);
        result.map_err(external)
    }

    fn begin(&self, bucket: &Namespace, usage: Usage, previous_rate: u64) -> Measurement {
        let held: Vec<PartitionId> = self
            .partitions
            .ids()
            .filter(|partition| self.groups.holds(*partition))
            .collect();
        let is_complete = held.iter().all(|&partition| {
            self.partitions
                .read(partition, |view| view.search_indexes.is_ready(bucket))
        });
        Measurement {
            usage: is_complete.then_some(usage),
            remaining: held
                .into_iter()
                .map(|partition| (partition, Vec::new()))
                .collect(),
            previous_rate,
            ..Measurement::default()
        }
    }
}
