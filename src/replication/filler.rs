//! Resyncs partitions that log shipping cannot bring up to date, either because the data directory
//! is empty or because peers have truncated the log entries this region needs. Also determines the
//! region's replica ID after startup. The decisions are made in
//! [`filling`](crate::model::replication::filling) and
//! [`naming`](crate::model::replication::naming).
//!
//! Rows are staged as they arrive. When the transfer completes, they are merged into the partition
//! in one step with its version vector. In a multi-node region, the leader fetches the rows for all
//! replicas. If a source or its link fails, the next round selects a source again. Completed
//! partitions are unaffected.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{join, join_all};
use futures_util::stream;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::context::NodeContext;
use crate::context::peer_node::PeerNode;
use crate::context::salvage::SalvageRequest;
use crate::model::entry::RowsStep;
use crate::model::ids::{Incarnation, PartitionId, RegionId};
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::model::replication::filling::{Filling, catch_up, fill};
use crate::model::replication::naming::{Naming, OwnChanges, decide};
use crate::model::tick::Tick;
use crate::model::vector::{Dot, VersionVector};
use crate::partition::{Maintenance, PartitionHandle, PartitionMessage};
use crate::peers::ask_rows::{AskRowsError, AskedRows, report_damage, wait_until_made};
use crate::ports::clock::Clock as _;
use crate::ports::error_chain;
use crate::ports::link::Connection;
use crate::ports::store::Family;
use crate::replication::ask_regions::Answers;
use crate::storage::bump_incarnation;
use crate::storage::partition::SnapshotError;
use crate::wire::keys::staging::{ChunkKey, Staged};

/// Interval between checks for partitions that need a resync.
const LOOK: Duration = Duration::from_secs(1);
/// Interval between checks for staged rows left by interrupted resyncs.
const TIDY_INTERVAL_MS: u64 = 60_000;
/// Polling interval while clients are blocked on the initial resync or the replica ID.
const LOOK_WHILE_WAITED_FOR: Duration = Duration::from_millis(50);
/// Time after startup during which fast polling is allowed.
const WAITED_FOR_MS_MAX: u64 = 10_000;

#[derive(Debug, thiserror::Error)]
enum FillError {
    #[error(transparent)]
    Rows(#[from] AskRowsError),
    #[error("the partition rejected the rows: {0}")]
    NotTaken(String),
}

/// Actions for one resync round.
#[derive(Default)]
struct Plan {
    /// Partitions to fetch, each with its source region and connection.
    sources: Vec<(PartitionId, RegionId, Arc<dyn Connection>)>,
    /// Partitions to initialize as empty.
    empty: Vec<PartitionId>,
}

/// The most recent failed resync of a partition.
struct Failure {
    source: RegionId,
    at: Tick,
    /// Number of consecutive failures before this one.
    times: u32,
}

impl Failure {
    /// Returns whether the backoff has elapsed. It doubles up to about a minute, because each
    /// failure may waste a full partition transfer.
    fn is_over(&self, now: Tick) -> bool {
        now.millis_since(self.at) >= 1000 << self.times.min(6)
    }
}

/// Resyncs the partitions that this node leads.
pub(crate) struct Filler {
    context: Arc<NodeContext>,
    partitions: Arc<[PartitionHandle]>,
    /// Time since which each partition has been missing changes that no peer's log contains.
    missing_since: BTreeMap<PartitionId, Tick>,
    failures: BTreeMap<PartitionId, Failure>,
    /// Whether an operator has declared that no region has any data.
    begin_empty: bool,
    started: Tick,
}

impl Filler {
    /// Creates the task and immediately publishes which partitions need a resync, so that an empty
    /// region never appears healthy.
    pub(crate) fn new(
        context: Arc<NodeContext>,
        partitions: Arc<[PartitionHandle]>,
        begin_empty: bool,
    ) -> Self {
        let mut filler = Self {
            started: context.clock.tick(),
            context,
            partitions,
            missing_since: BTreeMap::new(),
            failures: BTreeMap::new(),
            begin_empty,
        };
        filler.due();
        filler
    }

    /// Polls and resyncs until the task is aborted.
    pub(crate) async fn run(mut self) {
        let mut tidied = self.started;
        loop {
            let due = self.due();
            let now = self.context.clock.tick();
            if due.is_empty() && now.millis_since(tidied) >= TIDY_INTERVAL_MS {
                self.tidy().await;
                tidied = now;
            }
            let is_named = self.context.name.is_confirmed();
            let mut is_waited_for = due.iter().any(|(_, missing)| missing.is_none());
            if !due.is_empty() || !is_named {
                let answers = Answers::ask(&self.context).await;
                if !is_named {
                    self.confirm_name(&answers).await;
                }
                // Confirm the replica ID first. That takes at most two seconds, while doing it
                // after a resync could block writes for hours.
                if self.context.name.is_confirmed() {
                    // Poll slowly after a failure, since an immediate retry would fail too.
                    is_waited_for &= self.fill(due, &answers).await;
                    // Refresh the progress, since clients can already use the resynced partitions.
                    self.due();
                }
            }
            is_waited_for |= !self.context.name.is_confirmed();
            // After this long, the delay is due to an offline peer, so fast polling does not help.
            is_waited_for &= self.context.clock.tick().millis_since(self.started) < WAITED_FOR_MS_MAX;
            tokio::time::sleep(if is_waited_for {
                LOOK_WHILE_WAITED_FOR
            } else {
                LOOK
            })
            .await;
        }
    }

    /// Enables writes once the replica ID is settled. Keeps the stored ID if that is safe, and
    /// otherwise starts a new incarnation.
    async fn confirm_name(&self, answers: &Answers) {
        let context = &self.context;
        let own = context.name.replica();
        let changes = |partition| OwnChanges {
            applied: context.partitions.read(partition, |view| view.vector.get(&own)),
            told: answers.told(partition),
        };
        let changes: Vec<OwnChanges> = context.partitions.ids().map(changes).collect();
        let waited_ms = context.clock.tick().millis_since(self.started);
        let incarnation = match decide(own, &changes, waited_ms) {
            Naming::Wait => return,
            Naming::Keep => own.incarnation,
            Naming::BeginAnew { after, why } => {
                // Recovered changes can be of a later incarnation than the stored one.
                let last = |id| {
                    context
                        .partitions
                        .read(id, |view| view.vector.last_incarnation(own.region))
                };
                let after = context.partitions.ids().filter_map(last).fold(after, Ord::max);
                let (store, now) = (Arc::clone(&context.store), context.clock.now());
                let after = after.skip_if_ahead_of(Incarnation::begin(now, None), context.boot_id);
                let begin =
                    move || bump_incarnation(store.as_ref(), Path::new("of this node"), now, Some(after));
                let begun = context.blocking.run(begin).await;
                let identity = match begun {
                    Ok(Ok(identity)) => identity,
                    Ok(Err(error)) => {
                        let error = error_chain(&error);
                        tracing::warn!(region = %own.region, %error, "failed to store the new incarnation; retrying");
                        return;
                    }
                    Err(_) => return, // The runtime is shutting down.
                };
                tracing::warn!(region = %own.region, incarnation = identity.incarnation.0, %why, "this region is continuing as a new incarnation");
                identity.incarnation
            }
        };
        context.name.confirm(incarnation);
        for partition in self.partitions.iter() {
            partition.send(PartitionMessage::Named);
        }
    }

    /// Returns the partitions that need a resync, in ID order, so that the partition with the
    /// namespace configurations comes first. Each is paired with its missing changes, or `None` if
    /// it has no data yet.
    fn due(&mut self) -> Vec<(PartitionId, Option<VersionVector>)> {
        let (context, now) = (&self.context, self.context.clock.tick());
        let mut due = Vec::new();
        for partition in context.partitions.ids() {
            let missing = context.partitions.read(partition, |view| view.missing.clone());
            // A resync would repair the loss that these injected bugs cause and hide them from the
            // checkers.
            let hidden = [
                Mutation::CutLogEarly,
                Mutation::RewindAcknowledges,
                Mutation::KeepMissing,
            ];
            let missing = missing.filter(|_| !hidden.into_iter().any(mutation::is_on));
            if !context.groups.is_filled(partition) {
                due.push((partition, None));
            } else if let Some(request) = self.salvage_request(partition) {
                due.push((partition, Some(request.vector)));
            } else if let Some(missing) = missing {
                let since = *self.missing_since.entry(partition).or_insert(now);
                let last = Dot {
                    replica: missing.replica,
                    seq: missing.last_seq,
                };
                if now.millis_since(since) >= limits::FILLING_AFTER_MS {
                    due.push((partition, Some([last].into_iter().collect())));
                }
                continue;
            }
            self.missing_since.remove(&partition);
        }
        let empty = due.iter().filter(|(_, missing)| missing.is_none()).count();
        // A partition that is only lagging is not reported until a source is found.
        if empty > 0 || due.is_empty() {
            self.show(empty, 0);
        }
        due
    }

    /// Returns the diverged replica in this region whose rows the partition still has to merge.
    fn salvage_request(&self, partition: PartitionId) -> Option<SalvageRequest> {
        let context = &self.context;
        let request = context.salvage.get(partition, context.clock.tick())?;
        let is_merged = context
            .partitions
            .read(partition, |view| view.vector.covers_all(&request.vector));
        (!is_merged && context.groups.decides(partition)).then_some(request)
    }

    /// Publishes the numbers of empty and lagging partitions.
    fn show(&self, empty: usize, behind: usize) {
        let context = &self.context;
        let (count, now) = (context.identity.partitions.get(), context.clock.tick());
        context
            .filling()
            .look(empty + behind, usize::from(count), empty > 0, now);
    }

    /// Selects an action for each partition and publishes the regions that the resync is waiting
    /// for.
    fn plan(&mut self, due: Vec<(PartitionId, Option<VersionVector>)>, answers: &Answers) -> Plan {
        let (mut plan, mut waits_for) = (Plan::default(), Vec::new());
        let (mut has_nothing, mut is_behind) = (0, 0);
        let (now, region) = (self.context.clock.tick(), self.context.identity.region);
        let waited_ms = now.millis_since(self.started);
        // Source of a partition that is skipped in this round because of backoff.
        let mut resting = None;
        self.failures
            .retain(|partition, _| due.iter().any(|(due, _)| due == partition));
        for (partition, missing) in due {
            let mut told = answers.told(partition);
            let failure = self.failures.get(&partition);
            if let Some(failure) = failure {
                // Try the failed source last, since another region may have an intact replica.
                told.sort_by_key(|(region, _)| *region == failure.source);
            }
            if let Some(request) = missing.as_ref().and_then(|_| self.salvage_request(partition)) {
                is_behind += 1;
                if failure.is_none_or(|failure| failure.is_over(now)) {
                    plan.sources.push((partition, region, request.connection));
                }
                continue;
            }
            let filling = match &missing {
                None => {
                    has_nothing += 1;
                    fill(region, &told)
                }
                Some(missing) => match catch_up(&told, missing) {
                    Some(source) => {
                        is_behind += 1;
                        Filling::From(source)
                    }
                    None => continue,
                },
            };
            match filling {
                Filling::From(source) if failure.is_some_and(|failure| !failure.is_over(now)) => {
                    resting = Some(source);
                }
                Filling::From(source) => {
                    let connection = answers.connection(source, partition);
                    plan.sources
                        .extend(connection.map(|connection| (partition, source, connection)));
                }
                Filling::Empty => plan.empty.push(partition),
                // Give links time to connect, so that a running region with data overrides the
                // operator's declaration.
                Filling::WaitFor(_) if self.begin_empty && waited_ms >= limits::NAMING_TIMEOUT_MS => {
                    plan.empty.push(partition);
                }
                Filling::WaitFor(regions) => waits_for = regions,
            }
        }
        self.show(has_nothing, is_behind);
        let mut progress = self.context.filling();
        progress.waits_for = waits_for;
        // Clients are directed to this region during the resync.
        let mut sources = plan.sources.iter().map(|(_, source, _)| *source);
        progress.source = sources.find(|source| *source != region).or(resting);
        drop(progress);
        plan
    }

    /// Runs one resync round. Returns `false` if any partition failed.
    async fn fill(&mut self, due: Vec<(PartitionId, Option<VersionVector>)>, answers: &Answers) -> bool {
        let Plan { sources, empty } = self.plan(due, answers);
        // The leader resyncs a partition on behalf of all its replicas.
        let is_own = |partition: &PartitionId| self.context.groups.decides(*partition);
        let beginning = empty.iter().filter(|partition| is_own(partition));
        let beginning = beginning.map(|partition| self.take(*partition, RowsStep::BeginEmpty));
        let begun = join_all(beginning).await.into_iter().collect::<Result<(), _>>();
        if let Err(error) = begun {
            tracing::warn!(region = %self.context.identity.region, %error, "failed to initialize empty partitions; retrying");
            return false;
        }
        let filling = sources.into_iter().filter(|(partition, ..)| is_own(partition));
        let filling: Vec<_> = filling
            .map(|(partition, source, connection)| self.fill_one(partition, source, connection))
            .collect();
        let filled = stream::iter(filling).buffer_unordered(limits::FILLINGS_MAX);
        let filled: Vec<(PartitionId, Result<(), RegionId>)> = filled.collect().await;
        let mut is_done = true;
        for (partition, filled) in filled {
            match filled {
                Ok(()) => drop(self.failures.remove(&partition)),
                Err(source) => {
                    is_done = false;
                    // The next attempt cannot reuse the staged rows, and low disk space may have
                    // caused this failure.
                    let _ = self.take(partition, RowsStep::Forget).await;
                    let times = self
                        .failures
                        .get(&partition)
                        .map_or(0, |failure| failure.times + 1);
                    let at = self.context.clock.tick();
                    self.failures.insert(partition, Failure { source, at, times });
                }
            }
        }
        is_done
    }

    /// Discards staged rows left by interrupted resyncs on this node or a previous leader.
    async fn tidy(&self) {
        for partition in self.context.partitions.ids() {
            let staged = ChunkKey::range(partition, Staged::Rows);
            let last = self.context.store.last(Family::Staging, &staged.from, &staged.to);
            if self.context.groups.decides(partition) && last.is_ok_and(|last| last.is_some()) {
                // A failure is retried in a minute.
                let _ = self.take(partition, RowsStep::Forget).await;
            }
        }
    }

    /// Resyncs one partition, and logs and publishes the outcome. The error value is the source
    /// region.
    async fn fill_one(
        &self,
        partition: PartitionId,
        source: RegionId,
        connection: Arc<dyn Connection>,
    ) -> (PartitionId, Result<(), RegionId>) {
        let filled = self.fill_from(partition, &connection).await;
        if let Err(FillError::Rows(AskRowsError::Snapshot(SnapshotError::Contradiction(_)))) = filled {
            report_damage(&connection, partition).await;
        }
        let region = self.context.identity.region;
        match &filled {
            Ok(rows) => {
                self.context.filling().note_filled(*rows);
                self.context.filling().last_error = None;
                tracing::info!(%region, %partition, %source, rows, "resynced a partition");
            }
            Err(error) => {
                let error = error_chain(error);
                tracing::warn!(%region, %partition, %source, %error, "partition resync failed; retrying");
                self.context.filling().last_error = Some(error);
            }
        }
        (partition, filled.map(drop).map_err(|_| source))
    }

    /// Submits a resync step to the partition and waits until it is applied.
    async fn take(&self, partition: PartitionId, step: RowsStep) -> Result<(), FillError> {
        let (done, mut taken) = oneshot::channel();
        let failed = || FillError::NotTaken("it failed and is restarting".to_owned());
        let take = PartitionMessage::Maintain(Maintenance::TakeRows(step), Some(done));
        if !self.partitions[usize::from(partition.0)].send(take) {
            return Err(failed());
        }
        loop {
            if let Ok(taken) = timeout(LOOK, &mut taken).await {
                return taken.map_err(|_| failed())?.map_err(FillError::NotTaken);
            }
            // Without a quorum, this partition would block the rest of the round indefinitely.
            if self
                .context
                .groups
                .silence()
                .without_majority
                .contains(&partition)
            {
                let why = "its Raft group has no reachable quorum".to_owned();
                return Err(FillError::NotTaken(why));
            }
        }
    }

    /// Fetches all rows of a partition and merges them with the local rows. Returns the number of
    /// keys received.
    async fn fill_from(
        &self,
        partition: PartitionId,
        connection: &Arc<dyn Connection>,
    ) -> Result<u64, FillError> {
        let mut rows = AskedRows::ask(&self.context, connection, partition).await?;
        let (mut number, mut next) = (0, rows.next(&self.context).await?);
        while let Some(chunk) = next {
            self.context.filling().bytes += chunk.len() as u64;
            // Receive the next chunk while this chunk is written.
            let staged = self.take(partition, RowsStep::Stage { number, chunk });
            let (staged, coming) = join(staged, rows.next(&self.context)).await;
            staged?;
            (number, next) = (number + 1, coming?);
        }
        let source = PeerNode::from(connection.peer());
        wait_until_made(&self.context, source, partition, &rows.vector()).await?;
        self.take(partition, RowsStep::Join).await?;
        Ok(rows.records())
    }
}
