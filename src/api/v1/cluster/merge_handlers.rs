//! Endpoints that upload, list, test and remove merge handlers.

use atoll_client::admin::merge_handlers::{HandlerList, HandlerModule, HandlerReport, HandlerSamples};
use atoll_core::model::ids::{HandlerName, Tenant};
use atoll_core::model::limits;
use atoll_core::model::records::{BuiltIn, MergeHandler};
use atoll_services::merge_handlers::{self, Program};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use tokio::time::Instant;

use crate::endpoints::Verb::{Delete, Get, Post, Put};
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler, Parameter, json};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::v1::cluster::keys::tenant;
use crate::{body, path, responses};

const TENANT: &[Parameter] = &[Parameter::Text(
    "tenant",
    "The tenant that owns the handlers. Only for cluster admins. Defaults to the caller's tenant, if any",
)];

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/cluster/handlers",
        "Lists the merge handlers that `custom:` conflict policies can use.",
        Handler::Admins("handler.list", |api, http| Box::pin(list(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .query(TENANT)
    .responses(200, "The handlers", json::<HandlerList>()),
    Endpoint::new(
        Put,
        "/v1/cluster/handlers/{handler}",
        "Uploads a WebAssembly merge handler.\n\nThe module replicates to all regions, and replaces \
         any module with the same name.",
        Handler::Admins("handler.add", |api, http| Box::pin(add(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .query(TENANT)
    .request_body(
        "the module",
        limits::VALUE_BYTES_MAX,
        BodyContentType::Other("application/wasm"),
    )
    .responses(200, "The stored module", json::<HandlerModule>()),
    Endpoint::new(
        Delete,
        "/v1/cluster/handlers/{handler}",
        "Removes an uploaded merge handler.\n\nFails with 409 while a namespace uses the handler.",
        Handler::Admins("handler.remove", |api, http| Box::pin(remove(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .query(TENANT)
    .responses(204, "The handler was removed", BodyContentType::Empty),
    Endpoint::new(
        Post,
        "/v1/cluster/handlers/{handler}/test",
        "Runs a merge handler on sample values. Nothing is stored.",
        Handler::Admins("handler.test", |api, http| Box::pin(test(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .query(TENANT)
    .request_body(
        "the body",
        limits::REQUEST_BODY_BYTES_MAX,
        json::<HandlerSamples>(),
    )
    .responses(
        200,
        "The result, which may be a failure of the handler",
        json::<HandlerReport>(),
    ),
];

fn describe(
    api: &ClusterApi,
    tenant: Option<Tenant>,
    name: HandlerName,
    sha256: String,
    size_bytes: u64,
) -> HandlerModule {
    let namespaces = api.namespaces.using_handler(tenant, name);
    HandlerModule {
        name: name.to_string(),
        sha256,
        size_bytes,
        namespaces: namespaces
            .iter()
            .map(|namespace| namespace.unqualified_name().to_owned())
            .collect(),
    }
}

fn module_name(http: &HttpRequest<'_>) -> Result<HandlerName, Problem> {
    let name: HandlerName = path::name(http.params[0])?;
    match name.as_str().parse() {
        Ok(MergeHandler::BuiltIn(_)) => Err(Problem::invalid(format!(
            "handler {name} is built in and cannot be changed: use another name"
        ))),
        _ => Ok(name),
    }
}

async fn list(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let tenant = tenant(http)?;
    let _admission = api.admitter.admit(0, http.caller.usage.as_ref())?;
    let stored = api.merge_handlers.list(tenant).await?.into_iter();
    let modules = stored.map(|module| describe(api, tenant, module.name, module.sha256, module.size_bytes));
    Ok(responses::json(&HandlerList {
        built_in: BuiltIn::NAMES.map(str::to_owned).into(),
        modules: modules.collect(),
    }))
}

async fn add(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let tenant = tenant(http)?;
    let name = module_name(http)?;
    let module = http.body;
    let admission = api.admitter.admit(0, http.caller.usage.as_ref())?;
    api.merge_handlers
        .add(tenant, name, module.clone(), &admission)
        .await?;
    let stored = describe(
        api,
        tenant,
        name,
        merge_handlers::digest(module),
        module.len() as u64,
    );
    Ok(responses::json(&stored))
}

async fn remove(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let tenant = tenant(http)?;
    let name = module_name(http)?;
    let admission = api.admitter.admit(0, http.caller.usage.as_ref())?;
    api.merge_handlers.remove(tenant, name, &admission).await?;
    Ok(responses::no_content())
}

async fn test(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let tenant = tenant(http)?;
    let name = path::decode_segment("handler", http.params[0])?;
    let handler = name
        .parse::<MergeHandler>()
        .map_err(|error| Problem::invalid(error.to_string()))?;
    let values = parse_samples(http.body)?;
    let admission = api.admitter.admit(http.body.len(), http.caller.usage.as_ref())?;
    let deadline = Instant::now() + api.settings.write_timeout;
    let work = move |program: &Program| merge_handlers::run_samples(program, &values);
    let report = api
        .merge_handlers
        .run(tenant, handler, &admission, deadline, work)
        .await?;
    let report =
        report.map_err(|error| Problem::not_found(format!("handler {name} cannot run, because {error}")))?;
    responses::counted(responses::json(&report), &admission).await
}

fn parse_samples(json: &[u8]) -> Result<Vec<Bytes>, Problem> {
    let HandlerSamples { values_base64 } = body::parse_object(json)?;
    let invalid = || {
        Problem::invalid(format!(
            "values_base64 must contain 2 to {} values in base64",
            limits::SIBLINGS_MAX
        ))
    };
    if !(2..=limits::SIBLINGS_MAX).contains(&values_base64.len()) {
        return Err(invalid());
    }
    let decode = |text: String| STANDARD.decode(text).map(Bytes::from).map_err(|_| invalid());
    values_base64.into_iter().map(decode).collect()
}
