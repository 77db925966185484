//! Executes a request on the node that the `Atoll-Target` header selects (decision 0076).
//!
//! The receiving node and the target both authenticate, authorize, admit and audit the request, so
//! relaying never grants additional access. A request is relayed at most once.

mod dev_cluster;
pub mod inbound;
mod outbound;

use std::sync::{Arc, OnceLock};

use atoll_coordinator::routing::{RelayRouter, RelayTarget};
use atoll_core::model::cluster::{FeatureLevel, PeerNode};
use atoll_core::model::ids::RegionId;
use atoll_core::model::limits;
use atoll_runtime::env::Connection;
use axum::http::{HeaderMap, HeaderName};

use crate::problem::Problem;
use crate::{NativeApi, headers};

pub use dev_cluster::DevCluster;
pub(super) use outbound::forward;

static ATOLL_TARGET: HeaderName = HeaderName::from_static("atoll-target");

/// Maximum size of a relayed response body. Leaves room for the headers in a forwarded response.
const BODY_BYTES_MAX: usize = limits::FORWARDED_RESPONSE_BYTES_MAX - 2 * limits::HEAD_BYTES_MAX;

/// A node's routes to the targets of relayed requests.
pub struct Relay {
    pub(super) router: Arc<RelayRouter>,
    dev_cluster: OnceLock<DevCluster>,
}

impl Relay {
    pub fn new(router: Arc<RelayRouter>) -> Self {
        Self {
            router,
            dev_cluster: OnceLock::new(),
        }
    }

    pub(super) fn local(&self) -> PeerNode {
        let identity = &self.router.identity;
        PeerNode {
            region: identity.region,
            node: identity.node,
        }
    }

    pub(super) fn active_level(&self) -> FeatureLevel {
        self.router.peers.levels.active()
    }

    fn is_expelled(&self) -> bool {
        self.router.groups.expelled().is_some()
    }

    /// Returns the connections to the responsive nodes of a region, best first.
    pub(super) fn connections(&self, region: RegionId) -> Vec<Arc<dyn Connection>> {
        let mut connections = self.router.peers.connections(&region);
        connections.retain(|connection| {
            let node = Some(connection.peer().node);
            self.router.connection(RelayTarget { region, node }).is_ok()
        });
        connections
    }

    pub(super) fn is_dev(&self) -> bool {
        self.dev_cluster.get().is_some()
    }

    /// Returns the API of a node that runs in this process under `atoll dev`.
    pub(super) fn dev_node(&self, target: RelayTarget) -> Option<Arc<NativeApi>> {
        self.dev_cluster.get()?.find(target)
    }

    /// Returns whether requests can currently be executed on `target`.
    pub(super) fn can_reach(&self, target: RelayTarget) -> bool {
        target.matches(self.local())
            || self.dev_node(target).is_some()
            || self.router.connection(target).is_ok()
    }

    /// Parses `Atoll-Target`. Returns `None` if the header is absent or matches this node.
    ///
    /// # Errors
    /// 400 if the header is invalid, or if requests for `path` cannot be relayed.
    pub(super) fn target(&self, path: &str, request: &HeaderMap) -> Result<Option<RelayTarget>, Problem> {
        let Some(value) = headers::single(request, &ATOLL_TARGET)? else {
            return Ok(None);
        };
        let target = headers::text(&ATOLL_TARGET, value)?
            .parse::<RelayTarget>()
            .map_err(|error| {
                Problem::invalid(format!(
                    "the header Atoll-Target must be REGION or REGION/NODE: {error}"
                ))
            })?;
        if target.matches(self.local()) {
            return Ok(None);
        }
        check_path(path).map(|()| Some(target))
    }
}

/// Returns whether `Atoll-Target` applies to a path or path template.
pub(super) fn is_relayable(path: &str) -> bool {
    let mut segments = path.strip_prefix("/v1/").unwrap_or_default().split('/');
    match segments.next() {
        Some("data") => segments.nth(1) != Some("changes"),
        section => matches!(section, Some("cluster" | "topology")),
    }
}

fn check_path(path: &str) -> Result<(), Problem> {
    if is_relayable(path) {
        return Ok(());
    }
    Err(Problem::invalid(
        "the header Atoll-Target does not apply to change feeds, objects, sign-in or probes: send \
         the request directly to an endpoint listed in /v1/topology",
    ))
}
