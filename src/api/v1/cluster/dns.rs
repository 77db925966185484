//! Endpoints that report the state of DNS routing, and drain regions from the global name.

use std::time::Duration;

use atoll_client::admin::dns::{DnsRegion, DnsStatus, NameServer, ProbedRegion};
use atoll_client::node::{NodeClient, Request, RequestPath};
use atoll_core::config::NameServerConfig;
use atoll_core::model::ids::RegionId;
use atoll_runtime::env::Clock as _;
use futures_util::future::join_all;

use crate::endpoints::Verb::{Get, Post};
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler, json};
use crate::http_request::HttpRequest;
use crate::problem::{Code, HttpResult, PROBLEM_MEDIA_TYPE, Problem};
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::{path, responses};

/// Shorter than the console's refresh interval, so that requests to a lost server do not overlap.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/cluster/dns",
        "Returns the drained regions, and the health of each region according to each name server.",
        Handler::Operators("dns.status", |api, _| Box::pin(status(api))),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .responses(200, "The state of DNS routing", json::<DnsStatus>()),
    Endpoint::new(
        Post,
        "/v1/cluster/dns/{region}/drain",
        "Removes a region from the global DNS name. The region keeps serving requests.",
        Handler::Operators("dns.drain", |api, http| {
            Box::pin(change_traffic(api, http, TrafficChange::Drain))
        }),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .responses(204, "The region is drained", BodyContentType::Empty)
    .responses(
        409,
        "`conflict`: no other region would receive traffic",
        BodyContentType::Other(PROBLEM_MEDIA_TYPE),
    ),
    Endpoint::new(
        Post,
        "/v1/cluster/dns/{region}/resume",
        "Returns a drained region to the global DNS name.",
        Handler::Operators("dns.resume", |api, http| {
            Box::pin(change_traffic(api, http, TrafficChange::Resume))
        }),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .responses(204, "The region is no longer drained", BodyContentType::Empty),
];

/// Returns the regions in the `[dns]` table, or all regions if another DNS service routes clients.
fn routed_regions(api: &ClusterApi) -> Vec<RegionId> {
    let mut regions: Vec<_> = match &api.settings.dns {
        Some(dns) => dns.regions.iter().map(|region| region.id).collect(),
        None => api.settings.node_urls.iter().map(|(region, _)| *region).collect(),
    };
    regions.dedup();
    regions
}

async fn status(api: &ClusterApi) -> HttpResult {
    let dns = api.settings.dns.as_ref();
    let servers = dns.map(|dns| dns.servers.as_slice()).unwrap_or_default();
    let servers = join_all(servers.iter().map(report)).await;
    let regions = routed_regions(api).into_iter().map(|region| DnsRegion {
        region: region.to_string(),
        drained: api.namespaces.dns_drains.is_drained(region),
    });
    Ok(responses::json(&DnsStatus {
        zone: dns.map(|dns| dns.zone.clone()),
        regions: regions.collect(),
        servers,
    }))
}

async fn report(server: &NameServerConfig) -> NameServer {
    let regions: Result<Vec<ProbedRegion>, String> = match &server.status {
        Some(address) => NodeClient::new(format!("http://{address}"), None, STATUS_TIMEOUT, STATUS_TIMEOUT)
            .send_json(Request::get(RequestPath::new("/status")), "read the status")
            .await
            .map_err(|error| error.to_string()),
        None => Err("the status address is unknown: set `dns.server.status` in regions.toml".to_owned()),
    };
    NameServer {
        name: server.name.clone(),
        error: regions.as_ref().err().cloned(),
        regions: regions.unwrap_or_default(),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TrafficChange {
    Drain,
    Resume,
}

async fn change_traffic(api: &ClusterApi, http: &HttpRequest<'_>, change: TrafficChange) -> HttpResult {
    let drained = change == TrafficChange::Drain;
    let region = path::region(http.params[0])?;
    let regions = routed_regions(api);
    let drains = &api.namespaces.dns_drains;
    if !regions.contains(&region) {
        return Err(Problem::not_found(format!(
            "DNS does not route to region {region}: use a region from `atoll region list` that the [dns] table includes"
        )));
    }
    if drained
        && regions
            .iter()
            .all(|other| *other == region || drains.is_drained(*other) || !api.regions.contains(other))
    {
        let detail =
            format!("{region} is the last region that receives traffic: resume or add another region first");
        return Err(Problem::new(Code::Conflict, detail));
    }
    let write = drains.write(region, drained, api.clock.now());
    api.iam.write_all(vec![write]).await?;
    Ok(responses::no_content())
}
