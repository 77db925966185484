//! Edits `regions.toml` and reloads it. All activities share one version of the file.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_core::model::ids::RegionId;
use parking_lot::Mutex;

use crate::runner::params::RunParams;
use crate::runner::settings::Settings;
use crate::swarm::Context;
use crate::world::site::{Site, sites_of};
use crate::world::{Membership, World};

/// The contents of `regions.toml`.
pub struct ConfigFile {
    pub settings: Settings,
    /// All regions that have machines, in file order.
    regions: Vec<RegionId>,
    /// The numbers of the listed nodes in each of these regions.
    nodes: Vec<BTreeSet<u64>>,
}

impl ConfigFile {
    fn initial(params: &RunParams) -> Self {
        let regions: Vec<RegionId> = params.machines().region_ids().collect();
        let mut nodes = params.initial_nodes();
        let settings = params.settings(nodes.len());
        nodes.resize(regions.len(), BTreeSet::new());
        Self {
            settings,
            regions,
            nodes,
        }
    }

    /// Lists a node, and its region if necessary.
    pub fn add_node(&mut self, site: Site) {
        self.nodes_of(site.region).insert(number_of(site));
    }

    /// Deletes a node. The file omits a region without nodes.
    pub fn remove_node(&mut self, site: Site) {
        self.nodes_of(site.region).remove(&number_of(site));
    }

    fn nodes_of(&mut self, region: RegionId) -> &mut BTreeSet<u64> {
        let index = self.regions.iter().position(|known| *known == region);
        &mut self.nodes[index.expect("every region has machines")]
    }
}

fn number_of(site: Site) -> u64 {
    let suffix = site.node.as_str().rsplit('-').next();
    suffix
        .and_then(|number| number.parse().ok())
        .expect("node names end with a number")
}

/// Changes the file, and copies it to every machine that it lists. A node reads the file when it
/// starts or [reloads](reload).
pub async fn edit(context: &Context, change: impl FnOnce(&mut ConfigFile)) {
    let cluster = {
        let shared = context.shared::<Mutex<Option<ConfigFile>>>();
        let mut current = shared.lock();
        let file = current.get_or_insert_with(|| ConfigFile::initial(context.params()));
        change(file);
        Arc::new(context.params().cluster_with(&file.nodes, &file.settings))
    };
    let mut listed = sites_of(&context.params().machines());
    listed.retain(|site| cluster.node(&site.node).is_ok());
    context.event("edited regions.toml");
    let install = move |world: &mut World| {
        for site in listed {
            world.install_configuration(site, &cluster);
        }
    };
    context.world(install).await;
}

/// Reloads a node's configuration, and waits until the node has applied it or is down.
pub async fn reload(context: &Context, site: Site) -> Result<(), String> {
    context
        .eventually(|| context.world(move |world| try_reload(world, site)))
        .await
}

/// Reloads the configuration of every node in turn.
pub async fn reload_all(context: &Context) -> Result<(), String> {
    for site in context.world(|world| world.sites()).await {
        reload(context, site).await?;
    }
    Ok(())
}

fn try_reload(world: &mut World, site: Site) -> Result<(), String> {
    let membership = world.membership(site);
    let Some(active) = world
        .configuration(site)
        .filter(|_| membership != Membership::Removed)
    else {
        return Ok(());
    };
    let installed = Arc::clone(&world.machine(site).cluster);
    let is_waiting = membership == Membership::Joining && !world.is_serving(site);
    if Arc::ptr_eq(&active, &installed) {
        if is_waiting || world.is_serving(site) {
            return Ok(());
        }
    } else if is_waiting {
        // A node has no API until it is added, so it must be restarted.
        world.crash(site, 0);
        world.boot(site);
    } else {
        world.configure(site, &installed);
    }
    Err(format!("{site} has not applied the new configuration"))
}
