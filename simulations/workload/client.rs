//! A simulated client that sends one operation at a time to its current region.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll::model::ids::RegionId;
use atoll::model::record::{RecordId, RecordType};

use super::draws::Ask;
use super::history::History;
use super::repeats::Sending;
use super::{Workload, answers, requests};
use crate::dice::Dice;
use crate::evidence::{
    Action, Answer, ClientId, Condition, Moment, Operation, OperationId, Outcome, Promise, SessionId, Shown,
};
use crate::world::{Called, Gateway, time};

/// The namespace with the default policy.
pub(super) const PLAIN: &str = "plain";
/// The namespace with a home region, which is initially the first region.
pub const HOMED: &str = "homed";
/// The namespace that keeps siblings.
pub const KEPT: &str = "kept";
/// Default client timeout, longer than any request may take on the server.
pub(super) const TIMEOUT: Duration = Duration::from_secs(8);

pub struct Client {
    pub id: ClientId,
    /// Minimum one-way latency of a request.
    pub tick: Duration,
    pub dice: Dice,
    pub workload: Workload,
    pub regions: Vec<RegionId>,
    pub gateway: Gateway,
    pub history: History,
}

pub(super) struct Memory {
    region: RegionId,
    session: SessionId,
    /// Session for home-region operations when tokens are disabled, regardless of where they are
    /// sent.
    home_session: SessionId,
    /// The most recently observed home region.
    home: RegionId,
    /// The region that served the last request, or `None` if there was no response.
    pub(super) answered_by: Option<RegionId>,
    pub(super) values: u64,
    /// The last observed entity tag, by record and optional set member.
    pub(super) tags: BTreeMap<(RecordId, Option<String>), String>,
    pub(super) contexts: BTreeMap<RecordId, String>,
    pub(super) token: Option<String>,
}

impl Client {
    /// Runs operations until `until`.
    pub async fn run(self, until: Moment) {
        let mut memory = Memory {
            region: *self.dice.pick(&self.regions),
            session: self.history.new_session(),
            home_session: self.history.new_session(),
            home: self.regions[0],
            answered_by: None,
            values: 0,
            tags: BTreeMap::new(),
            contexts: BTreeMap::new(),
            token: None,
        };
        while time::now() < until {
            tokio::time::sleep(self.dice.around(self.workload.think)).await;
            if time::now() >= until {
                break;
            }
            if self.dice.percent(self.workload.roaming_percent) {
                memory.region = *self.dice.pick(&self.regions);
                // A session only carries over to another region with a token.
                if !self.workload.tokens {
                    memory.session = self.history.new_session();
                }
            }
            self.operate(&mut memory).await;
            if self.workload.batches > 0 && self.dice.percent(20) {
                self.look_at_pair(memory.region).await;
            }
        }
    }

    async fn operate(&self, memory: &mut Memory) {
        let ask = self.draw(memory);
        let (level, promise) = self.level(&ask);
        let ids = self.begin(&ask, promise, memory);
        let delay = self.tick + self.dice.up_to(self.tick);
        let timeout = if self.dice.percent(self.workload.impatient_percent) {
            self.dice.up_to(Duration::from_millis(60))
        } else {
            TIMEOUT
        };
        let is_write = ask.parts.iter().all(|(_, action)| action.is_write());
        let is_keyed = is_write
            && self.workload.keyed_percent > 0
            && self.dice.percent(self.workload.keyed_percent)
            // A retry that reaches a new home region would be executed as a separate write.
            && (promise != Promise::Home || self.workload.hand_overs == 0);
        let sending = Sending {
            key: is_keyed.then(|| format!("operation-{}", ids[0].0)),
            region: memory.region,
            ask,
            level,
            delay,
        };
        match self.send_until_decided(&sending, timeout, memory).await {
            Ok(outcomes) => {
                let now = time::now();
                // Any forwarding region can reject a request, but only the home region evaluates
                // preconditions.
                let is_by_home = matches!(
                    outcomes.first(),
                    Some(Outcome::Done(_) | Outcome::Refused { status: 412, .. })
                );
                let answered_by = memory.answered_by;
                let answered_by = answered_by.filter(|_| promise == Promise::Home && is_by_home);
                memory.home = answered_by.unwrap_or(memory.home);
                for ((id, outcome), (record, action)) in ids.iter().zip(&outcomes).zip(&sending.ask.parts) {
                    if let Outcome::Done(Answer { tag: Some(tag), .. }) = outcome {
                        let member = action.only_member().map(str::to_owned);
                        memory.tags.insert((record.clone(), member), tag.clone());
                    }
                    self.history.end(*id, now, outcome.clone(), answered_by);
                }
                self.repeat_for_nothing(&sending, ids[0], &outcomes, memory).await;
            }
            Err(detail) => self.history.violated(ids[0], &detail),
        }
        // Start a new session after a broken connection, because the request may still be in
        // flight. Do the same after a timeout, which may have been spent waiting for the session's
        // dependencies.
        let outcome = self.history.outcome(ids[0]);
        if matches!(
            outcome,
            Outcome::Unknown { .. } | Outcome::Refused { status: 504, .. }
        ) {
            memory.session = self.history.new_session();
            memory.home_session = self.history.new_session();
            memory.token = None;
        }
    }

    fn level(&self, ask: &Ask) -> (Option<&'static str>, Promise) {
        let drawn = *self
            .dice
            .pick(&[None, None, None, Some("local_quorum"), Some("eventual")]);
        let (record, first) = &ask.parts[0];
        let mut actions = ask.parts.iter().map(|(_, action)| action);
        let has_condition = actions.any(|action| *action.condition() != Condition::None);
        if record.namespace.as_str() == HOMED {
            // If all writes go to the home region, their consistency level does not matter.
            let is_any = self.workload.home_writes && first.is_write();
            let level = match is_any {
                true => *self.dice.pick(&[Some("strong"), None, Some("eventual")]),
                false => Some("strong"),
            };
            (level, Promise::Home)
        } else if !has_condition && self.dice.percent(self.workload.majority_percent) {
            (Some("global_quorum"), Promise::Majority)
        } else if !first.is_write() && drawn == Some("eventual") && !self.workload.is_alone {
            (drawn, Promise::Node)
        } else {
            (drawn, Promise::Region)
        }
    }

    fn begin(&self, ask: &Ask, promise: Promise, memory: &Memory) -> Vec<OperationId> {
        let session = match promise {
            Promise::Home if !self.workload.tokens => memory.home_session,
            // Without a token, reads on different nodes need not be monotonic.
            Promise::Node if !self.workload.tokens => self.history.new_session(),
            _ => memory.session,
        };
        let is_at_home = promise == Promise::Home;
        let batch = ask.is_batch.then(|| self.history.next_batch());
        let begin = |(record, action): &(RecordId, Action)| {
            self.history.begin(Operation {
                id: OperationId(0), // Assigned by the history.
                client: self.id,
                session,
                batch,
                region: if is_at_home { memory.home } else { memory.region },
                promise,
                record: record.clone(),
                action: action.clone(),
                started: time::now(),
                ended: None,
                outcome: Outcome::Unknown { status: None },
            })
        };
        ask.parts.iter().map(begin).collect()
    }
}

/// Reads the final values of `records` in `region`. Fails if any record cannot be read.
pub async fn read_all(
    gateway: Gateway,
    region: RegionId,
    records: Vec<RecordId>,
    delay: Duration,
) -> Result<BTreeMap<RecordId, Shown>, String> {
    let mut reads = BTreeMap::new();
    for record in records {
        let action = match record.record_type {
            RecordType::Register => Action::Get,
            RecordType::Counter => Action::Count,
            RecordType::Set => Action::Members,
            _ => Action::Fields,
        };
        let request = requests::request(&record, &action, requests::Wishes::default());
        let called = gateway.call(region, request, delay, TIMEOUT).await;
        let Called::Answered(response) = called else {
            return Err(format!(
                "{region} did not respond to a read of {}: {called:?}",
                record.key
            ));
        };
        match answers::outcome(&action, &response)? {
            Outcome::Done(answer) => reads.insert(record, answer.shown),
            other => return Err(format!("{region} rejected a read of {}: {other:?}", record.key)),
        };
    }
    Ok(reads)
}
