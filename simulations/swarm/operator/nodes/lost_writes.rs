//! Follows the writes that a majority of a region has lost, until every replica has them again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::causality::VersionVector;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_storage::partition::{read_applied, read_position};
use parking_lot::Mutex;

use crate::evidence::Moment;
use crate::swarm::Context;
use crate::swarm::ledger::Write;
use crate::world::World;
use crate::world::disk::SimDisk;
use crate::world::site::Site;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the stores of a machine, each with its placement.
fn stores(world: &World, site: Site) -> Vec<(Option<PlacementName>, Arc<SimDisk>)> {
    let global = Arc::clone(&world.machine(site).disk);
    let placed = global
        .copies()
        .into_iter()
        .map(|(copy, disk)| (Some(copy.name), disk));
    placed.chain([(None, global)]).collect()
}

/// The version vectors of some nodes' replicas, by placement and partition.
#[derive(Debug, Default)]
pub(super) struct Progress(pub(super) BTreeMap<(Option<PlacementName>, PartitionId), Vec<VersionVector>>);

impl Progress {
    pub(super) fn read(world: &World, sites: &[Site]) -> Self {
        Self::read_if(world, sites, |_, _| true)
    }

    /// Reads the replicas from which other regions can recover writes. A placement's copy is
    /// deleted once its region has left, without waiting for a rollback that happens afterward.
    pub(super) fn read_recoverable(world: &World, sites: &[Site]) -> Self {
        let is_staying = |site: Site, placement: PlacementName| {
            let engines = world.placement_engines(site);
            engines.iter().any(|engine| {
                engine.copy.name == placement && !engine.handles.peers.list().is_sealed(&site.region)
            })
        };
        Self::read_if(world, sites, |site, placement| {
            placement.is_none_or(|placement| is_staying(site, placement))
        })
    }

    fn read_if(
        world: &World,
        sites: &[Site],
        is_included: impl Fn(Site, Option<PlacementName>) -> bool,
    ) -> Self {
        let mut progress = Self::default();
        for site in sites {
            for (placement, disk) in stores(world, *site) {
                if !is_included(*site, placement) {
                    continue;
                }
                for partition in world.partitions().ids() {
                    let vector = read_position(disk.contents(), partition).map(|position| position.vector);
                    progress
                        .0
                        .entry((placement, partition))
                        .or_default()
                        .extend(vector);
                }
            }
        }
        progress
    }

    pub(super) fn covers(&self, other: &Self) -> bool {
        other.0.iter().all(|(key, vectors)| {
            vectors.iter().all(|vector| {
                self.0
                    .get(key)
                    .into_iter()
                    .flatten()
                    .any(|ours| ours.covers_all(vector))
            })
        })
    }
}

/// The recovery from one rollback.
#[derive(Debug)]
struct Recovery {
    region: RegionId,
    since: Moment,
    /// The writes that the overwritten directories had.
    lost: Progress,
    /// The end of the last period in which some of the writes were out of a node's reach.
    hidden_until: Moment,
    finished: Option<Moment>,
}

impl Recovery {
    /// Returns whether every replica in the region has the lost writes.
    fn is_complete(&self, world: &World) -> bool {
        for site in world.members_of(self.region) {
            for (placement, disk) in stores(world, site) {
                for partition in world.partitions().ids() {
                    let mut lost = self.lost.0.get(&(placement, partition)).into_iter().flatten();
                    let has_replica = site.is_single_node
                        || read_applied(disk.contents(), partition)
                            .is_ok_and(|applied| applied.last.is_some());
                    let has_writes = read_position(disk.contents(), partition)
                        .is_ok_and(|position| lost.all(|vector| position.vector.covers_all(vector)));
                    if has_replica && !has_writes {
                        return false;
                    }
                }
            }
        }
        true
    }

    /// Returns whether a running node of the region can reach no copy of some lost write.
    fn is_hidden(&self, world: &World) -> bool {
        let observers = world.members_of(self.region).into_iter();
        observers
            .filter_map(|observer| reachable_from(world, observer))
            .any(|sites| !Progress::read(world, &sites).covers(&self.lost))
    }

    /// While every copy of a write is unreachable, a rollback is indistinguishable from a restart.
    /// The region must stay available, and its deletes cannot observe that write.
    fn excuse_blind_deletes(&self, context: &Context) {
        let is_blind = |write: &Write| {
            write.region == self.region
                && !write.is_acknowledged_by(self.since)
                && write.sent < self.hidden_until
        };
        let ledger = context.ledger();
        // Such a delete also uncovers the lost write by removing the values that had overwritten it.
        let mut deleted = BTreeMap::new();
        for key in ledger.keys() {
            let history = ledger.history(&key);
            let deletes = history
                .iter()
                .filter(|write| write.value.is_none() && is_blind(write));
            deleted.insert(key, deletes.filter_map(|write| write.finished).max());
        }
        ledger.excuse(|key, write| {
            is_blind(write)
                && (write.value.is_none() || Some(write.sent) <= deleted.get(key).copied().flatten())
        });
    }

    fn sample(&mut self, world: &World) {
        if self.is_hidden(world) {
            self.hidden_until = world.now() + SAMPLE_INTERVAL;
        }
        let members = world.members_of(self.region);
        if members.iter().all(|site| world.is_serving(*site)) && self.is_complete(world) {
            self.finished = Some(world.now());
        }
    }
}

/// Returns the running nodes that no failure detector of `observer` suspects.
fn reachable_from(world: &World, observer: Site) -> Option<Vec<Site>> {
    let mut sites = Vec::new();
    for region in world.regions() {
        sites.extend(world.members_of(region));
    }
    sites.retain(|site| world.is_serving(*site) && !world.is_frozen(*site));
    if !sites.contains(&observer) {
        return None;
    }
    // Atoll 1.0 neither reports its version vectors within a region nor waits for lost writes.
    let is_current = |site: Site| {
        world
            .handles(site)
            .is_some_and(|node| node.peers.levels.supported >= FeatureLevel::V3)
    };
    sites.retain(|site| {
        *site == observer || site.region != observer.region || (is_current(observer) && is_current(*site))
    });
    let engines = world.engines(observer);
    world.enter(observer, || {
        for engine in engines {
            let suspected = engine.groups.unreachable_nodes().suspected;
            sites.retain(|site| match engine.peers.region(&site.region) {
                Some(peer) => !engine.peers.is_down(peer),
                None => site.region != observer.region || !suspected.contains(&site.node),
            });
        }
        sites
    })
}

/// The recoveries of a run. A rollback does not wait for the earlier recoveries.
#[derive(Default)]
pub struct Recoveries {
    all: Mutex<Vec<Recovery>>,
    due: Mutex<Moment>,
}

impl Recoveries {
    /// Starts to follow the `lost` writes, once the directories have been overwritten.
    pub(super) fn start(&self, region: RegionId, since: Moment, lost: Progress) {
        self.all.lock().push(Recovery {
            region,
            since,
            lost,
            hidden_until: since,
            finished: None,
        });
    }

    pub(super) fn on_tick(&self, context: &Context, world: &World) {
        if world.now() < *self.due.lock() {
            return;
        }
        *self.due.lock() = world.now() + SAMPLE_INTERVAL;
        for recovery in self.all.lock().iter_mut() {
            if recovery.finished.is_none() {
                recovery.sample(world);
            }
            recovery.excuse_blind_deletes(context);
        }
    }

    pub(super) fn check_finished(&self, live: &[RegionId]) -> Result<(), String> {
        let all = self.all.lock();
        let pending = all
            .iter()
            .find(|recovery| recovery.finished.is_none() && live.contains(&recovery.region));
        pending.map_or(Ok(()), |recovery| {
            Err(format!("some replicas are missing the writes of {recovery:?}"))
        })
    }

    /// Returns whether a read that was sent at `sent` may have been unable to reach a lost write.
    pub fn were_hidden(&self, sent: Moment) -> bool {
        self.all
            .lock()
            .iter()
            .any(|recovery| sent < recovery.hidden_until)
    }

    /// Returns whether a recovery may have copied the row of a write without its log entry.
    pub fn may_have_copied(&self, sent: Moment) -> bool {
        let all = self.all.lock();
        all.iter()
            .any(|recovery| recovery.finished.is_none_or(|finished| sent <= finished))
    }
}
