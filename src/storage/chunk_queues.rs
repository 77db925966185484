//! Persistent queues of the chunks that maintenance must examine (decision 0149).
//!
//! A change adds its chunks to the inbox in its own write set. Readers distribute the inbox to one
//! queue per consumer, and add the chunks that the changed manifests list. An entry only selects a
//! chunk for examination. The reference index still decides whether the chunk is needed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_core::format::keys::{ChunkQueue, ReferenceKey, Referrer};
use atoll_core::format::manifest;
use atoll_core::model::limits;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::{Durability, Family, Store, StoreError, WriteSet};
use atoll_runtime::env::{ChunkError, ChunkStore};
use futures_util::future::join_all;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::chunk_references::reference_key;
use crate::database::{Database, continue_if, run_in_place};
use crate::new_references::ReferenceQueue;
use crate::partition::{ReadError, scan};

/// Maximum time for which a manifest on a stalled disk blocks the queues.
const MANIFEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of seeks that may block a runtime thread. Takes a few milliseconds with a cold cache.
const INLINE_SEEKS_MAX: usize = 16;

/// Adds a chunk to all queues when `set` is written.
pub(crate) fn record_change(set: &mut WriteSet, id: &ChunkId) {
    set.put(Family::Chunks, &ChunkQueue::Inbox.key(id), &[]);
}

/// Like [`record_change`], but ignores the chunks that have no reference or marker on this node.
pub(crate) fn record_if_known(
    store: &dyn Store,
    set: &mut WriteSet,
    ids: &[ChunkId],
) -> Result<(), ReadError> {
    let mut record = || -> Result<(), ReadError> {
        for id in ids {
            scan(store, Family::References, &ReferenceKey::range(id), |_, _| {
                record_change(set, id);
                Ok(ControlFlow::Break(()))
            })?;
        }
        Ok(())
    };
    if ids.len() > INLINE_SEEKS_MAX {
        run_in_place(record)
    } else {
        record()
    }
}

/// Up to [`limits::CHUNK_PAGE_MAX`] entries of a queue.
#[derive(Debug)]
pub struct QueuePage {
    pub ids: Vec<ChunkId>,
    /// The cursor of the following page, or `None` at the end of the queue.
    pub next: Option<ChunkId>,
    queue: ChunkQueue,
    versions: BTreeMap<ChunkId, Vec<u8>>,
}

/// The queues of one engine on this node.
pub struct ChunkQueues {
    database: Database,
    chunks: Arc<dyn ChunkStore>,
    new_references: Arc<ReferenceQueue>,
    /// The version of the newest entries. Locked during each access, except by [`record_change`].
    version: Mutex<u64>,
    has_all_garbage: AtomicBool,
}

impl ChunkQueues {
    pub(super) fn new(
        database: Database,
        chunks: Arc<dyn ChunkStore>,
        new_references: Arc<ReferenceQueue>,
        now: WallTime,
    ) -> Self {
        Self {
            database,
            chunks,
            new_references,
            // Versions need no order, but must differ from those of earlier processes.
            version: Mutex::new(now.as_micros()),
            has_all_garbage: AtomicBool::new(false),
        }
    }

    /// Returns whether a scrub has filled the garbage queue since the engine started. A crash, an
    /// adopted disk or an earlier release can leave garbage that is not queued.
    pub fn has_all_garbage(&self) -> bool {
        self.has_all_garbage.load(Ordering::Relaxed)
    }

    /// Records that a scrub has queued all unreferenced chunks.
    pub fn on_garbage_scrubbed(&self) {
        self.has_all_garbage.store(true, Ordering::Relaxed);
    }

    /// Returns the entries that follow `after`. A pass that starts at `None` includes all earlier
    /// changes. Any other pass must call [`Self::distribute`] first.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn page(&self, queue: ChunkQueue, after: Option<ChunkId>) -> Result<QueuePage, ChunkError> {
        if after.is_none() {
            Box::pin(self.distribute()).await?;
        }
        let _version = self.version.lock().await;
        self.read_page(queue, after).await
    }

    /// Adds chunks to one queue.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn push(&self, queue: ChunkQueue, ids: &[ChunkId]) -> Result<(), ChunkError> {
        if ids.is_empty() {
            return Ok(());
        }
        let mut version = self.version.lock().await;
        *version += 1;
        let value = version.to_be_bytes();
        self.write(ids, |set, id| set.put(Family::Chunks, &queue.key(id), &value))
            .await
    }

    /// Removes the chunks in `done`, except those that were queued again after `page` was read.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn complete(&self, page: QueuePage, done: Vec<ChunkId>) -> Result<(), ChunkError> {
        self.complete_and_purge(page, done, &BTreeSet::new()).await
    }

    /// Like [`Self::complete`], but the removed chunks in `gone`, which are neither stored nor
    /// referenced, also leave the pull and census queues. Those consumers can pause indefinitely.
    pub(crate) async fn complete_and_purge(
        &self,
        page: QueuePage,
        done: Vec<ChunkId>,
        gone: &BTreeSet<ChunkId>,
    ) -> Result<(), ChunkError> {
        if done.is_empty() {
            return Ok(());
        }
        let QueuePage { queue, versions, .. } = page;
        let _version = self.version.lock().await;
        let reading = self.read(move |store| {
            let mut unchanged = Vec::new();
            for id in done {
                let current = store.get(Family::Chunks, &queue.key(&id))?;
                if current.as_deref() == versions.get(&id).map(Vec::as_slice) {
                    unchanged.push(id);
                }
            }
            Ok(unchanged)
        });
        let unchanged = reading.await?;
        let dequeue = |set: &mut WriteSet, id: &ChunkId| {
            set.delete(Family::Chunks, &queue.key(id));
            if gone.contains(id) {
                set.delete(Family::Chunks, &ChunkQueue::Pull.key(id));
                set.delete(Family::Chunks, &ChunkQueue::Census.key(id));
            }
        };
        self.write(&unchanged, dequeue).await
    }

    /// Moves the inbox to the consumers' queues. A manifest that cannot be read also stays in the
    /// inbox, until it is repaired or its references are deleted.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn distribute(&self) -> Result<(), ChunkError> {
        Box::pin(self.distribute_moved()).await?;
        let mut after = None;
        loop {
            // No consumer reads an entry before its inbox entry is deleted. The consumer therefore
            // observes a concurrent change whose inbox entry this deletion removes.
            let mut version = self.version.lock().await;
            *version += 1;
            let value = version.to_be_bytes();
            let fan_out = |set: &mut WriteSet, id: &ChunkId| {
                for queue in ChunkQueue::CONSUMERS {
                    set.put(Family::Chunks, &queue.key(id), &value);
                }
            };
            let page = self.read_page(ChunkQueue::Inbox, after).await?;
            let mut unreadable = Vec::new();
            for id in self.manifests_among(page.ids.clone()).await? {
                match self.listed_by(id).await? {
                    Some(listed) => self.write(&listed, &fan_out).await?,
                    None => unreadable.push(id),
                }
            }
            let transfer = |set: &mut WriteSet, id: &ChunkId| {
                fan_out(set, id);
                if !unreadable.contains(id) {
                    set.delete(Family::Chunks, &ChunkQueue::Inbox.key(id));
                }
            };
            self.write(&page.ids, transfer).await?;
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// Empties [`ChunkQueue::Moved`]. A move does not change the region's demand, so a chunk that this
    /// node does not store can only require a pull.
    async fn distribute_moved(&self) -> Result<(), ChunkError> {
        let mut cursor = Some(None);
        while let Some(after) = cursor {
            let mut version = self.version.lock().await;
            let page = self.read_page(ChunkQueue::Moved, after).await?;
            if page.ids.is_empty() {
                break;
            }
            *version += 1;
            let value = version.to_be_bytes();
            let infos = self.chunks.describe(&page.ids).await?;
            let mut stored = BTreeSet::<ChunkId>::new();
            for (id, info) in page.ids.iter().zip(infos) {
                stored.extend(info.map(|_| *id));
            }
            let transfer = |set: &mut WriteSet, id: &ChunkId| {
                if stored.contains(id) {
                    record_change(set, id);
                } else {
                    set.put(Family::Chunks, &ChunkQueue::Pull.key(id), &value);
                }
                set.delete(Family::Chunks, &ChunkQueue::Moved.key(id));
            };
            self.write(&page.ids, transfer).await?;
            cursor = page.next.map(Some);
        }
        Ok(())
    }

    async fn manifests_among(&self, ids: Vec<ChunkId>) -> Result<Vec<ChunkId>, ChunkError> {
        self.read(move |store| {
            let mut manifests = Vec::new();
            for id in ids {
                let key = reference_key(id, Referrer::Manifest(id));
                manifests.extend(store.get(Family::References, &key)?.map(|_| id));
            }
            Ok(manifests)
        })
        .await
    }

    /// Returns the chunks that a manifest lists, or `None` if the manifest is missing or corrupt.
    async fn listed_by(&self, id: ChunkId) -> Result<Option<Vec<ChunkId>>, ChunkError> {
        if self.chunks.has(&[id]).await? != [true] {
            return Ok(None);
        }
        let read = timeout(MANIFEST_TIMEOUT, self.chunks.get(id)).await;
        let read = read.map_err(|_| StoreError::Engine {
            path: "chunks".into(),
            detail: "reading a manifest timed out".to_owned(),
        })?;
        let Ok(Some(bytes)) = read else {
            self.new_references.push(vec![id]);
            return Ok(None);
        };
        let listed = manifest::decode(&bytes).unwrap_or_default();
        Ok(Some(listed.iter().map(|chunk| chunk.id).collect()))
    }

    async fn read_page(&self, queue: ChunkQueue, after: Option<ChunkId>) -> Result<QueuePage, ChunkError> {
        self.read(move |store| {
            let range = queue.range_after(after);
            let mut versions = BTreeMap::new();
            store.scan(Family::Chunks, &range.from, &range.to, &mut |key, value| {
                versions.extend(ChunkQueue::decode(key).map(|id| (id, value.to_vec())));
                continue_if(versions.len() < limits::CHUNK_PAGE_MAX)
            })?;
            let ids: Vec<ChunkId> = versions.keys().copied().collect();
            let next = ids.get(limits::CHUNK_PAGE_MAX - 1).copied();
            Ok(QueuePage {
                ids,
                next,
                queue,
                versions,
            })
        })
        .await
    }

    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, ChunkError> {
        Ok(self.database.run(read).await.unwrap_or(Err(StoreError::Closed))?)
    }

    /// Applies `change` to each chunk, in write sets that are accepted even on a full disk.
    async fn write(
        &self,
        ids: &[ChunkId],
        change: impl Fn(&mut WriteSet, &ChunkId),
    ) -> Result<(), ChunkError> {
        for page in ids.chunks(limits::CHUNK_PAGE_MAX) {
            // The sets of a page share a commit. On a busy node, each commit waits for an fsync.
            let mut submitted = Vec::new();
            let mut set = WriteSet::new();
            for (index, id) in page.iter().enumerate() {
                change(&mut set, id);
                if index + 1 == page.len() || set.size_bytes() >= limits::TRIM_BYTES_MAX * 7 / 8 {
                    submitted.push(
                        self.database
                            .submit(std::mem::take(&mut set), Durability::Deferred),
                    );
                }
            }
            // Even after a failure, no set may be pending when the caller releases its lock.
            for written in join_all(submitted).await {
                written.unwrap_or(Err(StoreError::Closed))?;
            }
        }
        Ok(())
    }
}
