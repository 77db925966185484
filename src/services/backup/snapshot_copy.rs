//! Copies one partition to a batch, in steps that the backup's writer requests (decision 0154).

use std::collections::BTreeSet;

use atoll_cluster::rpc::FetchRowsError;
use atoll_core::format::snapshot::{ChunkContent, SnapshotId, decode_chunk};
use atoll_core::format::{manifest, values};
use atoll_core::model::RequestError;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::partitions::PartitionScope;
use atoll_core::model::partitions::repair::RowSelection;
use atoll_core::model::records::RecordType;
use atoll_core::model::records::rows::Row;
use atoll_core::model::services::backup::{BatchId, BatchKind};
use atoll_storage::partition::{IncomingRows, PartitionSlot, SnapshotSource};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::backup::batch::{BatchWriter, BlobKind, ChunkHash};
use crate::backup::chunks::{READS_IN_FLIGHT, references_of};
use crate::backup::error::BackupError;
use crate::backup::image::SnapshotParser;
use crate::backup::manifest::Reference;
use crate::backup::service::BackupService;
use crate::backup::sessions::state_lost;
use crate::backup::sharded_set::{ShardedSet, absent};
use crate::backup::target::Target;
use crate::backup::task::{BackupTaskOutcome, COPY_TIME_MAX, TASK_TIMEOUT};
use crate::cdc::RegionLog;

/// Number of references per lookup. A response has fewer than twice as many.
const REFERENCES_PER_PAGE: usize = 8192;
/// Maximum number of pieces of rows and pages of references per step. Tests take several steps.
const PIECES_PER_STEP: usize = if cfg!(feature = "testing") { 3 } else { 4096 };

/// A snapshot of the local replica.
struct LocalRows {
    source: SnapshotSource,
    /// Checks the rows against their digest, so corruption is not backed up.
    validator: IncomingRows,
    next_chunk: u32,
}

impl LocalRows {
    async fn open(
        log: &RegionLog,
        partition: PartitionId,
        generation: u64,
    ) -> Result<Box<Self>, BackupError> {
        let id = SnapshotId(0);
        log.replicas
            .catch_up_with_region(PartitionScope::Partition(partition))
            .await?;
        let source = log
            .database
            .run(move |store| SnapshotSource::open_if_stable(store, partition, id))
            .await??;
        let source = source
            .filter(|_| log.usable_replica(partition) == Some(generation))
            .ok_or_else(|| RequestError::unavailable(format!("partition {partition} is being replaced")))?;
        let slot = PartitionSlot {
            partition,
            count: log.identity.partitions,
        };
        Ok(Box::new(Self {
            source: source.for_remote_region(RowSelection::default()),
            validator: IncomingRows::new(slot, id, None),
            next_chunk: 0,
        }))
    }
}

/// A snapshot that is being written to a batch. It copies all rows, then reports the chunks that the
/// backup does not contain, and then seals the batch.
pub(super) struct SnapshotCopy {
    pub(super) id: BatchId,
    partition: PartitionId,
    batch: BatchWriter,
    parser: SnapshotParser,
    /// `None` once all rows are copied.
    rows: Option<Box<LocalRows>>,
    stored: ShardedSet,
    unread_lists: Vec<Reference>,
    /// The chunks that have not been looked up in `stored`.
    unchecked: Vec<Reference>,
    /// The chunks for the next response.
    needed: Vec<Reference>,
    /// The references that the batch contains.
    recorded: BTreeSet<ChunkHash>,
    next_step: u64,
    suspended_at: Instant,
}

impl SnapshotCopy {
    /// Starts a snapshot, and executes step 0.
    pub(super) async fn start(
        backups: &BackupService,
        target: &Target,
        id: BatchId,
        partition: PartitionId,
        stored: ShardedSet,
    ) -> Result<BackupTaskOutcome, BackupError> {
        let mut copy = Box::new(Self {
            id,
            partition,
            batch: BatchWriter::new(target, id),
            parser: SnapshotParser::new(partition),
            rows: None,
            stored,
            unread_lists: Vec::new(),
            unchecked: Vec::new(),
            needed: Vec::new(),
            recorded: BTreeSet::new(),
            next_step: 0,
            suspended_at: Instant::now(),
        });
        match backups.log.usable_replica(partition) {
            Some(generation) => copy.rows = Some(LocalRows::open(&backups.log, partition, generation).await?),
            None => copy.copy_remote_rows(backups).await?,
        }
        copy.advance(backups, 0).await
    }

    /// Returns whether the writer has stopped. It requests the steps that copy rows without a pause.
    pub(super) fn is_abandoned(&self) -> bool {
        self.rows.is_some() && self.suspended_at.elapsed() > TASK_TIMEOUT
    }

    /// Executes a step. Rejects a repeated step, whose first response may have listed needed chunks.
    pub(super) async fn advance(
        mut self: Box<Self>,
        backups: &BackupService,
        step: u64,
    ) -> Result<BackupTaskOutcome, BackupError> {
        if step != self.next_step {
            return Err(state_lost());
        }
        let started = Instant::now();
        let mut needed = Vec::new();
        for _ in 0..PIECES_PER_STEP {
            let is_checked = self.unread_lists.is_empty() && self.unchecked.is_empty();
            if let Some(rows) = self.rows.take() {
                self.copy_local_piece(backups, rows).await?;
            } else if is_checked && self.needed.is_empty() {
                return self.seal(backups).await;
            } else if is_checked || self.needed.len() >= REFERENCES_PER_PAGE {
                needed = std::mem::take(&mut self.needed);
                break;
            } else if self.unread_lists.is_empty() || self.unchecked.len() >= REFERENCES_PER_PAGE {
                self.check_page(backups).await?;
            } else {
                self.read_lists(backups).await;
            }
            if started.elapsed() >= COPY_TIME_MAX {
                break;
            }
        }
        self.next_step += 1;
        self.suspended_at = Instant::now();
        backups.sessions.suspend_snapshot(self.stored.backup, self);
        Ok(BackupTaskOutcome::SnapshotSuspended { needed })
    }

    async fn copy_local_piece(
        &mut self,
        backups: &BackupService,
        mut rows: Box<LocalRows>,
    ) -> Result<(), BackupError> {
        let reading = backups.log.database.blocking.run_background(move || {
            let number = rows.next_chunk;
            rows.next_chunk += 1;
            let chunk = rows.source.chunk(number)?;
            rows.validator
                .receive(&chunk.bytes)
                .map_err(FetchRowsError::from)?;
            Ok::<_, BackupError>((rows, chunk))
        });
        let (rows, chunk) = reading.await??;
        if !chunk.is_last {
            self.rows = Some(rows);
            self.add_rows(&chunk.bytes).await?;
        }
        Ok(())
    }

    async fn copy_remote_rows(&mut self, backups: &BackupService) -> Result<(), BackupError> {
        let partition = self.partition;
        let not_held = || RequestError::NotHeld(Box::new([partition].into_iter().collect()));
        let raft = backups.raft.as_ref().ok_or_else(not_held)?;
        let connection = raft
            .client
            .connection(raft.router.leader_of(partition).await?)
            .map_err(|_| not_held())?;
        let mut rows = backups.fetcher.request_all(&connection, partition).await?;
        while let Some(chunk) = rows.next().await? {
            self.add_rows(&chunk).await?;
        }
        Ok(())
    }

    async fn add_rows(&mut self, chunk: &[u8]) -> Result<(), BackupError> {
        let ChunkContent::Records(piece) = decode_chunk(chunk)?.content else {
            return Ok(());
        };
        for (key, record) in self.parser.parse(&piece)? {
            if key.row.record.record_type == RecordType::Object
                && let Row::Object(row) = values::decode_row(RecordType::Object, &record.value)?
            {
                for chunk in row
                    .versions()
                    .iter()
                    .flat_map(|version| references_of(key.partition, &version.value))
                {
                    if chunk.is_manifest {
                        self.unread_lists.push(chunk);
                    } else {
                        self.unchecked.push(chunk);
                    }
                }
            }
        }
        self.batch.add(BlobKind::Records, piece).await
    }

    /// Expands some lists of chunks. The writer searches the backup for a list that is unreadable.
    async fn read_lists(&mut self, backups: &BackupService) {
        let first = self.unread_lists.len().saturating_sub(READS_IN_FLIGHT);
        let lists = self.unread_lists.split_off(first);
        let mut reads = Vec::new();
        for list in &lists {
            reads.push(backups.objects.read_chunk(list.partition, list.id));
        }
        let results = join_all(reads).await;
        for (list, read) in lists.into_iter().zip(results) {
            match read {
                Ok(bytes) => {
                    self.unchecked.push(Reference {
                        is_manifest: false,
                        ..list
                    });
                    self.unchecked.extend(listed_in(list, &bytes));
                }
                Err(_) => self.needed.push(list),
            }
        }
    }

    async fn check_page(&mut self, backups: &BackupService) -> Result<(), BackupError> {
        let first = self.unchecked.len().saturating_sub(REFERENCES_PER_PAGE);
        let page = self.unchecked.split_off(first);
        let hashes: Vec<ChunkHash> = page.iter().map(|chunk| chunk.id.into()).collect();
        let found = self.stored.contains(backups, &hashes).await?;
        self.needed.extend(absent(page, found));
        self.add_references(hashes).await
    }

    pub(super) async fn add_references(&mut self, mut hashes: Vec<ChunkHash>) -> Result<(), BackupError> {
        hashes.retain(|hash| self.recorded.insert(*hash));
        self.batch.add_references(&hashes).await
    }

    async fn seal(self, backups: &BackupService) -> Result<BackupTaskOutcome, BackupError> {
        let state = self.parser.state;
        let kind = BatchKind::Snapshot {
            partition: self.partition,
            through: state.last_hlc,
            follows_gap: false,
        };
        let batch = self.batch.finish(kind).await?;
        backups
            .counters
            .backups
            .get(self.stored.backup)
            .written_bytes
            .add(batch.bytes);
        Ok(BackupTaskOutcome::SnapshotSealed {
            batch,
            vector: state.vector,
        })
    }
}

/// Returns the chunks in a list whose contents are `bytes`.
pub(super) fn listed_in(list: Reference, bytes: &[u8]) -> Vec<Reference> {
    let listed = manifest::decode(bytes).unwrap_or_default().into_iter();
    listed
        .map(|chunk| Reference {
            id: chunk.id,
            is_manifest: false,
            ..list
        })
        .collect()
}
