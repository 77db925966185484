//! In-memory shard store and cold store, for simulation and tests. Every completed write survives a
//! crash.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::objects::{
    Chunk, ChunkId, DiskReport, DiskState, Extent, PackDescription, ShardId, ShardState, Tier,
};
use atoll_crypto::Cipher;
use atoll_runtime::env::store::StoreError;
use atoll_runtime::env::{ColdError, ColdStore, ShardError, ShardListing, ShardStore, parse_records};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use parking_lot::{Mutex, MutexGuard};

use super::{encode_file, read_blocks, trailer};

/// The shards of one node. A corrupt shard has no data, and a state that shows whether a read has
/// detected the corruption.
#[derive(Default)]
pub struct MemoryShards {
    shards: Mutex<BTreeMap<ShardId, (Option<Bytes>, ShardState)>>,
    descriptions: Mutex<BTreeMap<ShardId, PackDescription>>,
    corruptions_detected: AtomicU64,
    /// The files of the encrypted shards, whose plaintext serves only for inspection.
    encrypted: Mutex<BTreeMap<ShardId, Bytes>>,
    cipher: Mutex<Option<Arc<Cipher>>>,
    is_full: AtomicBool,
    /// Whether a full disk still accepts the shards of new stripes.
    has_reserve: AtomicBool,
    used_percent: Mutex<u64>,
    /// Reads and probes block while a test holds the write lock.
    pub stall: tokio::sync::RwLock<()>,
    /// Number of calls of [`ShardStore::probe`].
    pub probes: AtomicU64,
    /// Duration of a write.
    latency: Mutex<Duration>,
}

impl MemoryShards {
    /// Sets the cipher that encrypts new shards and decrypts stored shards.
    pub fn set_cipher(&self, cipher: Option<Arc<Cipher>>) {
        *self.cipher.lock() = cipher;
    }

    /// Returns the stored form of each shard of [`Self::contents`].
    #[must_use]
    pub fn files(&self) -> Vec<Bytes> {
        let mut files = Vec::new();
        for (id, (bytes, _)) in self.shards.lock().iter() {
            files.extend(
                bytes
                    .clone()
                    .map(|bytes| self.encrypted_file(*id).unwrap_or(bytes)),
            );
        }
        files
    }

    fn encrypted_file(&self, id: ShardId) -> Option<Bytes> {
        self.encrypted.lock().get(&id).cloned()
    }

    /// Writes the encrypted file of a shard, if a cipher is set.
    fn seal(&self, id: ShardId, bytes: &[u8], description: Option<&PackDescription>) {
        if let Some(cipher) = self.cipher.lock().as_deref() {
            let file = encode_file(id, bytes, description, Some(cipher));
            self.encrypted.lock().insert(id, file.into());
        }
    }

    /// Returns a range of a shard, or `None` if the shard is too short or cannot be decrypted.
    fn open(&self, id: ShardId, bytes: &Bytes, range: &Range<u32>) -> Option<Bytes> {
        if let Some(file) = self.encrypted_file(id) {
            return read_blocks(&file, id, range, self.cipher.lock().as_deref()).ok();
        }
        (range.end as usize <= bytes.len()).then(|| bytes.slice(range.start as usize..range.end as usize))
    }

    /// Sets the share of the disk that is reported as used.
    pub fn set_used_percent(&self, percent: u64) {
        *self.used_percent.lock() = percent;
    }

    #[must_use]
    pub fn with_latency(latency: Duration) -> Self {
        Self {
            latency: Mutex::new(latency),
            ..Self::default()
        }
    }

    #[must_use]
    pub fn ids(&self) -> Vec<ShardId> {
        self.shards.lock().keys().copied().collect()
    }

    /// Returns the shards that are not corrupt.
    #[must_use]
    pub fn intact(&self) -> Vec<ShardId> {
        let shards = self.shards.lock();
        let intact = shards.iter().filter(|(_, (bytes, _))| bytes.is_some());
        intact.map(|(id, _)| *id).collect()
    }

    /// Returns the corrupt shards that no read has detected.
    #[must_use]
    pub fn silently_corrupt(&self) -> Vec<ShardId> {
        let shards = self.shards.lock();
        let corrupt = shards
            .iter()
            .filter(|(_, (bytes, state))| bytes.is_none() && *state == ShardState::Present);
        corrupt.map(|(id, _)| *id).collect()
    }

    /// Returns the descriptions that are stored with the shards.
    #[must_use]
    pub fn descriptions(&self) -> Vec<PackDescription> {
        self.descriptions.lock().values().cloned().collect()
    }

    /// Simulates the loss of a shard's file.
    pub fn lose(&self, id: ShardId) {
        self.shards.lock().remove(&id);
        self.encrypted.lock().remove(&id);
        self.descriptions.lock().remove(&id);
    }

    /// Returns the data of all intact shards.
    #[must_use]
    pub fn contents(&self) -> Vec<Bytes> {
        self.shards
            .lock()
            .values()
            .filter_map(|(bytes, _)| bytes.clone())
            .collect()
    }

    /// Simulates the replacement of the disk.
    pub fn clear(&self) {
        self.shards.lock().clear();
        self.encrypted.lock().clear();
        self.clear_descriptions();
    }

    /// Converts all shards to the format of feature level 2.
    pub fn clear_descriptions(&self) {
        self.descriptions.lock().clear();
    }

    /// Replaces all shards with those of `source`.
    pub fn copy_from(&self, source: &Self) {
        self.shards.lock().clone_from(&source.shards.lock());
        self.encrypted.lock().clone_from(&source.encrypted.lock());
        self.descriptions.lock().clone_from(&source.descriptions.lock());
    }

    /// Injects corruption into a shard, if it exists.
    pub fn corrupt(&self, id: ShardId) {
        self.shards
            .lock()
            .entry(id)
            .and_modify(|(bytes, _)| *bytes = None);
    }

    pub fn mark_full(&self) {
        self.is_full.store(true, Ordering::Relaxed);
    }

    /// Simulates a disk on which only the reserve is free.
    pub fn fill_to_reserve(&self) {
        self.mark_full();
        self.has_reserve.store(true, Ordering::Relaxed);
    }

    /// Sets the duration of a write.
    pub fn set_latency(&self, latency: Duration) {
        *self.latency.lock() = latency;
    }

    pub fn clear_full(&self) {
        self.has_reserve.store(false, Ordering::Relaxed);
        self.is_full.store(false, Ordering::Relaxed);
    }
}

#[async_trait]
impl ShardStore for MemoryShards {
    async fn put(
        &self,
        id: ShardId,
        _: Tier,
        bytes: Bytes,
        description: Option<PackDescription>,
    ) -> Result<(), ShardError> {
        let latency = *self.latency.lock();
        tokio::time::sleep(latency).await;
        let may_use_reserve = id.revision == 1 && self.has_reserve.load(Ordering::Relaxed);
        if self.is_full.load(Ordering::Relaxed) && !may_use_reserve {
            return Err(ShardError::Store(StoreError::DiskFull {
                free_bytes: 0,
                reserve_bytes: 0,
                path: PathBuf::from("memory"),
            }));
        }
        self.seal(id, &bytes, description.as_ref());
        self.shards.lock().insert(id, (Some(bytes), ShardState::Present));
        self.descriptions
            .lock()
            .extend(description.map(|description| (id, description)));
        Ok(())
    }

    async fn describe(&self, id: ShardId, description: PackDescription) -> Result<(), ShardError> {
        self.stored_bytes(id).await?;
        if self.encrypted_file(id).is_some() {
            let bytes = self.read(id, 0..description.stripe.shard_bytes).await?;
            self.seal(id, &bytes, Some(&description));
        }
        self.descriptions.lock().insert(id, description);
        Ok(())
    }

    async fn description(&self, id: ShardId) -> Result<Option<PackDescription>, ShardError> {
        let description = self.descriptions.lock().get(&id).cloned();
        let Some(file) = self.encrypted_file(id).filter(|_| description.is_some()) else {
            return Ok(description);
        };
        Ok(trailer::read(&file, id, self.cipher.lock().as_deref()))
    }

    async fn is_described(&self, id: ShardId) -> Result<bool, ShardError> {
        Ok(self.descriptions.lock().contains_key(&id))
    }

    async fn stored_bytes(&self, id: ShardId) -> Result<u64, ShardError> {
        let shards = self.shards.lock();
        let (bytes, _) = shards.get(&id).ok_or(ShardError::Missing(id))?;
        Ok(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64))
    }

    async fn read(&self, id: ShardId, range: Range<u32>) -> Result<Bytes, ShardError> {
        tokio::task::yield_now().await;
        drop(self.stall.read().await);
        let mut shards = self.shards.lock();
        let (bytes, state) = shards.get_mut(&id).ok_or(ShardError::Missing(id))?;
        let Some(bytes) = bytes.as_ref().and_then(|bytes| self.open(id, bytes, &range)) else {
            let is_new = *state != ShardState::Corrupt;
            self.corruptions_detected
                .fetch_add(u64::from(is_new), Ordering::Relaxed);
            *state = ShardState::Corrupt;
            let detail = "injected fault".to_owned();
            return Err(ShardError::Corrupt { id, detail });
        };
        Ok(bytes)
    }

    async fn probe(&self, ids: Vec<ShardId>) -> Result<Vec<ShardState>, ShardError> {
        self.probes.fetch_add(1, Ordering::Relaxed);
        drop(self.stall.read().await);
        let shards = self.shards.lock();
        let state = |id| shards.get(id).map_or(ShardState::Missing, |(_, state)| *state);
        Ok(ids.iter().map(state).collect())
    }

    async fn remove(&self, id: ShardId) -> Result<(), ShardError> {
        self.lose(id);
        Ok(())
    }

    async fn list(&self, bucket: u8) -> Result<ShardListing, ShardError> {
        let shards = self.shards.lock();
        let in_bucket = shards.keys().filter(|id| id.pack.bucket() == bucket);
        Ok(ShardListing {
            ids: in_bucket.copied().collect(),
            failure: None,
        })
    }

    async fn relocate(&self, _: ShardId, _: Tier, _: Option<u32>) -> Result<(), ShardError> {
        Ok(())
    }

    fn corruptions_detected(&self) -> u64 {
        self.corruptions_detected.load(Ordering::Relaxed)
    }

    fn disks(&self) -> Vec<DiskReport> {
        let is_full = self.is_full.load(Ordering::Relaxed);
        let free_percent = if is_full {
            0
        } else {
            100 - *self.used_percent.lock()
        };
        vec![DiskReport {
            path: "memory".to_owned(),
            class: Tier::Hot,
            state: if is_full {
                DiskState::Full
            } else {
                DiskState::Healthy
            },
            total_bytes: 1 << 40,
            available_bytes: (1 << 40) * free_percent / 100,
            error: None,
        }]
    }
}

/// The cold store of one region.
#[derive(Default)]
pub struct MemoryCold {
    objects: Mutex<BTreeMap<String, Bytes>>,
    is_unreachable: AtomicBool,
    listed: Arc<AtomicU64>,
}

impl MemoryCold {
    /// Returns all objects by path, for inspection and fault injection.
    pub fn objects(&self) -> MutexGuard<'_, BTreeMap<String, Bytes>> {
        self.objects.lock()
    }

    /// Returns the number of items that callers have taken from listings.
    pub fn listed(&self) -> u64 {
        self.listed.load(Ordering::Relaxed)
    }

    pub fn mark_unreachable(&self) {
        self.is_unreachable.store(true, Ordering::Relaxed);
    }

    pub fn clear_unreachable(&self) {
        self.is_unreachable.store(false, Ordering::Relaxed);
    }

    fn connect(&self) -> Result<MutexGuard<'_, BTreeMap<String, Bytes>>, ColdError> {
        if self.is_unreachable.load(Ordering::Relaxed) {
            Err(ColdError::Unavailable("injected fault".to_owned()))
        } else {
            Ok(self.objects())
        }
    }
}

impl ColdStore for MemoryCold {
    fn put<'a>(
        &'a self,
        path: &'a str,
        chunks: Vec<(ChunkId, Bytes)>,
    ) -> BoxFuture<'a, Result<Vec<Range<u32>>, ColdError>> {
        Box::pin(async move {
            let mut object = Vec::new();
            let mut ranges = Vec::new();
            for (id, bytes) in chunks {
                let bytes = [&id.to_bytes()[..], &bytes].concat();
                object.extend((bytes.len() as u32).to_be_bytes());
                ranges.push(object.len() as u32..(object.len() + bytes.len()) as u32);
                object.extend_from_slice(&bytes);
            }
            self.connect()?.insert(path.to_owned(), object.into());
            Ok(ranges)
        })
    }

    fn read<'a>(&'a self, path: &'a str, range: Range<u32>) -> BoxFuture<'a, Result<Bytes, ColdError>> {
        Box::pin(async move {
            let object = self
                .connect()?
                .get(path)
                .cloned()
                .ok_or_else(|| ColdError::Missing(path.to_owned()))?;
            let bytes = object
                .get(range.start as usize + ChunkId::BYTES..range.end as usize)
                .ok_or_else(|| ColdError::Corrupt(path.to_owned()))?;
            Ok(object.slice_ref(bytes))
        })
    }

    fn read_all<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<Vec<(Chunk, Extent)>, ColdError>> {
        Box::pin(async move {
            let object = self
                .connect()?
                .get(path)
                .cloned()
                .ok_or_else(|| ColdError::Missing(path.to_owned()))?;
            parse_records(&object, |_, record| Ok(object.slice_ref(record)))
        })
    }

    fn exists<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<bool, ColdError>> {
        Box::pin(async move { Ok(self.connect()?.contains_key(path)) })
    }

    fn remove<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<(), ColdError>> {
        Box::pin(async move {
            self.connect()?.remove(path);
            Ok(())
        })
    }

    fn subdirectories<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, Result<Vec<String>, ColdError>> {
        Box::pin(async move {
            let prefix = format!("{directory}/");
            let mut names: Vec<String> = self
                .connect()?
                .keys()
                .filter_map(|path| Some(path.strip_prefix(&prefix)?.split_once('/')?.0.to_owned()))
                .collect();
            names.dedup();
            Ok(names)
        })
    }

    fn list(&self, directory: &str) -> BoxStream<'static, Result<String, ColdError>> {
        self.list_after(directory, "")
    }

    fn list_after(&self, directory: &str, after: &str) -> BoxStream<'static, Result<String, ColdError>> {
        let prefix = format!("{directory}/");
        let paths = match self.connect() {
            Ok(objects) => objects
                .keys()
                .filter(|path| path.starts_with(&prefix) && path.as_str() > after)
                .cloned()
                .map(Ok)
                .collect(),
            Err(error) => vec![Err(error)],
        };
        let listed = Arc::clone(&self.listed);
        let counted = stream::iter(paths).map(move |path| {
            listed.fetch_add(1, Ordering::Relaxed);
            path
        });
        counted.boxed()
    }
}
