//! Routes client requests to nodes. A client sticks to one node per region, and switches when that
//! node does not respond or occasionally at random.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll::model::ids::RegionId;
use axum::body::Body;
use axum::http::{Request, Response};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::site::Site;
use super::time;
use crate::dice::Dice;
use crate::evidence::Moment;

/// Percentage of requests for which the client switches to another node in the region.
const ELSEWHERE_PERCENT: u64 = 5;

/// A response and its arrival time at the client.
pub type Reply = (Moment, Response<Bytes>);

/// A request in flight to a node.
pub struct Incoming {
    /// Arrival time at the node.
    pub due: Moment,
    pub request: Request<Body>,
    /// Network latency of the response.
    pub back: Duration,
    pub reply: oneshot::Sender<Reply>,
    /// Resolves when the client disconnects.
    pub hung_up: oneshot::Receiver<()>,
}

/// The endpoints available to clients.
#[derive(Default)]
pub struct Doors {
    /// Request channels of the running processes.
    pub open: BTreeMap<Site, mpsc::UnboundedSender<Incoming>>,
    /// The nodes in the clients' endpoint list.
    pub listed: BTreeSet<Site>,
}

/// A client's handle for sending requests. Clones share the same node affinity.
#[derive(Clone)]
pub struct Gateway {
    doors: Arc<Mutex<Doors>>,
    habits: Arc<Mutex<Habits>>,
}

/// A client's preferred nodes.
struct Habits {
    dice: Dice,
    /// The nodes of each region, in order of preference.
    nodes: BTreeMap<RegionId, Vec<Site>>,
}

impl Habits {
    /// Returns the listed nodes of `region` in order of preference.
    fn order(&mut self, region: RegionId, listed: &BTreeSet<Site>) -> Vec<Site> {
        let Some(nodes) = self.nodes.get_mut(&region) else {
            return Vec::new();
        };
        if nodes.len() > 1 && self.dice.percent(ELSEWHERE_PERCENT) {
            nodes.rotate_left(1);
        }
        let known = nodes.iter().filter(|site| listed.contains(*site));
        known.copied().collect()
    }

    /// Demotes an unresponsive node so that the next request tries another node first.
    fn leave(&mut self, site: Site, listed: &BTreeSet<Site>) {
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
pub enum Called {
    Answered(Response<Bytes>),
    /// No node was listening, so the request was not delivered.
    NotTaken,
    /// The request timed out or the connection broke.
    Lost,
}

impl Gateway {
    pub fn new(doors: Arc<Mutex<Doors>>, dice: Dice, sites: impl Iterator<Item = Site>) -> Self {
        let mut nodes: BTreeMap<RegionId, Vec<Site>> = BTreeMap::new();
        for site in sites {
            nodes.entry(site.region).or_default().push(site);
        }
        for nodes in nodes.values_mut() {
            let first = dice.index(nodes.len());
            nodes.rotate_left(first);
        }
        let habits = Arc::new(Mutex::new(Habits { dice, nodes }));
        Self { doors, habits }
    }

    /// Sends a request to `region` and waits up to `timeout` for the response. Must be called from
    /// the client runtime.
    pub async fn call(
        &self,
        region: RegionId,
        request: Request<Body>,
        delay: Duration,
        timeout: Duration,
    ) -> Called {
        let order = self.habits.lock().order(region, &self.doors.lock().listed);
        self.call_one_of(&order, request, delay, timeout).await
    }

    /// Sends a request to the first node in `order` that is listening.
    pub async fn call_one_of(
        &self,
        order: &[Site],
        request: Request<Body>,
        delay: Duration,
        timeout: Duration,
    ) -> Called {
        let (reply, answer) = oneshot::channel();
        let (_patient, hung_up) = oneshot::channel();
        let incoming = Incoming {
            due: time::now() + delay,
            request,
            back: delay,
            reply,
            hung_up,
        };
        let Some(taken_by) = self.knock(order, incoming) else {
            tokio::time::sleep(delay * 2).await;
            return Called::NotTaken;
        };
        let waited = tokio::time::timeout(timeout, async {
            let (due, response) = answer.await.ok()?;
            time::sleep_until(due).await;
            Some(response)
        });
        if let Ok(Some(response)) = waited.await {
            return Called::Answered(response);
        }
        self.habits.lock().leave(taken_by, &self.doors.lock().listed);
        Called::Lost
    }

    /// Delivers a request to the first listening node and returns that node.
    fn knock(&self, order: &[Site], mut incoming: Incoming) -> Option<Site> {
        let doors = self.doors.lock();
        for site in order {
            if let Some(door) = doors.open.get(site) {
                match door.send(incoming) {
                    Ok(()) => return Some(*site),
                    Err(returned) => incoming = returned.0,
                }
            }
        }
        None
    }
}
