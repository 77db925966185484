//! The operation history shared by all clients.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_core::model::ids::RegionId;
use atoll_core::model::records::RecordId;
use parking_lot::Mutex;

use crate::evidence::{BatchId, Guarantee, Moment, Operation, OperationId, Outcome, SessionId};
use crate::world::recorder::Recorder;

#[derive(Default)]
struct State {
    operations: Vec<Operation>,
    sessions: u32,
}

/// All operations so far. Clones share the same history.
#[derive(Clone)]
pub struct History {
    state: Arc<Mutex<State>>,
    pub recorder: Recorder,
}

impl History {
    pub fn new(recorder: Recorder) -> Self {
        Self {
            state: Arc::default(),
            recorder,
        }
    }

    pub fn new_session(&self) -> SessionId {
        let mut state = self.state.lock();
        state.sessions += 1;
        SessionId(state.sessions)
    }

    /// Returns the ID for a batch that starts with the next operation.
    pub fn next_batch(&self) -> BatchId {
        let position = self.state.lock().operations.len();
        BatchId(u32::try_from(position).expect("the operation count fits in a u32"))
    }

    /// Records the start of an operation and assigns its ID.
    pub fn start(&self, mut operation: Operation) -> OperationId {
        let mut state = self.state.lock();
        let id = u32::try_from(state.operations.len()).expect("the operation count fits in a u32");
        operation.id = OperationId(id);
        let record = &operation.record;
        let action = &operation.action;
        self.recorder.event(format_args!(
            "client {} #{id} {}/{}/{} in {}: {action:?}",
            operation.client.0,
            record.namespace,
            record.record_type.name(),
            record.key,
            operation.region,
        ));
        state.operations.push(operation);
        OperationId(id)
    }

    /// Records an operation's outcome. Home-region operations are attributed to the region that
    /// served them.
    pub fn finish(&self, id: OperationId, now: Moment, outcome: Outcome, served_by: Option<RegionId>) {
        self.recorder
            .event(format_args!("#{} finished: {outcome:?}", id.0));
        if matches!(outcome, Outcome::Unknown { .. }) {
            self.recorder.reached("outcome unknown to the client");
        }
        let mut state = self.state.lock();
        let operation = &mut state.operations[id.0 as usize];
        operation.ended = Some(now);
        operation.outcome = outcome;
        if let Some(region) = served_by.filter(|_| operation.guarantee == Guarantee::Home) {
            operation.region = region;
        }
    }

    /// Reports that an operation's response violates the API contract.
    pub fn report_violation(&self, id: OperationId, detail: &str) {
        let detail = format!("#{}: {detail}", id.0);
        self.recorder.report_violation("contract", detail);
    }

    /// Returns the currently recorded outcome of an operation.
    pub fn outcome(&self, id: OperationId) -> Outcome {
        self.state.lock().operations[id.0 as usize].outcome.clone()
    }

    /// Returns whether no operation is in flight.
    pub fn all_finished(&self) -> bool {
        let state = self.state.lock();
        state.operations.iter().all(|operation| operation.ended.is_some())
    }

    pub fn operations(&self) -> Vec<Operation> {
        self.state.lock().operations.clone()
    }

    /// Returns every record that an operation has accessed.
    pub fn records(&self) -> BTreeSet<RecordId> {
        let state = self.state.lock();
        let records = state.operations.iter().map(|operation| &operation.record);
        records.cloned().collect()
    }
}
