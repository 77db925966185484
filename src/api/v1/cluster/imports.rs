//! Endpoints that import buckets from other S3 stores.
//!
//! Only cluster admins may use them, because an import makes every node connect to its source.

use atoll_client::admin::imports::{Import, Imports, StartImport};
use atoll_core::model::ids::Namespace;
use axum::http::StatusCode;

use crate::body::parse_object;
use crate::endpoints::Parameter::Text;
use crate::endpoints::Verb::{Delete, Get, Put};
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler, Parameter, json};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::responses;
use crate::reveals::{Reveals, Viewer};
use crate::state::ClusterApi;

/// Leaves room for a bundle of CA certificates.
const BODY_BYTES_MAX: usize = 64 * 1024;
const BUCKET: Parameter = Text("namespace", "The destination bucket");

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Put,
        "/v1/cluster/import",
        "Starts or repeats the import of a bucket from another S3 store.\n\n\
         The bucket must exist. From the response until the import is finished, every region serves the \
         objects that have not arrived from the source.",
        Handler::Operators("import.start", |api, http| Box::pin(start(api, http))),
        Reveals::Settings,
        EngineChoice::NamespaceInQuery,
    )
    .query(&[
        BUCKET,
        Text("dry_run", "If `true`, only checks the request and the source"),
    ])
    .request_body("the body", BODY_BYTES_MAX, json::<StartImport>())
    .responses(202, "The import has started", json::<Import>())
    .responses(204, "The dry run has found no obstacle", BodyContentType::Empty),
    Endpoint::new(
        Get,
        "/v1/cluster/import",
        "Returns the progress of a bucket's import.",
        Handler::Operators("import.get", |api, http| Box::pin(get(api, http))),
        Reveals::Names,
        EngineChoice::NamespaceInQuery,
    )
    .query(&[BUCKET])
    .responses(200, "The import", json::<Import>()),
    Endpoint::new(
        Delete,
        "/v1/cluster/import",
        "Detaches a bucket from its source, deletes the credentials, and resumes lifecycle rules.",
        Handler::Operators("import.finish", |api, http| Box::pin(finish(api, http))),
        Reveals::Settings,
        EngineChoice::NamespaceInQuery,
    )
    .query(&[
        BUCKET,
        Text("force", "If `true`, cancels an import that has not succeeded"),
    ])
    .responses(204, "The import is finished", BodyContentType::Empty),
    Endpoint::new(
        Get,
        "/v1/cluster/imports",
        "Lists the imports that have not been finished.",
        Handler::Operators("import.list", |api, http| Box::pin(list(api, http))),
        Reveals::Names,
        EngineChoice::Header,
    )
    .responses(200, "The imports", json::<Imports>()),
];

fn bucket(http: &HttpRequest<'_>) -> Result<Namespace, Problem> {
    let name = http
        .caller
        .grant
        .namespace(http.query.text("namespace").unwrap_or_default());
    name.map_err(|error| Problem::invalid(format!("in the query parameter \"namespace\": {error}")))
}

/// Removes the keys of failed versions, unless the caller may list the bucket.
fn withhold_keys(api: &ClusterApi, http: &HttpRequest<'_>, import: &mut Import) {
    let viewer = Viewer::new(&api.security.authorizer, http);
    let bucket = import.bucket.parse::<Namespace>();
    if !bucket.is_ok_and(|bucket| viewer.may_list(&bucket).unwrap_or(false)) {
        import.failures.clear();
    }
}

async fn start(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let bucket = bucket(http)?;
    let request = parse_object::<StartImport>(http.body)?;
    if http.query.flag("dry_run")? {
        Box::pin(api.imports.check(&bucket, &request)).await?;
        return Ok(responses::no_content());
    }
    let import = Box::pin(api.imports.start(&bucket, request)).await?;
    Ok(responses::json_with_status(StatusCode::ACCEPTED, &import))
}

async fn get(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let mut import = api.imports.get(&bucket(http)?).await?;
    withhold_keys(api, http, &mut import);
    Ok(responses::json(&import))
}

async fn list(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let mut imports = api.imports.list().await?;
    for import in &mut imports {
        withhold_keys(api, http, import);
    }
    Ok(responses::json(&Imports { imports }))
}

async fn finish(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let bucket = bucket(http)?;
    if !http.query.flag("force")? {
        api.imports.check_complete(&bucket).await?;
    }
    api.imports.finish(&bucket).await?;
    Ok(responses::no_content())
}
