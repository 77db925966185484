//! Selects the region and the addresses for a query.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use atoll_client::admin::dns::ProbedRegion;
use atoll_client::node::ClientTls;
use atoll_core::config::{DnsConfig, DnsRegionConfig};
use atoll_core::model::security::IpNetwork;
use futures_util::future::join_all;
use parking_lot::{Mutex, RwLock};
use tokio::time::{sleep, timeout};

use crate::dns_server::DnsError;
use crate::dns_server::probes::ProbedEndpoint;
use crate::dns_server::proximity::Locator;

/// Lengths of the client prefixes that resolvers send (RFC 7871, section 11.1).
const IPV4_CLIENT_BITS: u32 = 24;
const IPV6_CLIENT_BITS: u32 = 56;

/// Maximum number of addresses in a response. Avoids truncation and limits amplification.
const ADDRESSES_MAX: usize = 8;

/// Eligibility of an address, best first. Only the best tier that exists is used, which makes the
/// server fail open.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Tier {
    is_down: bool,
    is_drained: bool,
    is_standby: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    tier: Tier,
    region: usize,
    address: IpAddr,
}

/// The origin of a query.
#[derive(Clone, Copy)]
pub(super) struct DnsClient {
    pub(super) resolver: IpAddr,
    /// The EDNS Client Subnet, unless it is absent or empty.
    pub(super) subnet: Option<IpNetwork>,
}

#[derive(Default)]
pub(super) struct DnsRoute {
    /// Empty if no eligible address has the requested family. That never depends on the client,
    /// because resolvers share negative responses among all clients.
    pub(super) addresses: Vec<IpAddr>,
    /// Length of the prefix within which all clients get this region.
    pub(super) scope_bits: u32,
}

/// Regions are identified by their index in `config.regions`.
pub(super) struct DnsRouter {
    pub(super) config: DnsConfig,
    pub(super) endpoints: Vec<ProbedEndpoint>,
    tls: Option<ClientTls>,
    locator: Locator,
    candidates: RwLock<BTreeSet<Candidate>>,
    responses: Vec<AtomicU64>,
}

impl DnsRouter {
    pub(super) fn new(config: DnsConfig, uses_https: bool) -> Result<Self, DnsError> {
        let endpoints = config.regions.iter().flat_map(|region| {
            region.endpoints.iter().map(|address| ProbedEndpoint {
                region: region.id,
                address: address.clone(),
                state: Mutex::default(),
            })
        });
        let tls = uses_https.then(|| ClientTls::new(&config.zone, config.ca_file.as_deref()));
        Ok(Self {
            endpoints: endpoints.collect(),
            tls: tls.transpose()?,
            locator: Locator::open(config.geoip_database.as_deref())?,
            candidates: RwLock::default(),
            responses: config.regions.iter().map(|_| AtomicU64::new(0)).collect(),
            config,
        })
    }

    /// Carries health and counters over a reload.
    pub(super) fn inherit(&self, previous: &Self) {
        for new in &self.endpoints {
            let mut endpoints = previous.endpoints.iter();
            if let Some(old) = endpoints.find(|old| old.region == new.region && old.address == new.address) {
                new.state.lock().clone_from(&old.state.lock());
            }
        }
        for (region, count) in self.config.regions.iter().zip(&self.responses) {
            if let Some(index) = previous.config.regions.iter().position(|old| old.id == region.id) {
                count.store(
                    previous.responses[index].load(Ordering::Relaxed),
                    Ordering::Relaxed,
                );
            }
        }
    }

    /// Probes all endpoints once, so that the first response already avoids failed regions.
    pub(super) async fn warm_up(&self) {
        let lookups = join_all(self.endpoints.iter().map(ProbedEndpoint::resolve));
        // `monitor` repeats a lookup that takes too long here.
        let _ = timeout(self.config.probe_timeout, lookups).await;
        join_all(self.endpoints.iter().map(|endpoint| self.probe(endpoint))).await;
    }

    /// Monitors one endpoint until canceled. A slow lookup does not delay the probes.
    pub(super) async fn monitor(&self, index: usize) {
        let endpoint = &self.endpoints[index];
        let interval = self.config.probe_interval;
        let lookups = async {
            while endpoint.address.ip().is_none() {
                tokio::join!(endpoint.resolve(), sleep(interval));
            }
        };
        let probes = async {
            loop {
                tokio::join!(self.probe(endpoint), sleep(interval));
            }
        };
        futures_util::future::join(lookups, probes).await;
    }

    async fn probe(&self, endpoint: &ProbedEndpoint) {
        endpoint.probe(&self.config, self.tls.as_ref()).await;
        self.publish();
    }

    /// Applies the current state of the endpoints to subsequent queries.
    pub(super) fn publish(&self) {
        let mut candidates = self.candidates.write();
        candidates.clear();
        for (index, region) in self.config.regions.iter().enumerate() {
            let is_drained = self.is_drained(region);
            for endpoint in self
                .endpoints
                .iter()
                .filter(|endpoint| endpoint.region == region.id)
            {
                let state = endpoint.state.lock();
                candidates.extend(state.addresses.iter().map(|(address, health)| Candidate {
                    tier: Tier {
                        is_down: !health.is_up,
                        is_drained,
                        is_standby: region.weight == 0,
                    },
                    region: index,
                    address: *address,
                }));
            }
        }
    }

    /// Uses the newest report from any region, so that a partitioned region can be drained.
    fn is_drained(&self, region: &DnsRegionConfig) -> bool {
        let report =
            |endpoint: &ProbedEndpoint| endpoint.state.lock().drains.get(region.id.as_str()).copied();
        self.endpoints
            .iter()
            .filter_map(report)
            .max()
            .is_some_and(|drain| drain.drained)
    }

    /// Selects addresses in `region`, or in any region. Returns `None` if no address is known yet.
    pub(super) fn route(&self, region: Option<usize>, is_ipv4: bool, client: DnsClient) -> Option<DnsRoute> {
        let mut eligible: Vec<Candidate> = self.candidates.read().iter().copied().collect();
        eligible.retain(|candidate| region.is_none_or(|region| region == candidate.region));
        // Most clients can fall back from IPv6 to IPv4 but not the reverse, so the state of IPv6
        // addresses must not remove all A records.
        let best_ipv4 = eligible
            .iter()
            .find(|candidate| is_ipv4 && candidate.address.is_ipv4());
        let best = best_ipv4.or(eligible.first())?.tier;
        eligible.retain(|candidate| candidate.tier == best && candidate.address.is_ipv4() == is_ipv4);
        let mut regions: Vec<usize> = eligible.iter().map(|candidate| candidate.region).collect();
        regions.dedup();
        let (chosen, scope_bits) = match regions[..] {
            [] => return Some(DnsRoute::default()),
            [only] => (only, 0),
            _ => self.nearest(regions, client),
        };
        let eligible = eligible.iter().filter(|candidate| candidate.region == chosen);
        let mut addresses: Vec<IpAddr> = eligible.map(|candidate| candidate.address).collect();
        // Hashing the count varies the order even if A and AAAA queries alternate.
        let count = self.responses[chosen].fetch_add(1, Ordering::Relaxed);
        let offset = hash(&count.to_be_bytes()) as usize % addresses.len();
        addresses.rotate_left(offset);
        addresses.truncate(ADDRESSES_MAX);
        Some(DnsRoute {
            addresses,
            scope_bits,
        })
    }

    /// Returns the nearest of `regions`, and the scope of that result.
    fn nearest(&self, mut regions: Vec<usize>, client: DnsClient) -> (usize, u32) {
        let configs = &self.config.regions;
        let resolver = IpNetwork::host(client.resolver);
        let network = client.subnet.unwrap_or(resolver);
        let proximity = self.locator.locate(configs, network);
        let of_resolver = || self.locator.locate(configs, resolver).distances;
        if let Some(distances) = proximity.distances.or_else(of_resolver) {
            let shortest = regions.iter().map(|region| distances[*region]).min();
            regions.retain(|region| Some(distances[*region]) == shortest);
        }
        if let [only] = regions[..] {
            return (only, proximity.scope_bits);
        }
        // Weighted rendezvous hashing keeps a client network in one region, on every name server.
        let prefix_bits = if network.address.is_ipv4() {
            IPV4_CLIENT_BITS
        } else {
            IPV6_CLIENT_BITS
        };
        let prefix = IpNetwork {
            prefix_bits,
            ..network
        }
        .first_address();
        let score = |index: &usize| {
            let region = &configs[*index];
            let random = hash(format!("{prefix} {}", region.id).as_bytes());
            (f64::from(random) / f64::from(u32::MAX)).ln() / f64::from(region.weight.max(1))
        };
        let chosen = regions.into_iter().max_by(|a, b| score(a).total_cmp(&score(b)));
        (
            chosen.expect("the nearest regions remain"),
            proximity.scope_bits.max(prefix_bits),
        )
    }

    pub(super) fn status(&self) -> Vec<ProbedRegion> {
        let status = |(region, responses): (&DnsRegionConfig, &AtomicU64)| {
            let mut healthy_addresses = Vec::new();
            let mut errors = Vec::new();
            for endpoint in self
                .endpoints
                .iter()
                .filter(|endpoint| endpoint.region == region.id)
            {
                let state = endpoint.state.lock();
                let name = &endpoint.address;
                errors.extend(state.lookup_error.iter().map(|error| format!("{name}: {error}")));
                for (ip, health) in &state.addresses {
                    healthy_addresses.extend(health.is_up.then(|| ip.to_string()));
                    errors.extend(health.error.iter().map(|error| format!("{ip}: {error}")));
                }
            }
            ProbedRegion {
                region: region.id.to_string(),
                drained: self.is_drained(region),
                weight: region.weight,
                healthy_addresses,
                errors,
                responses: responses.load(Ordering::Relaxed),
            }
        };
        self.config
            .regions
            .iter()
            .zip(&self.responses)
            .map(status)
            .collect()
    }
}

fn hash(bytes: &[u8]) -> u32 {
    let [a, b, c, d, ..] = *blake3::hash(bytes).as_bytes();
    u32::from_be_bytes([a, b, c, d])
}
