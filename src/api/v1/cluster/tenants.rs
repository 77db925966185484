//! The endpoint that lists tenants.

use std::collections::BTreeSet;

use serde::Serialize;
use utoipa::ToSchema;

use crate::api::http_request::HttpRequest;
use crate::api::problem::HttpResult;
use crate::api::responses;
use crate::api::state::ClusterApi;

/// The tenants that the caller may manage.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Tenants {
    /// Tenant names, sorted.
    tenants: Vec<String>,
}

pub(super) async fn list(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let (admin, access) = (&http.caller.grant, &api.security.access);
    let mut tenants = BTreeSet::from_iter(admin.tenant);
    if admin.tenant.is_none() {
        let mut namespaces = api.inspector.namespaces(&api.admitter.admit_unlimited()?).await?;
        namespaces.extend(api.namespaces.bindings.all().into_iter().map(|(name, _)| name));
        tenants.extend(
            namespaces
                .iter()
                .filter_map(|name| name.whole_tenant()?.as_tenant()),
        );
        let keys = access.keys(admin).into_iter().map(|(_, known)| known.key);
        tenants.extend(
            keys.filter(|key| !key.is_revoked)
                .filter_map(|key| key.grant.tenant),
        );
        tenants.extend(
            access
                .rules
                .providers
                .rules()
                .filter_map(|rule| rule.grant.tenant),
        );
    }
    let tenants = tenants.iter().map(ToString::to_string).collect();
    Ok(responses::json(&Tenants { tenants }))
}
