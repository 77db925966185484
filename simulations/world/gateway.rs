//! Routes client requests to nodes. A client sticks to one node per region, and switches when that
//! node does not respond or occasionally at random.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::ids::RegionId;
use axum::body::Body;
use axum::http::{Request, Response};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::site::Site;
use super::time;
use crate::evidence::Moment;
use crate::rng::Rng;

/// Percentage of requests for which the client switches to another node in the region.
const SWITCH_NODE_PERCENT: u64 = 5;

/// A response and its arrival time at the client.
pub type Reply = (Moment, Response<Bytes>);

/// A request in flight to a node.
pub struct Incoming {
    /// Arrival time at the node.
    pub due: Moment,
    pub request: Request<Body>,
    /// Network latency of the response.
    pub response_delay: Duration,
    pub reply: oneshot::Sender<Reply>,
    /// Resolves when the client disconnects.
    pub disconnected: oneshot::Receiver<()>,
}

/// The endpoints available to clients.
#[derive(Default)]
pub struct Endpoints {
    /// Request channels of the running processes.
    pub open: BTreeMap<Site, mpsc::UnboundedSender<Incoming>>,
    /// The nodes in the clients' endpoint list.
    pub listed: BTreeSet<Site>,
}

/// A client's handle for sending requests. Clones share the same node affinity.
#[derive(Clone)]
pub struct Gateway {
    endpoints: Arc<Mutex<Endpoints>>,
    affinity: Arc<Mutex<NodeAffinity>>,
}

/// A client's preferred nodes.
struct NodeAffinity {
    rng: Rng,
    /// The nodes of each region, in order of preference.
    nodes: BTreeMap<RegionId, Vec<Site>>,
}

impl NodeAffinity {
    /// Returns the listed nodes of `region` in order of preference.
    fn order(&mut self, region: RegionId, listed: &BTreeSet<Site>) -> Vec<Site> {
        let Some(nodes) = self.nodes.get_mut(&region) else {
            return Vec::new();
        };
        if nodes.len() > 1 && self.rng.percent(SWITCH_NODE_PERCENT) {
            nodes.rotate_left(1);
        }
        let known = nodes.iter().filter(|site| listed.contains(*site));
        known.copied().collect()
    }

    /// Demotes an unresponsive node so that the next request tries another node first.
    fn demote(&mut self, site: Site, listed: &BTreeSet<Site>) {
        if let Some(nodes) = self.nodes.get_mut(&site.region)
            && let Some(first) = nodes.iter().position(|node| listed.contains(node))
            && nodes[first] == site
        {
            nodes.rotate_left(first + 1);
        }
    }
}

/// The result of sending a request.
#[derive(Debug)]
pub enum CallResult {
    Responded(Response<Bytes>),
    /// No node was listening, so the request was not delivered.
    NotDelivered,
    /// The request timed out or the connection broke.
    Lost,
}

impl Gateway {
    pub fn new(endpoints: Arc<Mutex<Endpoints>>, rng: Rng, sites: impl Iterator<Item = Site>) -> Self {
        let mut nodes: BTreeMap<RegionId, Vec<Site>> = BTreeMap::new();
        for site in sites {
            nodes.entry(site.region).or_default().push(site);
        }
        for nodes in nodes.values_mut() {
            let first = rng.index(nodes.len());
            nodes.rotate_left(first);
        }
        let affinity = Arc::new(Mutex::new(NodeAffinity { rng, nodes }));
        Self { endpoints, affinity }
    }

    /// Makes the next request to `region` use another node, as a round-robin load balancer does.
    pub fn rotate(&self, region: RegionId) {
        if let Some(nodes) = self.affinity.lock().nodes.get_mut(&region) {
            nodes.rotate_left(1);
        }
    }

    /// Sends a request to `region` and waits up to `timeout` for the response. Must be called from
    /// the client runtime.
    pub async fn call(
        &self,
        region: RegionId,
        request: Request<Body>,
        delay: Duration,
        timeout: Duration,
    ) -> CallResult {
        let order = self.affinity.lock().order(region, &self.endpoints.lock().listed);
        self.call_one_of(&order, request, delay, timeout).await
    }

    /// Sends a request to the first node in `order` that is listening.
    pub async fn call_one_of(
        &self,
        order: &[Site],
        request: Request<Body>,
        delay: Duration,
        timeout: Duration,
    ) -> CallResult {
        let (reply, receiver) = oneshot::channel();
        let (_connection, disconnected) = oneshot::channel();
        let incoming = Incoming {
            due: time::now() + delay,
            request,
            response_delay: delay,
            reply,
            disconnected,
        };
        let Some(accepted_by) = self.deliver(order, incoming) else {
            tokio::time::sleep(delay * 2).await;
            return CallResult::NotDelivered;
        };
        let waited = tokio::time::timeout(timeout, async {
            let (due, response) = receiver.await.ok()?;
            time::sleep_until(due).await;
            Some(response)
        });
        if let Ok(Some(response)) = waited.await {
            return CallResult::Responded(response);
        }
        self.affinity
            .lock()
            .demote(accepted_by, &self.endpoints.lock().listed);
        CallResult::Lost
    }

    /// Delivers a request to the first listening node and returns that node.
    fn deliver(&self, order: &[Site], mut incoming: Incoming) -> Option<Site> {
        let endpoints = self.endpoints.lock();
        for site in order {
            if let Some(endpoint) = endpoints.open.get(site) {
                match endpoint.send(incoming) {
                    Ok(()) => return Some(*site),
                    Err(returned) => incoming = returned.0,
                }
            }
        }
        None
    }
}
