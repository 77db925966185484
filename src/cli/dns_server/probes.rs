//! Resolves the endpoints of the regions, and probes each address with hysteresis.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use atoll_client::admin::health::{DnsDrainStatus, Health};
use atoll_client::node::{ClientTls, NodeClient, Request, RequestPath};
use atoll_core::config::{DnsConfig, HostPort};
use atoll_core::model::ids::RegionId;
use futures_util::future::join_all;
use parking_lot::Mutex;

/// A load balancer or node of a region.
pub(super) struct ProbedEndpoint {
    pub(super) region: RegionId,
    pub(super) address: HostPort,
    pub(super) state: Mutex<EndpointState>,
}

#[derive(Clone, Default)]
pub(super) struct EndpointState {
    /// Result of the last successful lookup, which stays in use while lookups fail.
    resolved: BTreeSet<IpAddr>,
    pub(super) lookup_error: Option<String>,
    /// The addresses that have been probed.
    pub(super) addresses: BTreeMap<IpAddr, EndpointHealth>,
    /// The drains that the endpoint last reported.
    pub(super) drains: BTreeMap<String, DnsDrainStatus>,
}

#[derive(Clone)]
pub(super) struct EndpointHealth {
    pub(super) is_up: bool,
    /// Number of consecutive probes that contradict `is_up`.
    streak: u32,
    pub(super) error: Option<String>,
}

/// Marks the addresses of an endpoint as down when its probes stop, because the last results would
/// become outdated. The next probe of any endpoint publishes the change.
pub(super) struct DownOnDrop<'a>(pub(super) &'a ProbedEndpoint);

impl Drop for DownOnDrop<'_> {
    fn drop(&mut self) {
        for health in self.0.state.lock().addresses.values_mut() {
            *health = EndpointHealth {
                is_up: false,
                streak: 0,
                error: Some("the probe crashed and is restarting: check the name server's log".to_owned()),
            };
        }
    }
}

impl ProbedEndpoint {
    pub(super) async fn resolve(&self) {
        let found = match self.address.ip() {
            Some(ip) => Ok(BTreeSet::from([ip])),
            None => tokio::net::lookup_host(self.address.to_string())
                .await
                .map(|addresses| addresses.map(|address| address.ip()).collect()),
        };
        let mut state = self.state.lock();
        match found {
            Ok(addresses) => {
                state.resolved = addresses;
                state.lookup_error = None;
            }
            Err(error) => state.lookup_error = Some(error.to_string()),
        }
    }

    /// Probes each address once.
    pub(super) async fn probe(&self, config: &DnsConfig, tls: Option<&ClientTls>) {
        let resolved = self.state.lock().resolved.clone();
        let probe = |ip: IpAddr| async move {
            let error = self.request(ip, config, tls).await.err();
            self.record(ip, error, config);
        };
        join_all(Vec::from_iter(resolved.clone()).into_iter().map(probe)).await;
        self.state.lock().addresses.retain(|ip, _| resolved.contains(ip));
    }

    /// Uses a new connection, because an established connection can outlive a broken listener or an
    /// expired certificate. The error is a description for operators.
    async fn request(&self, ip: IpAddr, config: &DnsConfig, tls: Option<&ClientTls>) -> Result<(), String> {
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", SocketAddr::new(ip, self.address.port()));
        let mut client = NodeClient::new(url, tls.cloned(), config.probe_timeout * 2, config.probe_timeout);
        client.ca_option = "dns.ca_file";
        let mut request = Request::get(RequestPath::new("/health/region"));
        // Load balancers that route by host name must treat the probe like a client's request.
        request
            .set_header("host", tls.map(|_| config.zone.as_str()))
            .map_err(|error| error.reason())?;
        let response = client
            .exchange(request, &String::new)
            .await
            .map_err(|error| error.reason())?;
        let report: Health = serde_json::from_slice(&response.body)
            .map_err(|_| format!("HTTP {} without a health report", response.status.as_u16()))?;
        let region = response.header("atoll-region").unwrap_or_default();
        if region != self.region.as_str() {
            return Err(format!(
                "the address leads to region {region:?}: check dns.region.endpoints"
            ));
        }
        self.state.lock().drains = report.dns_drains;
        if response.status.is_success() {
            Ok(())
        } else {
            Err(format!(
                "HTTP {} in state {:?}",
                response.status.as_u16(),
                report.state.as_str()
            ))
        }
    }

    /// Records the result of a probe. The first result for an address applies immediately.
    pub(super) fn record(&self, ip: IpAddr, error: Option<String>, config: &DnsConfig) {
        let passed = error.is_none();
        let mut state = self.state.lock();
        let is_new = !state.addresses.contains_key(&ip);
        let health = state.addresses.entry(ip).or_insert(EndpointHealth {
            is_up: passed,
            streak: 0,
            error: None,
        });
        health.streak = if passed == health.is_up {
            0
        } else {
            health.streak + 1
        };
        let threshold = if passed { config.rise } else { config.fall };
        if is_new || health.streak >= threshold {
            health.is_up = passed;
            health.streak = 0;
            match &error {
                None => tracing::info!(region = %self.region, %ip, "address is up"),
                Some(error) => tracing::warn!(region = %self.region, %ip, error, "address is down"),
            }
        }
        health.error = error;
    }
}
