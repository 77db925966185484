//! Redirects clients to a placement that forbids transit.

use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::ids::RegionId;
use axum::http::{HeaderValue, header};
use serde_json::json;

use crate::placements::{EngineRouter, Remote};
use crate::problem::{Code, Problem};

/// The protocol-independent content of a redirect.
pub(crate) struct Redirect {
    placement: PlacementName,
    regions: Vec<RegionId>,
    /// Base URLs, best first.
    pub(crate) endpoints: Vec<String>,
    /// `None` if `regions.toml` lists no endpoint in the placement.
    pub(crate) location: Option<HeaderValue>,
    pub(crate) detail: String,
}

impl EngineRouter {
    /// Builds a redirect to `target`, a path and query, on one of `urls`.
    pub(crate) fn redirect(&self, remote: &Remote, urls: &[(RegionId, String)], target: &str) -> Redirect {
        let placement = remote.placement;
        let regions = self.rank(remote);
        self.counters.placements.get(placement).redirected.increment();
        let mut endpoints = Vec::new();
        for region in &regions {
            let mut urls: Vec<_> = urls
                .iter()
                .filter(|(id, _)| id == region)
                .map(|(_, url)| url.clone())
                .collect();
            // Rotating the nodes spreads the load, and lets a retry avoid a node that is down.
            let count = self.counters.placements.get(placement).redirected.get();
            let first = count.checked_rem(urls.len() as u64).unwrap_or(0);
            urls.rotate_left(first as usize);
            endpoints.extend(urls);
        }
        let names: Vec<_> = regions.iter().map(RegionId::as_str).collect();
        let example = endpoints.first().map(|url| format!(", such as {url}"));
        let detail = format!(
            "placement {placement} forbids transit through {}, so nothing was changed: use an endpoint in {}{}",
            self.residency.region,
            names.join(" or "),
            example.unwrap_or_default()
        );
        Redirect {
            placement,
            regions,
            location: endpoints
                .first()
                .and_then(|url| format!("{url}{target}").parse().ok()),
            endpoints,
            detail,
        }
    }
}

impl From<Redirect> for Problem {
    fn from(redirect: Redirect) -> Self {
        let regions: Vec<_> = redirect.regions.iter().map(RegionId::as_str).collect();
        let problem = Self::new(Code::OutsidePlacement, redirect.detail)
            .with("placement", redirect.placement.as_str().into())
            .with("regions", json!(regions))
            .with("endpoints", redirect.endpoints.into());
        match redirect.location {
            Some(location) => problem.with_header(header::LOCATION, location),
            None => problem,
        }
    }
}
