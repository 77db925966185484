//! The parts of the namespace endpoints that span engines (decision 0086).

use std::collections::BTreeMap;

use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::ids::{Namespace, Tenant};
use atoll_core::model::namespaces::usage::{NamespaceUsage, Usage};
use atoll_core::model::namespaces::{Assignment, Location, parse_location};
use atoll_core::model::request::{Query, Request};
use atoll_core::model::results::{NamespaceSummary, QueryResult};
use atoll_runtime::admission::Admission;

use crate::problem::Problem;
use crate::state::DataApi;

/// Applies the `placement` and `placements` fields of an authorized settings change. Returns the
/// location that must store the other settings.
pub(super) async fn assign(
    api: &DataApi,
    request: &Request,
    placement: Option<String>,
    placements: Option<Option<Vec<String>>>,
) -> Result<Location, Problem> {
    let router = &api.placements;
    let namespace = &request.namespace;
    if namespace.is_whole_tenant() {
        if placement.is_some() {
            return Err(wrong_field());
        }
        if let Some(names) = placements {
            let assignment = tenant_assignment(names.as_deref())?;
            router.assign(namespace, assignment, request).await?;
        }
        return Ok(None);
    }
    if placements.is_some() {
        return Err(wrong_field());
    }
    let requested = placement.as_deref().map(parse).transpose()?;
    if requested.is_none() && router.namespaces.bindings.allowed(namespace).is_empty() {
        return Ok(api.scope.name());
    }
    let state = router.state(namespace).await?;
    let location = match requested {
        Some(location) => location,
        None => router.default_location(namespace).await?,
    };
    router.bind(state, location, request).await?;
    Ok(location)
}

fn wrong_field() -> Problem {
    Problem::invalid("in the body, use placement for a namespace and placements for a tenant")
}

/// Parses the placements that a tenant may use. `None` allows all placements.
fn tenant_assignment(names: Option<&[String]>) -> Result<Assignment, Problem> {
    if matches!(names, Some([])) {
        return Err(Problem::invalid(
            "in the body, placements is empty: list at least one placement, or use null to allow all",
        ));
    }
    let names = names.unwrap_or_default();
    let locations = names.iter().map(|name| parse(name)).collect::<Result<_, _>>()?;
    Ok(Assignment {
        locations,
        bucket: None,
    })
}

fn parse(name: &str) -> Result<Location, Problem> {
    parse_location(name).ok_or_else(|| {
        Problem::invalid(format!(
            "in the body, {name:?} is not a placement: use \"global\" or a name from `atoll placement list`"
        ))
    })
}

/// Returns the usage of a namespace in this engine, or of a tenant in all engines. Returns `None`
/// if any part of the usage is unavailable.
pub(super) async fn usage(api: &DataApi, namespace: &Namespace, admission: &Admission) -> Option<Usage> {
    let mut total = api.executor.subrequests(admission).usage(namespace).await.ok()?;
    if let Some(tenant) = namespace
        .as_tenant()
        .filter(|_| api.namespaces.bindings.is_used())
    {
        let query = Query::Namespaces(Some(namespace.clone()));
        for (_, result) in api.placements.survey(Some(tenant), query).await {
            let QueryResult::Namespaces(found) = result? else {
                return None;
            };
            total += found.get(namespace).copied().unwrap_or_default();
        }
    }
    Some(total)
}

/// The namespaces of all engines.
#[derive(Default)]
pub(super) struct NamespaceInventory {
    pub(super) usage: NamespaceUsage,
    /// The settings of placed namespaces.
    pub(super) summaries: BTreeMap<Namespace, NamespaceSummary>,
    /// The placements whose usage is unknown.
    pub(super) unreachable: Vec<PlacementName>,
}

impl NamespaceInventory {
    /// Adds the placed namespaces of a tenant, or of all tenants, to the global engine's `usage`.
    pub(super) async fn gather(api: &DataApi, tenant: Option<Tenant>, usage: NamespaceUsage) -> Self {
        let router = &api.placements;
        let mut inventory = Self {
            usage,
            ..Self::default()
        };
        if !api.namespaces.bindings.is_used() {
            return inventory;
        }
        for (name, _) in api.namespaces.bindings.all() {
            inventory.usage.entry(name).or_default();
        }
        let (usage, summaries) = futures_util::future::join(
            router.survey(tenant, Query::Namespaces(None)),
            router.survey(tenant, Query::Summaries(tenant)),
        )
        .await;
        for (placement, result) in usage.into_iter().chain(summaries) {
            let is_bound = |name: &Namespace| api.namespaces.binding(name).location() == Some(placement);
            match result {
                Some(QueryResult::Namespaces(mut found)) => {
                    found.retain(|name, _| name.is_whole_tenant() || is_bound(name));
                    for (name, usage) in found {
                        *inventory.usage.entry(name).or_default() += usage;
                    }
                }
                Some(QueryResult::Summaries(found)) => {
                    inventory
                        .summaries
                        .extend(found.into_iter().filter(|(name, _)| is_bound(name)));
                }
                _ if inventory.unreachable.contains(&placement) => {}
                _ => inventory.unreachable.push(placement),
            }
        }
        inventory
    }
}
