//! A simulated client that sends one operation at a time to its current region.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_core::model::ids::RegionId;
use atoll_core::model::records::{RecordId, RecordType};

use super::generator::RequestPlan;
use super::history::History;
use super::retries::PendingRequest;
use super::{Workload, requests, responses};
use crate::evidence::{
    Action, ClientId, Condition, Guarantee, Moment, Observed, Operation, OperationId, Outcome, SessionId,
    SuccessResponse,
};
use crate::rng::Rng;
use crate::world::{CallResult, Gateway, time};

/// The namespace with the default policy.
pub const PLAIN_NAMESPACE: &str = "plain";
/// The namespace with a home region, which is initially the first region.
pub const HOME_NAMESPACE: &str = "homed";
/// The namespace that keeps siblings.
pub const SIBLINGS_NAMESPACE: &str = "kept";
/// Default client timeout, longer than any request may take on the server.
pub(super) const TIMEOUT: Duration = Duration::from_secs(8);

pub struct Client {
    pub id: ClientId,
    /// Minimum one-way latency of a request.
    pub tick: Duration,
    pub rng: Rng,
    pub workload: Workload,
    pub regions: Vec<RegionId>,
    pub gateway: Gateway,
    pub history: History,
}

pub(super) struct ClientState {
    region: RegionId,
    session: SessionId,
    /// Session for home-region operations when tokens are disabled, regardless of where they are
    /// sent.
    home_session: SessionId,
    /// The most recently observed home region.
    home: RegionId,
    /// The region that served the last request, or `None` if there was no response.
    pub(super) served_by: Option<RegionId>,
    pub(super) values: u64,
    /// The last observed entity tag, by record and optional set member.
    pub(super) tags: BTreeMap<(RecordId, Option<String>), String>,
    pub(super) contexts: BTreeMap<RecordId, String>,
    pub(super) token: Option<String>,
}

impl Client {
    /// Runs operations until `until`.
    pub async fn run(self, until: Moment) {
        let mut state = ClientState {
            region: *self.rng.pick(&self.regions),
            session: self.history.new_session(),
            home_session: self.history.new_session(),
            home: self.regions[0],
            served_by: None,
            values: 0,
            tags: BTreeMap::new(),
            contexts: BTreeMap::new(),
            token: None,
        };
        while time::now() < until {
            tokio::time::sleep(self.rng.around(self.workload.think_time)).await;
            if time::now() >= until {
                break;
            }
            if self.rng.percent(self.workload.roaming_percent) {
                state.region = *self.rng.pick(&self.regions);
                // A session only carries over to another region with a token.
                if !self.workload.tokens {
                    state.session = self.history.new_session();
                }
            }
            self.run_operation(&mut state).await;
            if self.workload.batches > 0 && self.rng.percent(20) {
                self.check_pair(state.region).await;
            }
        }
    }

    async fn run_operation(&self, state: &mut ClientState) {
        let plan = self.draw(state);
        let (level, guarantee) = self.level(&plan);
        let ids = self.record_start(&plan, guarantee, state);
        let delay = self.tick + self.rng.up_to(self.tick);
        let timeout = if self.rng.percent(self.workload.disconnect_percent) {
            self.rng.up_to(Duration::from_millis(60))
        } else {
            TIMEOUT
        };
        let is_write = plan.parts.iter().all(|(_, action)| action.is_write());
        let is_keyed =
            is_write && self.workload.keyed_percent > 0 && self.rng.percent(self.workload.keyed_percent);
        let pending = PendingRequest {
            key: is_keyed.then(|| format!("operation-{}", ids[0].0)),
            region: state.region,
            plan,
            level,
            delay,
        };
        match self.send_until_decided(&pending, timeout, state).await {
            Ok(outcomes) => {
                let now = time::now();
                // Any forwarding region can reject a request, but only the home region evaluates
                // preconditions.
                let is_from_home = matches!(
                    outcomes.first(),
                    Some(Outcome::Done(_) | Outcome::Rejected { status: 412, .. })
                );
                let served_by = state.served_by;
                let served_by = served_by.filter(|_| guarantee == Guarantee::Home && is_from_home);
                state.home = served_by.unwrap_or(state.home);
                for ((id, outcome), (record, action)) in ids.iter().zip(&outcomes).zip(&pending.plan.parts) {
                    if let Outcome::Done(SuccessResponse { tag: Some(tag), .. }) = outcome {
                        let member = action.only_member().map(str::to_owned);
                        state.tags.insert((record.clone(), member), tag.clone());
                    }
                    self.history.finish(*id, now, outcome.clone(), served_by);
                }
                self.check_replay(&pending, ids[0], &outcomes, state).await;
            }
            Err(detail) => self.history.report_violation(ids[0], &detail),
        }
        // Start a new session after a broken connection, because the request may still be in
        // flight. Do the same after a timeout, which may have been spent waiting for the session's
        // dependencies.
        let outcome = self.history.outcome(ids[0]);
        if matches!(
            outcome,
            Outcome::Unknown { .. } | Outcome::Rejected { status: 504, .. }
        ) {
            state.session = self.history.new_session();
            state.home_session = self.history.new_session();
            state.token = None;
        }
    }

    fn level(&self, plan: &RequestPlan) -> (Option<&'static str>, Guarantee) {
        let drawn = *self
            .rng
            .pick(&[None, None, None, Some("local_quorum"), Some("eventual")]);
        let (record, first) = &plan.parts[0];
        let mut actions = plan.parts.iter().map(|(_, action)| action);
        let has_condition = actions.any(|action| *action.condition() != Condition::None);
        if record.namespace.as_str() == HOME_NAMESPACE {
            // If all writes go to the home region, their consistency level does not matter.
            let allows_any_level = self.workload.home_writes && first.is_write();
            let level = if allows_any_level {
                *self.rng.pick(&[Some("strong"), None, Some("eventual")])
            } else {
                Some("strong")
            };
            (level, Guarantee::Home)
        } else if !has_condition && self.rng.percent(self.workload.majority_percent) {
            (Some("global_quorum"), Guarantee::Majority)
        } else if !first.is_write() && drawn == Some("eventual") && !self.workload.is_single_node {
            (drawn, Guarantee::Node)
        } else {
            (drawn, Guarantee::Region)
        }
    }

    fn record_start(
        &self,
        plan: &RequestPlan,
        guarantee: Guarantee,
        state: &ClientState,
    ) -> Vec<OperationId> {
        let session = match guarantee {
            Guarantee::Home if !self.workload.tokens => state.home_session,
            // Without a token, reads on different nodes need not be monotonic.
            Guarantee::Node if !self.workload.tokens => self.history.new_session(),
            _ => state.session,
        };
        let is_at_home = guarantee == Guarantee::Home;
        let batch = plan.is_batch.then(|| self.history.next_batch());
        let start = |(record, action): &(RecordId, Action)| {
            self.history.start(Operation {
                id: OperationId(0), // Assigned by the history.
                client: self.id,
                session,
                batch,
                region: if is_at_home { state.home } else { state.region },
                guarantee,
                record: record.clone(),
                action: action.clone(),
                started: time::now(),
                ended: None,
                outcome: Outcome::Unknown { status: None },
            })
        };
        plan.parts.iter().map(start).collect()
    }
}

/// Reads the final values of `records` in `region`. Fails if any record cannot be read.
pub async fn read_all(
    gateway: Gateway,
    region: RegionId,
    records: Vec<RecordId>,
    delay: Duration,
) -> Result<BTreeMap<RecordId, Observed>, String> {
    let mut reads = BTreeMap::new();
    for record in records {
        let action = match record.record_type {
            RecordType::Register => Action::Get,
            RecordType::Counter => Action::Count,
            RecordType::Set => Action::Members,
            _ => Action::Fields,
        };
        let request = requests::request(&record, &action, requests::HeaderOptions::default());
        let result = gateway.call(region, request, delay, TIMEOUT).await;
        let CallResult::Responded(response) = result else {
            return Err(format!(
                "{region} did not respond to a read of {}: {result:?}",
                record.key
            ));
        };
        match responses::outcome(&action, &response)? {
            Outcome::Done(success) => reads.insert(record, success.observed),
            other => return Err(format!("{region} rejected a read of {}: {other:?}", record.key)),
        };
    }
    Ok(reads)
}
