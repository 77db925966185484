//! Gives a component of the global engine access to its counterparts in the placement engines.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_core::model::cluster::placement::{PlacementName, PlacementRecord};
use atoll_core::model::ids::RegionId;
use atoll_runtime::env::BackReference;
use parking_lot::Mutex;

use crate::state::peer_regions::PeerRegions;

/// One component of each placement engine on this node. An entry expires when its engine stops.
pub struct Counterparts<T>(Mutex<BTreeMap<PlacementName, BackReference<T>>>);

impl<T> Default for Counterparts<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Send + Sync + 'static> Counterparts<T> {
    pub fn register(&self, name: PlacementName, component: &Arc<T>) {
        let mut engines = self.0.lock();
        engines.retain(|_, engine| engine.is_alive());
        engines.insert(name, BackReference::new(component));
    }

    /// Returns the components of the running engines.
    pub fn running(&self) -> Vec<(PlacementName, Arc<T>)> {
        let engines = self.0.lock();
        engines
            .iter()
            .filter_map(|(name, engine)| Some((*name, engine.upgrade()?)))
            .collect()
    }

    /// Returns the placements of the region `local`, with the component if the engine is running.
    pub fn expected<'a>(
        &self,
        peers: &'a PeerRegions,
        local: RegionId,
    ) -> Vec<(&'a PlacementRecord, Option<Arc<T>>)> {
        let component = |name| self.0.lock().get(&name).and_then(BackReference::upgrade);
        let placements = peers.list().placements().iter();
        let hosted = placements.filter(|placement| placement.is_linked(&local));
        hosted
            .map(|placement| (placement, component(placement.id.name)))
            .collect()
    }
}
