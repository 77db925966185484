//! Computes the true failure tolerance from the contents of the simulated disks.
//!
//! The oracle shares only decoders with the server's survey. It reads rows instead of the reference
//! index, finds shards wherever they are, and tries every combination of failed nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use atoll_core::format::keys::RowKey;
use atoll_core::format::{manifest, values};
use atoll_core::model::cluster::placement::{CopyId, GLOBAL, PlacementName};
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::objects::{ChunkId, Pack, PackContents, PackId, Stripe};
use atoll_core::model::records::rows::{chunks_of, manifests_of};
use atoll_runtime::env::store::Family;
use atoll_storage::PackCatalog;
use atoll_storage::partition::{highest_log_id, read_applied};
use bytes::Bytes;

use crate::world::disk::SimDisk;
use crate::world::raft_state::stored_layout;
use crate::world::site::Site;
use crate::world::{Membership, World};

/// The bucket of the external store that holds all cold data.
pub const COLD_BUCKET: &str = "cold";

/// A set of machines, with one bit for each position in [`Holdings::disks`].
type Machines = u32;

/// One region's copy of the global data or of a placement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Engine {
    pub region: RegionId,
    pub copy: Option<CopyId>,
}

impl Engine {
    pub fn global(region: RegionId) -> Self {
        Self { region, copy: None }
    }

    /// Returns the engines that have a store on a machine of `region`.
    pub fn all_in(world: &World, region: RegionId) -> BTreeSet<Self> {
        let mut engines = BTreeSet::from([Self::global(region)]);
        for site in world.machines_of(region) {
            let copies = world.machine(site).disk.copies().into_keys().map(Some);
            engines.extend(copies.map(|copy| Self { region, copy }));
        }
        engines
    }

    /// Returns the engines that a serving node runs.
    pub fn running_on(world: &World, site: Site) -> Vec<Self> {
        let region = site.region;
        let copies = world
            .placement_engines(site)
            .into_iter()
            .map(|engine| Some(engine.copy));
        copies.chain([None]).map(|copy| Self { region, copy }).collect()
    }

    pub fn placement(self) -> Option<PlacementName> {
        self.copy.map(|copy| copy.name)
    }

    fn disk(self, world: &World, site: Site) -> Option<Arc<SimDisk>> {
        let disk = &world.machine(site).disk;
        match self.copy {
            Some(copy) => disk.copies().remove(&copy),
            None => Some(Arc::clone(disk)),
        }
    }
}

/// Formats the engine like its directory in the cold store.
impl fmt::Display for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.copy {
            Some(copy) => write!(f, "{}/{copy}", self.region),
            None => write!(f, "{}/{GLOBAL}", self.region),
        }
    }
}

/// The progress of a partition's replicas, as Raft indexes.
#[derive(Debug, Clone, Default)]
pub struct Replicas {
    /// The last entry that a member has applied.
    pub committed: u64,
    /// The last entry on each machine that has a replica.
    stored: Vec<u64>,
}

impl Replicas {
    /// Returns the number of machines that can fail without losing the entries through `index`.
    pub fn tolerance(&self, index: u64) -> usize {
        self.stored
            .iter()
            .filter(|last| **last >= index)
            .count()
            .saturating_sub(1)
    }
}

/// The physical traces of a pack, whether or not a catalog lists them.
#[derive(Default)]
pub struct StoredPack {
    pub contents: PackContents,
    /// The path of the pack's object in the external store.
    pub cold_path: Option<String>,
    /// Whether a catalog lists the pack as cold and active. Like corruption, the loss of its object
    /// is unknown until a read, a scrub or a listing detects it.
    is_presumed_cold: bool,
    /// Number of distinct shards that suffice to decode the pack.
    shards_needed: Option<usize>,
    /// The holders of each shard, by its index.
    shards: BTreeMap<u8, Machines>,
}

impl StoredPack {
    fn describe(&mut self, stripe: Option<&Stripe>, contents: impl FnOnce() -> PackContents) {
        if self.contents.is_empty() {
            self.contents = contents();
            self.shards_needed = stripe.map(|stripe| usize::from(stripe.scheme.data));
        }
    }

    pub fn has(&self, chunk: ChunkId) -> bool {
        self.contents.iter().any(|(id, _)| *id == chunk)
    }

    fn survives(&self, failed: Machines) -> bool {
        let remaining = self
            .shards
            .values()
            .filter(|holders| **holders & !failed != 0)
            .count();
        self.is_presumed_cold
            || self.cold_path.is_some()
            || self.shards_needed.is_some_and(|needed| remaining >= needed)
    }
}

/// The data of one engine on some machines. A corrupt copy counts until a read has detected the
/// corruption, because no report can reflect it earlier.
#[derive(Default)]
pub struct Holdings {
    pub disks: BTreeMap<Site, Arc<SimDisk>>,
    pub partitions: BTreeMap<PartitionId, Replicas>,
    /// The chunks that the latest rows need, each with the `bucket/key` of one such row.
    pub needed: BTreeMap<ChunkId, String>,
    /// The needed chunks that list other chunks.
    pub manifests: BTreeSet<ChunkId>,
    pub packs: BTreeMap<PackId, StoredPack>,
    /// The latest record of each pack in any machine's catalog.
    pub catalog: BTreeMap<PackId, Pack>,
    replicas: BTreeMap<ChunkId, Machines>,
    intact: BTreeMap<ChunkId, Bytes>,
}

impl Holdings {
    pub fn of_members(world: &World, engine: Engine) -> Self {
        Self::read(world, engine, &world.members_of(engine.region))
    }

    pub fn read(world: &World, engine: Engine, sites: &[Site]) -> Self {
        let disks: BTreeMap<Site, Arc<SimDisk>> = sites
            .iter()
            .filter_map(|site| Some((*site, engine.disk(world, *site)?)))
            .collect();
        let mut holdings = Self::default();
        for (position, disk) in disks.values().enumerate() {
            holdings.add_files(disk, 1 << position);
            holdings.add_catalog(PackCatalog::partial(disk.contents()));
        }
        for path in world
            .external()
            .paths(&format!("{COLD_BUCKET}/atoll/simulated/{engine}/"))
        {
            if let Some(id) = path.rsplit('/').next().and_then(PackId::parse) {
                holdings.packs.entry(id).or_default().cold_path = Some(path);
            }
        }
        holdings.disks = disks.clone();
        let mut latest = BTreeMap::<Site, Vec<PartitionId>>::new();
        for partition in world.partitions().ids() {
            if let Some(site) = holdings.add_partition(world, partition) {
                latest.entry(site).or_default().push(partition);
            }
        }
        for (site, partitions) in latest {
            holdings.add_rows(&disks[&site], &partitions);
        }
        holdings
    }

    fn add_files(&mut self, disk: &SimDisk, machine: Machines) {
        let intact = disk.chunks().intact();
        for id in intact.keys().copied().chain(disk.chunks().silently_corrupt()) {
            *self.replicas.entry(id).or_default() |= machine;
        }
        self.intact.extend(intact);
        for id in disk
            .shards
            .intact()
            .into_iter()
            .chain(disk.shards.silently_corrupt())
        {
            let pack = self.packs.entry(id.pack).or_default();
            *pack.shards.entry(id.index).or_default() |= machine;
        }
        for description in disk.shards.descriptions() {
            let pack = self
                .packs
                .entry(description.stripe.shards[0].id.pack)
                .or_default();
            pack.describe(Some(&description.stripe), || description.contents.clone());
        }
    }

    fn add_catalog(&mut self, catalog: PackCatalog<'_>) {
        let mut after = None;
        while let Some(page) = catalog.page(after).ok().filter(|page| !page.is_empty()) {
            for pack in page {
                after = Some(pack.id);
                let stored = self.packs.entry(pack.id).or_default();
                stored.is_presumed_cold |= pack.is_active() && pack.stripe.is_none();
                stored.describe(pack.stripe.as_ref(), || {
                    catalog.contents(pack.id).unwrap_or_default()
                });
                if self
                    .catalog
                    .get(&pack.id)
                    .is_none_or(|known| known.revision < pack.revision)
                {
                    self.catalog.insert(pack.id, pack);
                }
            }
        }
    }

    /// Records the replicas of a partition, and returns the member with the latest rows.
    fn add_partition(&mut self, world: &World, partition: PartitionId) -> Option<Site> {
        let replicas = self.partitions.entry(partition).or_default();
        let mut positions = BTreeMap::new();
        for (site, disk) in &self.disks {
            let store = disk.contents();
            let Some(layout) = stored_layout(store) else {
                continue;
            };
            let applied = read_applied(store, partition)
                .ok()
                .and_then(|applied| applied.last);
            if let Some(applied) = applied {
                let logged = highest_log_id(store, layout.group_of(partition)).ok().flatten();
                replicas
                    .stored
                    .push(logged.unwrap_or(applied).index.max(applied.index).0);
            }
            if world.membership(*site) == Membership::Member {
                positions.insert(applied.map(|id| (id.term, id.index)), *site);
            }
        }
        let (position, site) = positions.pop_last()?;
        replicas.committed = position.map_or(0, |(_, index)| index.0);
        Some(site)
    }

    fn add_rows(&mut self, disk: &SimDisk, partitions: &[PartitionId]) {
        for (key, value) in disk.all(Family::Rows) {
            let Ok(key) = RowKey::decode(&key) else { continue };
            let record = &key.row.record;
            if !record.record_type.has_chunks() || !partitions.contains(&key.partition) {
                continue;
            }
            let Ok(row) = values::decode_row(record.record_type, &value) else {
                continue;
            };
            let mut chunks = chunks_of(&row);
            for id in manifests_of(&row) {
                self.manifests.insert(id);
                if let Some(listed) = self.intact.get(&id).and_then(|bytes| manifest::decode(bytes)) {
                    chunks.extend(listed.iter().map(|chunk| chunk.id));
                }
            }
            for chunk in chunks {
                self.needed
                    .insert(chunk, format!("{}/{}", record.namespace, record.key));
            }
        }
    }

    pub fn has_replica(&self, chunk: ChunkId) -> bool {
        self.replicas.contains_key(&chunk)
    }

    /// Returns the number of machines that can fail in any combination without losing a chunk, or
    /// `None` if the chunk is unreadable already. The number is unlimited for a cold chunk.
    pub fn tolerance(&self, chunk: ChunkId) -> Option<usize> {
        let replicas = self.replicas.get(&chunk).copied().unwrap_or(0);
        let packs: Vec<&StoredPack> = self.packs.values().filter(|pack| pack.has(chunk)).collect();
        let is_fatal =
            |failed: &Machines| replicas & !*failed == 0 && !packs.iter().any(|pack| pack.survives(*failed));
        let combinations: Machines = 1 << self.disks.len();
        match (0..combinations).filter(is_fatal).map(Machines::count_ones).min() {
            Some(failures) => (failures as usize).checked_sub(1),
            None => Some(usize::MAX),
        }
    }

    /// Describes a chunk and its copies.
    pub fn describe(&self, chunk: ChunkId) -> String {
        let object = self.needed.get(&chunk).map_or("no object", String::as_str);
        let replicas = self.names(self.replicas.get(&chunk).copied().unwrap_or(0));
        let mut copies = vec![format!("replicas on [{replicas}]")];
        for (id, pack) in self.packs.iter().filter(|(_, pack)| pack.has(chunk)) {
            let holders: Vec<String> = pack.shards.values().map(|holders| self.names(*holders)).collect();
            let record = self
                .catalog
                .get(id)
                .map(|record| format!("{} {:?}", record.tier, record.state));
            copies.push(format!(
                "pack {id} ({record:?}) needs {:?} of {holders:?}",
                pack.shards_needed
            ));
        }
        format!("chunk {chunk} of {object} ({})", copies.join("; "))
    }

    fn names(&self, machines: Machines) -> String {
        let sites = self.disks.keys().enumerate();
        let selected = sites.filter(|(position, _)| machines & (1 << *position) != 0);
        selected
            .map(|(_, site)| site.as_str())
            .collect::<Vec<_>>()
            .join(" ")
    }
}
