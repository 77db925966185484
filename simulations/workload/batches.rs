//! Client-side check that a partial batch is never visible.
//!
//! Each batch writes two registers back to back, and no other operation writes them. The same batch
//! therefore wins both registers in every region, and a listing must show consecutive timestamps.

use atoll_core::model::ids::RegionId;
use atoll_core::model::records::{RecordId, RecordType, Version};
use serde_json::Value;

use super::client::{Client, ClientState, PLAIN_NAMESPACE, TIMEOUT};
use super::generator::{record, tag};
use super::requests;
use crate::evidence::{Action, Condition};
use crate::world::CallResult;

impl Client {
    /// Returns the two writes to a register pair.
    pub(super) fn pair(&self, tag: &str, state: &mut ClientState) -> [(RecordId, Action); 2] {
        let value = self.unique_value(state);
        ["left", "right"].map(|side| {
            let action = Action::Put {
                value: format!("{value}-{side}").into(),
                condition: Condition::None,
                context: None,
            };
            let key = format!("{tag}pair-{side}");
            (record(PLAIN_NAMESPACE, RecordType::Register, &key), action)
        })
    }

    /// Lists a register pair and checks that both registers are absent or come from the same batch.
    pub(super) async fn check_pair(&self, region: RegionId) {
        let prefix = format!("{}pair-", tag(self.rng.below(self.workload.keys)));
        let request = requests::list(PLAIN_NAMESPACE, &prefix);
        let result = self.gateway.call(region, request, self.tick, TIMEOUT).await;
        let CallResult::Responded(response) = result else {
            return;
        };
        if response.status().as_u16() != 200 {
            return;
        }
        let recorder = &self.history.recorder;
        match versions(response.body()).as_deref() {
            Some([]) => {}
            Some([left, right]) if left.region == right.region && left.hlc.plus(1) == right.hlc => {
                recorder.reached("pair of a batch listed");
            }
            Some(versions) => {
                let detail = format!("{region} listed a partial batch: {prefix} has versions {versions:?}");
                recorder.report_violation("batches", detail);
            }
            None => recorder.report_violation("contract", format!("{region} returned a malformed listing")),
        }
    }
}

fn versions(body: &[u8]) -> Option<Vec<Version>> {
    let body: Value = serde_json::from_slice(body).ok()?;
    let keys = body["keys"].as_array()?.iter();
    keys.map(|key| key["version"].as_str()?.parse().ok()).collect()
}
