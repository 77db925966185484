//! The `[dns]` table: the zone that `atoll dns serve` is authoritative for (decision 0084).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;
use toml::Spanned;

use crate::config::error::{ConfigError, FieldError};
use crate::config::host_port::HostPort;
use crate::config::source::Source;
use crate::config::types::RegionConfig;
use crate::model::ids::RegionId;
use crate::model::security::IpNetwork;

/// The label under which virtual-hosted buckets are served, globally and in each region.
pub const S3_LABEL: &str = "s3";

/// Leaves room for `BUCKET.s3.REGION.` within the 253 characters of a DNS name.
const ZONE_BYTES_MAX: usize = 120;

/// The `[dns]` table. Names are in lowercase and have no trailing dot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsConfig {
    pub zone: String,
    /// Lifetime of routed addresses and of negative responses.
    pub ttl_seconds: u32,
    pub probe_interval: Duration,
    pub probe_timeout: Duration,
    /// Number of consecutive failed probes after which an address is down.
    pub fall: u32,
    /// Number of consecutive successful probes after which an address is up again.
    pub rise: u32,
    pub ca_file: Option<PathBuf>,
    pub geoip_database: Option<PathBuf>,
    /// Target of the `_acme-challenge` CNAME records.
    pub acme_alias: Option<String>,
    /// Never empty.
    pub servers: Vec<NameServerConfig>,
    /// Never empty.
    pub regions: Vec<DnsRegionConfig>,
}

/// One `[[dns.server]]` table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameServerConfig {
    pub name: String,
    /// Empty exactly if the name is outside the zone.
    pub addresses: Vec<IpAddr>,
    /// Address at which nodes reach the server's status port.
    pub status: Option<HostPort>,
}

/// One `[[dns.region]]` table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsRegionConfig {
    pub id: RegionId,
    /// Client-facing addresses of the native API. Never empty.
    pub endpoints: Vec<HostPort>,
    pub networks: Vec<IpNetwork>,
    pub location: Option<GeoLocation>,
    /// Share among equally near regions. 0 makes the region a standby.
    pub weight: u32,
}

/// A position on Earth, in radians.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(try_from = "Vec<f64>")]
pub struct GeoLocation {
    latitude: f64,
    longitude: f64,
}

// The range checks exclude NaN.
impl Eq for GeoLocation {}

impl GeoLocation {
    /// Returns `None` if a coordinate is out of range.
    #[must_use]
    pub fn from_degrees(latitude: f64, longitude: f64) -> Option<Self> {
        (latitude.abs() <= 90.0 && longitude.abs() <= 180.0).then(|| Self {
            latitude: latitude.to_radians(),
            longitude: longitude.to_radians(),
        })
    }

    /// Returns the great-circle distance in kilometers.
    #[must_use]
    pub fn distance_km(self, other: Self) -> u32 {
        const EARTH_RADIUS_KM: f64 = 6371.0;
        let cosine = self.latitude.sin() * other.latitude.sin()
            + self.latitude.cos() * other.latitude.cos() * (self.longitude - other.longitude).cos();
        (cosine.clamp(-1.0, 1.0).acos() * EARTH_RADIUS_KM) as u32
    }
}

impl TryFrom<Vec<f64>> for GeoLocation {
    type Error = &'static str;

    fn try_from(degrees: Vec<f64>) -> Result<Self, Self::Error> {
        let location = match degrees[..] {
            [latitude, longitude] => Self::from_degrees(latitude, longitude),
            _ => None,
        };
        location.ok_or("use [latitude, longitude], with -90 to 90 and -180 to 180 degrees")
    }
}

impl DnsConfig {
    /// Returns the global and regional base domains of virtual-hosted buckets.
    pub fn s3_domains(&self) -> impl Iterator<Item = String> {
        let zone = &self.zone;
        self.regions
            .iter()
            .map(move |region| format!("{S3_LABEL}.{}.{zone}", region.id))
            .chain([format!("{S3_LABEL}.{zone}")])
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawDns {
    zone: Spanned<String>,
    ttl_seconds: Option<Spanned<i64>>,
    probe_interval_ms: Option<Spanned<i64>>,
    probe_timeout_ms: Option<Spanned<i64>>,
    fall: Option<Spanned<i64>>,
    rise: Option<Spanned<i64>>,
    ca_file: Option<PathBuf>,
    geoip_database: Option<PathBuf>,
    acme_alias: Option<Spanned<String>>,
    #[serde(default)]
    server: Vec<RawServer>,
    #[serde(default)]
    region: Vec<RawRegion>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawServer {
    name: Spanned<String>,
    #[serde(default)]
    addresses: Vec<IpAddr>,
    status: Option<Spanned<String>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawRegion {
    id: Spanned<String>,
    #[serde(default)]
    endpoints: Vec<Spanned<String>>,
    #[serde(default)]
    networks: Vec<IpNetwork>,
    location: Option<GeoLocation>,
    weight: Option<Spanned<i64>>,
}

/// Returns the labels of `name` below `zone`, or `None` if `name` is outside the zone.
fn relative<'a>(name: &'a str, zone: &str) -> Option<&'a str> {
    match name.strip_suffix(zone)? {
        "" => Some(""),
        prefix => prefix.strip_suffix('.'),
    }
}

impl Source<'_> {
    pub(super) fn dns(&self, raw: &RawDns, known: &[RegionConfig]) -> Result<DnsConfig, ConfigError> {
        let zone = self.dns_name("dns.zone", &raw.zone)?;
        if zone.len() > ZONE_BYTES_MAX {
            let reason = format!("bucket names would not fit: use at most {ZONE_BYTES_MAX} characters");
            return Err(self.invalid("dns.zone", &raw.zone, &reason));
        }
        if raw.server.is_empty() || raw.region.is_empty() {
            let reason = "add at least one [[dns.server]] and one [[dns.region]]";
            return Err(self.invalid("dns", &raw.zone, reason));
        }
        let needs_locations =
            raw.geoip_database.is_some() || raw.region.iter().any(|region| region.location.is_some());
        let mut regions = Vec::new();
        let mut seen = BTreeMap::new();
        for region in &raw.region {
            self.check_unique("dns.region.id", "region", &region.id, &mut seen)?;
            if needs_locations && region.location.is_none() {
                let reason = "routing by distance needs a location for every region: add \
                              location = [latitude, longitude]";
                return Err(self.invalid("dns.region.location", &region.id, reason));
            }
            regions.push(self.dns_region(region, &zone, known)?);
        }
        let mut servers = Vec::new();
        let mut seen = BTreeMap::new();
        for raw in &raw.server {
            let server = self.name_server(raw, &zone, known)?;
            let name = Spanned::new(raw.name.span(), server.name.clone());
            self.check_unique("dns.server.name", "name server", &name, &mut seen)?;
            servers.push(server);
        }
        let acme_alias = raw.acme_alias.as_ref().map(|raw| {
            let alias = self.dns_name("dns.acme_alias", raw)?;
            match relative(&alias, &zone) {
                Some(_) => Err(self.invalid("dns.acme_alias", raw, "use a name outside the zone")),
                None => Ok(alias),
            }
        });
        let count = |field: &str, raw: &Option<Spanned<i64>>| {
            self.number(field, raw.as_ref(), 1..=3600, 3)
                .map(|number| number as u32)
        };
        let time = |field: &str, raw: &Option<Spanned<i64>>, default| {
            self.number(field, raw.as_ref(), 50..=60_000, default)
                .map(Duration::from_millis)
        };
        Ok(DnsConfig {
            zone,
            ttl_seconds: count("dns.ttl_seconds", &raw.ttl_seconds)?,
            probe_interval: time("dns.probe_interval_ms", &raw.probe_interval_ms, 1000)?,
            probe_timeout: time("dns.probe_timeout_ms", &raw.probe_timeout_ms, 1500)?,
            fall: count("dns.fall", &raw.fall)?,
            rise: count("dns.rise", &raw.rise)?,
            ca_file: raw.ca_file.clone(),
            geoip_database: raw.geoip_database.clone(),
            acme_alias: acme_alias.transpose()?,
            servers,
            regions,
        })
    }

    pub(super) fn dns_name(&self, field: &str, raw: &Spanned<String>) -> Result<String, ConfigError> {
        let text = raw.get_ref();
        let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
        match format!("{name}:1").parse::<HostPort>() {
            Ok(address) if address.ip().is_none() && !name.ends_with('.') => Ok(name),
            _ => Err(self.field_error(field, raw.span(), FieldError::Domain(text.clone()))),
        }
    }

    fn name_server(
        &self,
        raw: &RawServer,
        zone: &str,
        known: &[RegionConfig],
    ) -> Result<NameServerConfig, ConfigError> {
        let name = self.dns_name("dns.server.name", &raw.name)?;
        let is_routed = |label: &str| {
            ["", S3_LABEL].contains(&label) || known.iter().any(|region| region.id.as_str() == label)
        };
        let problem = match relative(&name, zone) {
            Some(label) if label.contains('.') || is_routed(label) => {
                Some("use a name outside the zone, or one unused label below the zone, such as ns1")
            }
            Some(_) if raw.addresses.is_empty() => {
                Some("the name is inside the zone: add the server's IP addresses")
            }
            None if !raw.addresses.is_empty() => {
                Some("the name is outside the zone: publish the addresses in its own zone")
            }
            _ => None,
        };
        if let Some(reason) = problem {
            return Err(self.invalid("dns.server.name", &raw.name, reason));
        }
        Ok(NameServerConfig {
            name,
            addresses: raw.addresses.clone(),
            status: self.optional("dns.server.status", raw.status.as_ref())?,
        })
    }

    fn dns_region(
        &self,
        raw: &RawRegion,
        zone: &str,
        known: &[RegionConfig],
    ) -> Result<DnsRegionConfig, ConfigError> {
        let id: RegionId = self.text_field("dns.region.id", &raw.id)?;
        let Some(region) = known.iter().find(|region| region.id == id) else {
            let known = Vec::from_iter(known.iter().map(|region| region.id.as_str())).join(", ");
            let reason = FieldError::NoSuchRegion { region: id, known };
            return Err(self.field_error("dns.region.id", raw.id.span(), reason));
        };
        if id.as_str() == S3_LABEL {
            let reason = "this label is reserved for buckets: omit the region from [dns]";
            return Err(self.invalid("dns.region.id", &raw.id, reason));
        }
        let field = "dns.region.endpoints";
        let mut endpoints = raw
            .endpoints
            .iter()
            .map(|raw| self.text_field::<HostPort>(field, raw))
            .collect::<Result<Vec<_>, _>>()?;
        if endpoints.is_empty() {
            endpoints.extend(region.nodes().iter().map(|node| node.http.clone()));
        }
        for endpoint in &endpoints {
            if endpoint.is_unspecified() || relative(endpoint.host().trim_end_matches('.'), zone).is_some() {
                let reason = format!(
                    "{endpoint} cannot be probed: use a reachable IP address or a name outside {zone}"
                );
                return Err(self.invalid(field, &raw.id, &reason));
            }
        }
        Ok(DnsRegionConfig {
            id,
            endpoints,
            networks: raw.networks.clone(),
            location: raw.location,
            weight: self.number("dns.region.weight", raw.weight.as_ref(), 0..=1000, 100)? as u32,
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::config::ClusterConfig;

    #[test]
    fn invalid_zones_are_explained() {
        const VALID: &str = "cluster = 'c'
            region = [{id = 'us', node = [{id = 'us-1', http = 'a:1', quic = 'a:2'}]}]
            [dns]
            zone = 'Atoll.Test.'
            server = [{name = 'ns.test'}]
            region = [{id = 'us', weight = 1}]";
        let dns = ClusterConfig::parse("f", VALID).unwrap().dns.unwrap();
        assert!(dns.s3_domains().eq(["s3.us.atoll.test", "s3.atoll.test"]));
        for (from, to, expected) in [
            ("Atoll.Test.", "10.0.0.1", "not a valid domain"),
            ("{name = 'ns.test'}", "", "at least one"),
            ("'ns.test'", "'ns.test'}, {name = 'NS.test'", "already used"),
            ("ns.test", "ns.atoll.test", "add the server's IP addresses"),
            ("ns.test", "us.atoll.test", "unused label"),
            ("'ns.test'", "'ns.test', addresses = ['::1']", "its own zone"),
            ("'us', weight", "'eu', weight", "there is no region eu"),
            ("weight = 1", "weight = 1}, {id = 'us'", "already used"),
            ("weight = 1", "weight = -1", "out of range"),
            ("weight = 1", "location = [nan, 0]", "latitude"),
            ("weight = 1", "networks = ['10.0.0.0/33']", "not an IP address"),
            (
                "weight = 1",
                "endpoints = ['us.atoll.test:1']",
                "cannot be probed",
            ),
            ("[dns]", "[dns]\ngeoip_database = 'x'", "needs a location"),
            ("[dns]", "[dns]\nacme_alias = 'a.atoll.test'", "outside the zone"),
        ] {
            let error = ClusterConfig::parse("f", &VALID.replace(from, to)).unwrap_err();
            assert!(error.to_string().contains(expected), "{to}: {error}");
        }
    }
}
