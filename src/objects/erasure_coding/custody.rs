//! Assigns packs to their custodians, and loads the packs on a custodian's agenda.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::{
    DiskState, Pack, PackId, ShardHealth, SlotSet, StorageReport, weighted_score,
};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::{RequestError, limits};

use crate::erasure_coding::agenda::{Agenda, Step, Summary};
use crate::erasure_coding::catalog_share::{Assignment, assignment};
use crate::erasure_coding::layout::RegionLayout;
use crate::erasure_coding::region::PackRegion;

/// The assignment of packs to custodians at one moment.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Custody {
    local: NodeId,
    reachable: Vec<NodeId>,
    slots: Arc<Assignment>,
}

impl Custody {
    pub(super) fn of(region: &PackRegion) -> Self {
        let mut reachable = region.reachable();
        reachable.sort_unstable();
        Self {
            local: region.identity.node,
            reachable,
            // While the owners are unreadable, scans of the catalog fail too.
            slots: assignment(region).unwrap_or_default(),
        }
    }

    pub(super) fn custodian(&self, pack: PackId) -> Option<NodeId> {
        let score = |node: &NodeId| weighted_score(pack.0, node.as_str().as_bytes(), 1);
        let owners = self.slots.owners.get(usize::from(pack.bucket()));
        self.reachable
            .iter()
            .copied()
            .filter(|node| owners.is_none_or(|owners| owners.contains(node)))
            .max_by(|a, b| score(a).total_cmp(&score(b)))
    }

    /// Returns the reachable owner that scans a whole slot. An unsharded catalog has no owners.
    pub(super) fn scanner(&self, slot: u8) -> Option<NodeId> {
        if self.slots.owners.is_empty() {
            return None;
        }
        self.custodian(PackId(u64::from(slot) << (u64::BITS - u8::BITS)))
    }

    fn owns(&self, slot: u8) -> bool {
        self.slots.owned.contains(slot)
    }

    pub(super) fn is_local(&self, pack: PackId) -> bool {
        self.custodian(pack) == Some(self.local)
    }
}

/// Returns the slots whose cold objects this node sweeps. Each slot goes to one reachable owner. The
/// leader of the system partition sweeps the other slots, and all slots of an unsharded catalog.
pub(crate) fn cold_share(region: &PackRegion) -> SlotSet {
    let custody = Custody::of(region);
    let is_leader = region.groups.leads_group(SYSTEM_PARTITION);
    let mut share = SlotSet::default();
    for slot in 0..=u8::MAX {
        let owner = custody.scanner(slot);
        if owner.map_or(is_leader, |owner| owner == custody.local) {
            share.insert(slot);
        }
    }
    share
}

/// The properties of a node on which the placement and the health of its shards depend.
#[derive(PartialEq, Eq)]
struct NodeView {
    disks: Vec<(String, DiskState)>,
    is_leaving: bool,
    is_lost: bool,
}

/// The state of the region under which a worker has visited its packs.
#[derive(PartialEq, Eq)]
pub(super) struct RegionView {
    pub(super) custody: Custody,
    nodes: BTreeMap<NodeId, NodeView>,
    is_finalized: bool,
}

impl RegionView {
    pub(super) fn new(
        custody: Custody,
        reports: &[(NodeId, Option<StorageReport>)],
        layout: &RegionLayout,
    ) -> Self {
        let nodes = reports.iter().map(|(node, report)| {
            let disks = report.iter().flat_map(|report| &report.disks);
            let view = NodeView {
                disks: disks.map(|disk| (disk.path.clone(), disk.state)).collect(),
                is_leaving: layout.is_leaving(*node),
                is_lost: layout.health(*node, None) == ShardHealth::Lost,
            };
            (*node, view)
        });
        Self {
            custody,
            nodes: nodes.collect(),
            // The cluster may have been finalized since `layout` was created. The recount that
            // converts 2+1 stripes must wait for a layout that allows the conversion.
            is_finalized: !layout.may_have_old_nodes,
        }
    }

    pub(super) fn has_node_changed(&self, previous: &Self, node: NodeId) -> bool {
        self.nodes.get(&node) != previous.nodes.get(&node)
    }

    /// Recounts the packs that this node has gained or lost since `previous`, and its packs that
    /// match `is_affected`. Reads the records of packs, but neither their chunks nor their shards.
    pub(super) async fn recount_affected<S: Summary>(
        &self,
        previous: &Self,
        region: &PackRegion,
        agenda: &mut Agenda<PackId, S>,
        is_affected: impl Fn(&Pack) -> bool,
    ) -> Result<(), RequestError> {
        // The scan omits the packs in slots that this node has handed over.
        for slot in 0..=u8::MAX {
            if previous.custody.owns(slot) && !self.custody.owns(slot) {
                let first = u64::from(slot) << (u64::BITS - u8::BITS);
                agenda.recount_range(PackId(first), PackId(first | (u64::MAX >> u8::BITS)));
            }
        }
        let mut after = None;
        while let Some(packs) = region.next_owned_page(&mut after).await? {
            for pack in packs {
                let is_local = self.custody.is_local(pack.id);
                if is_local != previous.custody.is_local(pack.id) || (is_local && is_affected(&pack)) {
                    agenda.recount(pack.id);
                }
            }
        }
        Ok(())
    }
}

/// One step of an agenda, with the records of its packs. Can include packs of other custodians.
pub(super) struct PackBatch {
    pub(super) step: Step<PackId>,
    pub(super) next: Option<PackId>,
    pub(super) packs: Vec<Pack>,
}

impl PackBatch {
    pub(super) async fn load<S: Summary>(
        region: &PackRegion,
        agenda: &Agenda<PackId, S>,
    ) -> Result<Option<Self>, RequestError> {
        let Some(step) = agenda.next_step(limits::PACK_PAGE_MAX) else {
            return Ok(None);
        };
        let mut next = None;
        let packs = match &step {
            Step::Keys(ids) => load_packs(region, ids.clone()).await?,
            Step::Page(after) => {
                let mut cursor = *after;
                let page = region.next_owned_page(&mut cursor).await?;
                next = cursor.filter(|_| page.is_some());
                let mut packs = page.unwrap_or_default();
                packs.retain(|pack| agenda.is_selected(pack.id));
                packs
            }
        };
        Ok(Some(Self { step, next, packs }))
    }
}

/// Returns the records of the packs among `ids` that exist.
pub(super) async fn load_packs(region: &PackRegion, ids: Vec<PackId>) -> Result<Vec<Pack>, RequestError> {
    let packs = region
        .catalog(move |catalog| catalog.packs_if_complete(&ids))
        .await?;
    let packs = packs.ok_or_else(|| RequestError::unavailable("the pack catalog is being installed"))?;
    Ok(packs.into_iter().flatten().collect())
}
