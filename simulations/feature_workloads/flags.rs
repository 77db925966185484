//! Enable-wins flag workload and checker. A client toggles flags in random regions during fault
//! injection. A flag must end up enabled if and only if some enable was not observed by any later
//! write.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_core::format::keys::RowKey;
use atoll_core::format::values::decode_row;
use atoll_core::model::causality::Dot;
use atoll_core::model::ids::RegionId;
use atoll_core::model::records::change::{Commit, Delta};
use atoll_core::model::records::rows::Row;
use atoll_core::model::records::{RecordId, RecordType};
use axum::body::Body;
use axum::http::Request;

use crate::evidence::{Evidence, Moment, Settled, Violation};
use crate::rng::Rng;
use crate::runner::run::RESPONSE_TIMEOUT;
use crate::world::{Gateway, time};

/// Mean interval between writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(300);
const DELETES_PERCENT: u64 = 10;

/// Sets and deletes flags in random regions.
pub async fn write(gateway: Gateway, regions: Vec<RegionId>, rng: Rng, tick: Duration, until: Moment) {
    while time::now() < until {
        tokio::time::sleep(rng.around(WRITE_INTERVAL)).await;
        let path = format!("/v1/data/switches/flags/f{}", rng.below(5));
        let request = if rng.percent(DELETES_PERCENT) {
            Request::delete(path).body(Body::empty())
        } else {
            let state = format!("{{\"enabled\":{}}}", rng.percent(50));
            Request::put(path).body(Body::from(state))
        };
        let request = request.expect("the request path is valid");
        let region = *rng.pick(&regions);
        // Ignore the outcome: the checker uses the logs.
        let _ = gateway.call(region, request, tick, RESPONSE_TIMEOUT).await;
    }
}

/// All logged writes to one flag, by dot.
type Writes<'a> = BTreeMap<Dot, (&'a Commit, &'a Delta)>;

/// Returns a violation for each flag whose final state does not match its logged writes.
pub fn check(evidence: &Evidence) -> Vec<Violation> {
    let mut flags: BTreeMap<Vec<u8>, (&RecordId, Writes<'_>)> = BTreeMap::new();
    for logged in &evidence.logged {
        let commit = &*logged.commit;
        for (seq, change) in (commit.first_seq..).zip(&commit.changes) {
            if change.record.record_type != RecordType::Flag {
                continue;
            }
            let key = RowKey::encode(logged.partition, &change.record.clone().row());
            let (_, writes) = flags
                .entry(key)
                .or_insert_with(|| (&change.record, Writes::new()));
            let dot = Dot {
                replica: commit.origin,
                seq,
            };
            writes.insert(dot, (commit, &change.delta));
        }
    }
    let mut violations = Vec::new();
    let final_states = evidence.final_states.iter();
    for (region, final_region) in final_states.filter(|_| matches!(evidence.settled, Settled::After(_))) {
        for (key, (record, writes)) in &flags {
            let row = final_region
                .rows
                .get(key.as_slice())
                .map(|bytes| decode_row(RecordType::Flag, bytes));
            let is_on = matches!(&row, Some(Ok(Row::Flag(row))) if row.is_enabled());
            if is_on != must_be_on(writes) {
                violations.push(Violation {
                    checker: "flags",
                    detail: format!(
                        "final state in {region} has {row:?} for {record:?}, which does not \
                         match its writes: {writes:?}"
                    ),
                });
            }
        }
    }
    violations
}

fn must_be_on(writes: &Writes<'_>) -> bool {
    let has_seen = |later: &Dot, commit: &Commit, earlier: &Dot| {
        if later.replica == earlier.replica {
            return earlier.seq < later.seq;
        }
        commit.deps.covers(earlier)
    };
    writes.iter().any(|(enable, (_, delta))| {
        let mut later = writes.iter();
        matches!(delta, Delta::FlagPut { enabled: true })
            && !later.any(|(later, (commit, _))| has_seen(later, commit, enable))
    })
}
