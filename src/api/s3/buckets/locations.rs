//! Chooses the placement of a new bucket, and lists the buckets of all placements (decision 0086).

use std::collections::BTreeMap;

use atoll_core::model::cluster::MemberState;
use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::ids::{Namespace, RegionId, Tenant};
use atoll_core::model::namespaces::{Location, format_locations, parse_location};
use atoll_core::model::request::Query;
use atoll_core::model::results::{BucketSummary, QueryResult};
use s3s::S3ErrorCode;

use crate::s3::protocol::errors::{S3Error, error};
use crate::s3::state::S3Api;

/// Location of buckets created without a constraint, as in S3.
pub(in crate::s3) const LOCATION_DEFAULT: &str = "us-east-1";

/// Returns the location that a constraint selects for a new bucket.
///
/// SDKs send their configured region as the constraint. A region therefore keeps the bucket in its
/// default location if that location includes the region, and never overrides a binding.
pub(in crate::s3) async fn select(
    api: &S3Api,
    bucket: &Namespace,
    constraint: Option<&str>,
) -> Result<Location, S3Error> {
    let router = &api.placements;
    let default = router.default_location(bucket).await?;
    let Some(constraint) = constraint else {
        return Ok(default);
    };
    let allowed = router.namespaces.bindings.allowed(bucket);
    let named = parse_location(constraint).filter(|location| location.is_none_or(|name| router.exists(name)));
    let region = constraint
        .parse()
        .ok()
        .filter(|region| router.peers.list().is_voter(region));
    let selected = match (named, region) {
        (Some(location), _) => location,
        _ if constraint == LOCATION_DEFAULT => default,
        (None, Some(region)) => {
            let includes =
                |location: &Location| location.is_none_or(|name| router.regions(name).contains(&region));
            let bound = router.namespaces.binding(bucket).location();
            if let Some(placement) = bound.filter(|_| !includes(&bound)) {
                return Err(outside_binding(placement, region));
            }
            std::iter::once(default)
                .chain(allowed.iter().copied())
                .find(includes)
                .flatten()
        }
        (None, None) => {
            let detail = format!(
                "the location constraint {constraint} is neither a placement nor a region of this \
                 cluster: use one of those, or global, or configure the client for {LOCATION_DEFAULT}"
            );
            return Err(error(S3ErrorCode::InvalidLocationConstraint, detail));
        }
    };
    if allowed.is_empty() || allowed.contains(&selected) {
        return Ok(selected);
    }
    let detail = format!(
        "the tenant may not create buckets in {constraint}: omit the location constraint, or use one \
         of {}",
        format_locations(&allowed)
    );
    Err(error(S3ErrorCode::InvalidLocationConstraint, detail))
}

fn outside_binding(placement: PlacementName, region: RegionId) -> S3Error {
    let detail = format!(
        "the bucket name is bound to placement {placement}, which does not include {region}: use the \
         location constraint {placement}, or name another placement or global to move the name"
    );
    error(S3ErrorCode::InvalidLocationConstraint, detail)
}

/// Returns the home region for a new bucket in `location`. Prefers the region that the constraint
/// names, and then the local region.
pub(in crate::s3) fn home(api: &S3Api, location: Location, constraint: Option<&str>) -> Option<RegionId> {
    let peers = &api.placements.peers;
    let requested = constraint.and_then(|constraint| constraint.parse().ok());
    let preferred = requested
        .filter(|region| peers.list().is_voter(region))
        .unwrap_or(api.identity.region);
    let primary = peers.primary_of(preferred);
    let Some(placement) = location else {
        return Some(primary);
    };
    let placement = peers.list().placement(&placement)?;
    placement.serving_regions().min_by_key(|region| {
        let is_leaving = placement.state(region).is_some_and(MemberState::is_changing);
        (
            is_leaving,
            peers.secondary_of(*region).is_some(),
            *region != primary,
        )
    })
}

/// Returns the buckets of a tenant, or of all tenants. If a placement is unavailable, its buckets
/// are listed from the global name bindings, which may still include deleted buckets.
pub(in crate::s3) async fn buckets(
    api: &S3Api,
    tenant: Option<Tenant>,
) -> BTreeMap<Namespace, BucketSummary> {
    let catalog = &api.placements.namespaces;
    let global = catalog.summaries(tenant).into_iter();
    let mut buckets: BTreeMap<_, _> = global
        .filter_map(|(name, summary)| Some((name, summary.bucket?)))
        .collect();
    let surveyed = BTreeMap::from_iter(api.placements.survey(tenant, Query::Summaries(tenant)).await);
    for (name, placement) in catalog.bindings.placed(tenant) {
        let bucket = match surveyed.get(&placement) {
            Some(Some(QueryResult::Summaries(found))) => {
                found.get(&name).and_then(|summary| summary.bucket.clone())
            }
            _ => {
                let claimed = catalog.bindings.read(&name, |state| state.current.bucket);
                claimed.map(|created| BucketSummary {
                    created,
                    location: None,
                    has_object_lock: false,
                })
            }
        };
        buckets.extend(bucket.map(|bucket| (name, bucket)));
    }
    buckets
}
