//! Admits an upload against the quotas of its bucket before any chunk is stored (decision 0049).
//!
//! The partition leader makes the binding decision when the row is written. The checks here keep
//! uploads that would be rejected off the disk, and make concurrent uploads take each other into
//! account.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::Quotas;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_coordinator::request::Executor;
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::{Key, Namespace, Tenant};
use atoll_core::model::namespaces::usage::Growth;
use atoll_core::model::objects::bucket::ObjectQuery;
use atoll_core::model::objects::object::null_version;
use atoll_core::model::objects::{ChunkOwner, ChunkScope};
use atoll_core::model::request::{Action, Query, Request};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::admission::Admission;
use atoll_runtime::wait::{ChangeNotifier, RetryPolicy};
use atoll_storage::NodeChunks;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum time that an upload waits for space under its quota. Space can become available when
/// other uploads finish or unreferenced chunks are collected.
const WAIT: Duration = Duration::from_secs(15);
/// Interval between checks while an upload waits.
const RETRY: RetryPolicy = RetryPolicy::every(Duration::from_millis(50));

/// Whether an upload writes a whole object or one part of a multipart upload.
#[derive(Debug, Clone, Copy)]
pub enum UploadKind {
    /// An object version, which replaces the `null` version unless the bucket keeps versions.
    Object { keeps_versions: bool },
    /// An object version from a backup or an import, which may exceed the size limit of a single upload.
    Restore { keeps_versions: bool },
    /// A part of a multipart upload, which replaces an earlier part of the given size.
    Part { replaced_bytes: u64 },
}

/// Describes where uploaded bytes go.
#[derive(Debug, Clone, Copy)]
pub struct UploadDestination<'a> {
    pub bucket: &'a Namespace,
    pub key: &'a Key,
    /// The tenant of the client.
    pub writer: Option<Tenant>,
    pub kind: UploadKind,
}

/// Space reserved by in-flight uploads, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Reserved {
    /// Number of bytes that the uploads are expected to add to the quota usage.
    growth: u64,
    /// Bytes that are not stored as chunks yet.
    unwritten: u64,
}

/// Space reserved by in-flight uploads on this node, for each namespace or tenant that has a byte
/// quota.
type Table = Mutex<BTreeMap<Namespace, Reserved>>;

/// Space reserved for one upload. Released on drop.
#[derive(Debug)]
pub(super) struct UploadReservation {
    table: Arc<Table>,
    /// Notified when an upload with a quota ends.
    released: ChangeNotifier,
    /// The byte quotas that apply to the upload, each with its namespace or tenant. The last
    /// namespace or tenant in the list owns the upload's chunks.
    quotas: Vec<(Namespace, u64)>,
    /// Number of bytes of the upload that have passed the quota check so far.
    size: u64,
    reserved: Reserved,
}

impl UploadReservation {
    /// Records that a chunk of `bytes` bytes has been stored. The chunk store now accounts for
    /// these bytes, so the reservation stops counting them as unwritten.
    pub(super) fn on_written(&mut self, bytes: u64) {
        let unwritten = self.reserved.unwritten.saturating_sub(bytes);
        self.set(Reserved {
            unwritten,
            ..self.reserved
        });
    }

    /// Waits until other uploads reserve less of this upload's quotas than they do now.
    async fn wait_for_release(&self) {
        let before = self.total_growth();
        self.released.wait_until(|| self.total_growth() < before).await;
    }

    fn total_growth(&self) -> u64 {
        let table = self.table.lock();
        let totals = self.quotas.iter().filter_map(|(holder, _)| table.get(holder));
        totals.map(|total| total.growth).sum()
    }

    fn set(&mut self, reserved: Reserved) {
        let table = Arc::clone(&self.table);
        self.set_in(&mut table.lock(), reserved);
    }

    fn set_in(&mut self, table: &mut BTreeMap<Namespace, Reserved>, reserved: Reserved) {
        for (holder, _) in &self.quotas {
            let total = table.entry(holder.clone()).or_default();
            total.growth = total.growth + reserved.growth - self.reserved.growth;
            total.unwritten = total.unwritten + reserved.unwritten - self.reserved.unwritten;
            if *total == Reserved::default() {
                table.remove(holder);
            }
        }
        self.reserved = reserved;
    }
}

impl Drop for UploadReservation {
    fn drop(&mut self) {
        self.set(Reserved::default());
        if !self.quotas.is_empty() {
            self.released.notify();
        }
    }
}

/// Reserves quota and disk space for this node's uploads.
#[derive(Clone)]
pub(crate) struct Reservations {
    executor: Arc<Executor>,
    namespaces: Arc<NamespaceCatalog>,
    quotas: Arc<Quotas>,
    chunks: Arc<NodeChunks>,
    table: Arc<Table>,
    /// Notified when an upload with a quota ends.
    released: ChangeNotifier,
}

impl Reservations {
    pub(crate) fn new(
        executor: Arc<Executor>,
        namespaces: Arc<NamespaceCatalog>,
        quotas: Arc<Quotas>,
        chunks: Arc<NodeChunks>,
    ) -> Self {
        Self {
            executor,
            namespaces,
            quotas,
            chunks,
            table: Arc::default(),
            released: ChangeNotifier::default(),
        }
    }

    /// Returns the `ChunkScope` for an upload's chunks, which is derived from their owner, the
    /// bucket and the client's tenant.
    pub(super) fn scope(&self, to: &UploadDestination<'_>) -> ChunkScope {
        let owner = self.namespaces.chunk_owner(to.bucket);
        ChunkScope::new(owner, to.bucket, to.writer)
    }

    /// Returns an empty reservation.
    pub(super) fn reservation(&self, bucket: &Namespace) -> UploadReservation {
        UploadReservation {
            table: Arc::clone(&self.table),
            released: self.released.clone(),
            quotas: self.namespaces.byte_quotas(bucket),
            size: 0,
            reserved: Reserved::default(),
        }
    }

    /// Grows a reservation to cover an upload of `size` bytes in total, waiting for space if
    /// necessary.
    ///
    /// # Errors
    /// Returns [`RequestError::QuotaExceeded`] if the upload would exceed a quota. Returns
    /// [`RequestError::Overloaded`] if the wait for space times out.
    pub(super) async fn reserve(
        &self,
        reservation: &mut UploadReservation,
        to: &UploadDestination<'_>,
        size: u64,
        admission: &Admission,
    ) -> Result<(), RequestError> {
        if size <= reservation.size
            || (reservation.quotas.is_empty() && self.quotas.exhausted(to.bucket).is_empty())
        {
            return Ok(());
        }
        let deadline = Instant::now() + WAIT;
        let mut retrier = RETRY.start();
        loop {
            let growth = Box::pin(self.growth(to, size, admission)).await;
            // If the current version cannot be read, rely on the quota check when the row is
            // written.
            let growth = growth.unwrap_or_default();
            if let Some(exceeded) = self
                .quotas
                .exhausted(to.bucket)
                .iter()
                .find(|exceeded| exceeded.forbids(growth))
            {
                return Err(RequestError::QuotaExceeded(exceeded.to_string()));
            }
            if self.try_reserve(reservation, size, u64::try_from(growth.bytes).unwrap_or(0))? {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(RequestError::no_room_for_upload());
            }
            // The replaced version and the usage of the region can also change on other nodes.
            retrier.pause_or(reservation.wait_for_release()).await;
        }
    }

    /// Returns a lower bound on how much an upload will increase the bucket's storage usage.
    async fn growth(
        &self,
        to: &UploadDestination<'_>,
        size: u64,
        admission: &Admission,
    ) -> Result<Growth, RequestError> {
        let (records, replaced) = match to.kind {
            UploadKind::Part { replaced_bytes } => (0, replaced_bytes),
            UploadKind::Object { keeps_versions } | UploadKind::Restore { keeps_versions } => {
                let query = ObjectQuery::Version {
                    bucket: to.bucket.clone(),
                    key: to.key.clone(),
                    id: (!keeps_versions).then(null_version),
                };
                // Read as the system principal, because the client may not have read permission.
                let read = Request {
                    consistency: Some(Consistency::LocalQuorum),
                    ..Request::new(to.bucket.clone(), Action::Read(Query::Objects(query)))
                };
                let found = self
                    .executor
                    .execute(&read, admission)
                    .await
                    .result?
                    .value
                    .into_object()?;
                let replaced = found.as_ref().filter(|_| !keeps_versions);
                (
                    i64::from(found.is_none()),
                    replaced.map_or(0, |found| found.version.size),
                )
            }
        };
        let bytes = i128::from(size) - i128::from(replaced);
        Ok(Growth {
            records,
            bytes,
            footprint: bytes,
        })
    }

    /// Extends a reservation if there is room now, and returns whether it did.
    fn try_reserve(
        &self,
        reservation: &mut UploadReservation,
        size: u64,
        growth: u64,
    ) -> Result<bool, RequestError> {
        let additional = size - reservation.size;
        let mut table = self.table.lock();
        let mut has_room = true;
        for (holder, quota_bytes) in reservation.quotas.iter().filter(|_| growth > 0) {
            let used = self.quotas.in_region(holder).bytes;
            let quota = u128::from(*quota_bytes);
            let limit = quota + u128::from(limits::UPLOAD_OVERSHOOT_BYTES_MAX);
            if used.saturating_add(growth.into()) > limit {
                let holder_kind = if holder.is_whole_tenant() {
                    "tenant"
                } else {
                    "bucket"
                };
                return Err(RequestError::QuotaExceeded(format!(
                    "the upload does not fit the quota of the {holder_kind} in this region \
                     ({used} of {quota} bytes are used), so nothing was stored; delete objects or \
                     have an admin raise the quota"
                )));
            }
            let others = table.get(holder).map_or(0, |all| all.growth) - reservation.reserved.growth;
            let expected = used + u128::from(others);
            // An upload that has started does not wait for other reservations. Otherwise, partly
            // finished uploads of unknown length could deadlock.
            let is_started = reservation.size > 0;
            has_room &=
                is_started || others == 0 || (expected < quota && expected + u128::from(growth) <= limit);
        }
        if let Some((holder, _)) = reservation.quotas.last().filter(|_| has_room) {
            let owner = ChunkOwner::for_namespace(holder);
            let stored = self
                .chunks
                .charged_bytes(owner)
                .map_err(|error| RequestError::unavailable(error.to_string()))?;
            let wanted = stored + table.get(holder).map_or(0, |all| all.unwritten) + additional;
            if self
                .quotas
                .chunk_budget(owner)
                .is_some_and(|budget| wanted > budget.wait_above)
            {
                self.chunks.sweeps.request_sweep(owner);
                has_room = false;
            }
        }
        if has_room {
            let unwritten = reservation.reserved.unwritten + additional;
            reservation.set_in(&mut table, Reserved { growth, unwritten });
            reservation.size = size;
        }
        Ok(has_room)
    }
}
