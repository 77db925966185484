//! Creates the first access key and the initial buckets before a node accepts connections.
//!
//! The requests pass through the node's API, so they are validated and audited like any others.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use atoll_core::model::ids::{NameError, Namespace};
use atoll_core::model::security::ChosenKeyId;
use atoll_node::ReloadableServer;
use axum::body::{Body, to_bytes};
use axum::http::{Method, Request, StatusCode, header};
use clap::Args;
use serde_json::{Value, json};

use super::directory::{NodeDirectory, NodeState, write_private};
use crate::client::credentials::load_auth_key;
use crate::error::CliError;

/// The file with the generated key, as `ID.SECRET`.
pub(super) const FIRST_KEY_FILE: &str = "first-key";

const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
const ADMIN_KEY_PATH: &str = "/v1/cluster/keys?name=admin&role=admin";
/// Limit for a response, which is at most one key or an error message.
const RESPONSE_BYTES_MAX: usize = 64 * 1024;

/// The options of `atoll serve` that create an access key and buckets.
#[derive(Debug, Args)]
pub(super) struct ProvisionArgs {
    /// ID of an admin key to create or update [default: a new cluster generates a key]
    #[arg(long, value_name = "ID", env = "ATOLL_ACCESS_KEY")]
    access_key: Option<String>,
    /// File that contains the ID of the admin key
    #[arg(
        long,
        value_name = "FILE",
        env = "ATOLL_ACCESS_KEY_FILE",
        conflicts_with = "access_key"
    )]
    access_key_file: Option<PathBuf>,
    /// Secret of the admin key. Prefer the variable or a file, because other users can see arguments
    #[arg(long, value_name = "SECRET", env = "ATOLL_SECRET_KEY", hide_env_values = true)]
    secret_key: Option<String>,
    /// File that contains the secret of the admin key
    #[arg(
        long,
        value_name = "FILE",
        env = "ATOLL_SECRET_KEY_FILE",
        conflicts_with = "secret_key"
    )]
    secret_key_file: Option<PathBuf>,
    /// Buckets to create if they do not exist, separated by commas. NAME:public allows anonymous reads
    #[arg(long, alias = "bucket", value_name = "NAMES", env = "ATOLL_BUCKETS")]
    buckets: Vec<String>,
}

/// An access key with the admin role.
#[derive(Clone)]
pub(super) struct AdminKey {
    pub(super) id: String,
    pub(super) secret: String,
    pub(super) is_generated: bool,
}

impl AdminKey {
    fn hash(&self) -> String {
        // An ID contains no slash.
        let text = format!("{}/{}", self.id, self.secret);
        blake3::hash(text.as_bytes()).to_hex().to_string()
    }
}

/// The resources that a node creates at startup.
#[derive(Clone, Default)]
pub(super) struct Provisioning {
    pub(super) key: Option<AdminKey>,
    buckets: Vec<InitialBucket>,
}

#[derive(Clone)]
struct InitialBucket {
    name: Namespace,
    is_public: bool,
}

fn parse_bucket(text: &str) -> Result<InitialBucket, NameError> {
    let public = text.strip_suffix(":public");
    Ok(InitialBucket {
        name: Namespace::bucket(None, public.unwrap_or(text))?,
        is_public: public.is_some(),
    })
}

impl ProvisionArgs {
    /// Reads the secret files and validates the options.
    pub(super) fn resolve(&self) -> Result<Provisioning, CliError> {
        let id = value_or_file(self.access_key.as_deref(), self.access_key_file.as_deref())?;
        let secret = value_or_file(self.secret_key.as_deref(), self.secret_key_file.as_deref())?;
        let key = match (id, secret) {
            (None, None) => None,
            (Some(id), Some(secret)) => {
                id.parse::<ChosenKeyId>()
                    .map_err(|error| CliError::Usage(format!("--access-key or ATOLL_ACCESS_KEY: {error}")))?;
                ChosenKeyId::check_secret(&secret)
                    .map_err(|error| CliError::Usage(format!("--secret-key or ATOLL_SECRET_KEY: {error}")))?;
                Some(AdminKey {
                    id,
                    secret,
                    is_generated: false,
                })
            }
            _ => {
                let advice =
                    "an access key needs an ID and a secret: set both ATOLL_ACCESS_KEY and ATOLL_SECRET_KEY";
                return Err(CliError::Usage(advice.to_owned()));
            }
        };
        let names = self.buckets.iter().flat_map(|list| list.split([',', ' ', '\n']));
        let buckets: Result<Vec<InitialBucket>, NameError> =
            names.filter(|name| !name.is_empty()).map(parse_bucket).collect();
        let buckets =
            buckets.map_err(|error| CliError::Usage(format!("--buckets or ATOLL_BUCKETS: {error}")))?;
        Ok(Provisioning { key, buckets })
    }
}

fn value_or_file(value: Option<&str>, file: Option<&Path>) -> Result<Option<String>, CliError> {
    file.map_or_else(|| Ok(value.map(str::to_owned)), |path| read_line(path).map(Some))
}

fn read_line(path: &Path) -> Result<String, CliError> {
    let text = fs::read_to_string(path).map_err(|error| CliError::file("read", path, error))?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

impl Provisioning {
    /// Generates a key for a new cluster unless one was chosen. The key is saved before it is
    /// created, so that a crash cannot leave an admin key whose secret is unknown.
    pub(super) fn add_first_key(&mut self, dir: &NodeDirectory, state: &NodeState) -> Result<(), CliError> {
        if self.key.is_some() || !state.needs_first_key {
            return Ok(());
        }
        if std::env::var_os("MINIO_ROOT_USER").is_some() {
            tracing::warn!("MINIO_ROOT_USER has no effect: set ATOLL_ACCESS_KEY and ATOLL_SECRET_KEY");
        }
        let path = dir.path().join(FIRST_KEY_FILE);
        if !path.exists() {
            write_private(
                &path,
                &format!("{}.{}\n", atoll_auth::new_key_id(), atoll_auth::new_secret()),
            )?;
        }
        let line = read_line(&path)?;
        let (id, secret) = line.split_once('.').ok_or_else(|| {
            CliError::Input(format!(
                "{} does not contain ID.SECRET: delete the file",
                path.display()
            ))
        })?;
        self.key = Some(AdminKey {
            id: id.to_owned(),
            secret: secret.to_owned(),
            is_generated: true,
        });
        Ok(())
    }

    /// Creates the resources. Retries for as long as the node is unavailable.
    pub(super) async fn apply(self, api: LocalApi, dir: Option<NodeDirectory>) -> Result<(), CliError> {
        if self.key.is_none() && self.buckets.is_empty() {
            return Ok(());
        }
        // A read succeeds only once the node has its feature level, and has been resynced or restored.
        api.send(Method::GET, "/v1/data/default/registers/ready", "")
            .await?;
        let state = dir.as_ref().map(NodeDirectory::state).transpose()?.flatten();
        if state.as_ref().is_some_and(|state| state.needs_first_key) {
            // A crash during the first start can leave a new cluster at the oldest feature level.
            api.send(Method::POST, "/v1/cluster/upgrade/finalize", "").await?;
        }
        if let Some(key) = &self.key {
            // An unchanged value, or the value of a new node, may predate a rotation of the key.
            let is_changed = |state: &NodeState| {
                state
                    .access_key_hash
                    .as_ref()
                    .is_some_and(|hash| *hash != key.hash())
            };
            match state.filter(is_changed).and_then(|state| state.access_key) {
                Some(previous) => api.replace_key(key, &previous).await?,
                None => api.create_key(key).await?,
            }
        }
        if let Some((dir, key)) = dir.zip(self.key)
            && let Some(mut state) = dir.state()?
        {
            state.needs_first_key = false;
            state.access_key_hash = (!key.is_generated).then(|| key.hash());
            state.access_key = (!key.is_generated).then_some(key.id);
            dir.save(&state)?;
        }
        for bucket in &self.buckets {
            api.create_bucket(bucket).await?;
        }
        Ok(())
    }
}

/// Sends requests to the node in this process, as the operator.
pub(super) struct LocalApi {
    pub(super) server: Arc<ReloadableServer>,
    pub(super) auth_key: PathBuf,
}

impl LocalApi {
    /// Creates `key` unless its ID is in use.
    async fn create_key(&self, key: &AdminKey) -> Result<(), CliError> {
        let id = &key.id;
        let body = json!({ "id": id, "secret": key.secret }).to_string();
        let (status, detail) = self.send(Method::POST, ADMIN_KEY_PATH, &body).await?;
        if status == StatusCode::CONFLICT {
            // Rotating or revoking the key must not turn the next restart into an outage.
            tracing::warn!(%detail, "the key in --access-key or ATOLL_ACCESS_KEY was not applied; `atoll key import` sets it explicitly");
        } else if !status.is_success() {
            return Err(CliError::Input(format!(
                "cannot create access key {id}: {detail}"
            )));
        }
        Ok(())
    }

    /// Creates or updates `key`, and disables the key of the previous start if its ID differs.
    async fn replace_key(&self, key: &AdminKey, previous: &str) -> Result<(), CliError> {
        let id = &key.id;
        let body = json!({ "id": id, "secret": key.secret, "replace": true }).to_string();
        let (status, detail) = self.send(Method::POST, ADMIN_KEY_PATH, &body).await?;
        if status == StatusCode::CONFLICT && previous == id {
            // Revoking the key must not turn the next restart into an outage.
            tracing::error!(%detail, "the key in --access-key or ATOLL_ACCESS_KEY was not applied");
        } else if !status.is_success() {
            return Err(CliError::Input(format!(
                "cannot create access key {id}: {detail}"
            )));
        }
        if previous == id {
            return Ok(());
        }
        // Unlike a revocation, an expired secret allows the ID to be used again.
        let secret = atoll_auth::new_secret();
        let body = json!({ "id": previous, "secret": secret, "expires_at": "2000-01-01T00:00:00Z", "replace": true });
        let (status, detail) = self.send(Method::POST, ADMIN_KEY_PATH, &body.to_string()).await?;
        if status.is_success() {
            tracing::info!(%previous, "disabled the access key of the previous start");
        } else {
            tracing::warn!(%previous, %detail, "cannot disable the access key of the previous start");
        }
        Ok(())
    }

    async fn create_bucket(&self, bucket: &InitialBucket) -> Result<(), CliError> {
        let name = &bucket.name;
        let failed = |detail: &str| {
            CliError::Input(format!(
                "cannot set up bucket {name}: {detail}; correct --buckets or ATOLL_BUCKETS"
            ))
        };
        let path = format!("/v1/s3/{name}");
        if !self.send(Method::HEAD, &path, "").await?.0.is_success() {
            let (status, detail) = self.send(Method::PUT, &path, "").await?;
            // Another node may have created the bucket concurrently.
            if !status.is_success() && !self.send(Method::HEAD, &path, "").await?.0.is_success() {
                return Err(failed(&detail));
            }
        }
        let path = format!("{path}?policy");
        if !bucket.is_public || self.send(Method::GET, &path, "").await?.0.is_success() {
            return Ok(());
        }
        let resource = format!("arn:aws:s3:::{name}/*");
        let statement =
            json!({ "Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": resource });
        let policy = json!({ "Version": "2012-10-17", "Statement": [statement] });
        let (status, detail) = self.send(Method::PUT, &path, &policy.to_string()).await?;
        if status.is_success() {
            Ok(())
        } else {
            Err(failed(&detail))
        }
    }

    /// Repeats an idempotent request until the response is final. Returns its status and message.
    async fn send(&self, method: Method, path: &str, body: &str) -> Result<(StatusCode, String), CliError> {
        let mut delay = RETRY_DELAY_MIN;
        loop {
            let mut builder = Request::builder()
                .method(method.clone())
                .uri(path)
                .header(header::HOST, "localhost")
                .header(header::CONTENT_TYPE, "application/json")
                .header(header::CONTENT_LENGTH, body.len());
            if self.auth_key.exists() {
                let login = load_auth_key(&self.auth_key)?.log_in(SystemTime::now());
                builder = builder.header(header::AUTHORIZATION, format!("Bearer {login}"));
            }
            let request = builder
                .body(Body::from(body.to_owned()))
                .expect("bucket names are valid in a path");
            let response = Arc::clone(&self.server).forward(request).await;
            let status = response.status();
            let bytes = to_bytes(response.into_body(), RESPONSE_BYTES_MAX)
                .await
                .unwrap_or_default();
            let text = String::from_utf8_lossy(&bytes).into_owned();
            let problem: Value = serde_json::from_str(&text).unwrap_or_default();
            let detail = problem["detail"].as_str().map_or(text, str::to_owned);
            if !status.is_server_error() {
                return Ok((status, detail));
            }
            if delay == RETRY_DELAY_MAX {
                tracing::warn!(path, %status, %detail, "cannot create the initial access key or buckets yet");
            }
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(RETRY_DELAY_MAX);
        }
    }
}
