//! An in-memory cluster for convergence tests.
//!
//! Each replica has its own clock, rows, inbox and conflict log. Commits can be delivered in any
//! order and more than once. The harness tracks the true causal history independently of version
//! vectors.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use crate::format::codec::DecodeError;
use crate::format::keys::RowKey;
use crate::format::values;
use crate::model::causality::{Dot, Stability, VersionVector};
use crate::model::cluster::FeatureLevel;
use crate::model::ids::{PartitionId, RegionId, ReplicaId, SubKey};
use crate::model::partitions::partition::PartitionState;
use crate::model::partitions::{DigestTree, DigestUpdate, RowHasher};
use crate::model::records::change::{Change, Commit, Delta, EncodedCommit};
use crate::model::records::overlay::{Overlay, OverlayEntry, Preparation, RowConflict, RowSource, Workspace};
use crate::model::records::record::{RecordId, RowId, Version};
use crate::model::records::rows::actions_test::record;
use crate::model::records::rows::{Collection, DropMarker, JoinedVectors, Row, Summary};
use crate::model::replication::{Dequeued, Inbox};
use crate::model::request::{Applied, WriteRejection, WriteRequest};
use crate::model::time::{HybridClock, Tick, WallTime};

const PARTITION: PartitionId = PartitionId(0);

/// Rows and summaries in their on-disk encoding.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Tables {
    pub(super) rows: BTreeMap<RowId, Vec<u8>>,
    pub(super) summaries: BTreeMap<RecordId, Vec<u8>>,
}

impl RowSource for Tables {
    type Error = DecodeError;

    fn row(&self, id: &RowId) -> Result<Option<Row>, DecodeError> {
        let decode = |bytes: &Vec<u8>| values::decode_row(id.record.record_type, bytes);
        self.rows.get(id).map(decode).transpose()
    }

    fn summary(&self, id: &RecordId) -> Result<Option<Summary>, DecodeError> {
        let decode = |bytes: &Vec<u8>| values::decode_summary(bytes);
        self.summaries.get(id).map(decode).transpose()
    }

    fn next_row(&self, id: &RecordId, after: Option<&SubKey>) -> Result<Option<(SubKey, Row)>, DecodeError> {
        let after = RowId {
            record: id.clone(),
            sub_key: after.cloned(),
        };
        let mut rows = self.rows.range((Bound::Excluded(after), Bound::Unbounded));
        let next = rows.next().filter(|(row, _)| row.record == *id);
        let Some((part, bytes)) = next.and_then(|(row, bytes)| Some((row.sub_key.clone()?, bytes))) else {
            return Ok(None);
        };
        Ok(Some((part, values::decode_row(id.record_type, bytes)?)))
    }
}

/// One region's replica of the partition.
pub(super) struct Replica {
    pub(super) id: ReplicaId,
    pub(super) tables: Tables,
    pub(super) conflict_log: Vec<RowConflict>,
    pub(super) state: PartitionState,
    pub(super) digest: DigestTree,
    /// Applied commits, as indexes into [`World::commits`].
    pub(super) applied: BTreeSet<usize>,
    /// The feature level at which writes are prepared.
    pub(super) level: FeatureLevel,
    inbox: Inbox,
    clock: HybridClock,
    skew_ms: u64,
    hasher: RowHasher,
}

impl Replica {
    pub(super) fn new(id: ReplicaId, skew_ms: u64) -> Self {
        Self {
            id,
            tables: Tables::default(),
            conflict_log: Vec::new(),
            state: PartitionState::new(PARTITION),
            digest: DigestTree::default(),
            applied: BTreeSet::new(),
            level: FeatureLevel::OLDEST,
            inbox: Inbox::default(),
            clock: HybridClock::default(),
            skew_ms,
            hasher: RowHasher::default(),
        }
    }

    pub(super) fn row(&self, id: &RowId) -> Option<Row> {
        self.tables.row(id).unwrap()
    }

    /// Recomputes the digest from a full scan.
    pub(super) fn scanned_digest(&self) -> DigestTree {
        let mut digest = DigestTree::default();
        for (id, bytes) in &self.tables.rows {
            let key = RowKey::encode(PARTITION, id);
            let row = DigestUpdate {
                key: &key,
                before: None,
                after: Some(bytes),
            };
            digest.update(&self.hasher, &row);
        }
        digest
    }

    fn wall(&self, now_ms: u64) -> WallTime {
        WallTime::from_millis(now_ms + self.skew_ms)
    }

    fn store(&mut self, overlay: Overlay) {
        for (id, OverlayEntry { before, after }) in overlay.rows {
            let key = RowKey::encode(PARTITION, &id);
            let before = before.map(|row| values::encode_row(&row));
            let after = after.map(|row| values::encode_row(&row));
            assert_eq!(
                self.tables.rows.get(&id),
                before.as_ref(),
                "stored rows round-trip"
            );
            let row = DigestUpdate {
                key: &key,
                before: before.as_deref(),
                after: after.as_deref(),
            };
            self.digest.update(&self.hasher, &row);
            put(&mut self.tables.rows, id, after);
        }
        for (id, entry) in overlay.summaries {
            let after = entry.after.map(|summary| values::encode_summary(&summary));
            put(&mut self.tables.summaries, id, after);
        }
        self.conflict_log.extend(overlay.losing_versions);
    }

    fn apply(&mut self, bytes: &[u8]) {
        let commit = values::decode_commit(bytes).expect("an encoded commit must decode");
        self.clock.observe(commit.last_hlc());
        let mut workspace = Workspace::new(&self.tables);
        workspace.apply(&commit, &self.state.lineage).unwrap();
        let overlay = workspace.into_overlay();
        self.store(overlay);
        self.state
            .advance(&commit, bytes.len() as u64)
            .expect("the inbox yields commits in causal order");
    }

    /// Returns a new replica with the same rows and partition state.
    pub(super) fn fork(&self) -> Self {
        Self {
            tables: self.tables.clone(),
            state: self.state.clone(),
            digest: self.digest.clone(),
            applied: self.applied.clone(),
            ..Self::new(self.id, self.skew_ms)
        }
    }

    /// Merges the current rows of `source` into this replica.
    pub(super) fn join(&mut self, source: &Self) {
        let vectors = JoinedVectors {
            target: &self.state.vector,
            source: &source.state.vector,
        };
        let ids: BTreeSet<&RowId> = self.tables.rows.keys().chain(source.tables.rows.keys()).collect();
        let mut workspace = Workspace::new(&self.tables);
        for id in ids {
            workspace
                .join(id.clone(), self.row(id), source.row(id), &vectors)
                .unwrap();
        }
        let overlay = workspace.into_overlay();
        self.store(overlay);
        self.state.join(&source.state);
        self.applied.extend(&source.applied);
    }

    fn prepare(&mut self, requests: &[WriteRequest], now_ms: u64) -> (Vec<WriteOutcome>, Option<Commit>) {
        let count: usize = requests
            .iter()
            .map(|request| request.operation.changes_max() + 1)
            .sum();
        let wall = self.wall(now_ms);
        let hlc = self.clock.reserve(wall, count.max(1) as u64);
        let mut preparation = Preparation::begin(self.id, &self.state.vector, hlc, wall).at_level(self.level);
        let mut workspace = Workspace::new(&self.tables);
        let outcomes = requests
            .iter()
            .map(|request| preparation.execute(&mut workspace, request).unwrap())
            .collect();
        let prepared = effects(&workspace.into_overlay());
        let commit = preparation.finish();
        let mut replay = Workspace::new(&self.tables);
        if let Some(commit) = &commit {
            replay.apply(commit, &self.state.lineage).unwrap();
            self.state.advance(commit, 0).expect("a local commit is next");
        }
        let overlay = replay.into_overlay();
        assert_eq!(
            prepared,
            effects(&overlay),
            "replaying the commit must reproduce the prepared changes"
        );
        self.store(overlay);
        (outcomes, commit)
    }
}

type WriteOutcome = Result<Applied, WriteRejection>;

type Effects = (
    BTreeMap<RowId, Option<Row>>,
    BTreeMap<RecordId, Option<Summary>>,
    Vec<RowConflict>,
);

/// Returns the changes in an overlay, omitting entries that were only read.
fn effects(overlay: &Overlay) -> Effects {
    let rows = overlay.rows.iter().filter(|(_, e)| e.before != e.after);
    let summaries = overlay.summaries.iter().filter(|(_, e)| e.before != e.after);
    (
        rows.map(|(id, e)| (id.clone(), e.after.clone())).collect(),
        summaries.map(|(id, e)| (id.clone(), e.after.clone())).collect(),
        overlay.losing_versions.clone(),
    )
}

fn put<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

/// A write that was acknowledged to the client.
pub(super) struct Acknowledged {
    pub(super) request: WriteRequest,
    pub(super) version: Version,
    pub(super) commit: usize,
}

/// All replicas and commits, with their causal history.
pub(super) struct World {
    pub(super) replicas: Vec<Replica>,
    pub(super) commits: Vec<Commit>,
    /// For each commit, the commits that its origin had already applied.
    pub(super) seen: Vec<BTreeSet<usize>>,
    pub(super) acknowledged: Vec<Acknowledged>,
    pub(super) now_ms: u64,
}

/// A single change within a commit.
pub(super) struct Event<'a> {
    pub(super) commit: usize,
    pub(super) position: usize,
    pub(super) dot: Dot,
    pub(super) version: Version,
    pub(super) delta: &'a Delta,
}

impl World {
    /// Creates the replicas. Their names do not sort in index order, and their clock offsets
    /// include both ties and differences.
    pub(super) fn new(replicas: usize) -> Self {
        let regions = [("m", 0), ("b", 0), ("z", 350), ("a", 350)]
            .into_iter()
            .take(replicas);
        let replicas = regions.map(|(region, skew_ms)| Replica::new(replica_id(region), skew_ms));
        Self {
            replicas: replicas.collect(),
            commits: Vec::new(),
            seen: Vec::new(),
            acknowledged: Vec::new(),
            now_ms: 1_000_000,
        }
    }

    /// Executes `requests` together on one replica. Returns the index of the resulting commit, if
    /// any.
    pub(super) fn write(&mut self, replica: usize, requests: &[WriteRequest]) -> Option<usize> {
        let now_ms = self.now_ms;
        let origin = &mut self.replicas[replica];
        let (outcomes, commit) = origin.prepare(requests, now_ms);
        let position = self.commits.len();
        for (request, outcome) in requests.iter().zip(outcomes) {
            if let Some(version) = outcome.ok().and_then(|outcome| outcome.version) {
                self.acknowledged.push(Acknowledged {
                    request: request.clone(),
                    version,
                    commit: position,
                });
            }
        }
        self.commits.push(commit?);
        self.seen.push(origin.applied.clone());
        origin.applied.insert(position);
        Some(position)
    }

    /// Purges everything that is due on one replica, in one commit.
    pub(super) fn purge(&mut self, replica: usize, stable: &VersionVector) {
        let origin = &mut self.replicas[replica];
        let wall = origin.wall(self.now_ms);
        let hlc = origin.clock.reserve(wall, origin.tables.rows.len() as u64 + 1);
        let mut preparation = Preparation::begin(origin.id, &origin.state.vector, hlc, wall);
        let mut workspace = Workspace::new(&origin.tables);
        for id in origin.tables.rows.keys() {
            preparation.purge(&mut workspace, id, stable).unwrap();
        }
        let Some(commit) = preparation.finish() else {
            return;
        };
        origin.apply(&EncodedCommit::from(commit.clone()).bytes);
        self.seen.push(origin.applied.clone());
        origin.applied.insert(self.commits.len());
        self.commits.push(commit);
    }

    /// Delivers a commit to a replica and returns the commits that were applied as a result, in
    /// order.
    pub(super) fn deliver(&mut self, target: usize, commit: usize) -> Vec<usize> {
        let replica = &self.replicas[target];
        if !replica.applied.contains(&commit) {
            let mut workspace = Workspace::new(&replica.tables);
            let sweeps = workspace
                .sweeps_before(&self.commits[commit], replica.id.region)
                .unwrap();
            if !sweeps.is_empty() {
                self.write(target, &sweeps);
            }
        }
        deliver(&mut self.replicas[target], &self.commits, commit, self.now_ms)
    }

    /// Delivers the commits that `source` has applied to `target`.
    pub(super) fn sync(&mut self, source: usize, target: usize) {
        for commit in self.replicas[source].applied.clone() {
            self.deliver(target, commit);
        }
    }

    /// Checks that a resync of `target` from `source` yields the same rows as applying the commits.
    pub(super) fn assert_join_equals_replay(&self, target: usize, source: usize) {
        let mut joined = self.replicas[target].fork();
        joined.join(&self.replicas[source]);
        let commits: Vec<usize> = joined.applied.iter().copied().collect();
        assert_eq!(joined.tables, self.observer(&commits).tables);
    }

    /// Delivers every commit to every replica.
    pub(super) fn settle(&mut self) {
        let count = self.commits.len();
        for target in 0..self.replicas.len() {
            for commit in 0..self.commits.len() {
                self.deliver(target, commit);
            }
            assert!(
                self.replicas[target].inbox.is_empty(),
                "all commits must be applied"
            );
        }
        // A delivery can cause a sweep.
        if self.commits.len() > count {
            self.settle();
        }
    }

    /// Returns a new replica that has received each commit twice, in the given order.
    pub(super) fn observer(&self, order: &[usize]) -> Replica {
        let mut observer = Replica::new(replica_id("observer"), 0);
        for commit in order.iter().flat_map(|commit| [*commit, *commit]) {
            deliver(&mut observer, &self.commits, commit, self.now_ms);
        }
        assert!(observer.inbox.is_empty(), "all commits must be applied");
        observer
    }

    /// Returns the changes to each row, in commit order.
    pub(super) fn events(&self) -> BTreeMap<RowId, Vec<Event<'_>>> {
        let mut events: BTreeMap<RowId, Vec<Event<'_>>> = BTreeMap::new();
        for (number, commit) in self.commits.iter().enumerate() {
            for (position, change) in commit.changes.iter().enumerate() {
                let meta = commit.change_meta(position);
                let event = Event {
                    commit: number,
                    position,
                    dot: meta.dot,
                    version: meta.version(),
                    delta: &change.delta,
                };
                events
                    .entry(crate::model::records::overlay::target_row(change))
                    .or_default()
                    .push(event);
            }
        }
        events
    }

    /// Returns whether `earlier` happened before `later`.
    pub(super) fn has_observed(&self, later: &Event<'_>, earlier: &Event<'_>) -> bool {
        if later.commit == earlier.commit {
            earlier.position < later.position
        } else {
            self.seen[later.commit].contains(&earlier.commit)
        }
    }

    /// Returns the last change made by an acknowledged write, and its position in the commit.
    pub(super) fn last_change(&self, write: &Acknowledged) -> (usize, &Change) {
        let commit = &self.commits[write.commit];
        let position = usize::try_from(write.version.hlc.0 - commit.hlc.0).unwrap();
        (position, &commit.changes[position])
    }
}

fn deliver(replica: &mut Replica, commits: &[Commit], commit: usize, now_ms: u64) -> Vec<usize> {
    let commit = commits[commit].clone();
    let source = commit.origin.region;
    let tick = Tick::from_millis(now_ms);
    replica
        .inbox
        .offer(&replica.state.vector, commit.into(), source, tick)
        .expect("no seq is used twice");
    let mut applied = Vec::new();
    while let Some(Dequeued::Next(next, _)) = replica.inbox.take_next(&replica.state.vector) {
        let EncodedCommit { commit, bytes, .. } = next;
        let commit_id = (commit.origin, commit.first_seq);
        let position = commits
            .iter()
            .position(|c| (c.origin, c.first_seq) == commit_id)
            .unwrap();
        replica.apply(&bytes);
        assert!(replica.applied.insert(position), "nothing is applied twice");
        applied.push(position);
    }
    applied
}

/// Sweeps at most `rows_max` rows of a dropped collection, and removes its marker if that suffices.
pub(super) fn sweep(world: &mut World, replica: usize, collection: Collection, rows_max: usize) {
    let local = &world.replicas[replica];
    let id = record(collection.record_type(), 0).row();
    let Some(marker) = DropMarker::from_row(local.row(&id)) else {
        return;
    };
    let parts = local
        .tables
        .rows
        .keys()
        .filter(|part| part.record == id.record && **part != id);
    let purges = parts.filter_map(|part| marker.sweep(part.clone(), &local.row(part).unwrap()));
    let writes: Vec<_> = purges
        .chain([marker.finish_sweep(id.clone())])
        .take(rows_max)
        .collect();
    world.write(replica, &writes);
}

/// Purges everything that is due on one replica, given what the other replicas have applied.
pub(super) fn purge(world: &mut World, replica: usize) {
    let others = world
        .replicas
        .iter()
        .enumerate()
        .filter(|(index, _)| *index != replica);
    let reports = others.map(|(_, other)| (other.id.region, Some(other.state.vector.clone())));
    let stable = Stability::default().observe(&world.replicas[replica].state.vector, reports.collect());
    world.purge(replica, &stable.vector);
}

pub(super) fn visible(replica: &Replica, id: &RowId, now_ms: u64) -> Row {
    let marker = DropMarker::from_row(replica.row(&id.record.clone().row()));
    let row = replica
        .row(id)
        .unwrap_or_else(|| Row::empty(id.record.record_type));
    row.visible_at(WallTime::from_millis(now_ms), marker.as_ref())
        .into_owned()
}

pub(super) fn assert_summaries_match_rows(replica: &Replica) {
    let mut rebuilt = BTreeMap::new();
    for id in replica.tables.rows.keys() {
        let summary = Summary::with_row(rebuilt.remove(&id.record), id, &replica.row(id).unwrap());
        rebuilt.extend(summary.map(|summary| (id.record.clone(), summary)));
    }
    let encoded = rebuilt
        .into_iter()
        .map(|(id, summary)| (id, values::encode_summary(&summary)));
    assert_eq!(replica.tables.summaries, encoded.collect::<BTreeMap<_, _>>());
}

pub(super) fn replica_id(region: &str) -> ReplicaId {
    let region: RegionId = region.parse().unwrap();
    ReplicaId {
        region,
        incarnation: crate::model::ids::Incarnation::FIRST,
    }
}
