//! A simulated disk backed by the in-memory store.
//!
//! Writes take time and can stall, fail, run out of space or be torn by a crash. A write with an
//! unknown outcome is reported to the recorder when it becomes visible in the store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::keys::KeyRange;
use atoll_core::model::cluster::placement::CopyId;
use atoll_crypto::Cipher;
use atoll_runtime::env::store::{
    Durability, Family, ReserveShare, Store, StoreError, StoreView, Visit, WriteSet,
};
use atoll_storage::internals::manifest_references;
use atoll_storage::{ChunkMemory, FailedWrite, MemoryShards, MemoryStore};
use bytes::Bytes;
use parking_lot::Mutex;

use super::canaries::Remnants;
use super::placement::PlacementDirectory;
use super::raft_state::RaftAudit;
use super::recorder::{Events, Recorder};
use super::site::Site;
use super::stray_rows::StrayRows;
use super::time;
use super::traps::{Effect, Trap, WritePoint};
use super::volume::VolumeCondition;
use crate::evidence::Moment;
use crate::rng::Rng;

/// Disk latencies.
#[derive(Debug, Clone, Copy)]
pub struct DiskSpeed {
    /// Maximum latency of a write, excluding the sync.
    pub write: Duration,
    /// Maximum latency of a sync.
    pub sync: Duration,
}

#[derive(Default)]
struct State {
    /// The write that is currently being synced.
    unsynced: Option<Vec<WriteSet>>,
    /// Writes since the last sync, in order. They are readable and become durable with the next
    /// sync. Writes already reported to the recorder are stored as empty placeholders.
    deferred: Vec<Vec<WriteSet>>,
    /// A failed write that did reach the disk. It becomes visible when the store is reopened.
    landed: Option<Vec<WriteSet>>,
    stalled_until: Moment,
    is_full: bool,
    /// Duration of a stall that starts at the next flush.
    flush_stall: Option<Duration>,
    failure: Option<FailedWrite>,
    trap: Option<Trap>,
    /// Whether a trap has cut the power. No write succeeds until the driver kills the process at
    /// the end of the tick.
    is_powered_off: bool,
    generation_seen: u64,
    /// Whether the chunks come from another store, and no process has indexed them yet.
    has_unindexed_chunks: bool,
    /// The cipher of the latest process.
    cipher: Option<Arc<Cipher>>,
}

/// A node's disk, which persists across restarts.
pub struct SimDisk {
    pub site: Site,
    memory: MemoryStore,
    chunks: Arc<ChunkMemory>,
    pub shards: Arc<MemoryShards>,
    pub remnants: Mutex<Remnants>,
    state: Mutex<State>,
    pub(super) stray_rows: Mutex<StrayRows>,
    pub(super) condition: Mutex<VolumeCondition>,
    pub(super) placements: Mutex<PlacementDirectory>,
    pub(super) rng: Rng,
    pub(super) speed: DiskSpeed,
    pub recorder: Recorder,
}

/// A crash-consistent snapshot of the stores on a disk.
#[derive(Clone)]
pub struct DiskImage {
    store: WriteSet,
    copies: BTreeMap<CopyId, Self>,
}

/// The effect of a crash on the in-flight write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashedWrite {
    /// No write was in flight.
    None,
    /// The write was lost.
    Lost,
    /// The write was partial. It fails its checksum and is discarded when the store is opened.
    Torn,
    /// The write was persisted but not acknowledged.
    Persisted,
}

impl SimDisk {
    /// Creates an empty disk.
    pub fn new(site: Site, speed: DiskSpeed, rng: Rng, recorder: Recorder) -> Self {
        Self {
            site,
            memory: MemoryStore::new(),
            chunks: Arc::default(),
            shards: Arc::new(MemoryShards::with_latency(speed.write + speed.sync)),
            remnants: Mutex::default(),
            state: Mutex::default(),
            stray_rows: Mutex::default(),
            condition: Mutex::default(),
            placements: Mutex::default(),
            rng,
            speed,
            recorder,
        }
    }

    /// Returns the underlying store, for access from outside a process.
    pub fn contents(&self) -> &MemoryStore {
        &self.memory
    }

    /// Returns the stored object chunks.
    pub fn chunks(&self) -> Arc<ChunkMemory> {
        Arc::clone(&self.chunks)
    }

    /// Sets the cipher of the chunks and shards of all engines.
    pub(super) fn set_cipher(&self, cipher: Option<&Arc<Cipher>>) {
        self.state.lock().cipher = cipher.cloned();
        self.chunks.set_cipher(cipher.cloned());
        self.shards.set_cipher(cipher.cloned());
        for copy in self.copies().values() {
            copy.set_cipher(cipher);
        }
    }

    /// Takes over the chunks and shards of `previous`.
    pub fn keep_object_data(&mut self, previous: &Self) {
        self.chunks = previous.chunks();
        self.state.get_mut().has_unindexed_chunks = true;
        self.shards = Arc::clone(&previous.shards);
        for (copy, previous) in previous.copies() {
            self.create_copy(copy);
            let disk = self
                .placements
                .get_mut()
                .copies
                .get_mut(&copy)
                .and_then(Arc::get_mut);
            disk.expect("no process has opened the copy")
                .keep_object_data(&previous);
        }
    }

    /// Restores the references of adopted manifests, as the replay of segment files does.
    pub(super) fn index_adopted_chunks(&self) {
        if !self.state.lock().has_unindexed_chunks {
            return;
        }
        let chunks = self.chunks.intact().into_iter();
        let manifests = chunks.filter_map(|(id, bytes)| manifest_references(id, &bytes));
        let sets: Vec<WriteSet> = manifests.map(|(_, references)| references).collect();
        let written = self.memory.write(&sets, Durability::Synced);
        self.state.lock().has_unindexed_chunks = written.is_err();
    }

    /// Returns the copies of placements on this disk.
    pub fn copies(&self) -> BTreeMap<CopyId, Arc<Self>> {
        self.placements.lock().copies.clone()
    }

    /// Returns the storage of every engine: this disk, followed by its copies of placements.
    pub fn with_copies(self: &Arc<Self>) -> Vec<Arc<Self>> {
        std::iter::once(Arc::clone(self))
            .chain(self.copies().into_values())
            .collect()
    }

    /// Returns the storage of `copy`, which is created if it does not exist.
    pub(super) fn create_copy(&self, copy: CopyId) -> Arc<Self> {
        let create = || {
            let rng = Rng::new(self.rng.below(u64::MAX), "copy of a placement");
            // The run's recorder would confuse this engine's partitions with the global partitions.
            let disk = Self::new(self.site, self.speed, rng, Recorder::new(Events::Dropped));
            let state = self.state.lock();
            disk.set_condition(self.condition());
            disk.set_cipher(state.cipher.as_ref());
            disk.stall_until(state.stalled_until);
            if state.is_full {
                disk.mark_full();
            }
            Arc::new(disk)
        };
        Arc::clone(self.placements.lock().copies.entry(copy).or_insert_with(create))
    }

    /// Returns all keys and values in a column family.
    pub fn all(&self, family: Family) -> Vec<(Bytes, Bytes)> {
        let view = self.memory.view();
        let page = view.and_then(|view| view.page(family, b"", &[0xff; 64], usize::MAX));
        page.expect("the in-memory store is readable").entries
    }

    /// Copies the store, as a crash-consistent snapshot of a virtual disk does.
    pub fn snapshot(&self) -> DiskImage {
        let mut store = WriteSet::new();
        for family in Family::ALL {
            for (key, value) in self.all(family) {
                store.put(family, &key, &value);
            }
        }
        let copies = self.copies().into_iter();
        DiskImage {
            store,
            copies: copies.map(|(copy, disk)| (copy, disk.snapshot())).collect(),
        }
    }

    /// Writes a snapshot to this disk, which must be new.
    pub fn restore(&self, image: &DiskImage) {
        let restored = self
            .memory
            .write(std::slice::from_ref(&image.store), Durability::Synced);
        restored.expect("a new disk has no faults");
        self.remnants.lock().on_restored(&image.store);
        for (copy, image) in &image.copies {
            self.create_copy(*copy).restore(image);
        }
    }

    /// Returns whether a sync is in progress.
    pub fn is_writing(&self) -> bool {
        self.state.lock().unsynced.is_some() || self.copies().values().any(|copy| copy.is_writing())
    }

    /// Makes the disk run out of space.
    pub fn mark_full(&self) {
        self.memory.mark_full();
        self.chunks.mark_full();
        self.shards.mark_full();
        self.state.lock().is_full = true;
        for copy in self.copies().values() {
            copy.mark_full();
        }
    }

    pub fn clear_full(&self) {
        self.memory.clear_full();
        self.chunks.clear_full();
        self.shards.clear_full();
        self.state.lock().is_full = false;
        for copy in self.copies().values() {
            copy.clear_full();
        }
    }

    /// Blocks writes until `moment`.
    pub fn stall_until(&self, moment: Moment) {
        for copy in self.copies().values() {
            copy.stall_until(moment);
        }
        let mut state = self.state.lock();
        state.stalled_until = state.stalled_until.max(moment);
    }

    /// Sets or removes a stall that starts at the next flush. A split flushes the store before it
    /// stops any group, so the stall delays the split while the parent groups keep running.
    pub fn set_flush_stall(&self, duration: Option<Duration>) {
        self.state.lock().flush_stall = duration;
    }

    /// Makes the next write fail. `outcome` determines whether its data reaches the disk.
    pub fn fail_next_write(&self, outcome: FailedWrite) {
        // The fault stays armed while writes are rejected for other reasons.
        self.state.lock().failure = Some(outcome);
        self.memory.fail_next_writes(1, outcome);
    }

    /// Sets or removes the trap. A trap survives restarts until it fires.
    pub fn set_trap(&self, trap: Option<Trap>) {
        self.state.lock().trap = trap;
    }

    pub fn has_trap(&self) -> bool {
        self.state.lock().trap.is_some()
    }

    pub fn is_powered_off(&self) -> bool {
        self.state.lock().is_powered_off
    }

    /// Returns the checker of the Raft state on this disk.
    pub fn audit(&self) -> RaftAudit<'_> {
        RaftAudit {
            site: self.site,
            store: &self.memory,
            recorder: &self.recorder,
        }
    }

    /// Checks a set that is about to be written, and fires the trap if the set matches. Returns
    /// whether the set can reach the disk.
    fn intercept(&self, set: &WriteSet) -> bool {
        let Some(point) = WritePoint::of(&self.memory, set) else {
            return true;
        };
        self.recorder
            .event(format_args!("{} writes {point:?}", self.site));
        match point {
            WritePoint::SplitCommit => self.audit().check_split(set),
            WritePoint::Install => self.recorder.reached("multi-partition snapshot received"),
            _ => {}
        }
        let trap = self.state.lock().trap.take_if(|Trap(at, _)| *at == point);
        let Some(trap @ Trap(_, effect)) = trap else {
            return true;
        };
        self.recorder
            .event(format_args!("{trap:?} fires on {}", self.site));
        self.recorder.reached(trap.situation());
        match effect {
            Effect::CrashBefore | Effect::CrashAfter => self.state.lock().is_powered_off = true,
            Effect::Fail(outcome) => self.fail_next_write(outcome),
            Effect::DiskFull => self.mark_full(),
        }
        effect != Effect::CrashBefore
    }

    /// Simulates a power loss. The in-flight write is persisted, torn or lost, and a random prefix
    /// of the deferred writes survives.
    pub fn crash(&self) -> CrashedWrite {
        self.placements.lock().lose_power();
        self.stray_rows.lock().removed = 0;
        let (unsynced, landed, deferred) = {
            let mut state = self.state.lock();
            state.failure = None;
            state.is_powered_off = false;
            let deferred = std::mem::take(&mut state.deferred);
            (state.unsynced.take(), state.landed.take(), deferred)
        };
        let draw = unsynced.as_ref().map(|_| self.rng.below(3));
        // The write-ahead log is ordered, so a write survives only if all earlier writes do.
        let keeps_all = landed.is_some() || draw.is_some_and(|draw| draw > 1);
        let surviving = if keeps_all || deferred.is_empty() {
            deferred.len()
        } else {
            self.rng.index(deferred.len() + 1)
        };
        // Log replay recovers a failed write that reached the disk. The memory store counts that
        // write as deferred.
        self.memory.crash(surviving + usize::from(landed.is_some()));
        self.state.lock().generation_seen = self.memory.generation();
        for sets in deferred[..surviving].iter().chain(&landed) {
            self.recorder.record_durable(self.site, sets);
        }
        let (Some(sets), Some(draw)) = (unsynced, draw) else {
            return CrashedWrite::None;
        };
        self.remnants.lock().on_written(&sets);
        match draw {
            0 => CrashedWrite::Lost,
            1 => CrashedWrite::Torn,
            // The write only survives if the disk had space for it.
            _ if self.memory.write(&sets, Durability::Synced).is_ok() => {
                self.recorder.record_durable(self.site, &sets);
                CrashedWrite::Persisted
            }
            _ => CrashedWrite::Lost,
        }
    }

    /// If the store was reopened, reports deferred writes and any persisted failed write as
    /// durable.
    fn record_reopen(&self) {
        let generation = self.memory.generation();
        let durable = {
            let mut state = self.state.lock();
            if generation == state.generation_seen {
                return;
            }
            state.generation_seen = generation;
            let mut durable = std::mem::take(&mut state.deferred);
            durable.extend(state.landed.take());
            durable
        };
        for sets in &durable {
            self.recorder.record_durable(self.site, sets);
        }
    }

    /// Tracks a successful write. A synced write also makes all earlier deferred writes durable.
    fn record_write(&self, sets: &[WriteSet], durability: Durability) {
        if durability == Durability::Deferred && self.site.is_single_node {
            self.state.lock().deferred.push(sets.to_vec());
            return;
        }
        if durability == Durability::Deferred {
            // The write is already durable through its Raft entry.
            self.state.lock().deferred.push(Vec::new());
        } else {
            let deferred = std::mem::take(&mut self.state.lock().deferred);
            for sets in &deferred {
                self.recorder.record_durable(self.site, sets);
            }
        }
        self.recorder.record_durable(self.site, sets);
    }

    async fn wait_while_stalled(&self) {
        while time::now() < self.state.lock().stalled_until {
            let until = self.state.lock().stalled_until;
            time::sleep_until(until).await;
        }
    }

    /// Simulates the latency of writing and syncing a file.
    pub async fn sync_file(&self) {
        self.wait_while_stalled().await;
        let time = self.rng.up_to(self.speed.write) + self.rng.up_to(self.speed.sync);
        tokio::time::sleep(time).await;
    }

    pub(super) async fn simulate_write_latency(&self, sets: &[WriteSet], durability: Durability) {
        let is_flush = durability == Durability::Synced && sets.iter().any(|set| set.iter().count() == 0);
        let stall = self.state.lock().flush_stall.take_if(|_| is_flush);
        if let Some(duration) = stall {
            self.recorder
                .event(format_args!("disk on {} stalls at a flush", self.site));
            self.stall_until(time::now() + duration);
        }
        self.wait_while_stalled().await;
        let write = self.rng.up_to(self.speed.write);
        let sync = self.rng.up_to(self.speed.sync);
        tokio::time::sleep(write).await;
        if durability == Durability::Synced {
            self.state.lock().unsynced = Some(sets.to_vec());
            tokio::time::sleep(sync).await;
            self.state.lock().unsynced = None;
        }
    }
}

impl Store for SimDisk {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.memory.get(family, key)
    }

    fn scan(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<(), StoreError> {
        self.memory.scan(family, from, to, visit)
    }

    fn scan_reverse(
        &self,
        family: Family,
        from: &[u8],
        to: &[u8],
        visit: Visit<'_>,
    ) -> Result<(), StoreError> {
        self.memory.scan_reverse(family, from, to, visit)
    }

    fn get_each(&self, family: Family, keys: &[Vec<u8>], visit: Visit<'_>) -> Result<(), StoreError> {
        self.memory.get_each(family, keys, visit)
    }

    fn view(&self) -> Result<Box<dyn StoreView>, StoreError> {
        self.memory.view()
    }

    fn write(&self, sets: &[WriteSet], durability: Durability) -> Result<(), StoreError> {
        let share = sets.iter().map(WriteSet::reserve_share).min();
        self.condition().admit(share.unwrap_or(ReserveShare::None))?;
        if self.is_powered_off() || !sets.iter().all(|set| self.intercept(set)) {
            return Err(StoreError::OutcomeUnknown {
                path: "simulated".into(),
                detail: "injected power loss".to_owned(),
            });
        }
        let changed = self.filter_stray_deletes(sets);
        let written = changed.as_ref().map_or(sets, std::slice::from_ref);
        self.remnants.lock().on_written(written);
        let result = self.memory.write(written, durability);
        // A write may have reopened the store first.
        self.record_reopen();
        match &result {
            Ok(()) => {
                self.record_write(sets, durability);
                for set in sets {
                    self.audit().on_written(set);
                }
            }
            Err(StoreError::OutcomeUnknown { .. }) => {
                let failure = self.state.lock().failure.take();
                let outcome = failure.expect("only injected faults make writes fail");
                self.recorder.event(format_args!(
                    "write with unknown outcome on {}: {outcome:?}",
                    self.site
                ));
                if outcome == FailedWrite::Landed {
                    self.state.lock().landed = Some(sets.to_vec());
                    self.recorder.reached("write of unknown outcome was made");
                } else {
                    self.recorder.reached("write of unknown outcome was lost");
                }
            }
            Err(StoreError::DiskFull { .. }) => self.recorder.reached("disk full"),
            Err(_) => {}
        }
        result
    }

    fn shred(&self, rows: &KeyRange) -> Result<(), StoreError> {
        self.remnants.lock().shred_entries(self, rows);
        Ok(())
    }

    fn check_writable(&self, _: u64) -> Result<(), StoreError> {
        self.condition().admit(ReserveShare::None)
    }

    fn has_reserve(&self, share: ReserveShare) -> bool {
        self.condition().admit(share).is_ok()
    }

    fn generation(&self) -> u64 {
        self.memory.generation()
    }

    fn recover(&self) -> Result<u64, StoreError> {
        let result = self.memory.recover();
        self.record_reopen();
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(seed: u64) -> SimDisk {
        let speed = DiskSpeed {
            write: Duration::ZERO,
            sync: Duration::ZERO,
        };
        let site = Site {
            region: "eu".parse().unwrap(),
            node: "eu-1".parse().unwrap(),
            is_single_node: true,
        };
        let rng = Rng::new(seed, "disk");
        SimDisk::new(site, speed, rng, Recorder::new(Events::Dropped))
    }

    fn put(disk: &SimDisk, key: &str, durability: Durability) {
        let mut set = WriteSet::new();
        set.put(Family::Rows, key.as_bytes(), b"v");
        disk.write(&[set], durability).unwrap();
    }

    fn keys(disk: &SimDisk) -> Vec<Bytes> {
        disk.all(Family::Rows).into_iter().map(|(key, _)| key).collect()
    }

    #[test]
    fn crash_keeps_synced_writes_and_prefix_of_deferred_writes() {
        let mut lengths = std::collections::BTreeSet::new();
        for seed in 0..32 {
            let disk = disk(seed);
            put(&disk, "a", Durability::Deferred);
            put(&disk, "b", Durability::Synced);
            put(&disk, "c", Durability::Deferred);
            put(&disk, "d", Durability::Deferred);
            assert_eq!(keys(&disk).len(), 4);
            disk.crash();
            let remaining = keys(&disk);
            assert!(
                ["a", "b", "c", "d"].map(Bytes::from).starts_with(&remaining),
                "{remaining:?}"
            );
            lengths.insert(remaining.len());
        }
        assert_eq!(lengths.into_iter().collect::<Vec<_>>(), [2, 3, 4]);
    }
}
