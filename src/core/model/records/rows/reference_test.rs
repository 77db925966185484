//! Compares the row-based sets, maps and counters with the reference types in the `crdts` crate.
//!
//! Given the same operations, causal contexts and delivery order, both must have the same value on
//! every replica after every step. Objects and uploads are modeled as maps of versions and parts.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crdts::ctx::{AddCtx, RmCtx};
use crdts::{CmRDT, MVReg, Map, Orswot, PNCounter, VClock, map, mvreg, orswot, pncounter};
use proptest::prelude::*;

use super::actions_test::{SimulationObserver, record, run, steps};
use super::harness_test::{Replica, World};
use crate::model::ids::{ReplicaId, SubKey};
use crate::model::objects::object::null_version;
use crate::model::records::change::{Change, ConflictPolicy, Delta};
use crate::model::records::record::{RecordId, RecordType};
use crate::model::records::rows::{FieldRow, FieldValue, Row};
use crate::model::request::{Operation, WriteRequest};

type SetModel = Orswot<String, ReplicaId>;
type FieldModel = MVReg<Bytes, ReplicaId>;
type MapModel = Map<String, FieldModel, ReplicaId>;

/// All records of one replica.
#[derive(Clone, Default)]
struct Reference {
    sets: BTreeMap<RecordId, SetModel>,
    maps: BTreeMap<RecordId, MapModel>,
    /// All dots applied to each field, including removed dots. This is the causal context for
    /// writing or removing the field.
    fields: BTreeMap<(RecordId, String), VClock<ReplicaId>>,
    counters: BTreeMap<RecordId, PNCounter<ReplicaId>>,
}

#[derive(Clone)]
enum Effect {
    Set(RecordId, orswot::Op<String, ReplicaId>),
    Map(RecordId, map::Op<String, FieldModel, ReplicaId>),
    Counter(RecordId, pncounter::Op<ReplicaId>),
}

impl Reference {
    /// Executes a request and returns the effects to apply on other replicas.
    fn execute(&mut self, actor: ReplicaId, request: &WriteRequest) -> Vec<Effect> {
        let record = request.record();
        let mut effects = Vec::new();
        match &request.operation {
            Operation::UpdateSet { add, remove } => {
                for member in remove.iter().map(ToString::to_string) {
                    let set = self.sets.entry(record.clone()).or_default();
                    let context = set.contains(&member).derive_rm_ctx();
                    let op = set.rm(member, context);
                    self.apply_and_record(Effect::Set(record.clone(), op), &mut effects);
                }
                for member in add.iter().map(ToString::to_string) {
                    let set = self.sets.entry(record.clone()).or_default();
                    let context = set.contains(&member).derive_add_ctx(actor);
                    let op = set.add(member, context);
                    self.apply_and_record(Effect::Set(record.clone(), op), &mut effects);
                }
            }
            Operation::UpdateMap { set, remove } => {
                for field in remove {
                    self.remove(&record, field, &mut effects);
                }
                for (field, value) in set {
                    self.put(actor, &record, (field, value), &mut effects);
                }
            }
            Operation::AddCounter { amount } => {
                let counter = self.counters.entry(record.clone()).or_default();
                let step = amount.unsigned_abs();
                let effect = match amount {
                    0.. => counter.inc_many(actor, step),
                    _ => counter.dec_many(actor, step),
                };
                self.apply_and_record(Effect::Counter(record, effect), &mut effects);
            }
            _ => {}
        }
        effects
    }

    /// Mirrors a change to an object or upload. Uses the change instead of the request because the
    /// origin region assigns the version IDs.
    fn mirror_change(&mut self, actor: ReplicaId, change: &Change) -> Vec<Effect> {
        let record = &change.record;
        let mut effects = Vec::new();
        match &change.delta {
            // The `null` version does not behave like a map field. `convergence_test` covers it.
            Delta::ObjectPut { part, .. } if *part == null_version() => {}
            Delta::ObjectPut { part, value } => {
                self.put(actor, record, (part, &text(value)), &mut effects);
            }
            Delta::UploadPut { part, value } => {
                self.put(actor, record, (part, &text(value)), &mut effects);
            }
            Delta::ObjectRemove { part } | Delta::UploadRemove { part } => {
                self.remove(record, part, &mut effects);
            }
            _ => {}
        }
        effects
    }

    fn remove(&mut self, record: &RecordId, field: &SubKey, effects: &mut Vec<Effect>) {
        let field = field.to_string();
        let map = self.maps.entry(record.clone()).or_default();
        let seen = self.fields.get(&(record.clone(), field.clone()));
        let context = RmCtx {
            clock: seen.cloned().unwrap_or_default(),
        };
        let op = map.rm(field, context);
        self.apply_and_record(Effect::Map(record.clone(), op), effects);
    }

    fn put(
        &mut self,
        actor: ReplicaId,
        record: &RecordId,
        (field, value): (&SubKey, &Bytes),
        effects: &mut Vec<Effect>,
    ) {
        let map = self.maps.entry(record.clone()).or_default();
        let seen = self.fields.get(&(record.clone(), field.to_string()));
        let effect = map_update(map, field.as_str(), value, (seen, actor));
        self.apply_and_record(Effect::Map(record.clone(), effect), effects);
    }

    fn apply_and_record(&mut self, effect: Effect, effects: &mut Vec<Effect>) {
        self.apply(&effect);
        effects.push(effect);
    }

    fn apply(&mut self, effect: &Effect) {
        match effect.clone() {
            Effect::Set(record, op) => self.sets.entry(record).or_default().apply(op),
            Effect::Map(record, op) => {
                if let map::Op::Up { dot, key, .. } = &op {
                    let seen = self.fields.entry((record.clone(), key.clone())).or_default();
                    seen.apply(*dot);
                }
                self.maps.entry(record).or_default().apply(op);
            }
            Effect::Counter(record, op) => self.counters.entry(record).or_default().apply(op),
        }
    }
}

/// Builds a map update whose context is every dot observed for the field.
///
/// By default `crdts` gives the register the clock of the whole map. A value would then survive its
/// removal if another write to the field was concurrent with the removal. The entry's clock does
/// not work either, because it drops removed dots: an overwritten value would reappear on replicas
/// that apply its writer's remove first.
fn map_update(
    map: &MapModel,
    field: &str,
    value: &Bytes,
    (seen, actor): (Option<&VClock<ReplicaId>>, ReplicaId),
) -> map::Op<String, FieldModel, ReplicaId> {
    let AddCtx { dot, .. } = map.read_ctx().derive_add_ctx(actor);
    let mut clock = seen.cloned().unwrap_or_default();
    clock.apply(dot);
    let write = |register: &FieldModel, context: AddCtx<ReplicaId>| -> mvreg::Op<Bytes, ReplicaId> {
        register.write(value.clone(), context)
    };
    map.update(field.to_owned(), AddCtx { clock, dot }, write)
}

/// Converts a value to bytes that the reference model can store.
fn text(value: &impl std::fmt::Debug) -> Bytes {
    format!("{value:?}").into()
}

fn values<V: FieldValue>(row: &FieldRow<V>, text: impl Fn(&V) -> Bytes) -> BTreeSet<Bytes> {
    row.versions()
        .iter()
        .map(|version| text(&version.value))
        .collect()
}

/// Runs a reference model alongside each replica and compares the two.
struct ReferenceChecker {
    references: Vec<Reference>,
    /// Reference effects of each commit.
    effects: BTreeMap<usize, Vec<Effect>>,
    pending_effects: Vec<Effect>,
}

impl SimulationObserver for ReferenceChecker {
    fn before_write(&mut self, world: &World, replica: usize, requests: &[WriteRequest]) {
        let actor = world.replicas[replica].id;
        let reference = &mut self.references[replica];
        self.pending_effects = requests
            .iter()
            .flat_map(|request| reference.execute(actor, request))
            .collect();
    }

    fn after_write(&mut self, world: &World, replica: usize, commit: usize) {
        let actor = world.replicas[replica].id;
        let reference = &mut self.references[replica];
        for change in &world.commits[commit].changes {
            self.pending_effects
                .extend(reference.mirror_change(actor, change));
        }
        self.effects
            .insert(commit, std::mem::take(&mut self.pending_effects));
        self.compare(&world.replicas[replica], replica);
    }

    fn after_delivery(&mut self, world: &World, replica: usize, commits: &[usize]) {
        for effect in commits.iter().flat_map(|commit| &self.effects[commit]) {
            self.references[replica].apply(effect);
        }
        self.compare(&world.replicas[replica], replica);
    }
}

impl ReferenceChecker {
    fn compare(&self, replica: &Replica, position: usize) {
        for key in 0..2 {
            self.compare_set(replica, position, &record(RecordType::Set, key));
            for record_type in [RecordType::Map, RecordType::Object, RecordType::Upload] {
                self.compare_map(replica, position, &record(record_type, key));
            }
        }
        self.compare_counter(replica, position, &record(RecordType::Counter, 0));
    }

    fn compare_set(&self, replica: &Replica, position: usize, record: &RecordId) {
        let expected: BTreeSet<String> = self.references[position]
            .sets
            .get(record)
            .map(|set| set.read().val.into_iter().collect())
            .unwrap_or_default();
        let rows = replica.tables.rows.keys().filter(|row| row.record == *record);
        let members: BTreeSet<String> = rows
            .map(|row| row.sub_key.as_ref().unwrap().to_string())
            .collect();
        assert_eq!(members, expected, "{record:?} at {}", replica.id);
    }

    fn compare_map(&self, replica: &Replica, position: usize, record: &RecordId) {
        let mut expected: BTreeMap<String, BTreeSet<Bytes>> = BTreeMap::new();
        if let Some(map) = self.references[position].maps.get(record) {
            for entry in map.iter() {
                let (field, register) = entry.val;
                expected.insert(field.clone(), register.read().val.into_iter().collect());
            }
        }
        let rows = replica.tables.rows.keys().filter(|row| row.record == *record);
        let fields: BTreeMap<String, BTreeSet<Bytes>> = rows
            .filter(|id| id.sub_key != Some(null_version()))
            .map(|id| {
                let values = match replica.row(id) {
                    Some(Row::Field(row)) => values(&row, Bytes::clone),
                    Some(Row::Object(row)) => values(&row, text),
                    Some(Row::Upload(row)) => values(&row, text),
                    other => panic!("{id:?} is not a field row: {other:?}"),
                };
                (id.sub_key.as_ref().unwrap().to_string(), values)
            })
            .collect();
        assert_eq!(fields, expected, "{record:?} at {}", replica.id);
    }

    fn compare_counter(&self, replica: &Replica, position: usize, record: &RecordId) {
        let reference = self.references[position].counters.get(record);
        let expected = reference.map_or_else(|| "0".to_owned(), |counter| counter.read().to_string());
        let value = match replica.row(&record.clone().row()) {
            Some(Row::Counter(row)) => row.value(),
            _ => 0,
        };
        assert_eq!(value.to_string(), expected, "{record:?} at {}", replica.id);
    }
}

proptest! {
    #[test]
    fn rows_match_reference_crdts(
        replicas in 2_usize..5,
        steps in steps(Just(ConflictPolicy::Lww)),
    ) {
        let mut beside = ReferenceChecker {
            references: vec![Reference::default(); replicas],
            effects: BTreeMap::new(),
            pending_effects: Vec::new(),
        };
        let world = run(replicas, &steps, &mut beside);
        for (position, replica) in world.replicas.iter().enumerate() {
            beside.compare(replica, position);
        }
    }

    #[test]
    fn counters_are_the_sum_of_the_acknowledged_additions(
        replicas in 2_usize..5,
        steps in steps(Just(ConflictPolicy::Lww)),
    ) {
        let world = run(replicas, &steps, &mut ());
        let counter = record(RecordType::Counter, 0);
        let additions = world.acknowledged.iter().filter(|write| write.request.record() == counter);
        let sum: i128 = additions
            .map(|write| match write.request.operation {
                Operation::AddCounter { amount } => i128::from(amount),
                _ => panic!("this counter is never reset"),
            })
            .sum();
        for replica in &world.replicas {
            let value = match replica.row(&counter.clone().row()) {
                Some(Row::Counter(row)) => row.value(),
                _ => 0,
            };
            prop_assert_eq!(value, sum);
        }
    }
}
