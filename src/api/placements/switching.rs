//! Orders a node's requests for a placement when the node switches to another member region
//! (decision 0106). Clients do not notice the switch, and a delete in the new member must observe
//! the writes that the previous member acknowledged.

use std::collections::BTreeMap;

use atoll_coordinator::consistency::Retry;
use atoll_core::format::RelayedHeaders;
use atoll_core::format::codec::{self, DecodeError};
use atoll_core::model::ids::RegionId;
use atoll_core::model::namespaces::Location;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use crate::EngineApi;
use crate::peer_http::take_header;

/// Internal header that makes a member run [`catch_up`] before a proxied request.
pub(super) const CATCH_UP_HEADER: &str = "atoll-catch-up";

/// Internal header with an encoded `BucketAccess` in a request, or a `DependencyUpdate` in a
/// response. The name is invalid in HTTP, so neither a client nor an object can supply the header.
pub(super) const DEPENDENCIES_HEADER: &str = ":dependencies";

/// Removes and decodes the [`DEPENDENCIES_HEADER`].
pub(super) fn take_dependencies<T: DeserializeOwned>(
    headers: &mut RelayedHeaders,
) -> Result<Option<T>, DecodeError> {
    let Some(value) = take_header(headers, DEPENDENCIES_HEADER) else {
        return Ok(None);
    };
    codec::decode("the dependencies of a proxied request", &value).map(Some)
}

/// The member that last responded to a request that this node proxied, for each engine.
#[derive(Default)]
pub(super) struct LastMembers(Mutex<BTreeMap<Location, RegionId>>);

impl LastMembers {
    pub(super) fn get(&self, engine: Location) -> Option<RegionId> {
        self.0.lock().get(&engine).copied()
    }

    pub(super) fn set(&self, engine: Location, member: RegionId) {
        self.0.lock().insert(engine, member);
    }

    /// Prepares a local engine for a request, if this node proxied the preceding request.
    pub(super) async fn switch_to_local(&self, engine: Location, api: &EngineApi) {
        if self.get(engine).is_some() {
            Box::pin(catch_up(api)).await;
            self.0.lock().remove(&engine);
        }
    }
}

/// Waits until a placement engine has the writes of the other members. Skips unreachable members,
/// so that the placement stays available during a partition.
pub(super) async fn catch_up(engine: &EngineApi) {
    let executor = engine.executor().as_ref();
    // A barrier without a key covers all partitions, so any namespace of the placement will do.
    let Some(namespace) = engine.scope().any_placed_namespace() else {
        return;
    };
    let Ok(admission) = engine.admitter().admit_unlimited() else {
        return;
    };
    let retry = Retry {
        executor,
        admission: &admission,
        namespace: &namespace,
    };
    retry.catch_up(None).await;
}
