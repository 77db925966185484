//! The state through which operators start the sweepers and follow their scans.

use std::collections::BTreeMap;

use atoll_core::model::durability::DurabilityState;
use atoll_core::model::objects::{Amount, QuarantineAction, QuarantineReport, UnknownKind};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// One of the two sweepers.
#[derive(Clone, Copy)]
pub enum Sweep {
    Shards,
    Cold,
}

/// A scan in progress.
pub struct ScanTicket {
    sweep: Sweep,
    /// Number of requests before the scan started.
    requests: u64,
    pub is_requested: bool,
    /// Whether the sweeper must first end the quarantine period.
    pub should_expire: bool,
}

#[derive(Default)]
struct State {
    requests: u64,
    /// Number of requests that each sweeper has served.
    served: [u64; 2],
    errors: [Option<String>; 2],
    should_expire: bool,
    has_unreadable_data: bool,
    adopted: u64,
    /// The latest loss of catalog slots for which scans were requested.
    loss: Option<u64>,
    held: BTreeMap<UnknownKind, Amount>,
}

/// The requests to one engine's sweepers, and their results.
#[derive(Default)]
pub struct SweepState {
    state: Mutex<State>,
    requested: [Notify; 2],
}

impl SweepState {
    pub fn request(&self, action: QuarantineAction) {
        if action == QuarantineAction::Report {
            return;
        }
        let mut state = self.state.lock();
        state.requests += 1;
        state.should_expire |= action == QuarantineAction::Expire;
        self.requested.iter().for_each(Notify::notify_one);
    }

    /// Requests the scans that restore lost catalog rows, once per `loss`. Returns whether they have
    /// succeeded. The sweepers repeat a failed scan.
    pub(crate) fn poll_rebuild(&self, loss: u64) -> bool {
        let previous = self.state.lock().loss;
        if previous != Some(loss) {
            self.request(QuarantineAction::Scan);
            self.state.lock().loss = Some(loss);
        }
        let report = self.report();
        !report.is_scanning && report.error.is_none()
    }

    pub async fn requested(&self, sweep: Sweep) {
        self.requested[sweep as usize].notified().await;
    }

    pub fn start(&self, sweep: Sweep) -> ScanTicket {
        let mut state = self.state.lock();
        ScanTicket {
            sweep,
            requests: state.requests,
            is_requested: state.served[sweep as usize] < state.requests,
            should_expire: std::mem::take(&mut state.should_expire),
        }
    }

    pub fn finish(&self, ticket: &ScanTicket, held: BTreeMap<UnknownKind, Amount>, error: Option<String>) {
        let mut state = self.state.lock();
        state.served[ticket.sweep as usize] = ticket.requests;
        state.errors[ticket.sweep as usize] = error;
        state.held = held;
    }

    /// Records the state of object data in the region's latest durability survey.
    pub fn on_survey(&self, chunks: Option<DurabilityState>) {
        self.state.lock().has_unreadable_data = chunks >= Some(DurabilityState::Unavailable);
    }

    /// Returns whether the rows of any node need data that this node's sweeps may find.
    pub(crate) fn has_unreadable_data(&self) -> bool {
        self.state.lock().has_unreadable_data
    }

    pub(crate) fn on_adopted(&self) {
        self.state.lock().adopted += 1;
    }

    pub fn report(&self) -> QuarantineReport {
        let state = self.state.lock();
        QuarantineReport {
            held: state.held.clone(),
            adopted: state.adopted,
            is_scanning: state.served.iter().any(|served| *served < state.requests),
            error: state.errors.iter().flatten().next().cloned(),
        }
    }
}
