//! Endpoints that return this node's audit log and the last audit log line of every node.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_auth::audit::{AuditCursor, AuditLine};
use atoll_auth::token;
use atoll_client::admin::audit::{AuditEntries, AuditHeads};
use atoll_cluster::metadata::AccessCatalog;
use atoll_core::model::RequestError;
use atoll_core::model::ids::Namespace;
use atoll_core::model::security::{AccessKeyId, Grant};
use atoll_runtime::admission::Queue;
use atoll_runtime::env::blocking::BlockingWork;
use atoll_runtime::env::format_wall_time;
use serde_json::Value;
use tokio::time::timeout;

use crate::audit::withhold_keys;
use crate::endpoints::Parameter::{Number, Text};
use crate::endpoints::Verb::Get;
use crate::endpoints::{Endpoint, EngineChoice, Handler, json};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::reveals::{Reveals, Viewer};
use crate::state::ClusterApi;
use crate::{responses, routes};

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/cluster/audit",
        "Returns the last published head of each node's audit log. `atoll audit verify` checks a \
         log against its head.",
        Handler::Operators("audit.heads", |api, _| Box::pin(heads(api))),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .responses(200, "The audit log heads", json::<AuditHeads>()),
    Endpoint::new(
        Get,
        "/v1/cluster/audit/entries",
        "Lists this node's audit log, newest first. Tenant admins see only the requests of their \
         tenant. A page can be empty even if more pages follow.",
        Handler::Admins("audit.list", |api, http| Box::pin(entries(api, http))),
        Reveals::Names,
        EngineChoice::ClusterWide,
    )
    .query(&[
        Text(
            "before",
            "Pagination cursor: the `next` value of the previous page from the same node",
        ),
        Number(
            "limit",
            "Maximum number of results. Defaults to 100 and is capped at 1000",
        ),
        Text(
            "reads",
            "If `false`, omits the reads of this API unless they were denied",
        ),
    ])
    .responses(200, "A page of the audit log", json::<AuditEntries>()),
];

/// Default number of entries in a page, which fills a few screens.
const ENTRIES_DEFAULT: usize = 100;
/// Maximum number of entries in a page, about 400 KB.
const ENTRIES_MAX: usize = 1000;

async fn heads(api: &ClusterApi) -> HttpResult {
    let heads = api.audit_heads.list().await?;
    Ok(responses::json(&AuditHeads { heads }))
}

async fn entries(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let query = http.query;
    let tenant = http.tenant();
    let limit = query.limit(ENTRIES_DEFAULT, ENTRIES_MAX)?;
    // A position in the shared log would reveal the activity of other tenants.
    let sealing = tenant
        .map(|tenant| format!("audit {tenant}"))
        .zip(api.security.auth_key());
    let parse = |text: &str| match &sealing {
        Some((purpose, key)) => {
            AuditCursor::parse(str::from_utf8(&token::open(key, purpose, text).ok()?).ok()?)
        }
        None => AuditCursor::parse(text),
    };
    let before = query.key_text("before")?.map_or(Some(AuditCursor::END), parse);
    let before = before.ok_or_else(|| {
        Problem::invalid("before: invalid cursor; pass the `next` value from the previous page")
    })?;
    let hides_reads = query.text("reads").is_some() && !query.flag("reads")?;
    let hidden: BTreeSet<_> = routes::all()
        .filter(|endpoint| hides_reads && !endpoint.writes())
        .map(Endpoint::action)
        .collect();
    let Some(log) = api.security.audit.clone() else {
        return Ok(responses::json(&AuditEntries::default()));
    };
    let admission = api.admitter.admit(0, http.caller.usage.as_ref())?;
    let permit = timeout(api.settings.write_timeout, admission.acquire(Queue::Scans))
        .await
        .map_err(|_| Queue::Scans.exhausted())?;
    let access = Arc::clone(&api.security.access);
    let dropped_at = tenant.map(|tenant| format_wall_time(api.namespaces.tenant_start(tenant).wall()));
    let reading = BlockingWork::Threads.run(move || {
        // The scan continues if the client disconnects.
        let _permit = permit;
        log.read_page(before, limit, |line| {
            let is_denied = matches!(line.outcome.as_str(), "401" | "403");
            dropped_at
                .as_deref()
                .is_none_or(|at| line.call.tenant == tenant && !is_of_predecessor(&access, line, at))
                && (is_denied || !hidden.contains(&line.call.action))
        })
    });
    let page = reading.await.map_err(RequestError::from)?;
    let (mut lines, next) =
        page.map_err(|error| RequestError::Unreadable(format!("cannot read the audit log: {error}")))?;
    hide_keys(api, http, &mut lines)?;
    let response = responses::json(&AuditEntries {
        enabled: true,
        entries: lines
            .iter()
            .map(|line| to_entry(line, &http.caller.grant))
            .collect(),
        next: next.map(|cursor| match &sealing {
            Some((purpose, key)) => token::seal(key, purpose, cursor.to_string().into_bytes()),
            None => cursor.to_string(),
        }),
    });
    responses::counted(response, &admission).await
}

/// Removes the keys that the caller may not list, or that may not pass through the relaying region.
fn hide_keys(api: &ClusterApi, http: &HttpRequest<'_>, lines: &mut [AuditLine]) -> Result<(), Problem> {
    let forbids_transit = http
        .relayed_from
        .is_some_and(|region| !api.security.residency.may_relay_keys_to(region));
    for line in lines {
        if forbids_transit {
            withhold_keys(&mut line.call);
        }
        apply_bucket_policy(api, http, line)?;
    }
    Ok(())
}

/// Returns whether a line belongs to a tenant that was dropped at or before `dropped_at`. The access
/// key takes precedence over the time, because a request can end after the drop.
fn is_of_predecessor(access: &AccessCatalog, line: &AuditLine, dropped_at: &str) -> bool {
    let by_key = AccessKeyId::parse(&line.call.who).and_then(|id| access.is_dropped(id));
    by_key.unwrap_or(line.time.as_str() <= dropped_at)
}

/// Removes the keys from an entry about a bucket that the caller may not list.
fn apply_bucket_policy(
    api: &ClusterApi,
    http: &HttpRequest<'_>,
    line: &mut AuditLine,
) -> Result<(), Problem> {
    let call = &mut line.call;
    let first = call.resource.split('/').next().unwrap_or_default();
    // S3 entries include unknown parameters, so a parameter never overrides the resource.
    let parameter = call.parameters.get("namespace").filter(|_| first.is_empty());
    let name = parameter.map_or(first, String::as_str);
    if let Ok(bucket) = Namespace::new(call.tenant, name)
        && !may_list(api, http, &bucket)?
    {
        call.resource = first.to_owned();
        call.parameters.retain(|name, _| name == "namespace");
    }
    Ok(())
}

/// Checks the policy in the bucket's engine, because all engines share the audit log. An unavailable
/// policy counts as a denial.
fn may_list(api: &ClusterApi, http: &HttpRequest<'_>, bucket: &Namespace) -> Result<bool, Problem> {
    if let Some(authorizer) = api.engines.authorizer_of(bucket) {
        return Viewer::new(&authorizer, http).may_list(bucket);
    }
    let viewer = Viewer::new(&api.security.authorizer, http);
    Ok(viewer.is_exempt(bucket) && viewer.may_list(bucket)?)
}

/// Omits the hash of the previous line, which may belong to another tenant. Tenants also receive no
/// sequence numbers, whose gaps would count the requests of others.
fn to_entry(line: &AuditLine, reader: &Grant) -> Value {
    let mut entry = serde_json::json!(line);
    if let Some(fields) = entry.as_object_mut() {
        fields.remove("previous");
        if reader.tenant.is_some() {
            fields.remove("sequence");
        }
    }
    entry
}
