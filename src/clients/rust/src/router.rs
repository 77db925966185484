//! Ranks endpoints by health and latency.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hyper::Uri;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::node::{ClientTls, NodeClient, Request, RequestPath, insert_header};
use crate::{ClientError, Config};

/// Minimum interval between health probes. An idle client sends none.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Allows for a TLS handshake and a request between continents.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Latency advantage that another region needs before the client moves there. Prevents flapping,
/// which would make the client's preconditions race with replication.
const SWITCH_MARGIN: Duration = Duration::from_millis(20);
/// Minimum age of a connection pool that is replaced after a failure. Limits the rate of handshakes.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// Number of remembered redirects. Limits their memory to about a megabyte.
const PLACEMENTS_MAX: usize = 4096;

#[derive(Debug)]
struct Endpoint {
    node: Arc<NodeClient>,
    reconnected_at: Instant,
    /// The region, or the URL until the endpoint has reported its region.
    region: String,
    is_healthy: bool,
    /// Lowest observed round-trip time.
    latency: Duration,
}

impl Endpoint {
    /// Replaces the connection pool, because established connections ignore DNS changes. In-flight
    /// requests complete on the old pool.
    fn reconnect(&mut self) {
        self.node = Arc::new(self.node.reconnected());
        self.reconnected_at = Instant::now();
    }

    fn set_region(&mut self, region: String) {
        if region != self.region {
            self.region = region;
            self.latency = PROBE_TIMEOUT;
            self.reconnect();
        }
    }
}

#[derive(Debug)]
struct State {
    endpoints: Vec<Endpoint>,
    current_region: String,
    /// The regions of each namespace that has been redirected.
    placements: HashMap<String, Vec<String>>,
    probed_at: Instant,
}

#[derive(Debug)]
pub(crate) struct Router {
    pub(crate) urls: Vec<String>,
    state: Mutex<State>,
    first_probe: OnceCell<()>,
}

impl Router {
    pub(crate) fn new(
        urls: impl IntoIterator<Item: AsRef<str>>,
        config: &Config,
    ) -> Result<Self, ClientError> {
        let nodes: Vec<_> = urls
            .into_iter()
            .map(|url| node_client(url.as_ref(), config))
            .collect::<Result<_, _>>()?;
        if nodes.is_empty() {
            return Err(ClientError::Setup("at least one endpoint is required".to_owned()));
        }
        let urls = nodes.iter().map(|node| node.endpoint.clone()).collect();
        let endpoints = nodes.into_iter().map(|node| Endpoint {
            region: node.endpoint.clone(),
            node: Arc::new(node),
            reconnected_at: Instant::now(),
            is_healthy: false,
            latency: PROBE_TIMEOUT,
        });
        let state = Mutex::new(State {
            endpoints: endpoints.collect(),
            current_region: String::new(),
            placements: HashMap::new(),
            probed_at: Instant::now(),
        });
        Ok(Self {
            urls,
            state,
            first_probe: OnceCell::new(),
        })
    }

    pub(crate) fn node(&self, index: usize) -> Arc<NodeClient> {
        Arc::clone(&self.state.lock().endpoints[index].node)
    }

    /// Records the region to which an endpoint currently leads.
    pub(crate) fn set_region(&self, index: usize, region: String) {
        self.state.lock().endpoints[index].set_region(region);
    }

    /// Records the regions that store a namespace. An empty list removes the entry.
    pub(crate) fn set_placement(&self, namespace: &str, regions: &[String]) {
        let placements = &mut self.state.lock().placements;
        placements.remove(namespace);
        if !regions.is_empty() {
            if placements.len() >= PLACEMENTS_MAX {
                placements.clear();
            }
            placements.insert(namespace.to_owned(), regions.to_vec());
        }
    }

    /// Waits for the first probe, and starts another probe in the background if one is due.
    pub(crate) async fn refresh(self: &Arc<Self>) {
        self.first_probe.get_or_init(|| self.probe()).await;
        let mut state = self.state.lock();
        if state.probed_at.elapsed() >= PROBE_INTERVAL {
            state.probed_at = Instant::now();
            let router = Arc::clone(self);
            tokio::spawn(async move { router.probe().await });
        }
    }

    async fn probe(&self) {
        join_all((0..self.urls.len()).map(|index| self.probe_endpoint(index))).await;
    }

    async fn probe_endpoint(&self, index: usize) {
        let request = Request::get(RequestPath::new("/health/region")).with_timeout(PROBE_TIMEOUT);
        // A new connection detects that a global name has moved to another region.
        let node = self.node(index).reconnected();
        let started = Instant::now();
        let response = node.exchange(request, &String::new).await.ok();
        let endpoint = &mut self.state.lock().endpoints[index];
        endpoint.is_healthy = response
            .as_ref()
            .is_some_and(|response| response.status.is_success());
        if let Some(region) = response.and_then(|response| response.header("atoll-region")) {
            endpoint.set_region(region);
            endpoint.latency = endpoint.latency.min(started.elapsed());
        }
    }

    /// Returns the index and region of the best endpoint among those with the fewest `failures`.
    /// Selects a region outside the namespace's placement only if there is no alternative.
    pub(crate) fn choose(
        &self,
        namespace: &str,
        failures: &[u32],
        required: Option<&str>,
        preferred: Option<&str>,
    ) -> Option<(usize, String)> {
        let mut state = self.state.lock();
        let placement = state.placements.get(namespace);
        let current = placement
            .and_then(|regions| regions.first())
            .unwrap_or(&state.current_region);
        let candidates = state.endpoints.iter().enumerate().filter(|(index, endpoint)| {
            required.is_none_or(|name| name == endpoint.region || name == self.urls[*index])
        });
        let (index, best) = candidates.min_by_key(|(index, endpoint)| {
            let margin = SWITCH_MARGIN * u32::from(endpoint.region != *current);
            let is_outside = endpoint.region != self.urls[*index]
                && placement.is_some_and(|regions| !regions.contains(&endpoint.region));
            (
                is_outside,
                failures[*index],
                !endpoint.is_healthy,
                preferred != Some(&endpoint.region),
                endpoint.latency + margin,
            )
        })?;
        let region = best.region.clone();
        if required.is_none() && placement.is_none() && failures.iter().all(|count| *count == 0) {
            state.current_region.clone_from(&region);
        }
        Some((index, region))
    }

    /// Avoids an endpoint until it passes a probe.
    pub(crate) fn avoid(&self, index: usize) {
        self.state.lock().endpoints[index].is_healthy = false;
    }

    /// Avoids an endpoint that did not respond until it passes a probe, and resolves the name of a
    /// failing endpoint again.
    pub(crate) fn report(&self, index: usize, error: &ClientError) {
        let code = error.code().unwrap_or_default();
        let endpoint = &mut self.state.lock().endpoints[index];
        endpoint.is_healthy &= !code.is_empty();
        if matches!(code, "" | "unavailable") && endpoint.reconnected_at.elapsed() >= RECONNECT_INTERVAL {
            endpoint.reconnect();
        }
    }
}

fn node_client(url: &str, config: &Config) -> Result<NodeClient, ClientError> {
    let url = url.trim().trim_end_matches('/');
    let parsed: Uri = url.parse().unwrap_or_default();
    let tls = match (parsed.scheme_str(), parsed.host()) {
        (Some("http"), Some(_)) => None,
        (Some("https"), Some(host)) => Some(ClientTls::new(
            host.trim_matches(['[', ']']),
            config.ca_file.as_deref(),
        )),
        _ => {
            return Err(ClientError::Setup(format!(
                "{url:?} is not an http:// or https:// URL"
            )));
        }
    };
    let tls = tls
        .transpose()
        .map_err(|error| ClientError::Setup(error.to_string()))?;
    let timeout = config.attempt_timeout();
    let mut node = NodeClient::new(url.to_owned(), tls, timeout / 2, timeout);
    // The node must time out first, because its response reports whether a write was committed.
    let node_timeout = (timeout.as_millis() * 3 / 4).to_string();
    insert_header(&mut node.headers, "atoll-timeout-ms", Some(&node_timeout))?;
    insert_header(
        &mut node.headers,
        "user-agent",
        Some(concat!("atoll-rust/", env!("CARGO_PKG_VERSION"))),
    )?;
    Ok(node)
}
