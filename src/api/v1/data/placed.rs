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
    let router = &api.executor.placements;
    let namespace = &request.namespace;
    let local = api.scope.name();
    let requested = match (namespace.is_whole_tenant(), placement, placements) {
        (true, None, None) => return Ok(None),
        (true, None, Some(names)) => {
            if names.as_ref().is_some_and(Vec::is_empty) {
                return Err(Problem::invalid(
                    "in the body, placements is empty: list at least one placement, or use null to allow all",
                ));
            }
            let locations = names
                .iter()
                .flatten()
                .map(|name| parse(name))
                .collect::<Result<_, _>>()?;
            router
                .assign(
                    namespace,
                    Assignment {
                        locations,
                        bucket: None,
                    },
                    request,
                )
                .await?;
            return Ok(None);
        }
        (false, None, None) if router.namespaces.bindings.allowed(namespace).is_empty() => return Ok(local),
        (false, None, None) => None,
        (false, Some(name), None) => Some(parse(&name)?),
        _ => {
            return Err(Problem::invalid(
                "in the body, use placement for a namespace and placements for a tenant",
            ));
        }
    };
    let state = router.state(namespace).await?;
    let location = match requested {
        Some(location) => location,
        None => router.default_location(namespace).await?,
    };
    router.bind(state, location, request).await?;
    Ok(location)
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
        for (_, result) in api.executor.placements.survey(Some(tenant), query).await {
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
        let router = &api.executor.placements;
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
