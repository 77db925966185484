//! The `[[backup]]` and `[[sink]]` tables, which name the external systems that receive data.
//!
//! Only the configuration file can define these systems. No API accepts a path or a URL, so a client
//! cannot make a node contact an address of its choice.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use derive_more::derive::Display;
use serde::Deserialize;
use toml::Spanned;
use url::Url;

use crate::config::error::{ConfigError, FieldError};
use crate::config::options::DAY_MS;
use crate::config::source::Source;
use crate::config::types::RegionConfig;
use crate::model::ids::{BackupName, Namespace, PlacementName, RegionId, SinkName, Tenant};

/// The place where a backup is stored.
#[derive(Debug, Clone, PartialEq, Eq, Display)]
pub enum BackupLocation {
    #[display("{}", _0.display())]
    Directory(PathBuf),
    #[display("s3://{bucket}/{prefix}")]
    S3 { bucket: String, prefix: String },
}

impl FromStr for BackupLocation {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        let path = PathBuf::from(text.strip_prefix("file://").unwrap_or(text));
        match text
            .strip_prefix("s3://")
            .map(|rest| rest.split_once('/').unwrap_or((rest, "")))
        {
            Some((bucket, prefix)) if !bucket.is_empty() => Ok(Self::S3 {
                bucket: bucket.to_owned(),
                prefix: prefix.trim_matches('/').to_owned(),
            }),
            None if path.is_absolute() => Ok(Self::Directory(path)),
            _ => Err(FieldError::Schema(format!(
                "{text:?} is not a backup target: use an absolute path or s3://BUCKET/PREFIX"
            ))),
        }
    }
}

/// Everything that is needed to access a backup or a cold tier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupTarget {
    pub location: BackupLocation,
    /// File with the secret that encrypts the backup.
    pub key_file: Option<PathBuf>,
    /// URL of an S3-compatible service other than AWS.
    pub s3_endpoint: Option<String>,
    pub s3_region: Option<String>,
    /// File with `ACCESS_KEY_ID:SECRET`. The default is the standard AWS environment.
    pub s3_credentials_file: Option<PathBuf>,
    /// CA certificates to trust instead of those of the system.
    pub ca_file: Option<PathBuf>,
}

/// One `[[backup]]` table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupConfig {
    pub name: BackupName,
    pub target: BackupTarget,
    /// The region that writes the backup, or `None` if the backup is only a source for restores.
    pub region: Option<RegionId>,
    /// The placement whose data is backed up, or `None` for the data that all regions store.
    pub placement: Option<PlacementName>,
    /// Whether the cluster rejects data requests until a whole backup has been restored.
    pub restore_required: bool,
    /// Interval at which new changes are archived.
    pub interval: Duration,
    /// Interval between base snapshots of each partition.
    pub snapshot_interval: Duration,
    /// Interval between automatic verifications, which read the whole backup.
    pub verify_interval: Duration,
    /// Whether `verify_interval` was configured. The default grows with the size of the backup.
    pub is_verify_interval_set: bool,
    /// Time for which restore points are kept.
    pub retention: Duration,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawBackup {
    name: Spanned<String>,
    target: Spanned<String>,
    region: Option<Spanned<String>>,
    placement: Option<Spanned<String>>,
    #[serde(default)]
    read_only: bool,
    #[serde(default)]
    restore_required: bool,
    key_file: Option<PathBuf>,
    s3_endpoint: Option<Spanned<String>>,
    s3_region: Option<String>,
    s3_credentials_file: Option<PathBuf>,
    ca_file: Option<PathBuf>,
    interval_ms: Option<Spanned<i64>>,
    snapshot_interval_ms: Option<Spanned<i64>>,
    verify_interval_ms: Option<Spanned<i64>>,
    retention_ms: Option<Spanned<i64>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum SinkProtocol {
    Webhook,
    Nats,
    Kafka,
}

/// The regions that deliver an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Delivery {
    /// Only the region that accepted the write.
    #[default]
    Origin,
    EveryRegion,
}

/// The mechanism that authenticates a Kafka client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
pub enum SaslMechanism {
    #[default]
    #[serde(rename = "PLAIN")]
    Plain,
    #[serde(rename = "SCRAM-SHA-256")]
    ScramSha256,
    #[serde(rename = "SCRAM-SHA-512")]
    ScramSha512,
}

/// One `[[sink]]` table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SinkConfig {
    pub name: SinkName,
    pub protocol: SinkProtocol,
    /// May contain the placeholder `{region}`.
    url: String,
    /// Further NATS servers or Kafka brokers, as `HOST:PORT`.
    pub servers: Vec<String>,
    pub username: Option<String>,
    /// File with the signing secret of a webhook, or with a password or token.
    pub secret_file: Option<PathBuf>,
    pub sasl_mechanism: SaslMechanism,
    pub ca_file: Option<PathBuf>,
    pub delivery: Delivery,
    /// Tenants whose buckets may send notifications to the sink. `*` stands for all tenants.
    tenants: Vec<String>,
    /// Namespaces whose change feeds are sent to the sink.
    pub namespaces: Vec<Namespace>,
    /// Number of rejections after which an event becomes a dead letter.
    pub max_attempts: u32,
}

impl SinkConfig {
    /// Returns the URL to which `region` delivers.
    ///
    /// # Errors
    /// Fails if the name of the region is not valid in place of `{region}`.
    pub fn url(&self, region: RegionId) -> Result<Url, url::ParseError> {
        self.url.replace("{region}", region.as_str()).parse()
    }

    /// Returns whether a bucket may send notifications to the sink.
    #[must_use]
    pub fn accepts(&self, bucket: &Namespace) -> bool {
        let tenant = bucket.whole_tenant().and_then(|tenant| tenant.as_tenant());
        tenant.is_none_or(|tenant| {
            self.tenants
                .iter()
                .any(|allowed| allowed == "*" || allowed == tenant.as_str())
        })
    }

    /// Returns whether the sink names a tenant or one of its namespaces.
    #[must_use]
    pub fn names_tenant(&self, tenant: Tenant) -> bool {
        self.tenants.iter().any(|name| name == tenant.as_str())
            || self.namespaces.iter().any(|name| name.tenant() == Some(tenant))
    }

    /// Returns the ARN by which notification configurations refer to the sink.
    #[must_use]
    pub fn arn(&self) -> String {
        format!("arn:atoll:sqs:::{}", self.name)
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawSink {
    name: Spanned<String>,
    url: Spanned<String>,
    #[serde(default)]
    servers: Vec<String>,
    username: Option<String>,
    secret_file: Option<PathBuf>,
    #[serde(default)]
    sasl_mechanism: SaslMechanism,
    ca_file: Option<PathBuf>,
    #[serde(default)]
    delivery: Delivery,
    #[serde(default)]
    tenants: Vec<String>,
    #[serde(default)]
    namespaces: Vec<Spanned<String>>,
    max_attempts: Option<Spanned<i64>>,
}

fn protocol_of(url: &str) -> Result<SinkProtocol, &'static str> {
    const EXPECTED: &str = "use https://HOST/PATH, nats://HOST:PORT/SUBJECT or kafka://HOST:PORT/TOPIC, \
                            or the schemes http, nats+tls and kafka+tls";
    let url = Url::parse(&url.replace("{region}", "region"))
        .ok()
        .filter(Url::has_host)
        .ok_or(EXPECTED)?;
    if !url.username().is_empty() || url.password().is_some() {
        return Err("the URL must not contain credentials: use username and secret_file");
    }
    let has_path = url.path().len() > 1;
    match url.scheme() {
        "http" | "https" => Ok(SinkProtocol::Webhook),
        "nats" | "nats+tls" if has_path => Ok(SinkProtocol::Nats),
        "kafka" | "kafka+tls" if has_path => Ok(SinkProtocol::Kafka),
        _ => Err(EXPECTED),
    }
}

impl Source<'_> {
    pub(super) fn backups(
        &self,
        tables: &[RawBackup],
        regions: &[RegionConfig],
        is_encrypted: bool,
    ) -> Result<Vec<BackupConfig>, ConfigError> {
        let mut names = BTreeMap::new();
        let mut backups = Vec::<BackupConfig>::new();
        for raw in tables {
            self.check_unique("backup.name", "backup", &raw.name, &mut names)?;
            let backup = self.backup(raw, regions)?;
            if is_encrypted && !raw.read_only && raw.key_file.is_none() {
                let reason = "[encryption] requires encrypted backups: set key_file, and use a new target";
                return Err(self.invalid("backup.key_file", &raw.name, reason));
            }
            let place =
                |backup: &BackupConfig| (backup.target.location.clone(), backup.target.s3_endpoint.clone());
            if backups.iter().any(|other| place(other) == place(&backup)) {
                return Err(self.invalid("backup.target", &raw.target, "another backup has the same target"));
            }
            backups.push(backup);
        }
        Ok(backups)
    }

    fn backup(&self, raw: &RawBackup, regions: &[RegionConfig]) -> Result<BackupConfig, ConfigError> {
        let region = self.optional("backup.region", raw.region.as_ref())?;
        if !raw.read_only && regions.iter().all(|listed| Some(listed.id) != region) {
            let reason = "set it to the region in this file that writes the backup, or set read_only = true";
            return Err(self.invalid("backup.region", raw.region.as_ref().unwrap_or(&raw.name), reason));
        }
        let placement: Option<PlacementName> = self.optional("backup.placement", raw.placement.as_ref())?;
        if let Some(name) = &raw.placement
            && regions.iter().any(|listed| listed.id.as_str() == name.get_ref())
        {
            let reason = "it names a region: use a name from `atoll placement list`";
            return Err(self.invalid("backup.placement", name, reason));
        }
        let duration = |field, raw: &Option<_>, default| {
            self.number(field, raw.as_ref(), 500..=36_500 * DAY_MS, default)
                .map(Duration::from_millis)
        };
        let snapshot_interval = duration("backup.snapshot_interval_ms", &raw.snapshot_interval_ms, DAY_MS)?;
        Ok(BackupConfig {
            name: self.text_field("backup.name", &raw.name)?,
            target: BackupTarget {
                location: self.text_field("backup.target", &raw.target)?,
                key_file: raw.key_file.clone(),
                s3_endpoint: self.endpoint("backup.s3_endpoint", raw.s3_endpoint.as_ref())?,
                s3_region: raw.s3_region.clone(),
                s3_credentials_file: raw.s3_credentials_file.clone(),
                ca_file: raw.ca_file.clone(),
            },
            region: region.filter(|_| !raw.read_only),
            placement: placement.filter(|name| !name.is_global()),
            restore_required: raw.restore_required,
            interval: duration("backup.interval_ms", &raw.interval_ms, 30_000)?,
            snapshot_interval,
            verify_interval: match &raw.verify_interval_ms {
                Some(_) => duration("backup.verify_interval_ms", &raw.verify_interval_ms, DAY_MS)?,
                None => snapshot_interval,
            },
            is_verify_interval_set: raw.verify_interval_ms.is_some(),
            retention: duration("backup.retention_ms", &raw.retention_ms, 7 * DAY_MS)?,
        })
    }

    pub(super) fn endpoint(
        &self,
        field: &str,
        raw: Option<&Spanned<String>>,
    ) -> Result<Option<String>, ConfigError> {
        match raw {
            Some(url) if protocol_of(url.get_ref()) != Ok(SinkProtocol::Webhook) => {
                Err(self.invalid(field, url, "use https://HOST:PORT or http://HOST:PORT"))
            }
            _ => Ok(raw.map(|url| url.get_ref().clone())),
        }
    }

    pub(super) fn sinks(&self, tables: &[RawSink]) -> Result<Vec<SinkConfig>, ConfigError> {
        let mut names = BTreeMap::new();
        let sinks = tables.iter().map(|raw| {
            self.check_unique("sink.name", "sink", &raw.name, &mut names)?;
            let namespaces = raw
                .namespaces
                .iter()
                .map(|name| self.text_field("sink.namespaces", name));
            Ok(SinkConfig {
                name: self.text_field("sink.name", &raw.name)?,
                protocol: protocol_of(raw.url.get_ref())
                    .map_err(|reason| self.invalid("sink.url", &raw.url, reason))?,
                url: raw.url.get_ref().clone(),
                servers: raw.servers.clone(),
                username: raw.username.clone(),
                secret_file: raw.secret_file.clone(),
                sasl_mechanism: raw.sasl_mechanism,
                ca_file: raw.ca_file.clone(),
                delivery: raw.delivery,
                tenants: raw.tenants.clone(),
                namespaces: namespaces.collect::<Result<_, _>>()?,
                max_attempts: self.number("sink.max_attempts", raw.max_attempts.as_ref(), 1..=10_000, 5)?
                    as u32,
            })
        });
        sinks.collect()
    }

    pub(super) fn invalid(&self, field: &str, raw: &Spanned<String>, reason: &str) -> ConfigError {
        self.field_error(field, raw.span(), FieldError::Schema(reason.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use crate::config::ClusterConfig;

    #[test]
    fn invalid_destinations_are_explained() {
        const REGION: &str =
            "cluster = 'c'\n[[region]]\nid = 'us'\nnode = [{id = 'us-1', http = 'a:1', quic = 'a:2'}]";
        for (tables, expected) in [
            (
                "backup = [{name = 'b', target = 'relative', region = 'us'}]",
                "absolute path",
            ),
            (
                "backup = [{name = 'b', target = '/b', region = 'eu'}]",
                "backup.region",
            ),
            ("backup = [{name = 'b', target = '/b'}]", "read_only"),
            (
                "backup = [{name = 'b', target = '/b', region = 'us', placement = 'us'}]",
                "names a region",
            ),
            (
                "backup = [{name = 'b', target = '/b', region = 'us', placement = 'E U'}]",
                "backup.placement",
            ),
            (
                "backup = [{name = 'b', target = 's3://b', region = 'us', s3_endpoint = 'minio:9000'}]",
                "https://",
            ),
            (
                "backup = [{name = 'a', target = '/b', region = 'us'}, {name = 'b', target = '/b/', region = 'us'}]",
                "same target",
            ),
            ("sink = [{name = 's', url = 'kafka://broker:9092'}]", "TOPIC"),
            (
                "sink = [{name = 's', url = 'nats://user:secret@host/subject'}]",
                "credentials",
            ),
        ] {
            let error = ClusterConfig::parse("f", &format!("{tables}\n{REGION}")).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
