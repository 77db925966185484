//! Parses `regions.toml` into a [`ClusterConfig`], reporting the first error with its line number.
//!
//! [`read_text`] is the only function in `config` that performs I/O.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use serde::Deserialize as _;
use toml::Spanned;

use super::error::{ConfigError, FieldError};
use super::host_port::HostPort;
use super::options::{
    ACCESS_LOG_BYTES_DEFAULT, ACCESS_LOG_INTERVAL_MS_DEFAULT, AUDIT_DAYS, AuditOptions, AuthOptions,
    ClockOptions, DAY_MS, GIB, HOUR_MS, HttpOptions, MIB, MINUTE_MS, ObjectsOptions, ReplicationOptions,
    StorageOptions, TRANSITION_BYTES_MIN, read_health,
};
use super::raw::{RawAudit, RawAuth, RawCluster, RawNode, RawObjects, RawRegion};
use super::source::Source;
use super::types::{ClusterConfig, NodeConfig, RegionConfig};
use crate::model::consensus::factor::ReplicationFactor;
use crate::model::ids::PartitionCount;
use crate::model::limits;
use crate::model::objects::Coding;
use crate::model::objects::quarantine::QUARANTINE_DAYS;
use crate::model::security::{RateLimit, Role};

/// Partition count of a file without the setting. Must never change, because clusters depend on it.
const PARTITIONS_DEFAULT: u32 = 64;

impl ClusterConfig {
    /// Reads and parses the file.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        Self::parse(&path.display().to_string(), &read_text(path)?)
    }

    /// Parses the contents of a configuration file. `file_name` is used only in error messages.
    pub fn parse(file_name: &str, text: &str) -> Result<Self, ConfigError> {
        let resolved = Source { file_name, text }.resolve_units()?;
        let text = resolved.as_str();
        let source = Source { file_name, text };
        let toml = toml::Deserializer::parse(text).map_err(|error| source.syntax_error(&error))?;
        let raw = RawCluster::deserialize(toml).map_err(|error| source.schema_error(error))?;
        source.cluster(&raw)
    }
}

/// Reads a configuration file.
pub(super) fn read_text(path: &Path) -> Result<String, ConfigError> {
    let cannot_read = |source| ConfigError::Read {
        path: path.to_owned(),
        source,
    };
    let mut bytes = Vec::new();
    let file = fs::File::open(path).map_err(cannot_read)?;
    // Read only one byte past the limit. That detects an oversized file, and terminates even if
    // the path is an endless device such as `/dev/zero`.
    file.take(limits::CONFIG_BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(cannot_read)?;
    if bytes.len() as u64 > limits::CONFIG_BYTES_MAX {
        return Err(ConfigError::TooLarge {
            path: path.to_owned(),
        });
    }
    let file_name = path.display().to_string();
    let text = std::str::from_utf8(&bytes).map_err(|error| {
        let end = error.valid_up_to();
        let text = std::str::from_utf8(&bytes[..end]).unwrap_or_default();
        let file_name = &file_name;
        Source { file_name, text }.field_error("encoding", end..end, FieldError::NotUtf8)
    })?;
    Ok(text.to_owned())
}

/// Tracks the line on which each name and address first appears, for reporting duplicates.
#[derive(Default)]
struct FirstUses {
    regions: BTreeMap<String, usize>,
    nodes: BTreeMap<String, usize>,
    /// HTTP and S3 addresses.
    tcp: BTreeMap<String, usize>,
    quic: BTreeMap<String, usize>,
    /// QUIC addresses used within the current region. Cleared for each region, because regions may
    /// reuse private addresses.
    quic_inside: BTreeMap<String, usize>,
}

impl Source<'_> {
    fn cluster(&self, raw: &RawCluster) -> Result<ClusterConfig, ConfigError> {
        let regions = self.regions(&raw.region)?;
        let encryption = raw.encryption.as_ref().map(|table| self.encryption(table));
        let mut config = ClusterConfig {
            cluster: self.text_field("cluster", &raw.cluster)?,
            partitions: self.partitions(raw.partitions.as_ref())?,
            replication: self.table("replication", &raw.replication, ReplicationOptions::read)?,
            clock: self.table("clock", &raw.clock, ClockOptions::read)?,
            storage: self.table("storage", &raw.storage, StorageOptions::read)?,
            http: self.table("http", &raw.http, HttpOptions::read)?,
            https: raw.https.clone(),
            proxy: raw.proxy.clone(),
            cors_origins: self.cors_origins(&raw.cors)?,
            public_urls: self.public_urls(&raw.public_url)?,
            website_domains: BTreeMap::new(),
            hubs: self.hubs(&raw.region, &regions)?,
            links: self.links(&raw.link, &regions)?,
            health: self.table("health", &raw.health, read_health)?,
            auth: self.auth(&raw.auth)?,
            audit: self.audit(&raw.audit)?,
            objects: self.objects(&raw.objects)?,
            backups: self.backups(&raw.backup, &regions, raw.encryption.is_some())?,
            sinks: self.sinks(&raw.sink)?,
            oidc: self.providers(&raw.oidc)?,
            dns: raw.dns.as_ref().map(|dns| self.dns(dns, &regions)).transpose()?,
            encryption: encryption.transpose()?,
            secondaries: self.secondaries(&raw.region, &regions)?,
            regions,
        };
        let regional = raw.region.iter().map(|region| &region.get_ref().public_url);
        for urls in regional.chain([&raw.public_url]) {
            self.check_website_url(urls, &config)?;
        }
        config.website_domains = self.website_domains(&raw.website_domains, &config)?;
        Ok(config)
    }

    fn auth(&self, raw: &RawAuth) -> Result<AuthOptions, ConfigError> {
        let anonymous = raw.anonymous.as_ref().map(|raw| match raw.get_ref().as_str() {
            "none" => Ok(None),
            name => Role::parse(name).map(Some).ok_or_else(|| {
                let reason = FieldError::Anonymous(name.to_owned());
                self.field_error("auth.anonymous", raw.span(), reason)
            }),
        });
        let max_age = raw.max_iam_age_ms.as_ref();
        let max_iam_age_ms = self.number("auth.max_iam_age_ms", max_age, 0..=30 * DAY_MS, 0)?;
        Ok(AuthOptions {
            anonymous: anonymous.transpose()?,
            anonymous_limit: self.anonymous_limit(raw)?,
            max_iam_age: Duration::from_millis(max_iam_age_ms),
        })
    }

    fn anonymous_limit(&self, raw: &RawAuth) -> Result<Option<RateLimit>, ConfigError> {
        let number = |field: &str, raw: Option<&Spanned<i64>>| -> Result<u32, ConfigError> {
            let number = self.number(field, raw, 0..=u64::from(limits::REQUEST_RATE_MAX), 0)?;
            Ok(u32::try_from(number).expect("checked against a u32 limit"))
        };
        let rate = number("auth.anonymous_rate", raw.anonymous_rate.as_ref())?;
        let burst = number("auth.anonymous_burst", raw.anonymous_burst.as_ref())?;
        if let Some(raw) = raw.anonymous_burst.as_ref()
            && rate == 0
            && burst > 0
        {
            let reason = "a burst has no effect without a rate: add anonymous_rate".to_owned();
            return Err(self.field_error("auth.anonymous_burst", raw.span(), FieldError::Schema(reason)));
        }
        Ok(RateLimit::new(rate, burst))
    }

    fn audit(&self, raw: &RawAudit) -> Result<AuditOptions, ConfigError> {
        let keep_days = self.number("audit.keep_days", raw.keep_days.as_ref(), 1..=3650, AUDIT_DAYS)?;
        Ok(AuditOptions {
            data: raw.data,
            retention: Duration::from_millis(keep_days * DAY_MS),
        })
    }

    fn objects(&self, raw: &RawObjects) -> Result<ObjectsOptions, ConfigError> {
        let domain = raw.domain.as_ref().map(|raw| {
            // Accept any valid host that is not an IP address.
            let address = format!("{}:1", raw.get_ref()).parse::<HostPort>();
            let domain = address
                .ok()
                .filter(|address| address.ip().is_none())
                .map(|address| address.host().to_owned());
            let invalid = || FieldError::Domain(raw.get_ref().clone());
            domain.ok_or_else(|| self.field_error("objects.domain", raw.span(), invalid()))
        });
        let lifecycle_ms = self.number(
            "objects.lifecycle_interval_ms",
            raw.lifecycle_interval_ms.as_ref(),
            1000..=DAY_MS,
            limits::LIFECYCLE_INTERVAL_MS,
        )?;
        let day_ms = self.number(
            "objects.lifecycle_day_ms",
            raw.lifecycle_day_ms.as_ref(),
            1000..=DAY_MS,
            DAY_MS,
        )?;
        let transition_min_bytes = self.number(
            "objects.transition_min_bytes",
            raw.transition_min_bytes.as_ref(),
            0..=GIB,
            TRANSITION_BYTES_MIN,
        )?;
        let grace_ms = self.number(
            "objects.garbage_grace_ms",
            raw.garbage_grace_ms.as_ref(),
            day_ms.min(10 * MINUTE_MS)..=30 * DAY_MS,
            DAY_MS,
        )?;
        let access_log_interval_ms = self.number(
            "objects.access_log_interval_ms",
            raw.access_log_interval_ms.as_ref(),
            100..=HOUR_MS,
            ACCESS_LOG_INTERVAL_MS_DEFAULT,
        )?;
        let access_log_bytes = self.number(
            "objects.access_log_bytes",
            raw.access_log_bytes.as_ref(),
            1024..=4 * MIB,
            ACCESS_LOG_BYTES_DEFAULT,
        )?;
        Ok(ObjectsOptions {
            domain: domain.transpose()?,
            global_names: raw.global_names,
            acls: raw.acls,
            garbage_grace: Duration::from_millis(grace_ms),
            quarantine: Duration::from_millis(grace_ms.max(day_ms * u64::from(QUARANTINE_DAYS))),
            lifecycle_interval: Duration::from_millis(lifecycle_ms),
            lifecycle_day: Duration::from_millis(day_ms),
            transition_min_bytes,
            access_log_interval: Duration::from_millis(access_log_interval_ms),
            access_log_bytes: access_log_bytes as usize,
        })
    }

    fn partitions(&self, raw: Option<&Spanned<i64>>) -> Result<PartitionCount, ConfigError> {
        let span = raw.map_or(0..0, Spanned::span);
        let range = 1..=u64::from(limits::PARTITIONS_MAX);
        let count = self.number("partitions", raw, range, u64::from(PARTITIONS_DEFAULT))?;
        let count = u32::try_from(count).expect("checked against a u16 limit");
        PartitionCount::new(count).map_err(|error| self.field_error("partitions", span, error.into()))
    }

    fn regions(&self, raw: &[Spanned<RawRegion>]) -> Result<Vec<RegionConfig>, ConfigError> {
        if raw.is_empty() {
            // There is no span to report, so point at the end of the file, where the regions would
            // go.
            return Err(self.field_error("region", self.text.len()..self.text.len(), FieldError::NoRegions));
        }
        if let Some(first_excess) = raw.get(limits::REGIONS_MAX) {
            return Err(self.field_error(
                "region",
                first_excess.span(),
                FieldError::TooManyRegions(raw.len()),
            ));
        }
        let mut seen = FirstUses::default();
        raw.iter().map(|region| self.region(region, &mut seen)).collect()
    }

    fn region(&self, raw: &Spanned<RawRegion>, seen: &mut FirstUses) -> Result<RegionConfig, ConfigError> {
        let RawRegion {
            id: raw_id,
            replication_factor: raw_factor,
            node: raw_nodes,
            erasure_coding,
            cold,
            public_url,
            ..
        } = raw.get_ref();
        let id = self.text_field("region.id", raw_id)?;
        self.check_unique("region.id", "region", raw_id, &mut seen.regions)?;
        if raw_nodes.is_empty() {
            return Err(self.field_error("region.node", raw.span(), FieldError::NoNodes(id)));
        }
        if let Some(first_excess) = raw_nodes.get(limits::NODES_PER_REGION_MAX) {
            let reason = FieldError::TooManyNodes {
                region: id,
                count: raw_nodes.len(),
            };
            return Err(self.field_error("region.node", first_excess.span(), reason));
        }
        seen.quic_inside.clear();
        let nodes = raw_nodes
            .iter()
            .map(|node| self.node(node.get_ref(), seen))
            .collect::<Result<_, _>>()?;
        let mut region = RegionConfig {
            id,
            replication_factor: self.replication_factor(raw_factor.as_ref(), raw_nodes.len())?,
            nodes,
            coding: Coding::Auto,
            public_urls: self.public_urls(public_url)?,
            cold: cold.as_ref().map(|cold| self.cold(cold)).transpose()?,
        };
        region.coding = self.coding(erasure_coding.as_ref(), &region)?;
        Ok(region)
    }

    fn replication_factor(
        &self,
        raw: Option<&Spanned<i64>>,
        nodes: usize,
    ) -> Result<ReplicationFactor, ConfigError> {
        // An absent option cannot be invalid, so the placeholder span is never reported.
        let span = raw.map_or(0..0, Spanned::span);
        ReplicationFactor::for_region(raw.map(|raw| *raw.get_ref()), nodes)
            .map_err(|error| self.field_error("region.replication_factor", span, error.into()))
    }

    fn node(&self, raw: &RawNode, seen: &mut FirstUses) -> Result<NodeConfig, ConfigError> {
        let id = self.text_field("region.node.id", &raw.id)?;
        self.check_unique("region.node.id", "node", &raw.id, &mut seen.nodes)?;
        let http = self.advertised_address("region.node.http", "http_listen", &raw.http)?;
        let quic = self.advertised_address("region.node.quic", "quic_listen", &raw.quic)?;
        // HTTP uses TCP and QUIC uses UDP, so they may share a port. Addresses are compared in
        // canonical form.
        let spanned_http = Spanned::new(raw.http.span(), http.to_string());
        self.check_unique(
            "region.node.http",
            "HTTP address (TCP)",
            &spanned_http,
            &mut seen.tcp,
        )?;
        let spanned_quic = Spanned::new(raw.quic.span(), quic.to_string());
        self.check_unique(
            "region.node.quic",
            "QUIC address (UDP)",
            &spanned_quic,
            &mut seen.quic,
        )?;
        let (raw_inside, inside) = match &raw.quic_inside {
            Some(raw) => (
                raw,
                self.advertised_address("region.node.quic_inside", "quic_listen", raw)?,
            ),
            None => (&raw.quic, quic.clone()),
        };
        let spanned_inside = Spanned::new(raw_inside.span(), inside.to_string());
        self.check_unique(
            "region.node.quic_inside",
            "QUIC address inside the region (UDP)",
            &spanned_inside,
            &mut seen.quic_inside,
        )?;
        let http_listen = self
            .optional("region.node.http_listen", raw.http_listen.as_ref())?
            .unwrap_or_else(|| http.clone());
        let (s3, s3_listen) = self.s3(raw, &http_listen, seen)?.unzip();
        Ok(NodeConfig {
            id,
            http_listen,
            quic_listen: self
                .optional("region.node.quic_listen", raw.quic_listen.as_ref())?
                .unwrap_or_else(|| quic.clone()),
            http,
            quic,
            quic_inside: inside,
            s3,
            s3_listen,
            zone: self.optional("region.node.zone", raw.zone.as_ref())?,
            disks: self.disks(&raw.disks)?,
        })
    }

    /// Returns a node's advertised and listen addresses for S3, or `None` if it does not serve S3.
    fn s3(
        &self,
        raw: &RawNode,
        http_listen: &HostPort,
        seen: &mut FirstUses,
    ) -> Result<Option<(HostPort, HostPort)>, ConfigError> {
        let listen_field = "region.node.s3_listen";
        let listen: Option<HostPort> = self.optional(listen_field, raw.s3_listen.as_ref())?;
        let Some(raw_s3) = &raw.s3 else {
            let Some(raw) = &raw.s3_listen else {
                return Ok(None);
            };
            let reason = "there is no advertised S3 address: add s3, the address that clients use".to_owned();
            return Err(self.field_error(listen_field, raw.span(), FieldError::Schema(reason)));
        };
        let advertised = self.advertised_address("region.node.s3", "s3_listen", raw_s3)?;
        let spanned = Spanned::new(raw_s3.span(), advertised.to_string());
        self.check_unique("region.node.s3", "S3 address (TCP)", &spanned, &mut seen.tcp)?;
        let listen = listen.unwrap_or_else(|| advertised.clone());
        if listen.overlaps(http_listen) {
            let (field, raw) = match &raw.s3_listen {
                Some(raw) => (listen_field, raw),
                None => ("region.node.s3", raw_s3),
            };
            return Err(self.field_error(field, raw.span(), FieldError::HttpPortConflict(listen)));
        }
        Ok(Some((advertised, listen)))
    }

    /// Parses an address that clients or peers dial. Rejects wildcard addresses.
    fn advertised_address(
        &self,
        field: &str,
        listen_field: &'static str,
        raw: &Spanned<String>,
    ) -> Result<HostPort, ConfigError> {
        let address: HostPort = self.text_field(field, raw)?;
        if address.is_unspecified() {
            return Err(self.field_error(
                field,
                raw.span(),
                FieldError::Unreachable {
                    address,
                    listen_field,
                },
            ));
        }
        Ok(address)
    }
}
