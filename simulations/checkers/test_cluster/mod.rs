//! An in-memory cluster for testing the checkers. Regions execute operations with the store's data
//! model, exchange commits in any causal order and record evidence. There is no clock, network or
//! disk: the test drives every step.
//!
//! The resulting histories are valid, so they also test the checkers for false positives.

mod actions;
mod edits;
mod region;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::keys::{NameKey, RowKey};
use atoll_core::format::values::{encode_row, encode_summary};
use atoll_core::model::causality::Lineage;
use atoll_core::model::ids::{Incarnation, LogIndex, PartitionCount, PartitionId, ReplicaId};
use atoll_core::model::partitions::partition::{CommitOrder, delivery};
use atoll_core::model::partitions::{DigestTree, DigestUpdate, RowHasher, combined_root, partition_of};
use atoll_core::model::records::change::Commit;
use atoll_core::model::records::{Preparation, RecordId, Workspace};
use atoll_core::model::request::WriteRequest;
use atoll_core::model::time::Hlc;
use data_encoding::HEXLOWER;

use crate::evidence::{
    Action, Advertised, BatchId, ClientId, Condition, Evidence, FinalRegion, Guarantee, Logged, Moment,
    Operation, OperationId, Outcome, SessionId, Settled,
};

pub(crate) use actions::{
    add, add_if, all_fields, all_members, contains, delete, fields, members, members_if, moment, put, put_if,
    record, region, rejected_with, value,
};
pub(crate) use edits::{
    assert_accepted, assert_found, assert_passes, edit_commits, entries, entry, final_region_mut,
    response_mut, set_condition, set_final_read, set_observed,
};
use region::{NOW, Region, outcome, to_write_request};

/// Number of partitions. Greater than one so that records span partitions.
pub(crate) const PARTITIONS: u32 = 2;

#[derive(Debug)]
pub(crate) struct Cluster {
    regions: Vec<Region>,
    evidence: Evidence,
    millis: u64,
    order: u64,
    /// Outcome of each executed operation, by operation ID.
    outcomes: BTreeMap<usize, Outcome>,
}

impl Cluster {
    /// Creates a cluster of empty regions.
    pub(crate) fn new(names: &[&str]) -> Self {
        let region = |name: &&str| Region {
            replica: ReplicaId {
                region: name.parse().unwrap(),
                incarnation: Incarnation::FIRST,
            },
            tables: region::Tables::default(),
            vectors: BTreeMap::new(),
            logs: BTreeMap::new(),
            last_hlc: Hlc(1000),
        };
        Self {
            regions: names.iter().map(region).collect(),
            evidence: Evidence::default(),
            millis: 0,
            order: 0,
            outcomes: BTreeMap::new(),
        }
    }

    /// Advances time by one millisecond.
    pub(crate) fn tick(&mut self) -> Moment {
        self.millis += 1;
        moment(self.millis)
    }

    /// Advances a region's HLC by `ticks`.
    pub(crate) fn advance_clock(&mut self, region: usize, ticks: u64) {
        let region = &mut self.regions[region];
        region.last_hlc = region.last_hlc.plus(ticks);
    }

    /// Starts an operation and returns its ID.
    pub(crate) fn start(&mut self, client: u16, region: usize, name: &str, action: Action) -> usize {
        let started = self.tick();
        let id = self.evidence.operations.len();
        self.evidence.operations.push(Operation {
            guarantee: Guarantee::Region,
            id: OperationId(u32::try_from(id).unwrap()),
            client: ClientId(client),
            session: SessionId(u32::from(client) * 10 + u32::try_from(region).unwrap()),
            batch: None,
            region: self.regions[region].replica.region,
            record: record(name),
            action,
            started,
            ended: None,
            outcome: Outcome::Unknown { status: None },
        });
        id
    }

    /// Executes operations from one region as a group. Writes to the same partition share a commit.
    pub(crate) fn execute(&mut self, ids: &[usize]) {
        let at = self.tick();
        for partition in partitions() {
            let in_partition = ids
                .iter()
                .copied()
                .filter(|id| record_partition(&self.operation(*id).record) == partition);
            let (writes, reads): (Vec<usize>, Vec<usize>) =
                in_partition.partition(|id| self.operation(*id).action.is_write());
            if !writes.is_empty() {
                self.commit(at, partition, &writes);
            }
            for id in reads {
                let region = &self.regions[self.region_of(id)];
                let outcome = Outcome::Done(region.read(self.operation(id)));
                self.outcomes.insert(id, outcome);
            }
        }
    }

    /// Delivers an executed operation's response to its client.
    pub(crate) fn respond(&mut self, id: usize) {
        self.close(id, self.outcomes[&id].clone());
    }

    /// Ends an operation with an unknown outcome.
    pub(crate) fn lose_response(&mut self, id: usize) {
        self.close(id, Outcome::Unknown { status: None });
    }

    /// Rejects an operation with status 503. Panics if it was already executed.
    pub(crate) fn reject(&mut self, id: usize) {
        assert!(!self.outcomes.contains_key(&id));
        self.close(id, rejected_with(503));
    }

    /// Executes operations as a group and delivers their responses.
    pub(crate) fn complete_all(&mut self, ids: &[usize]) {
        self.execute(ids);
        for id in ids {
            self.respond(*id);
        }
    }

    /// Runs one operation to completion and returns its ID.
    pub(crate) fn act(&mut self, client: u16, region: usize, name: &str, action: Action) -> usize {
        let id = self.start(client, region, name, action);
        self.complete_all(&[id]);
        id
    }

    /// Starts operations as one batch.
    pub(crate) fn start_batch(&mut self, client: u16, region: usize, parts: &[(&str, Action)]) -> Vec<usize> {
        let ids: Vec<usize> = parts
            .iter()
            .map(|(name, action)| self.start(client, region, name, action.clone()))
            .collect();
        let started = self.operation(ids[0]).started;
        for id in &ids {
            let operation = &mut self.evidence.operations[*id];
            operation.batch = Some(BatchId(u32::try_from(ids[0]).unwrap()));
            operation.started = started;
        }
        ids
    }

    /// Returns the entity tag from the latest operation that received one.
    pub(crate) fn last_tag(&self) -> Option<String> {
        let responses = self.evidence.operations.iter().filter_map(Operation::response);
        responses.filter_map(|response| response.tag.clone()).next_back()
    }

    /// Builds a register write whose causal context covers every version in `region`.
    pub(crate) fn merge(&self, region: usize, name: &str, value: &str) -> Action {
        let row = self.regions[region].tables.register(&record(name));
        let versions = row.versions().iter().map(|version| version.version().to_string());
        Action::Put {
            value: value.to_owned().into(),
            condition: Condition::None,
            context: Some(versions.collect::<Vec<_>>().join("+")),
        }
    }

    /// Replicates up to `count` missing, causally ready commits from one region to another.
    pub(crate) fn deliver(&mut self, from: usize, to: usize, mut count: usize) {
        for partition in partitions() {
            let log = self.regions[from]
                .logs
                .get(&partition)
                .cloned()
                .unwrap_or_default();
            for commit in log {
                let vector = self.regions[to].vectors.entry(partition).or_default();
                if count > 0 && delivery(vector, &commit) == CommitOrder::Next {
                    count -= 1;
                    let at = self.tick();
                    let region = &mut self.regions[to];
                    let mut workspace = Workspace::new(&region.tables);
                    workspace.apply(&commit, &Lineage::default()).unwrap();
                    let overlay = workspace.into_overlay();
                    region.tables.write(overlay);
                    region.last_hlc = region.last_hlc.max(commit.last_hlc());
                    self.log(at, to, partition, commit);
                }
            }
        }
    }

    /// Replicates all commits to all regions.
    pub(crate) fn deliver_all(&mut self) {
        let all = 0..self.regions.len();
        for _ in all.clone() {
            for from in all.clone() {
                for to in all.clone() {
                    self.deliver(from, to, usize::MAX);
                }
            }
        }
    }

    /// Records an advertisement of the region's current version vectors.
    pub(crate) fn advertise(&mut self, region: usize) {
        let at = self.tick();
        for (partition, vector) in self.regions[region].vectors.clone() {
            self.order += 1;
            self.evidence.advertised.push(Advertised {
                at,
                order: self.order,
                region: self.regions[region].replica.region,
                partition,
                vector,
            });
        }
    }

    /// Completes replication, captures the final state and returns the evidence.
    pub(crate) fn finish(mut self) -> Evidence {
        self.deliver_all();
        for region in 0..self.regions.len() {
            self.advertise(region);
            let final_region = self.final_region(region);
            let name = self.regions[region].replica.region;
            self.evidence.final_states.insert(name, final_region);
        }
        self.evidence.settled = Settled::After(Duration::from_secs(1));
        self.evidence
    }

    // --- internals

    fn operation(&self, id: usize) -> &Operation {
        &self.evidence.operations[id]
    }

    fn close(&mut self, id: usize, outcome: Outcome) {
        let ended = self.tick();
        let operation = &mut self.evidence.operations[id];
        operation.ended = Some(ended);
        operation.outcome = outcome;
    }

    fn region_of(&self, id: usize) -> usize {
        let name = self.operation(id).region;
        let mut regions = self.regions.iter();
        regions.position(|region| region.replica.region == name).unwrap()
    }

    fn log(&mut self, at: Moment, region: usize, partition: PartitionId, commit: Arc<Commit>) {
        self.order += 1;
        let order = self.order;
        let region = &mut self.regions[region];
        region
            .vectors
            .entry(partition)
            .or_default()
            .advance(commit.origin, commit.last_seq());
        let log = region.logs.entry(partition).or_default();
        log.push(Arc::clone(&commit));
        self.evidence.logged.push(Logged {
            at,
            order,
            region: region.replica.region,
            partition,
            index: LogIndex(log.len() as u64),
            commit,
        });
    }

    fn commit(&mut self, at: Moment, partition: PartitionId, ids: &[usize]) {
        let region = self.region_of(ids[0]);
        let requests: Vec<WriteRequest> = ids
            .iter()
            .map(|id| to_write_request(self.operation(*id)))
            .collect();
        let local = &mut self.regions[region];
        let vector = local.vectors.entry(partition).or_default().clone();
        let hlc = local.last_hlc.plus(1);
        let mut preparation = Preparation::begin(local.replica, &vector, hlc, NOW);
        let mut workspace = Workspace::new(&local.tables);
        let results: Vec<_> = requests
            .iter()
            .map(|request| preparation.execute(&mut workspace, request).unwrap())
            .collect();
        let overlay = workspace.into_overlay();
        local.tables.write(overlay);
        if let Some(commit) = preparation.finish() {
            local.last_hlc = commit.last_hlc();
            self.log(at, region, partition, Arc::new(commit));
        }
        for (id, result) in ids.iter().zip(results) {
            self.outcomes.insert(*id, outcome(result));
        }
    }

    fn final_region(&self, region: usize) -> FinalRegion {
        let region = &self.regions[region];
        let mut final_region = FinalRegion {
            vectors: region.vectors.clone(),
            conflict_log: region.tables.conflict_log.clone(),
            ..FinalRegion::default()
        };
        let hasher = RowHasher::default();
        let mut digests = vec![DigestTree::default(); PARTITIONS as usize];
        for (id, row) in &region.tables.rows {
            let partition = record_partition(&id.record);
            let key = RowKey::encode(partition, id);
            let value = encode_row(row);
            let exchange = DigestUpdate {
                key: &key,
                before: None,
                after: Some(&value),
            };
            digests[usize::from(partition.0)].update(&hasher, &exchange);
            final_region.rows.insert(key.into(), value.into());
        }
        for (id, summary) in &region.tables.summaries {
            final_region
                .names
                .insert(NameKey::encode(id).into(), encode_summary(summary).into());
        }
        let roots: Vec<_> = digests.iter().map(DigestTree::root).collect();
        final_region.digests = roots.iter().map(ToString::to_string).collect();
        final_region.scanned_digests = final_region.digests.clone();
        final_region.digest_root = HEXLOWER.encode(&combined_root(&roots));
        for operation in &self.evidence.operations {
            let observed = region.read_record(&operation.record);
            final_region.reads.insert(operation.record.clone(), observed);
        }
        final_region
    }
}

/// Removes logs and storage contents, leaving only the evidence available over HTTP.
pub(crate) fn without_logs(mut evidence: Evidence) -> Evidence {
    evidence.logged.clear();
    evidence.advertised.clear();
    for final_region in evidence.final_states.values_mut() {
        final_region.rows.clear();
        final_region.names.clear();
        final_region.vectors.clear();
        final_region.scanned_digests.clear();
    }
    evidence
}

fn record_partition(record: &RecordId) -> PartitionId {
    partition_of(
        &record.namespace,
        &record.key,
        PartitionCount::new(PARTITIONS).unwrap(),
    )
}

fn partitions() -> impl Iterator<Item = PartitionId> {
    PartitionCount::new(PARTITIONS).unwrap().ids()
}
