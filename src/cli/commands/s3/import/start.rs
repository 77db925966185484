//! `atoll import start`: creates the destination buckets and starts their imports.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use atoll_api::s3::import::{RemoteStore, SourceError};
use atoll_client::admin::imports::{ImportSource, StartImport};
use atoll_client::admin::keys::{AccessRole, KeySettings, NewKey};
use atoll_core::model::ids::Tenant;
use clap::{Args, ValueEnum};
use hyper::header::AUTHORIZATION;

use super::report::{Report, WaitArgs};
use super::settings::BucketSettings;
use super::{start_run, with_retries};
use crate::client::s3::{S3Client, parse_bucket};
use crate::client::{Client, ClientError};
use crate::client_command::Context;
use crate::commands::s3::bucket;
use crate::commands::security::login::read_secret;
use crate::error::{CliError, CommandOutcome, note};

/// Lifetime of the key that configures a tenant's buckets, in case the command is interrupted.
const TENANT_KEY_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// Arguments of `import start`.
#[derive(Debug, Args)]
pub(crate) struct StartArgs {
    /// URL of the source's S3 API, which this machine and every node must reach
    url: String,
    /// Buckets to import [default: all buckets of the source]
    #[arg(value_name = "BUCKET", value_parser = parse_bucket)]
    buckets: Vec<String>,
    /// Access key ID for the source; its secret is read from stdin [default: the variables
    /// AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN]
    #[arg(long, value_name = "ID")]
    source_key: Option<String>,
    /// Signing region of the source [default: detected]
    #[arg(long, value_name = "NAME")]
    source_region: Option<String>,
    /// CA or self-signed certificate of the source [default: the system's CAs]
    #[arg(long, value_name = "FILE")]
    source_ca: Option<PathBuf>,
    /// Tenant that owns the buckets [default: none]
    #[arg(long)]
    tenant: Option<Tenant>,
    /// Whether to copy the source's bucket settings [default: copy them to new and empty buckets,
    /// except in a repeated import]
    #[arg(long, value_name = "MODE")]
    settings: Option<SettingsMode>,
    /// Also apply deletions in the source until `atoll import finish`
    #[arg(long)]
    prune: bool,
    /// Maximum number of versions that this run deletes in a bucket [default: a tenth of the
    /// source's versions, and at most 100]
    #[arg(long, value_name = "COUNT", requires = "prune")]
    max_delete: Option<u64>,
    /// Import buckets again after `finish` or `cancel`, including objects that were deleted in Atoll
    #[arg(long)]
    reimport: bool,
    /// Continue existing imports, whose source has moved to this URL
    #[arg(long)]
    moved: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum SettingsMode {
    Copy,
    Keep,
}

impl From<SourceError> for CliError {
    fn from(error: SourceError) -> Self {
        Self::Input(error.to_string())
    }
}

impl StartArgs {
    /// Returns the source's settings, without a bucket.
    fn source(&self) -> Result<ImportSource, CliError> {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let (access_key, secret_key) = match &self.source_key {
            Some(id) => (id.clone(), read_secret("secret for the source (input is hidden):")?),
            None => variable("AWS_ACCESS_KEY_ID").zip(variable("AWS_SECRET_ACCESS_KEY")).ok_or_else(|| {
                CliError::Usage("the source requires credentials: pass --source-key ID, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".to_owned())
            })?,
        };
        let ca = self
            .source_ca
            .as_deref()
            .map(|path| std::fs::read_to_string(path).map_err(|source| CliError::file("read", path, source)));
        Ok(ImportSource {
            endpoint: self.url.trim_end_matches('/').to_owned(),
            bucket: String::new(),
            region: self.source_region.clone(),
            access_key,
            secret_key,
            session_token: variable("AWS_SESSION_TOKEN").filter(|_| self.source_key.is_none()),
            ca: ca.transpose()?,
        })
    }

    /// Returns the request that imports one bucket of `source`.
    fn request(&self, source: &ImportSource, bucket: &str) -> StartImport {
        StartImport {
            source: Some(ImportSource {
                bucket: bucket.to_owned(),
                ..source.clone()
            }),
            prune: self.prune,
            max_delete: self.max_delete,
            reimport: self.reimport,
        }
    }
}

/// Prepares buckets for their imports.
struct Destination<'a> {
    admin: &'a Client,
    s3: S3Client,
    tenant: Option<&'a str>,
    location: Option<String>,
    settings: Option<SettingsMode>,
    /// The source that an existing import must have. Another store would replace or prune its objects.
    expected_endpoint: Option<String>,
}

impl Destination<'_> {
    /// Returns a bucket's name in the admin API.
    fn qualified(&self, bucket: &str) -> String {
        self.tenant
            .map_or_else(|| bucket.to_owned(), |tenant| format!("{tenant}/{bucket}"))
    }

    /// Creates and configures a bucket, and returns the warnings.
    async fn prepare(
        &self,
        store: &RemoteStore,
        bucket: &str,
        start: &StartImport,
    ) -> Result<Vec<String>, CliError> {
        let is_repeat = match self.admin.import(&self.qualified(bucket)).await {
            Ok(import)
                if self
                    .expected_endpoint
                    .as_ref()
                    .is_some_and(|url| *url != import.endpoint) =>
            {
                return Err(CliError::Input(format!(
                    "the bucket already has an import from {}: finish it first, or add --moved if both \
                     URLs lead to the same store",
                    import.endpoint
                )));
            }
            Ok(_) => true,
            Err(error) if error.is_not_found() => false,
            Err(error) => return Err(error.into()),
        };
        if self.settings.map_or(is_repeat, |mode| mode == SettingsMode::Keep) {
            return Ok(Vec::new());
        }
        let is_empty = match self.s3.has_versions(bucket).await {
            Ok(has_versions) => Some(!has_versions),
            Err(error) if error.code() == Some("NoSuchBucket") => None,
            Err(error) => return Err(error.into()),
        };
        if self.settings.is_none() && is_empty == Some(false) {
            return Err(CliError::Input(
                "the bucket already has objects in Atoll, which the source's policy and lifecycle \
                 rules could expose or delete: to continue, pass --settings keep or --settings copy"
                    .to_owned(),
            ));
        }
        let settings = BucketSettings::read(store, bucket).await?;
        if is_empty.is_none() {
            self.s3.create_bucket(bucket, self.location.as_deref()).await?;
        } else {
            // A rejected import must not replace the policy or the lifecycle rules of existing objects.
            self.admin.check_import(&self.qualified(bucket), start).await?;
        }
        if let Some(name) = settings.kms_key() {
            self.admin
                .in_placement(None)
                .create_kms_key(self.tenant, &name)
                .await?;
        }
        settings.apply(&self.s3, bucket).await
    }
}

/// Returns a client with a new admin key of a tenant, and the key's ID. Only a tenant's own keys can
/// address its buckets through S3.
async fn tenant_client(admin: &Client, tenant: &str) -> Result<(Client, String), ClientError> {
    let id = atoll_auth::new_key_id().to_string();
    let secret = atoll_auth::new_secret();
    let mut client = admin.clone();
    let authorization = format!("Bearer {id}.{secret}")
        .parse()
        .expect("generated keys are visible ASCII");
    client.headers.insert(AUTHORIZATION, authorization);
    let settings = KeySettings {
        name: "atoll import",
        role: &AccessRole::Admin,
        tenant: Some(tenant),
        namespaces: &[],
    };
    let expiry = humantime::format_rfc3339_seconds(SystemTime::now() + TENANT_KEY_LIFETIME);
    let key = NewKey {
        id: Some(id.clone()),
        secret: Some(secret),
        expires_at: Some(expiry.to_string()),
        ..NewKey::default()
    };
    admin.import_access_key(&settings, &key).await?;
    Ok((client, id))
}

pub(super) async fn run(
    args: &StartArgs,
    admin: &Client,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let source = args.source()?;
    let store = RemoteStore::new(&source)?;
    let buckets = if args.buckets.is_empty() {
        store.buckets().await?
    } else {
        args.buckets.clone()
    };
    if buckets.is_empty() {
        return Err(CliError::Input(format!(
            "the source {} lists no buckets for access key {}: name the buckets, or use another key",
            source.endpoint, source.access_key
        )));
    }
    let location = bucket::location(context.connection.options.placement, None, context).await?;
    let global = admin.in_placement(None);
    let tenant = args.tenant.as_ref().map(Tenant::as_str);
    let (gateway, tenant_key) = match tenant {
        Some(tenant) => Some(tenant_client(&global, tenant).await?).unzip(),
        None => (None, None),
    };
    let destination = Destination {
        admin,
        s3: S3Client::through_gateway(gateway.unwrap_or_else(|| global.clone())),
        tenant,
        location,
        settings: args.settings,
        expected_endpoint: (!args.moved).then(|| source.endpoint.clone()),
    };
    let mut report = Report::default();
    // All buckets are configured first, because running imports slow down configuration changes.
    let mut prepared = Vec::new();
    for bucket in buckets {
        let name = destination.qualified(&bucket);
        let start = args.request(&source, &bucket);
        let result =
            with_retries(async || Box::pin(destination.prepare(&store, &bucket, &start)).await).await;
        match result {
            Ok(warnings) => {
                report.warn(&name, warnings);
                prepared.push((name, start));
            }
            Err(error) => report.record(&name, Err(error)),
        }
    }
    if let Some(id) = tenant_key {
        with_retries(async || Ok(global.revoke_access_key(&id).await?)).await?;
    }
    for (name, start) in prepared {
        report.record(&name, start_run(admin, &name, &start).await);
    }
    if report.errors.is_empty() {
        note("Atoll now serves the objects of the source, so applications can switch");
        if store.is_minio().await.unwrap_or(false) {
            note(
                "MinIO omits a/b from all listings while a is also an object, so no import finds it: before \
                 you shut down the source, follow \"Objects that MinIO hides\" in the migration guide",
            );
        }
    }
    report.conclude(&args.wait, admin, context).await
}
