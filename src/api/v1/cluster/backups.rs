//! Endpoints that list backups, and start and follow backup jobs.

use std::collections::BTreeMap;

use atoll_client::admin::backups::{
    BackupJob, BackupJobKind, BackupJobs, Backups, ColdStoreOwner, JobProgress, RestoreStatus,
};
use atoll_core::config::BackupConfig;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::placement::Transit;
use atoll_core::model::ids::Namespace;
use atoll_runtime::env::{Clock as _, format_wall_time};
use atoll_services::backup::{
    BackupJobRecord, JobKind, RestorePoint, RestoreRequest, RestoreScope, describe_backups,
};
use axum::http::StatusCode;

use crate::endpoints::Parameter::{Choice, Text};
use crate::endpoints::Verb::{Delete, Get, Post};
use crate::endpoints::{Endpoint, EngineChoice, Handler, Parameter, json};
use crate::http_request::HttpRequest;
use crate::problem::{Code, HttpResult, Problem};
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::v1::data::changes::parse_past_time;
use crate::{path, responses};

const fn flag(name: &'static str, description: &'static str) -> Parameter {
    Choice(name, description, &["true", "false"])
}

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/cluster/backups",
        "Lists the configured backups and the times to which they can be restored.",
        Handler::Operators("backup.list", |api, http| Box::pin(list(api, http))),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .query(&[flag("names_only", "Does not read the targets")])
    .responses(200, "The backups", json::<Backups>()),
    Endpoint::new(
        Post,
        "/v1/cluster/backups/{backup}/create",
        "Archives all changes so far, without waiting for the schedule.",
        Handler::Operators("backup.create", |api, http| Box::pin(create(api, http))),
        Reveals::Nothing,
        EngineChoice::Backup,
    )
    .query(&[flag(
        "snapshot",
        "Also takes a new base snapshot of every partition",
    )])
    .responses(202, "The job", json::<BackupJob>()),
    Endpoint::new(
        Post,
        "/v1/cluster/backups/{backup}/prune",
        "Removes the restore points that are older than the retention period.",
        Handler::Operators("backup.prune", |api, http| Box::pin(prune(api, http))),
        Reveals::Nothing,
        EngineChoice::Backup,
    )
    .query(&[flag(
        "repack",
        "Rewrites every file that contains any unused object data",
    )])
    .responses(202, "The job", json::<BackupJob>()),
    Endpoint::new(
        Post,
        "/v1/cluster/backups/{backup}/claim",
        "Makes this cluster the owner of a backup's target, and adds a restore point.",
        Handler::Operators("backup.claim", |api, http| Box::pin(claim(api, http))),
        Reveals::Nothing,
        EngineChoice::Backup,
    )
    .query(&[flag("force", "Takes the target from its current owner")])
    .responses(202, "The job", json::<BackupJob>()),
    Endpoint::new(
        Post,
        "/v1/cluster/storage/claim",
        "Makes this cluster the owner of the region's cold store.",
        Handler::Operators("storage.claim", |api, http| Box::pin(claim_cold_store(api, http))),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .query(&[flag("force", "Takes the cold store from its current owner")])
    .responses(200, "The owner", json::<ColdStoreOwner>()),
    Endpoint::new(
        Post,
        "/v1/cluster/backups/{backup}/verify",
        "Reads and checks every file of a backup.",
        Handler::Operators("backup.verify", |api, http| {
            Box::pin(submit(api, http, JobKind::Verify))
        }),
        Reveals::Nothing,
        EngineChoice::Backup,
    )
    .responses(202, "The job", json::<BackupJob>()),
    Endpoint::new(
        Post,
        "/v1/cluster/backups/{backup}/restore",
        "Restores one namespace or bucket, or a whole backup into an empty cluster.",
        Handler::Operators("backup.restore", |api, http| Box::pin(restore(api, http))),
        Reveals::Values,
        EngineChoice::Backup,
    )
    .query(&[
        Text(
            "at",
            "An RFC 3339 time, or `end` for all archived changes. Defaults to the newest restore point",
        ),
        flag("all", "Restores all namespaces, settings and access keys"),
        Text(
            "namespace",
            "The namespace or bucket to restore, as `NAME` or `TENANT/NAME`",
        ),
        Text("prefix", "Restores only the keys with this prefix"),
        Text(
            "into",
            "The namespace or bucket to write to. Defaults to `namespace`",
        ),
        flag("dry_run", "Reports the differences without changing anything"),
        flag(
            "keep_extra",
            "Keeps the keys that did not exist at the restore point",
        ),
        flag(
            "lost",
            "Only repairs the unreadable objects in `namespace`, or in all buckets",
        ),
        flag(
            "force",
            "Allows replacing any live key. With `all`, serves requests even if data is missing",
        ),
        flag("skip_corrupt", "With `all`, the same as `force`"),
        flag("skip_access_keys", "With `all`, does not restore access keys"),
    ])
    .responses(202, "The job", json::<BackupJob>()),
    Endpoint::new(
        Get,
        "/v1/cluster/restore",
        "Returns the state of the restore of the cluster, or of a placement.",
        Handler::Operators("backup.restore_status", |api, _| Box::pin(restore_status(api))),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .responses(200, "The state", json::<RestoreStatus>()),
    Endpoint::new(
        Get,
        "/v1/cluster/backup-jobs",
        "Lists the unfinished backup jobs, and those of the last seven days.",
        Handler::Operators("backup_job.list", |api, http| Box::pin(jobs(api, http))),
        Reveals::Names,
        EngineChoice::Header,
    )
    .responses(200, "The jobs", json::<BackupJobs>()),
    Endpoint::new(
        Get,
        "/v1/cluster/backup-jobs/{job}",
        "Returns the progress or result of a backup job.",
        Handler::Operators("backup_job.get", |api, http| Box::pin(job(api, http))),
        Reveals::Names,
        EngineChoice::IdInPath,
    )
    .query(&[Text("missing_page", "The page of `missing`, starting at 0")])
    .responses(200, "The job", json::<BackupJob>()),
    Endpoint::new(
        Delete,
        "/v1/cluster/backup-jobs/{job}",
        "Cancels a backup job. Its earlier changes remain.",
        Handler::Operators("backup_job.cancel", |api, http| Box::pin(cancel(api, http))),
        Reveals::Names,
        EngineChoice::IdInPath,
    )
    .responses(200, "The job", json::<BackupJob>()),
];

fn describe_job(api: &ClusterApi, job: BackupJobRecord) -> BackupJob {
    BackupJob {
        id: api.scope.qualify(job.id),
        backup: job.backup.to_string(),
        kind: BackupJobKind::from(&job.kind),
        region: job.region.to_string(),
        requested_at: format_wall_time(job.requested_at),
        state: job.state.into(),
        message: job.message,
        progress: JobProgress::from(&job.report),
        rows: job.report.rows,
        examples: job.report.examples,
        missing: Vec::new(),
    }
}

async fn list(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let backups = &api.backups;
    let region = api.identity.region;
    let is_name_only = http.query.flag("names_only")?;
    // A region outside a placement needs no access to the placement's backups.
    let outside = |config: &BackupConfig| {
        config
            .placement
            .filter(|name| !backups.placements.regions(*name).contains(&region))
    };
    let mut list = describe_backups(&backups.io, &backups.configs, |config| {
        !is_name_only && outside(config).is_none()
    })
    .await;
    for (backup, config) in list.backups.iter_mut().zip(&backups.configs) {
        if let Some(reason) = backups.misconfiguration(config) {
            backup.error = Some(reason);
        } else if let Some(name) = outside(config) {
            list.warnings.push(format!(
                "backup {} was not read, because {region} is outside its placement: run `atoll backup \
                 list --placement {name}`",
                config.name
            ));
        }
    }
    list.warnings.extend(backups.uncovered_placements().map(|name| {
        format!("placement {name} is not backed up: add a [[backup]] table with placement = \"{name}\"")
    }));
    list.time = Some(format_wall_time(api.clock.now()));
    Ok(responses::json(&list))
}

async fn submit(api: &ClusterApi, http: &HttpRequest<'_>, kind: JobKind) -> HttpResult {
    let job = api.backups.submit(path::name(http.params[0])?, kind).await?;
    Ok(responses::json_with_status(
        StatusCode::ACCEPTED,
        &describe_job(api, job),
    ))
}

async fn create(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    submit(
        api,
        http,
        JobKind::Create {
            snapshot: http.query.flag("snapshot")?,
        },
    )
    .await
}

async fn claim(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let job = api
        .backups
        .claim(path::name(http.params[0])?, http.query.flag("force")?)
        .await?;
    Ok(responses::json_with_status(
        StatusCode::ACCEPTED,
        &describe_job(api, job),
    ))
}

async fn claim_cold_store(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let region = api.identity.region.to_string();
    let Some(claim) = &api.backups.cold_claim else {
        let detail = format!(
            "there is no cold store to claim in {region}: use a region that has one, and no placement"
        );
        return Err(RequestError::Conflict(detail).into());
    };
    claim
        .take(http.query.flag("force")?)
        .await
        .map_err(RequestError::from)?;
    Ok(responses::json(&ColdStoreOwner { region }))
}

async fn prune(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    submit(
        api,
        http,
        JobKind::Prune {
            repack: http.query.flag("repack")?,
        },
    )
    .await
}

/// Parses the query parameters that select the data to restore.
fn restore_scope(http: &HttpRequest<'_>) -> Result<RestoreScope, Problem> {
    let query = http.query;
    let namespace = |name: &str| name.parse().map_err(|error| Problem::invalid(format!("{error}")));
    let is_lost = query.flag("lost")?;
    let is_all = query.flag("all")?;
    let source = query.text("namespace");
    let prefix = query.text("prefix");
    let into = query.text("into");
    if is_lost {
        if is_all || into.is_some() || query.text("at").is_some() {
            return Err(Problem::invalid(
                "\"lost\" cannot be combined with \"all\", \"at\" or \"into\"",
            ));
        }
        return Ok(RestoreScope::LostObjects {
            bucket: source.map(namespace).transpose()?,
            prefix: prefix.unwrap_or_default().to_owned(),
        });
    }
    if is_all && source.is_none() && prefix.is_none() && into.is_none() {
        return Ok(RestoreScope::Cluster {
            skip_access_keys: query.flag("skip_access_keys")?,
        });
    }
    if !is_all && let Some(source) = source {
        return Ok(RestoreScope::Namespace {
            source: namespace(source)?,
            prefix: prefix.unwrap_or_default().to_owned(),
            destination: namespace(into.unwrap_or(source))?,
        });
    }
    Err(Problem::invalid(
        "the query does not select the data to restore: pass either \"all=true\" or \"namespace\"",
    ))
}

async fn restore(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    if !http.caller.grant.policies.is_empty() {
        let detail = "an access key with a policy cannot restore data, because a restore can copy any record: use a key without a policy";
        return Err(Problem::new(Code::Forbidden, detail));
    }
    let query = http.query;
    let scope = restore_scope(http)?;
    let point = match query.text("at") {
        None => RestorePoint::Newest,
        Some("end") => RestorePoint::EndOfLog,
        Some(time) => RestorePoint::At(parse_past_time(time, api.clock.now()).map_err(Problem::invalid)?),
    };
    let request = RestoreRequest {
        scope,
        point,
        is_dry_run: query.flag("dry_run")?,
        keeps_extra: query.flag("keep_extra")?,
        is_forced: query.flag("force")? || (query.flag("skip_corrupt")? && query.flag("all")?),
        restores_settings: false,
    };
    submit(api, http, JobKind::Restore(request)).await
}

async fn jobs(api: &ClusterApi, _: &HttpRequest<'_>) -> HttpResult {
    let jobs = api
        .backup_jobs
        .list()
        .await?
        .into_iter()
        .map(|job| describe_job(api, job))
        .collect();
    Ok(responses::json(&BackupJobs { jobs }))
}

async fn job(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let jobs = &api.backup_jobs;
    let job = jobs.get(api.scope.unqualify(http.params[0]).parse()?).await?;
    let missing = jobs.missing(&job, http.query.number("missing_page")?.unwrap_or(0))?;
    Ok(responses::json(&BackupJob {
        missing,
        ..describe_job(api, job)
    }))
}

async fn restore_status(api: &ClusterApi) -> HttpResult {
    let backups = &api.backups;
    for iam in [&backups.global_iam, &api.iam] {
        iam.executor
            .replicas
            .catch_up_with_configuration(&Namespace::iam())
            .await?;
    }
    let (source, warnings) = Box::pin(backups.restore_source()).await;
    let mut placements = BTreeMap::new();
    for placement in api.scope.cluster_list().placements() {
        let is_proxied = placement.transit == Transit::Proxy && backups.access.auth_key().is_some();
        let is_accepted = is_proxied || placement.is_serving(&api.identity.region);
        let nodes = api.settings.node_urls.iter();
        let members = nodes.filter(|(region, _)| !is_accepted && placement.is_serving(region));
        placements.insert(
            placement.id.name.to_string(),
            members.map(|(_, url)| url.clone()).collect(),
        );
    }
    let pending = backups.check_restored().is_err();
    Ok(responses::json(&RestoreStatus {
        pending,
        restored: !pending && api.namespaces.restore.id() != 0,
        source: source.map(|name| name.to_string()),
        warnings,
        placements,
    }))
}

async fn cancel(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    Ok(responses::json(&describe_job(
        api,
        api.backup_jobs
            .cancel(api.scope.unqualify(http.params[0]).parse()?)
            .await?,
    )))
}
