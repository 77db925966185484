//! A map by chunk hash that spills to a temporary database, which bounds its memory (decision 0154).

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use atoll_core::format::codec;
use atoll_runtime::env::store::{Durability, Family, StoreError, WriteSet};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::backup::batch::ChunkHash;
use crate::backup::error::BackupError;
use crate::backup::image::ScratchSpace;
use crate::backup::io::{BackupIo, ScratchStore};

/// Number of entries at which a map spills. A backup of 900 GB in full chunks needs no database, and
/// the hash table stays within 2^20 buckets. Tests and simulations spill much smaller backups.
const SPILL_ENTRIES: usize = if cfg!(feature = "testing") { 16 } else { 900_000 };
/// Number of entries per write to the database. A write must be much smaller than a memtable.
const ENTRIES_PER_WRITE: usize = 1 << 16;
/// A family that has Bloom filters, and whose keys the store does not interpret.
const FAMILY: Family = Family::Idempotency;

pub(super) type ChunkSet = ChunkMap<()>;

/// An exact map. Must be discarded after an error or a cancellation of a change.
pub(super) struct ChunkMap<V> {
    /// The entries that override the database.
    recent: HashMap<ChunkHash, V>,
    database: Option<Arc<SpilledEntries>>,
    spill_entries: usize,
    io: Arc<dyn BackupIo>,
    directory: PathBuf,
    reserve_bytes: u64,
}

impl<V: Clone + Serialize + DeserializeOwned + Send + Sync + 'static> ChunkMap<V> {
    pub(super) fn new(io: &Arc<dyn BackupIo>, scratch: ScratchSpace<'_>) -> Self {
        Self {
            recent: HashMap::new(),
            database: None,
            spill_entries: SPILL_ENTRIES,
            io: Arc::clone(io),
            directory: scratch.directory.to_owned(),
            reserve_bytes: scratch.reserve_bytes,
        }
    }

    pub(super) async fn get(&self, hash: ChunkHash) -> Result<Option<V>, BackupError> {
        Ok(self.get_all(&[hash]).await?.pop().flatten())
    }

    /// Returns the values in the order of `hashes`.
    pub(super) async fn get_all(&self, hashes: &[ChunkHash]) -> Result<Vec<Option<V>>, BackupError> {
        let mut values: Vec<Option<V>> = vec![None; hashes.len()];
        let mut unknown = Vec::new();
        for (index, hash) in hashes.iter().enumerate() {
            match self.recent.get(hash) {
                Some(value) => values[index] = Some(value.clone()),
                None => unknown.push((*hash, index)),
            }
        }
        let Some(database) = self.database.clone().filter(|_| !unknown.is_empty()) else {
            return Ok(values);
        };
        let reading = self.io.blocking().run(move || {
            for (hash, index) in unknown {
                if let Some(bytes) = database.scratch.store.get(FAMILY, &database.key(hash))? {
                    values[index] = Some(codec::decode::<V>("an entry of a chunk index", &bytes)?);
                }
            }
            Ok::<_, BackupError>(values)
        });
        reading.await?
    }

    /// Returns the items whose hash is in the map, and all other items. Preserves their order.
    pub(super) async fn partition<T>(
        &self,
        items: Vec<T>,
        hash_of: fn(&T) -> Option<ChunkHash>,
    ) -> Result<(Vec<T>, Vec<T>), BackupError> {
        let hashes: Vec<ChunkHash> = items.iter().filter_map(hash_of).collect();
        let mut values = self.get_all(&hashes).await?.into_iter();
        Ok(items
            .into_iter()
            .partition(|item| hash_of(item).is_some() && values.next().flatten().is_some()))
    }

    pub(super) async fn insert_all(&mut self, hashes: Vec<ChunkHash>, value: V) -> Result<(), BackupError> {
        for hash in hashes {
            self.insert(hash, value.clone()).await?;
        }
        Ok(())
    }

    pub(super) async fn insert(&mut self, hash: ChunkHash, value: V) -> Result<(), BackupError> {
        self.recent.insert(hash, value);
        if self.recent.len() >= self.spill_entries {
            Box::pin(self.spill()).await?;
        }
        Ok(())
    }

    /// Moves the recent entries to the database. Fails if the disk is full.
    async fn spill(&mut self) -> Result<(), BackupError> {
        let recent = std::mem::take(&mut self.recent);
        let existing = self.database.clone();
        let io = Arc::clone(&self.io);
        let directory = self.directory.clone();
        let reserve_bytes = self.reserve_bytes;
        let spilling = self.io.blocking().run(move || {
            let database = match existing {
                Some(database) => database,
                None => Arc::new(SpilledEntries {
                    scratch: io.create_scratch(&directory, reserve_bytes)?,
                    secret: atoll_crypto::random(),
                }),
            };
            database.write(&recent)?;
            Ok::<_, BackupError>(database)
        });
        self.database = Some(spilling.await??);
        Ok(())
    }
}

/// The part of a map that is on disk.
struct SpilledEntries {
    scratch: ScratchStore,
    /// Hides the content hashes, which would confirm a guess of erased or encrypted data.
    secret: [u8; 32],
}

impl SpilledEntries {
    fn key(&self, hash: ChunkHash) -> [u8; 16] {
        let hidden = blake3::keyed_hash(&self.secret, hash.as_bytes());
        std::array::from_fn(|index| hidden.as_bytes()[index])
    }

    fn write<V: Serialize>(&self, entries: &HashMap<ChunkHash, V>) -> Result<(), StoreError> {
        let mut sorted: Vec<([u8; 16], &V)> = entries
            .iter()
            .map(|(hash, value)| (self.key(*hash), value))
            .collect();
        sorted.sort_unstable_by_key(|entry| entry.0);
        for page in sorted.chunks(ENTRIES_PER_WRITE) {
            let mut set = WriteSet::new();
            for &(key, value) in page {
                set.put(FAMILY, &key, &codec::encode(value));
            }
            // A reopened store can lose deferred writes, and a prune deletes chunks without an entry.
            self.scratch.store.write(&[set], Durability::Synced)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::model::objects::object::ChunkId;

    use super::*;
    use crate::backup::io::system_io;

    fn hash(number: usize) -> ChunkHash {
        ChunkId::in_default_scope(&number.to_le_bytes()).into()
    }

    #[tokio::test]
    async fn map_is_exact_and_fails_without_disk_space() {
        let directory = tempfile::tempdir().unwrap();
        let hashes: Vec<ChunkHash> = (0..31).map(hash).collect();
        for reserve_bytes in [0, 1 << 55] {
            let scratch = ScratchSpace {
                directory: directory.path(),
                reserve_bytes,
            };
            let mut map = ChunkMap::<usize>::new(&system_io(), scratch);
            map.spill_entries = 8;
            let mut expected = vec![None; hashes.len()];
            for step in 0..120 {
                let index = step * 7 % hashes.len();
                expected[index] = Some(step);
                let inserted = map.insert(hashes[index], step).await;
                assert!(map.recent.len() < 8);
                if inserted.is_err() {
                    break;
                }
                assert_eq!(map.get_all(&hashes).await.unwrap(), expected);
            }
            assert_eq!(map.database.is_some(), reserve_bytes == 0);
        }
    }

    #[tokio::test]
    async fn spilled_set_partitions_items_in_order() {
        let directory = tempfile::tempdir().unwrap();
        let mut set = ChunkSet::new(&system_io(), ScratchSpace::unlimited(directory.path()));
        set.spill_entries = 2;
        set.insert_all(vec![hash(1), hash(3)], ()).await.unwrap();
        assert!(set.recent.is_empty());
        set.insert(hash(4), ()).await.unwrap();
        let items: Vec<usize> = (0..6).collect();
        let parts = set.partition(items, |item| (*item > 0).then(|| hash(*item)));
        assert_eq!(parts.await.unwrap(), (vec![1, 3, 4], vec![0, 2, 5]));
    }
}
