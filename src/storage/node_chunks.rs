//! The chunks of a node with what refers to them: which it lacks, and which are garbage.
//!
//! Rows refer to chunks, and so do manifests, which are chunks that name others. Both stand in the index of references; so does since when
//! no row has needed a chunk. A manifest is never here without its references: they are written before it, and go after it.
//!
//! A chunk goes when for the grace time nobody has put it and no row has needed it, and no manifest names it. So whoever is about to refer to one that was put or
//! referred to lately need not tell anybody (decision 0039).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{RwLock, oneshot};

use crate::model::chunk::{Chunk, ChunkOwner};
use crate::model::hlc::WallTime;
use crate::model::ids::PartitionId;
use crate::model::object::ChunkId;
use crate::ports::blocking::BlockingWork;
use crate::ports::chunks::{ChunkError, ChunkPage, ChunkStore, IsUsed};
use crate::ports::store::{Committer, Durability, Family, Store, StoreError, WriteSet};
use crate::storage::chunk_references::{Known, Referrers, key_of, needed_by, referred_after};
use crate::wire::keys::references::Referrer;
use crate::wire::manifest;
use crate::wire::values::encode_unused_since;

/// Entries of the index that change together: so few are written though the disk is full ([`WriteSet::is_trim`]).
const CHANGES_TOGETHER: usize = 128;
/// A key of the index, and its value; none removes it.
type Change = (Vec<u8>, Option<Vec<u8>>);

/// A chunk that no row of this node has needed for the grace time. It may still be kept by a put, a pin or a manifest.
#[derive(Debug)]
pub struct Garbage {
    pub id: ChunkId,
    /// It names others.
    is_manifest: bool,
}

/// Some chunks, as the index has them.
#[derive(Default)]
struct Looked {
    /// What it is to say from now on.
    changes: Vec<Change>,
    garbage: Vec<Garbage>,
}

impl Looked {
    fn at(
        store: &dyn Store,
        chunks: Vec<ChunkId>,
        grace: Duration,
        now: WallTime,
    ) -> Result<Self, StoreError> {
        let mut looked = Self::default();
        for chunk in chunks {
            let known = Known::read(store, &chunk)?;
            let note = |value| (key_of(chunk, Referrer::Nobody), value);
            match known.unused_since {
                Some(_) if known.has_owner => looked.changes.push(note(None)),
                None if !known.has_owner => looked.changes.push(note(Some(encode_unused_since(now)))),
                Some(_) if known.is_unused_for(grace, now) => looked.garbage.push(Garbage {
                    id: chunk,
                    is_manifest: known.is_manifest,
                }),
                _ => {}
            }
        }
        Ok(looked)
    }
}

/// The chunks of a node. Whatever is put or removed goes through this.
pub struct NodeChunks {
    chunks: Arc<dyn ChunkStore>,
    store: Arc<dyn Store>,
    committer: Arc<dyn Committer>,
    blocking: BlockingWork,
    /// Held by all who store manifests. Whoever removes references of manifests has it alone.
    manifests: RwLock<()>,
}

impl NodeChunks {
    /// Chunks, and the store that has the rows which refer to them.
    #[must_use]
    pub fn new(
        chunks: Arc<dyn ChunkStore>,
        store: Arc<dyn Store>,
        committer: Arc<dyn Committer>,
        blocking: BlockingWork,
    ) -> Self {
        Self {
            chunks,
            store,
            committer,
            blocking,
            manifests: RwLock::new(()),
        }
    }

    /// What is here, to read and to pin it.
    #[must_use]
    pub fn stored(&self) -> &dyn ChunkStore {
        self.chunks.as_ref()
    }

    /// Stores a chunk: it is durable when this returns. Gives its id, and of a manifest the chunks that it names, which may not be here.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn put(&self, chunk: Chunk) -> Result<(ChunkId, Vec<ChunkId>), ChunkError> {
        let Some(named) = manifest::decode(chunk.bytes()) else {
            return Ok((self.chunks.put(chunk).await?, Vec::new()));
        };
        let id = chunk.id();
        let named: Vec<ChunkId> = named.iter().map(|chunk| chunk.id).collect();
        let not_removed = self.manifests.read().await;
        let mut references = WriteSet::new();
        for chunk in named.iter().chain([&id]) {
            let key = key_of(*chunk, Referrer::Manifest(id));
            references.put(Family::References, &key, &[]);
        }
        // Synced: after a crash the manifest is there.
        self.write(references, Durability::Synced).await?;
        let put = self.chunks.put(chunk).await;
        drop(not_removed);
        if put.is_err() {
            // Its references would keep what it names. What cannot be removed now is found by the next search.
            let referrers = Referrers {
                has_rows: false,
                manifests: vec![id],
            };
            let named = named.iter().chain([&id]);
            let referred = named.map(|chunk| (*chunk, referrers.clone())).collect();
            let _ = self.forget_manifests(&referred, [id].into()).await;
        }
        Ok((put?, named))
    }

    /// Those of the chunks that rows need and that are not here, by the partition of such a row.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn lacking(
        &self,
        chunks: Vec<ChunkId>,
    ) -> Result<BTreeMap<PartitionId, Vec<ChunkId>>, ChunkError> {
        let has = self.chunks.has(&chunks).await?;
        let absent = chunks.into_iter().zip(has).filter(|(_, has)| !has);
        let absent: BTreeSet<ChunkId> = absent.map(|(chunk, _)| chunk).collect();
        let mut lacking: BTreeMap<PartitionId, Vec<ChunkId>> = BTreeMap::new();
        if absent.is_empty() {
            return Ok(lacking);
        }
        let look = move |store: &dyn Store| {
            for chunk in absent {
                if let Some(row) = needed_by(store, &chunk)? {
                    lacking.entry(row.partition).or_default().push(chunk);
                }
            }
            Ok(lacking)
        };
        Ok(self.look(look).await?)
    }

    /// Returns those of the chunks that a row on this node needs, directly or through a manifest.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn referenced(&self, chunks: Vec<ChunkId>) -> Result<Vec<ChunkId>, ChunkError> {
        let check = move |store: &dyn Store| {
            let mut referenced = Vec::new();
            for chunk in chunks {
                if Known::read(store, &chunk)?.has_owner {
                    referenced.push(chunk);
                }
            }
            Ok(referenced)
        };
        Ok(self.look(check).await?)
    }

    /// Looks at the next references behind a chunk, and gives those chunks that are not here. References of manifests that are gone, as a crash
    /// leaves them, go.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn missing_after(&self, after: Option<ChunkId>) -> Result<ChunkPage, ChunkError> {
        let (referred, has_more) = self.look(move |store| referred_after(store, after)).await?;
        let next = referred.last_key_value().map(|(chunk, _)| *chunk);
        let manifests = referred.values().flat_map(|referrers| &referrers.manifests);
        let named: BTreeSet<ChunkId> = referred.keys().chain(manifests).copied().collect();
        let named: Vec<ChunkId> = named.into_iter().collect();
        let has = self.chunks.has(&named).await?;
        let absent = named.into_iter().zip(has).filter(|(_, has)| !has);
        let absent: BTreeSet<ChunkId> = absent.map(|(chunk, _)| chunk).collect();
        let is_lost = |manifest: &&ChunkId| absent.contains(*manifest);
        let lost = referred.values().flat_map(|referrers| &referrers.manifests);
        let lost: BTreeSet<ChunkId> = lost.filter(is_lost).copied().collect();
        let gone = self.forget_manifests(&referred, lost).await?;
        let is_needed = |referrers: &Referrers| {
            let mut manifests = referrers.manifests.iter();
            referrers.has_rows || manifests.any(|manifest| !gone.contains(manifest))
        };
        let missing = referred
            .iter()
            .filter(|&(chunk, referrers)| absent.contains(chunk) && is_needed(referrers));
        Ok(ChunkPage {
            ids: missing.map(|(chunk, _)| *chunk).collect(),
            next: next.filter(|_| has_more),
        })
    }

    /// Removes the references of manifests that are not here and that nobody needs, and gives these.
    async fn forget_manifests(
        &self,
        referred: &BTreeMap<ChunkId, Referrers>,
        lost: BTreeSet<ChunkId>,
    ) -> Result<BTreeSet<ChunkId>, ChunkError> {
        if lost.is_empty() {
            return Ok(lost);
        }
        // From here on nobody is about to store one of them.
        let _alone = self.manifests.write().await;
        let look = move |store: &dyn Store| {
            // One whose write has failed half-way may be here after all, when the store is opened anew.
            store.recover()?;
            let mut unused = Vec::new();
            for manifest in lost {
                if !Known::read(store, &manifest)?.is_used {
                    unused.push(manifest);
                }
            }
            Ok(unused)
        };
        let unused = self.look(look).await?;
        let has = self.chunks.has(&unused).await?;
        let gone = unused.into_iter().zip(has).filter(|(_, has)| !has);
        let gone: BTreeSet<ChunkId> = gone.map(|(manifest, _)| manifest).collect();
        let mut changes = Vec::new();
        for (chunk, referrers) in referred {
            let manifests = referrers.manifests.iter().copied();
            let manifests = manifests.filter(|manifest| gone.contains(manifest));
            changes.extend(manifests.map(|manifest| (key_of(*chunk, Referrer::Manifest(manifest)), None)));
        }
        self.change(changes).await?;
        Ok(gone)
    }

    /// Looks at the next chunks behind one. Gives those that are garbage, and where to go on.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn garbage_after(
        &self,
        after: Option<ChunkId>,
        grace: Duration,
        now: WallTime,
    ) -> Result<(Vec<Garbage>, Option<ChunkId>), ChunkError> {
        self.garbage_in(self.chunks.list(after).await?, grace, now).await
    }

    /// Like [`Self::garbage_after`], but skips the chunks of other owners.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn garbage_of_owner(
        &self,
        after: Option<ChunkId>,
        owner: ChunkOwner,
        grace: Duration,
        now: WallTime,
    ) -> Result<(Vec<Garbage>, Option<ChunkId>), ChunkError> {
        let mut page = self.chunks.list(after).await?;
        page.ids.retain(|id| id.owner() == owner);
        self.garbage_in(page, grace, now).await
    }

    async fn garbage_in(
        &self,
        ChunkPage { ids, next }: ChunkPage,
        grace: Duration,
        now: WallTime,
    ) -> Result<(Vec<Garbage>, Option<ChunkId>), ChunkError> {
        let look = move |store: &dyn Store| Looked::at(store, ids, grace, now);
        let Looked { changes, garbage } = self.look(look).await?;
        self.change(changes).await?;
        Ok((garbage, next))
    }

    /// Removes what is still garbage, and tells how much was.
    ///
    /// # Errors
    /// [`ChunkError::Store`]: some may be removed.
    pub async fn remove(&self, garbage: Vec<Garbage>, grace: Duration) -> Result<u64, ChunkError> {
        let (mut removed, mut chunks) = (0, Vec::new());
        // Manifests first: what they name can go with them.
        for Garbage { id, is_manifest } in garbage {
            match is_manifest {
                true => removed += self.remove_manifest(id, grace).await?,
                false => chunks.push(id),
            }
        }
        if !chunks.is_empty() {
            removed += self.chunks.remove(&chunks, grace, self.is_used()).await?;
            let has = self.chunks.has(&chunks).await?;
            let gone = chunks.into_iter().zip(has).filter(|(_, has)| !has);
            let notes = gone.map(|(chunk, _)| (key_of(chunk, Referrer::Nobody), None));
            self.change(notes.collect()).await?;
        }
        Ok(removed)
    }

    async fn remove_manifest(&self, id: ChunkId, grace: Duration) -> Result<u64, ChunkError> {
        let _alone = self.manifests.write().await;
        let named = match self.chunks.get(id).await {
            Ok(bytes) => bytes
                .and_then(|bytes| manifest::decode(&bytes))
                .unwrap_or_default(),
            // Its references are found after the next start.
            Err(ChunkError::Damaged { .. }) => Vec::new(),
            Err(error) => return Err(error),
        };
        let removed = self.chunks.remove(&[id], grace, self.is_used()).await?;
        if removed > 0 {
            let named = named.iter().map(|chunk| chunk.id).chain([id]);
            let references = named.map(|chunk| (key_of(chunk, Referrer::Manifest(id)), None));
            let note = (key_of(id, Referrer::Nobody), None);
            self.change(references.chain([note]).collect()).await?;
        }
        Ok(removed)
    }

    /// Asked by the chunk store when it is about to remove something.
    fn is_used(&self) -> IsUsed {
        let store = Arc::clone(&self.store);
        Arc::new(move |chunk: &ChunkId| Ok(Known::read(store.as_ref(), chunk)?.is_used))
    }

    /// Reads the index, which may wait for the disk.
    async fn look<T: Send + 'static>(
        &self,
        look: impl FnOnce(&dyn Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let store = Arc::clone(&self.store);
        let looked = self.blocking.run(move || look(store.as_ref())).await;
        // The runtime stops.
        looked.unwrap_or(Err(StoreError::Closed))
    }

    async fn change(&self, changes: Vec<Change>) -> Result<(), StoreError> {
        for together in changes.chunks(CHANGES_TOGETHER) {
            let mut set = WriteSet::new();
            for (key, value) in together {
                match value {
                    Some(value) => set.put(Family::References, key, value),
                    None => set.delete(Family::References, key),
                }
            }
            self.write(set, Durability::Deferred).await?;
        }
        Ok(())
    }

    async fn write(&self, set: WriteSet, durability: Durability) -> Result<(), StoreError> {
        let (done, written) = oneshot::channel();
        let told = Box::new(move |result| drop(done.send(result)));
        self.committer.submit(set, durability, told);
        written.await.unwrap_or(Err(StoreError::Closed))
    }
}

#[cfg(test)]
#[path = "node_chunks_test.rs"]
mod tests;
