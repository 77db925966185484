//! In-memory chunk store for simulation and for testing users of the port. Every completed put
//! survives a crash, which is the only crash behavior observable through the port.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;

use super::put_clock::PutClock;
use crate::model::chunk::{Chunk, ChunkOwner};
use crate::model::hlc::WallTime;
use crate::model::limits;
use crate::model::object::ChunkId;
use crate::ports::chunks::{ChunkError, ChunkPage, ChunkPin, ChunkPins, ChunkStore, ChunkUsage, IsUsed};
use crate::ports::clock::Clock;
use crate::ports::store::StoreError;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Damage {
    None,
    /// Corrupt, but not yet detected by a read.
    Unknown,
    Known,
}

struct Stored {
    bytes: Bytes,
    put_at: WallTime,
    damage: Damage,
}

#[derive(Default)]
struct State {
    chunks: BTreeMap<ChunkId, Stored>,
    is_full: bool,
}

impl State {
    fn page(&self, after: Option<ChunkId>) -> impl Iterator<Item = (&ChunkId, &Stored)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let behind = self.chunks.range((from, Bound::Unbounded));
        behind.take(limits::CHUNK_PAGE_MAX)
    }

    fn read(&mut self, id: ChunkId) -> Result<Option<Bytes>, ChunkError> {
        let Some(stored) = self.chunks.get_mut(&id) else {
            return Ok(None);
        };
        if stored.damage == Damage::None {
            return Ok(Some(stored.bytes.clone()));
        }
        stored.damage = Damage::Known;
        let detail = "injected fault".to_owned();
        Err(ChunkError::Damaged { id, detail })
    }
}

/// Simulated disk contents, which outlive the stores opened on them.
#[derive(Default)]
pub struct ChunkMemory(Mutex<State>);

impl ChunkMemory {
    /// Simulates a full disk, on which all puts fail.
    pub fn set_full(&self, is_full: bool) {
        self.0.lock().is_full = is_full;
    }

    /// Returns the IDs of all stored chunks in ascending order.
    #[must_use]
    pub fn ids(&self) -> Vec<ChunkId> {
        self.0.lock().chunks.keys().copied().collect()
    }

    /// Injects corruption into a chunk, if it exists.
    pub fn damage(&self, id: &ChunkId) {
        if let Some(stored) = self.0.lock().chunks.get_mut(id) {
            stored.damage = Damage::Unknown;
        }
    }
}

/// In-memory chunk store.
pub struct MemoryChunks {
    memory: Arc<ChunkMemory>,
    pins: Arc<ChunkPins>,
    clock: PutClock,
}

impl MemoryChunks {
    /// Opens a store over the existing contents of `memory`.
    #[must_use]
    pub fn open(memory: Arc<ChunkMemory>, clock: Arc<dyn Clock>) -> Self {
        Self {
            memory,
            pins: Arc::default(),
            clock: PutClock::new(clock),
        }
    }
}

#[async_trait]
impl ChunkStore for MemoryChunks {
    async fn put(&self, chunk: Chunk) -> Result<ChunkId, ChunkError> {
        // Yield, as real disk I/O would.
        tokio::task::yield_now().await;
        let (id, bytes) = (chunk.id(), chunk.bytes().clone());
        let mut state = self.memory.0.lock();
        if state.is_full {
            return Err(ChunkError::Store(StoreError::DiskFull {
                free_bytes: 0,
                reserve_bytes: 0,
                path: PathBuf::from("memory"),
            }));
        }
        let put_at = self.clock.now();
        let stored = state.chunks.entry(id).or_insert(Stored {
            bytes,
            put_at,
            damage: Damage::None,
        });
        stored.put_at = put_at;
        if stored.damage == Damage::Known {
            stored.damage = Damage::None;
        }
        Ok(id)
    }

    async fn get(&self, id: ChunkId) -> Result<Option<Bytes>, ChunkError> {
        tokio::task::yield_now().await;
        self.memory.0.lock().read(id)
    }

    async fn has(&self, ids: &[ChunkId]) -> Result<Vec<bool>, ChunkError> {
        let state = self.memory.0.lock();
        let has = |id: &ChunkId| {
            state
                .chunks
                .get(id)
                .is_some_and(|stored| stored.damage != Damage::Known)
        };
        Ok(ids.iter().map(has).collect())
    }

    fn pin(&self, id: ChunkId) -> ChunkPin {
        // Take the lock so that pinning cannot interleave with a removal.
        let _state = self.memory.0.lock();
        self.pins.pin(id)
    }

    fn is_pinned(&self, id: &ChunkId) -> bool {
        self.pins.is_pinned(id)
    }

    fn owner_bytes(&self, owner: ChunkOwner) -> Result<u64, ChunkError> {
        let state = self.memory.0.lock();
        let chunks = state.chunks.range(ChunkId::before_all_of(owner)..);
        let owned = chunks.take_while(|(id, _)| id.owner() == owner);
        Ok(owned
            .map(|(_, stored)| stored.bytes.len() as u64 + limits::CHUNK_OVERHEAD_BYTES)
            .sum())
    }

    async fn list(&self, after: Option<ChunkId>) -> Result<ChunkPage, ChunkError> {
        let state = self.memory.0.lock();
        Ok(ChunkPage {
            ids: state.page(after).map(|(id, _)| *id).collect(),
            next: state.page(after).last().map(|(id, _)| *id),
        })
    }

    async fn remove(&self, ids: &[ChunkId], idle: Duration, is_used: IsUsed) -> Result<u64, ChunkError> {
        let mut state = self.memory.0.lock();
        let free = self.pins.begin_removal(ids);
        self.pins.end_removal(&free);
        let mut removed = 0;
        for id in &free {
            let stored = state.chunks.get(id);
            if stored.is_some_and(|stored| self.clock.is_idle(stored.put_at, idle)) && !is_used(id)? {
                state.chunks.remove(id);
                removed += 1;
            }
        }
        Ok(removed)
    }

    async fn compact(&self) -> Result<u64, ChunkError> {
        Ok(0)
    }

    async fn verify_some(&self, after: Option<ChunkId>, bytes_max: u64) -> Result<ChunkPage, ChunkError> {
        let mut state = self.memory.0.lock();
        let page: Vec<_> = state
            .page(after)
            .map(|(id, stored)| (*id, stored.bytes.len() as u64))
            .collect();
        let (mut ids, mut next, mut bytes) = (Vec::new(), None, 0);
        for (id, len) in page {
            if state.read(id).is_err() {
                ids.push(id);
            }
            next = Some(id);
            bytes += len;
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(ChunkPage { ids, next })
    }

    fn usage(&self) -> ChunkUsage {
        let state = self.memory.0.lock();
        let lengths = state.chunks.values().map(|stored| stored.bytes.len() as u64);
        let bytes = lengths.sum();
        ChunkUsage {
            chunks: state.chunks.len() as u64,
            bytes,
            disk_bytes: bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::conformance::{self, Lab, SetClock};
    use super::*;

    struct MemoryLab {
        memory: Arc<ChunkMemory>,
        clock: Arc<SetClock>,
        chunks: Arc<MemoryChunks>,
    }

    impl MemoryLab {
        fn open(memory: Arc<ChunkMemory>, clock: Arc<SetClock>) -> Self {
            let chunks = MemoryChunks::open(Arc::clone(&memory), Arc::<SetClock>::clone(&clock));
            Self {
                memory,
                clock,
                chunks: Arc::new(chunks),
            }
        }
    }

    impl Lab for MemoryLab {
        fn chunks(&self) -> Arc<dyn ChunkStore> {
            Arc::<MemoryChunks>::clone(&self.chunks)
        }

        fn clock(&self) -> &SetClock {
            &self.clock
        }

        fn reopen(&mut self) {
            *self = Self::open(Arc::clone(&self.memory), Arc::clone(&self.clock));
        }

        fn damage(&self, id: &ChunkId) {
            self.memory.damage(id);
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn memory_is_a_chunk_store() {
        conformance::check(|| Box::new(MemoryLab::open(Arc::default(), Arc::default()))).await;
    }

    #[tokio::test]
    async fn a_full_disk_takes_no_chunk_until_there_is_room() {
        let lab = MemoryLab::open(Arc::default(), Arc::default());
        lab.memory.set_full(true);
        let refused = lab.chunks.put(Bytes::from_static(b"a").into()).await.unwrap_err();
        assert!(matches!(refused, ChunkError::Store(StoreError::DiskFull { .. })));
        lab.memory.set_full(false);
        lab.chunks.put(Bytes::from_static(b"a").into()).await.unwrap();
    }
}
