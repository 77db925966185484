//! The endpoint that lists tenants, and the reuse of their names.

use std::collections::BTreeSet;

use atoll_client::admin::tenants::Tenants;
use atoll_core::model::RequestError;
use atoll_core::model::ids::Tenant;

use crate::endpoints::Verb::Get;
use crate::endpoints::{Endpoint, EngineChoice, Handler, json};
use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::responses;
use crate::reveals::Reveals;
use crate::state::ClusterApi;

pub(crate) const ENDPOINTS: &[Endpoint] = &[Endpoint::new(
    Get,
    "/v1/cluster/tenants",
    "Lists the tenants that have data, settings, a valid access key or a sign-on rule. Tenant \
         admins see only their tenant.",
    Handler::Admins("tenant.list", |api, http| Box::pin(list(api, http))),
    Reveals::Settings,
    EngineChoice::ClusterWide,
)
.responses(200, "The tenants", json::<Tenants>())];

async fn list(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let admin = &http.caller.grant;
    let access = &api.security.access;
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
            api.security
                .providers()
                .rules()
                .filter_map(|rule| rule.grant.tenant),
        );
    }
    let tenants = tenants.iter().map(ToString::to_string).collect();
    Ok(responses::json(&Tenants { tenants }))
}

/// Releases the name of a dropped tenant for a new one. Does nothing unless the name is retired.
pub(super) async fn reuse_name(api: &ClusterApi, tenant: Tenant) -> Result<(), RequestError> {
    if !api.access_keys.is_name_retired(tenant).await? {
        return Ok(());
    }
    let providers = api.security.providers();
    let table = if providers.rules().any(|rule| rule.grant.tenant == Some(tenant)) {
        "an [[oidc.rule]]"
    } else if api.settings.sinks.iter().any(|sink| sink.names_tenant(tenant)) {
        "a [[sink]]"
    } else {
        return api.access_keys.reuse_name(tenant, &api.quotas).await;
    };
    Err(RequestError::Conflict(format!(
        "{table} in regions.toml still names the dropped tenant {tenant} and would apply to the new one: \
         remove the name on all nodes and restart them, or choose another name"
    )))
}
