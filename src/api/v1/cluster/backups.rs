//! Endpoints that list backups, and start and follow backup jobs.

use std::collections::BTreeMap;

use atoll_core::config::BackupConfig;
use atoll_core::model::cluster::placement::Transit;
use atoll_core::model::errors::RequestError;
use atoll_core::model::ids::Namespace;
use atoll_runtime::env::clock::{Clock as _, format_wall_time};
use atoll_services::backup::{
    BackupError, BackupJobRecord, JobKind, Manifest, Report, RestorePoint, RestoreRequest, RestoreScope,
    Target,
};
use axum::http::StatusCode;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::endpoints::Parameter::{Choice, Text};
use crate::endpoints::Verb::{Delete, Get, Post};
use crate::endpoints::{Endpoint, Handler, Parameter, json};
use crate::http_request::HttpRequest;
use crate::problem::{Code, HttpResult, Problem};
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::v1::data::changes::parse_past_time;
use crate::{path, responses};

const fn flag(name: &'static str, description: &'static str) -> Parameter {
    Choice(name, description, &["true", "false"])
}

pub const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/cluster/backups",
        "Lists the configured backups and the times to which they can be restored.",
        Handler::Operators("backup.list", |api, http| Box::pin(list(api, http))),
        Reveals::Nothing,
    )
    .query(&[flag("names_only", "Does not read the targets")])
    .responses(200, "The backups", json::<Backups>()),
    Endpoint::new(
        Post,
        "/v1/cluster/backups/{backup}/create",
        "Archives all changes so far, without waiting for the schedule.",
        Handler::Operators("backup.create", |api, http| Box::pin(create(api, http))),
        Reveals::Nothing,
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
    )
    .query(&[flag("force", "Takes the target from its current owner")])
    .responses(202, "The job", json::<BackupJob>()),
    Endpoint::new(
        Post,
        "/v1/cluster/storage/claim",
        "Makes this cluster the owner of the region's cold store.",
        Handler::Operators("storage.claim", |api, http| Box::pin(claim_cold_store(api, http))),
        Reveals::Nothing,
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
    )
    .responses(202, "The job", json::<BackupJob>()),
    Endpoint::new(
        Post,
        "/v1/cluster/backups/{backup}/restore",
        "Restores one namespace or bucket, or a whole backup into an empty cluster.",
        Handler::Operators("backup.restore", |api, http| Box::pin(restore(api, http))),
        Reveals::Values,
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
    )
    .responses(200, "The state", json::<RestoreStatus>()),
    Endpoint::new(
        Get,
        "/v1/cluster/backup-jobs",
        "Lists the unfinished backup jobs, and those of the last seven days.",
        Handler::Operators("backup_job.list", |api, http| Box::pin(jobs(api, http))),
        Reveals::Names,
    )
    .responses(200, "The jobs", json::<BackupJobs>()),
    Endpoint::new(
        Get,
        "/v1/cluster/backup-jobs/{job}",
        "Returns the progress or result of a backup job.",
        Handler::Operators("backup_job.get", |api, http| Box::pin(job(api, http))),
        Reveals::Names,
    )
    .query(&[Text("missing_page", "The page of `missing`, starting at 0")])
    .responses(200, "The job", json::<BackupJob>()),
    Endpoint::new(
        Delete,
        "/v1/cluster/backup-jobs/{job}",
        "Cancels a backup job. Its earlier changes remain.",
        Handler::Operators("backup_job.cancel", |api, http| Box::pin(cancel(api, http))),
        Reveals::Names,
    )
    .responses(200, "The job", json::<BackupJob>()),
];

/// The backups in the responding node's `regions.toml`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Backups {
    /// The backups, in the order of the file.
    pub backups: Vec<Backup>,
    /// Placements without a backup, and backups whose state this region does not read.
    pub warnings: Vec<String>,
    /// The cluster's current time.
    pub time: Option<String>,
}

/// The state of a backup at its target.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Backup {
    /// Name of the backup.
    pub name: String,
    /// A directory or an `s3://` URL.
    pub target: String,
    /// The region that writes the backup. Null if the backup is read-only.
    pub region: Option<String>,
    /// The placement whose data is backed up. Null for the data that all regions store.
    pub placement: Option<String>,
    /// Whether a key is configured.
    pub encrypted: bool,
    /// The reason why the target could not be read, or why the backup of a placement cannot run.
    pub error: Option<String>,
    /// Name of the cluster that wrote the backup.
    pub cluster: Option<String>,
    /// Time of the last change to the backup.
    pub updated_at: Option<String>,
    /// Total size of the backup's files.
    pub size_bytes: u64,
    /// The times to which the backup can be restored, oldest first.
    pub restorable: Vec<RestorableRange>,
    /// Number of partitions that must be copied before there are new restore points.
    pub pending_partitions: usize,
    /// Number of chunks of object data that no reachable node had.
    pub missing_chunks: usize,
    /// Time at which the last automatic verification finished.
    pub verified_at: Option<String>,
    /// Directories in `batches` that have a missing or corrupt file.
    #[serde(default)]
    pub damaged: Vec<String>,
    /// Directories in `batches` that the manifest does not list. Each is deleted after a week.
    #[serde(default)]
    pub quarantined: Vec<String>,
    /// Open problems, with advice.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// An inclusive range of restore points.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RestorableRange {
    /// The oldest restore point.
    #[schema(format = DateTime)]
    pub from: String,
    /// The newest restore point.
    #[schema(format = DateTime)]
    pub through: String,
}

impl Backups {
    pub async fn read(configs: &[BackupConfig], is_name_only: impl Fn(&BackupConfig) -> bool) -> Self {
        Self {
            backups: join_all(
                configs
                    .iter()
                    .map(|config| describe(config, is_name_only(config))),
            )
            .await,
            warnings: Vec::new(),
            time: None,
        }
    }
}

impl Backup {
    /// Reads the state of a backup from its target.
    async fn read(config: &BackupConfig) -> Self {
        let loaded: Result<_, BackupError> =
            async { Manifest::load(&Target::open(&config.target).await?).await }.await;
        match loaded {
            Err(error) => Self {
                error: Some(error.to_string()),
                ..Self::default()
            },
            Ok(manifest) => Self {
                cluster: Some(manifest.header.cluster.to_string()),
                updated_at: Some(format_wall_time(manifest.header.revision.created_at)),
                size_bytes: manifest.size_bytes(),
                restorable: manifest
                    .ranges()
                    .map(|(from, through)| RestorableRange { from, through })
                    .collect(),
                pending_partitions: manifest.header.needs_snapshot.len(),
                missing_chunks: manifest.header.missing_chunks.len(),
                verified_at: manifest.state.verified_at.map(format_wall_time),
                damaged: manifest.state.damaged.keys().map(ToString::to_string).collect(),
                quarantined: manifest.state.quarantined.keys().cloned().collect(),
                warnings: manifest
                    .conditions(config.name)
                    .into_iter()
                    .flatten()
                    .map(|condition| format!("{}. {}", condition.summary, condition.remedy))
                    .collect(),
                ..Self::default()
            },
        }
    }
}

/// A list of backup jobs.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct BackupJobs {
    /// The jobs, oldest first.
    pub jobs: Vec<BackupJob>,
}

/// An operation on a backup.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct BackupJob {
    /// ID of the job. In a placement, it starts with the placement's name and a dot.
    pub id: String,
    /// Name of the backup.
    pub backup: String,
    /// `create`, `prune`, `verify` or `restore`.
    pub kind: String,
    /// The region that runs the job.
    pub region: String,
    /// Time of the request.
    #[schema(format = DateTime)]
    pub requested_at: String,
    /// `running`, `succeeded`, `failed` or `canceled`.
    pub state: String,
    /// The result, or the error after which a running job is being retried.
    pub message: String,
    /// Progress of the current phase.
    pub progress: JobProgress,
    /// For a restore, the numbers of rows that were or would be `written`, `deleted`, `undeleted`,
    /// `repaired`, `unchanged`, `skipped_erased` and `missing`.
    pub rows: BTreeMap<String, u64>,
    /// For a restore, the first changes of each kind, and any warnings.
    pub examples: Vec<String>,
    /// One page of the data that a failed restore is missing, with the reasons. Empty after the last
    /// page, and in lists of jobs.
    #[serde(default)]
    pub missing: Vec<String>,
}

/// The state of the restore of a whole cluster or placement.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RestoreStatus {
    /// Whether data requests fail until a restore completes.
    pub pending: bool,
    /// Whether a restore of a whole backup has completed.
    pub restored: bool,
    /// The backup of the lost cluster or placement that has the newest restore point.
    pub source: Option<String>,
    /// The reasons why other backups cannot be used.
    pub warnings: Vec<String>,
    /// The placements, each with the endpoints that accept its backup jobs. A list is empty if the
    /// responding node accepts them.
    pub placements: BTreeMap<String, Vec<String>>,
}

/// The progress of one phase of a job.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct JobProgress {
    /// Description of the phase.
    pub phase: String,
    /// Null if the amount of work is unknown.
    pub percent: Option<u64>,
    /// Bytes processed so far.
    pub bytes: u64,
    /// Average rate.
    pub bytes_per_second: u64,
    /// Estimated time until the phase ends.
    pub remaining_seconds: Option<u64>,
}

impl From<&Report> for JobProgress {
    fn from(report: &Report) -> Self {
        let done = report.done.min(report.total);
        let seconds = report.elapsed.as_secs_f64().max(0.001);
        Self {
            phase: report.phase.clone(),
            percent: (done * 100).checked_div(report.total),
            bytes: report.bytes,
            bytes_per_second: (report.bytes as f64 / seconds) as u64,
            remaining_seconds: (done > 0)
                .then(|| (seconds * (report.total - done) as f64 / done as f64).ceil() as u64),
        }
    }
}

impl BackupJob {
    fn new(api: &ClusterApi, job: BackupJobRecord) -> Self {
        Self {
            id: api.scope.qualify(job.id),
            backup: job.backup.to_string(),
            kind: <&str>::from(&job.kind).to_owned(),
            region: job.region.to_string(),
            requested_at: format_wall_time(job.requested_at),
            state: <&str>::from(job.state).to_owned(),
            message: job.message,
            progress: JobProgress::from(&job.report),
            rows: job.report.rows,
            examples: job.report.examples,
            missing: Vec::new(),
        }
    }
}

async fn describe(config: &BackupConfig, is_name_only: bool) -> Backup {
    let state = if is_name_only {
        Backup::default()
    } else {
        Backup::read(config).await
    };
    Backup {
        name: config.name.to_string(),
        target: config.target.location.to_string(),
        encrypted: config.target.key_file.is_some(),
        placement: config.placement.map(|name| name.to_string()),
        region: config.region.map(|region| region.to_string()),
        ..state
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
    let mut list = Backups::read(&backups.configs, |config| {
        is_name_only || outside(config).is_some()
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
        &BackupJob::new(api, job),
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
        &BackupJob::new(api, job),
    ))
}

/// The owner of a cold store.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ColdStoreOwner {
    /// The region of this cluster that writes to the store.
    pub region: String,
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

async fn restore(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    if !http.caller.grant.policies.is_empty() {
        let detail = "an access key with a policy cannot restore data, because a restore can copy any record: use a key without a policy";
        return Err(Problem::new(Code::Forbidden, detail));
    }
    let query = http.query;
    let namespace = |name: &str| name.parse().map_err(|error| Problem::invalid(format!("{error}")));
    let is_lost = query.flag("lost")?;
    let scope = match (
        query.flag("all")?,
        ["namespace", "prefix", "into"].map(|name| query.text(name)),
    ) {
        (false, [bucket, prefix, None]) if is_lost && query.text("at").is_none() => {
            RestoreScope::LostObjects {
                bucket: bucket.map(namespace).transpose()?,
                prefix: prefix.unwrap_or_default().to_owned(),
            }
        }
        _ if is_lost => {
            return Err(Problem::invalid(
                "\"lost\" cannot be combined with \"all\", \"at\" or \"into\"",
            ));
        }
        (true, [None, None, None]) => RestoreScope::Cluster {
            skip_access_keys: query.flag("skip_access_keys")?,
        },
        (false, [Some(source), prefix, into]) => RestoreScope::Namespace {
            source: namespace(source)?,
            prefix: prefix.unwrap_or_default().to_owned(),
            destination: namespace(into.unwrap_or(source))?,
        },
        _ => {
            return Err(Problem::invalid(
                "the query does not select the data to restore: pass either \"all=true\" or \"namespace\"",
            ));
        }
    };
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
        .backups
        .jobs
        .list()
        .await?
        .into_iter()
        .map(|job| BackupJob::new(api, job))
        .collect();
    Ok(responses::json(&BackupJobs { jobs }))
}

async fn job(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let jobs = &api.backups.jobs;
    let job = jobs.get(api.scope.unqualify(http.params[0]).parse()?).await?;
    let missing = jobs.missing(&job, http.query.number("missing_page")?.unwrap_or(0))?;
    Ok(responses::json(&BackupJob {
        missing,
        ..BackupJob::new(api, job)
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
    for placement in api.scope.global_peers.list().placements() {
        let is_proxied = placement.transit == Transit::Proxy && backups.access.rules.auth_key.is_some();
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
    Ok(responses::json(&BackupJob::new(
        api,
        api.backups
            .jobs
            .cancel(api.scope.unqualify(http.params[0]).parse()?)
            .await?,
    )))
}
