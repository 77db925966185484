//! Starts and stops engines as the placement definitions change, and deletes obsolete copies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_api::{EngineRouter, RenderMetrics};
use atoll_cluster::rpc::PlacementNetworks;
use atoll_cluster::state::{Counterparts, NodeIdentity, PeerRegions};
use atoll_core::config::ClusterConfig;
use atoll_core::model::cluster::placement::{CopyId, PlacementName, PlacementRecord};
use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_runtime::env::{BackReference, ColdError};
use atoll_runtime::supervision::{Activity, Failure, Spec, Supervisor};
use atoll_services::ClusterMetadata;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::engine::{EngineSlot, PlacementEngine};
use super::storage::PlacementStorage;
use crate::engine::{Engine, EngineComponents};
use crate::hooks::NodeHooks;
use crate::metrics::page::merge_pages;
use crate::ports::EnginePorts;

/// Maximum time by which the engines of stored copies delay the start of the node.
const BOOT_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between attempts to delete a copy while the disk or the cold store prevents that.
const DEFERRED_INTERVAL: Duration = Duration::from_secs(30);

/// The placement engines of a node. Does not keep them alive.
#[derive(Default)]
pub struct Engines {
    slots: Mutex<BTreeMap<PlacementName, BackReference<EngineSlot>>>,
    metrics: Counterparts<RenderMetrics>,
}

impl Engines {
    fn slots(&self) -> Vec<Arc<EngineSlot>> {
        self.slots
            .lock()
            .values()
            .filter_map(BackReference::upgrade)
            .collect()
    }

    /// Returns the running engines, sorted by name.
    pub fn running(&self) -> Vec<Arc<PlacementEngine>> {
        self.slots()
            .iter()
            .filter_map(|slot| slot.engine().ok())
            .collect()
    }

    /// Merges the metrics of the engines into `page`.
    pub(crate) fn add_metrics(&self, page: String) -> String {
        let engines = self.metrics.running().into_iter();
        engines.fold(page, |page, (_, render)| merge_pages(&page, &render()))
    }

    /// Returns the placements whose engine should run on this node but does not, with the reasons.
    pub fn pending(&self) -> Vec<(PlacementName, String)> {
        let reason = |slot: &Arc<EngineSlot>| Some((slot.id.name, slot.engine().err()?));
        self.slots().iter().filter_map(reason).collect()
    }
}

/// The parts of the node from which placement engines are built.
pub(crate) struct HostParts {
    pub(crate) config: ClusterConfig,
    /// The global engine's ports. A placement replaces the storage and the network.
    pub(crate) ports: EnginePorts,
    pub(crate) hooks: NodeHooks,
    pub(crate) storage: Arc<dyn PlacementStorage>,
    pub(crate) networks: PlacementNetworks,
    pub(crate) global: EngineComponents,
    pub(crate) metadata: Arc<ClusterMetadata>,
    pub(crate) engines: Arc<Engines>,
    pub(crate) router: Arc<EngineRouter>,
}

impl HostParts {
    pub(super) fn identity(&self) -> NodeIdentity {
        self.global.handles.identity
    }

    /// Returns the peer regions of the global engine.
    pub(super) fn global_peers(&self) -> &PeerRegions {
        &self.global.handles.peers
    }

    /// Includes a placement's engine in the node's reports until the engine is dropped.
    pub(super) fn include_in_reports(&self, name: PlacementName, engine: &Engine) {
        let EngineComponents {
            handles,
            objects,
            services,
            ..
        } = &self.global;
        let placed = &engine.components;
        handles
            .health_checker
            .placements
            .register(name, &placed.handles.status);
        objects.stats.placements.register(name, &placed.objects.stats);
        services.include_placement(name, &placed.services);
        self.engines.metrics.register(name, &engine.metrics);
    }
}

/// Owns the placement engines of a node. Dropping it cancels them.
pub(crate) struct PlacementHost {
    hosted: Arc<Hosted>,
    supervisor: Supervisor,
}

impl PlacementHost {
    pub(crate) fn start(parts: HostParts) -> Self {
        let supervisor = parts.ports.supervisor.subtree("placements");
        let hosted = Arc::new(Hosted {
            parts: Arc::new(parts),
            supervisor: supervisor.unnamed_subtree(),
            slots: Mutex::default(),
        });
        hosted.start_missing();
        supervisor.spawn_task(Spec::new("host"), Arc::clone(&hosted), Hosted::run);
        Self { hosted, supervisor }
    }

    /// Waits until each engine has started, has failed, or depends on other nodes.
    pub(crate) async fn wait_for_boot(&self) {
        let slots = self.hosted.parts.engines.slots();
        let _ = timeout(
            BOOT_TIMEOUT,
            join_all(slots.iter().map(|slot| slot.booted.cancelled())),
        )
        .await;
    }

    /// Stops all engines gracefully.
    pub(crate) async fn stop(self, deadline: Instant) {
        self.supervisor.stop().await;
        let slots = self.hosted.parts.engines.slots();
        join_all(slots.iter().map(|slot| slot.stop(deadline))).await;
    }
}

/// An engine and the subtree of the task that starts it.
type SupervisedSlot = (Arc<EngineSlot>, Arc<Supervisor>);

struct Hosted {
    parts: Arc<HostParts>,
    supervisor: Supervisor,
    slots: Mutex<BTreeMap<PlacementName, SupervisedSlot>>,
}

impl Hosted {
    async fn run(self: Arc<Self>, activity: Activity) -> Result<(), Failure> {
        let mut lists = self.parts.global_peers().subscribe();
        loop {
            self.stop_surplus().await;
            self.start_missing();
            let is_complete = self.delete_obsolete().await?;
            activity.record_success();
            if is_complete {
                lists.changed().await;
            } else {
                let _ = timeout(DEFERRED_INTERVAL, lists.changed()).await;
            }
        }
    }

    fn start_missing(&self) {
        let handles = &self.parts.global.handles;
        let mut slots = self.slots.lock();
        let local = handles.identity.region;
        for placement in handles.peers.list().placements() {
            let name = placement.id.name;
            if let Some(copy) = placement.copy_in(&local)
                && placement.is_linked(&local)
                && !slots.contains_key(&name)
            {
                let slot = Arc::new(EngineSlot::new(placement.id, copy, Arc::clone(&self.parts)));
                let supervisor = Arc::new(self.supervisor.unnamed_subtree());
                self.parts
                    .engines
                    .slots
                    .lock()
                    .insert(name, BackReference::new(&slot));
                supervisor.spawn_task(Spec::new("engine").key(name), Arc::clone(&slot), EngineSlot::run);
                slots.insert(name, (slot, supervisor));
            }
        }
    }

    async fn stop_surplus(&self) {
        let slots: Vec<SupervisedSlot> = self.slots.lock().values().cloned().collect();
        for (slot, supervisor) in slots {
            if slot.definition().is_none() {
                supervisor.stop().await;
                // The whole region stops this engine, so no node could take over its leaderships.
                slot.stop(Instant::now()).await;
                self.parts.engines.slots.lock().remove(&slot.id.name);
                self.slots.lock().remove(&slot.id.name);
            }
        }
    }

    /// Returns this region's obsolete copies that no engine can create or open any more.
    fn stopped_copies(&self) -> BTreeSet<CopyId> {
        let local = self.parts.identity().region;
        let slots = self.slots.lock();
        let obsolete = self.parts.global_peers().list().obsolete_copies().iter();
        obsolete
            .filter(|(region, copy)| *region == local && slots.values().all(|(slot, _)| slot.copy != *copy))
            .map(|(_, copy)| *copy)
            .collect()
    }

    /// Reports `copies` to the erasures that wait for them, unless a disk may still have a copy.
    async fn report_deleted(&self, copies: BTreeSet<CopyId>) -> std::io::Result<()> {
        for &copy in &copies {
            self.parts.storage.confirm_deletion(copy).await?;
        }
        self.parts.metadata.set_deleted_copies(copies);
        Ok(())
    }

    /// Returns `false` if a copy may remain because of the cold store or a disk. Failing instead
    /// would stop the engines from following their definitions until the task restarts.
    async fn delete_obsolete(&self) -> Result<bool, Failure> {
        let mut deferred = None;
        let mut has_failed = false;
        let storage = &self.parts.storage;
        let identity = self.parts.identity();
        let stopped = self.stopped_copies();
        let mut remaining = BTreeSet::new();
        let copies = storage.list().await;
        for copy in copies.map_err(|error| format!("failed to list the directory `placements`: {error}"))? {
            remaining.insert(copy);
            // After a crash, an earlier list must not start the engine on a partially deleted copy.
            let table = &self.parts.global.coordinator.region_table;
            let Ok(list) = table.durable_list().await else {
                return Ok(false);
            };
            let is_in_use = self.slots.lock().values().any(|(slot, _)| slot.copy == copy);
            let is_defined = |placement: &PlacementRecord| placement.copy_in(&identity.region) == Some(copy);
            if list.is_obsolete(&identity.region, copy) && !is_in_use {
                if let Some(cold) = &self.parts.ports.cold {
                    let cleared = cold.for_placement(copy).clear().await;
                    if cleared == Err(ColdError::Unconfirmed) {
                        deferred = Some(Condition {
                            subject: Subject::Cold,
                            severity: Severity::Notice,
                            summary: format!(
                                "the obsolete data of placement {} is kept until the \
                                 owner of the cold store is confirmed",
                                copy.name
                            ),
                            remedy: "Unless this cluster is a clone, run `atoll storage claim --force`."
                                .to_owned(),
                        });
                        continue;
                    }
                    if let Err(error) = cleared {
                        tracing::warn!(%copy, %error, "failed to delete the cold data of an obsolete copy");
                        has_failed = true;
                        continue;
                    }
                }
                let deleted = storage.delete(copy).await;
                deleted.map_err(|error| {
                    format!("failed to delete the directory `placements/{copy}`: {error}")
                })?;
                remaining.remove(&copy);
                tracing::info!(node = %identity.node, placement = %copy.name, "deleted this node's copy of the placement");
            } else if !is_in_use && list.epoch() >= copy.joined && !list.placements().iter().any(is_defined) {
                tracing::warn!(node = %identity.node, "the directory `placements/{copy}` is not in the region list: \
                     delete it if its data is no longer needed");
            }
        }
        if let Err(error) = self.report_deleted(&stopped - &remaining).await {
            tracing::warn!(%error, "failed to confirm the deletion of an obsolete copy");
            has_failed = true;
        }
        let is_complete = deferred.is_none() && !has_failed;
        self.parts
            .global
            .handles
            .conditions
            .set("placements/obsolete", deferred);
        Ok(is_complete)
    }
}
