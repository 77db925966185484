//! The entry point for object protocols. Protects an object's chunks from sweeps while its record
//! is being written.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use atoll_auth::Secret;
use atoll_cluster::metadata::Quotas;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::state::NodeIdentity;
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::{Key, Namespace, PartitionId};
use atoll_core::model::objects::import::ImportChange;
use atoll_core::model::objects::object::{ChunkId, ObjectVersion};
use atoll_core::model::objects::{Chunk, sse};
use atoll_core::model::partitions::partition_of;
use atoll_core::model::request::{Action, Operation, Request};
use atoll_core::model::results::QueryResult;
use atoll_core::model::{Committed, RequestError};
use atoll_runtime::admission::{Admission, Queue};
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_storage::{InDoubt, NodeChunks};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;

use crate::chunks::LocalChunks;
use crate::digests::{BodyDigest, DigestStage};
use crate::frames::{Opener, Sealer};
use crate::read::ObjectReader;
use crate::records::RecordExecutor;
use crate::replicas::ChunkReplicas;
use crate::reservation::UploadDestination;
use crate::upload::{StoreFailure, Stored, UploadEncoding, Uploader};

/// Maximum time for which a write that has already timed out may still arrive at a partition
/// leader.
const DELIVERY_TIME_MAX: Duration = Duration::from_secs(5);

/// Guard for the chunks of an in-flight write. If the guard is dropped before the write's outcome
/// is known, it protects the chunks from garbage collection sweeps. This can happen when the client
/// disconnects, for example.
struct PendingChunks<'a> {
    objects: &'a Objects,
    chunks: Vec<InDoubt>,
    timeout: Duration,
}

impl Drop for PendingChunks<'_> {
    fn drop(&mut self) {
        if self.chunks.is_empty() {
            return;
        }
        // Called for its side effect: purges the in-doubt entries of earlier writes that have since
        // settled.
        self.objects.local_chunks.refresh_unsettled_chunks();
        let Objects { clock, chunks, .. } = self.objects;
        let deadline = clock.tick().plus(self.timeout + DELIVERY_TIME_MAX);
        chunks.sweeps.add_in_doubt(self.chunks.drain(..), deadline);
    }
}

/// Returns whether a write that failed with this error may still take effect in this region.
fn may_still_commit(error: &RequestError) -> bool {
    match error {
        RequestError::Unavailable { outcome_unknown, .. } => *outcome_unknown,
        RequestError::TimedOut { committed, .. } => !matches!(committed, Committed::No),
        RequestError::Internal(_) => true,
        _ => false,
    }
}

/// A node's handle to the object storage of its region. Clones share all state.
#[derive(Clone)]
pub struct Objects {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub quotas: Arc<Quotas>,
    pub chunks: Arc<NodeChunks>,
    pub local_chunks: Arc<LocalChunks>,
    pub replicas: Arc<ChunkReplicas>,
    pub(crate) uploader: Uploader,
    pub records: RecordExecutor,
}

impl Objects {
    /// Stores a request body with [`Uploader::store`]. [`Self::execute`] then writes its record.
    pub async fn store<S, E>(
        &self,
        to: &UploadDestination<'_>,
        declared_size: Option<u64>,
        body: S,
        mut on_data: impl FnMut(&[u8]) + Send,
        admission: &Admission,
    ) -> Result<Stored, StoreFailure<E>>
    where
        S: Stream<Item = Result<Bytes, E>> + Send + Unpin,
        E: Send,
    {
        let body = body.inspect_ok(move |piece: &Bytes| on_data(piece));
        let mut no_digest = DigestStage::new(self.local_chunks.database.blocking, ());
        self.uploader
            .store(
                to,
                declared_size,
                UploadEncoding::Plain,
                body,
                &mut no_digest,
                admission,
            )
            .await
    }

    /// Like [`Self::store`], but also computes `digest`, and encrypts the body if there is a `sealer`.
    /// The sizes and the digest are those of the plaintext.
    pub async fn store_sealed<S, E, D>(
        &self,
        to: &UploadDestination<'_>,
        declared_size: Option<u64>,
        body: S,
        sealer: Option<Sealer>,
        digest: D,
        admission: &Admission,
    ) -> Result<(Stored, D), StoreFailure<E>>
    where
        S: Stream<Item = Result<Bytes, E>> + Send + Unpin,
        E: Send,
        D: BodyDigest,
    {
        let blocking = self.local_chunks.database.blocking;
        let mut digest = DigestStage::new(blocking, digest);
        let Some(sealer) = sealer else {
            let stored = self
                .uploader
                .store(
                    to,
                    declared_size,
                    UploadEncoding::Plain,
                    body,
                    &mut digest,
                    admission,
                )
                .await?;
            return Ok((stored, digest.finish().await?));
        };
        let segment = sealer.segment;
        let frames = sealer.seal(body, &mut digest).boxed();
        let declared_size = declared_size.map(sse::sealed_size);
        let mut no_digest = DigestStage::new(blocking, ());
        let mut stored = self
            .uploader
            .store(
                to,
                declared_size,
                UploadEncoding::Sealed,
                frames,
                &mut no_digest,
                admission,
            )
            .await?;
        let frame_count = stored.size.div_ceil(sse::FRAME_BYTES + sse::TAG_BYTES);
        stored.size -= frame_count * sse::TAG_BYTES;
        stored.segment = Some(segment);
        Ok((stored, digest.finish().await?))
    }

    /// Concatenates `parts` into one object with [`Uploader::join`].
    pub async fn join(
        &self,
        to: &UploadDestination<'_>,
        parts: &[Arc<ObjectVersion>],
        admission: &Admission,
    ) -> Result<Stored, RequestError> {
        self.uploader.join(to, parts, admission).await
    }

    /// Opens a byte range of an object. Reads the first chunk before returning, so that an error
    /// can still be reported to the client. An SSE-C or SSE-KMS object requires its `data_key`.
    ///
    /// # Errors
    /// Fails if any chunk in the range is stored only on unreachable nodes.
    pub async fn open(
        &self,
        bucket: &Namespace,
        key: &Key,
        version: &ObjectVersion,
        data_key: Option<Arc<Secret>>,
        range: Range<u64>,
        admission: &Admission,
    ) -> Result<ObjectReader, RequestError> {
        let stored = self.chunks.stored();
        let partition = self.partition(bucket, key);
        let opener = match (version.encryption.envelope(), data_key) {
            (None, _) => None,
            (Some(_), Some(data_key)) => Some(Opener::new(data_key, version, &range)?),
            (Some(_), None) => return Err(RequestError::internal("the encrypted object has no data key")),
        };
        let range = opener
            .as_ref()
            .map_or(range, |opener| opener.stored_range.clone());
        let reader = ObjectReader::open(&self.replicas, stored, partition, version, range, admission).await?;
        match opener {
            Some(opener) => reader.decrypt(opener).await,
            None => Ok(reader),
        }
    }

    /// Checks that every chunk of a version is stored on a reachable node.
    pub async fn check_readable(
        &self,
        bucket: &Namespace,
        key: &Key,
        version: &ObjectVersion,
        admission: &Admission,
    ) -> Result<(), RequestError> {
        let partition = self.partition(bucket, key);
        let chunks = self.replicas.all_chunks(partition, version).await?;
        self.replicas
            .check_available(
                partition,
                futures_util::stream::iter(chunks.into_iter().map(Ok)),
                admission,
            )
            .await
            .map(drop)
    }

    /// Reads a chunk that a row of `partition` refers to, from any node that has it.
    pub async fn read_chunk(&self, partition: PartitionId, id: ChunkId) -> Result<Bytes, RequestError> {
        self.replicas.chunk(partition, id).await
    }

    /// Like [`Self::read_chunk`], but bypasses this node's cache, which can hide a lost pack.
    pub async fn read_stored_chunk(
        &self,
        partition: PartitionId,
        id: ChunkId,
    ) -> Result<Bytes, RequestError> {
        self.local_chunks.packs.evict(&id);
        self.read_chunk(partition, id).await
    }

    /// Stores a lost chunk of `partition` on a majority of its replicas, and reads the chunk back.
    pub async fn restore_chunk(
        &self,
        partition: PartitionId,
        chunk: &Chunk,
        admission: &Admission,
    ) -> Result<(), RequestError> {
        let replicator = &self.uploader.replicator;
        let permit = admission.acquire(Queue::StoredChunks).await;
        replicator
            .store_chunk(&replicator.chunk_holders(partition), chunk, permit)
            .await?;
        self.read_stored_chunk(partition, chunk.id()).await.map(drop)
    }

    /// Reads every chunk of a version, and checks it against its hash.
    pub async fn read_back(
        &self,
        bucket: &Namespace,
        key: &Key,
        version: &ObjectVersion,
    ) -> Result<(), RequestError> {
        let partition = self.partition(bucket, key);
        for id in self.replicas.all_chunks(partition, version).await? {
            self.read_stored_chunk(partition, id).await?;
        }
        Ok(())
    }

    fn partition(&self, bucket: &Namespace, key: &Key) -> PartitionId {
        partition_of(bucket, key, self.identity.partitions)
    }

    /// Executes a record read or write. Conditional writes go to the bucket's home region. Other
    /// requests use their own consistency level, or else the bucket's default. At `global_quorum`,
    /// a region counts toward the quorum only once it also has the object data.
    pub async fn execute(
        &self,
        request: Request,
        admission: &Admission,
    ) -> Result<QueryResult, RequestError> {
        match Self::sweepable_version(&request) {
            Some((key, version)) => Box::pin(self.write_sweepable(request, &key, &version, admission)).await,
            None => self.records.execute(request, admission).await,
        }
    }

    /// Returns the object version or upload part that a request writes, if it has chunks. Sweeps can
    /// remove chunks before the grace period ends.
    fn sweepable_version(request: &Request) -> Option<(Key, Arc<ObjectVersion>)> {
        let Action::Write(transaction) = &request.action else {
            return None;
        };
        transaction.writes.iter().find_map(|write| {
            let version = match &write.operation {
                Operation::PutObject { version, .. } | Operation::RestoreObject { version, .. } => version,
                Operation::Import { change, .. } => match &**change {
                    ImportChange::Put { version, .. } => version,
                    _ => return None,
                },
                Operation::UpdateUpload { set, .. } => &set.first()?.1,
                _ => return None,
            };
            (!version.chunks().is_empty()).then(|| (write.key.clone(), Arc::clone(version)))
        })
    }

    /// Writes an object or upload row whose chunks may be garbage-collected before the grace period
    /// ends (decision 0049).
    ///
    /// A sweep for a quota or an erasure ignores the chunk pins of unreachable nodes. In those cases,
    /// this function checks twice that a majority of replicas has the chunks. The check before
    /// the write avoids writing a row whose data is gone. The check after the write ensures that
    /// such a row is never acknowledged.
    async fn write_sweepable(
        &self,
        request: Request,
        key: &Key,
        version: &ObjectVersion,
        admission: &Admission,
    ) -> Result<QueryResult, RequestError> {
        let partition = self.partition(&request.namespace, key);
        let has_quota = |id: &ChunkId| self.quotas.chunk_budget(id.owner()).is_some();
        let verifies = self.chunks.sweeps.is_erasing() || version.chunks().iter().any(has_quota);
        if verifies {
            self.replicas
                .restore_majority(partition, version, admission)
                .await?;
        }
        let home = self.namespaces.get(&request.namespace).home_region;
        let regions = [Some(self.identity.region), request.region, home];
        let primaries = self.records.peers.primaries_for(self.identity.region);
        let regions: Vec<_> = regions.into_iter().flatten().chain(primaries).collect();
        let in_doubt = |chunk| {
            regions.iter().map(move |&region| InDoubt {
                chunk,
                partition,
                region,
            })
        };
        let mut pending = PendingChunks {
            objects: self,
            chunks: version.chunks().into_iter().flat_map(in_doubt).collect(),
            timeout: request.timeout,
        };
        let result = self.records.execute(request, admission).await;
        if !result.as_ref().is_err_and(may_still_commit) {
            pending.chunks.clear();
        }
        let is_written = matches!(&result, Ok(QueryResult::Written(written)) if written.outcome.is_ok());
        if is_written {
            self.uploader.failed.on_written(&version.chunks());
        }
        if verifies && is_written {
            let restored = self
                .replicas
                .restore_majority(partition, version, admission)
                .await;
            restored.map_err(|error| RequestError::Unavailable {
                reason: format!(
                    "the object was written, but too few nodes confirm its data ({error}); upload it again"
                ),
                outcome_unknown: true,
            })?;
        }
        result
    }

    /// Waits until the data of a previously written version is replicated as `level` or the
    /// bucket's level requires. This is the guarantee that [`Self::execute`] gives for a new
    /// write.
    pub async fn confirm_replication(
        &self,
        bucket: &Namespace,
        key: &Key,
        version: &ObjectVersion,
        level: Option<Consistency>,
        timeout: Duration,
    ) -> Result<(), RequestError> {
        let level = level.or_else(|| Consistency::parse(&self.namespaces.get(bucket).default_consistency));
        if level != Some(Consistency::GlobalQuorum) {
            return Ok(());
        }
        let partition = self.partition(bucket, key);
        let deadline = Instant::now() + timeout;
        let waiting = self.records.wait_for_replication(partition, version, deadline);
        waiting.await.map_err(|reason| RequestError::Unavailable {
            reason,
            outcome_unknown: true,
        })
    }
}
