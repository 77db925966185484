//! Whether this region is the home of a namespace, and what is under way that relies on that.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::context::node::NodeContext;
use crate::model::agreement::{Epoch, HomeWrite, HomeWrites};
use crate::model::ids::{Namespace, PartitionId, RegionId};
use crate::model::mutation::{self, Mutation};
use crate::model::partition_set::PartitionScope;
use crate::model::placement::SYSTEM_PARTITION;

/// What stands in the way of being the home of a namespace. Whoever has named that knows it by a name of his own.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotHome {
    #[error(
        "the namespace has no home region, which strong consistency requires: configure one \
         (`atoll namespace put`), or use global_quorum"
    )]
    None,
    #[error("the home region of the namespace is {0}")]
    Elsewhere(RegionId),
    /// This region takes over and does not have everything yet.
    #[error("{home} is taking over as the home region of the namespace and {waits_for}: try again")]
    TakingOver { home: RegionId, waits_for: String },
    /// This region is the home, but may be missing writes that it lost in a rollback.
    #[error(
        "home region {0} has restarted and is recovering its latest writes from the other regions; retry the request"
    )]
    Recovering(RegionId),
}

impl NotHome {
    pub(crate) fn lacks_writes(home: RegionId, last_home: RegionId) -> Self {
        let waits_for = format!("is waiting for writes from {last_home}");
        Self::TakingOver { home, waits_for }
    }
}

/// What is under way that relies on this region being the home of a namespace.
#[derive(Debug, Default)]
pub struct Homes {
    /// Requests, where this node has its region to itself.
    requests: Mutex<BTreeMap<Namespace, Arc<()>>>,
    /// Writes of partitions that this node leads among several.
    writes: Mutex<HomeWrites>,
}

impl Homes {
    /// One more. Only for namespaces whose home this region is, so that there are not more of them than configured ones.
    pub(crate) fn enter(&self, namespace: &Namespace) -> Arc<()> {
        Arc::clone(self.requests.lock().entry(namespace.clone()).or_default())
    }

    pub(crate) fn is_idle(&self, namespace: &Namespace) -> bool {
        // One is the map's own.
        self.requests
            .lock()
            .get(namespace)
            .is_none_or(|guard| Arc::strong_count(guard) == 1)
    }

    /// See [`HomeWrites::begin`]; it ends when what is returned is dropped.
    pub(crate) fn begin_write(&self, partition: PartitionId, epoch: Epoch) -> WriteUnderWay<'_> {
        let write = self.writes.lock().begin(partition, epoch);
        WriteUnderWay { homes: self, write }
    }

    /// Waits until the writes of a partition in an epoch have ended that have begun before this was called.
    pub(crate) async fn wait_for_writes(&self, partition: PartitionId, epoch: Epoch) {
        let mark = self.writes.lock().mark();
        while self.writes.lock().is_under_way(partition, epoch, mark) {
            tokio::time::sleep(DRAIN_POLL).await;
        }
    }
}

/// How often a hand-over looks whether everything has ended.
pub(crate) const DRAIN_POLL: Duration = Duration::from_millis(5);

/// A write that counts as under way.
#[derive(Debug)]
pub(crate) struct WriteUnderWay<'a> {
    pub(crate) homes: &'a Homes,
    write: HomeWrite,
}

impl Drop for WriteUnderWay<'_> {
    fn drop(&mut self) {
        self.homes.writes.lock().end(&self.write);
    }
}

/// Whether this region is the home of a namespace, as far as this node knows, and has what it needs in order to act as such.
pub(crate) fn check_home(
    context: &NodeContext,
    namespace: &Namespace,
    scope: PartitionScope,
) -> Result<(), NotHome> {
    let configuration = context.namespaces.get(namespace);
    let home = configuration.home_region.ok_or(NotHome::None)?;
    if home != context.identity.region && !mutation::is_on(Mutation::StrongAnywhere) {
        return Err(NotHome::Elsewhere(home));
    }
    // A decision based on rolled-back rows could grant a lock twice. The system partition may be
    // missing the write that moved the home.
    let mut partitions = scope
        .partitions(context.identity.partitions)
        .chain([SYSTEM_PARTITION]);
    if partitions.any(|partition| context.is_missing_own_changes(partition)) {
        return Err(NotHome::Recovering(home));
    }
    let Some(takeover) = configuration.takeover else {
        return Ok(());
    };
    if mutation::is_on(Mutation::StartUnprepared) {
        return Ok(());
    }
    let Some(needs) = takeover.needs else {
        let waits_for = format!(
            "is waiting for {} to finish its in-flight requests",
            takeover.from
        );
        return Err(NotHome::TakingOver { home, waits_for });
    };
    // What this node does not hold is asked of one that does, which looks at its own.
    let mut needed = needs
        .iter()
        .filter(|(partition, _)| scope.includes(*partition) && context.groups.holds(*partition));
    let has_all = needed.all(|(partition, vector)| {
        context
            .partitions
            .read(*partition, |view| view.vector.covers_all(vector))
    });
    if has_all {
        return Ok(());
    }
    Err(NotHome::lacks_writes(home, takeover.from))
}
