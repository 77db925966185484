//! Measures the distance from a client to each region.

use std::net::IpAddr;
use std::path::Path;

use atoll_core::config::{DnsRegionConfig, GeoLocation};
use atoll_core::model::security::IpNetwork;
use maxminddb::{LookupResult, MaxMindDbError, PathElement, Reader, WithinOptions};

use crate::dns_server::DnsError;

/// Number of networks that are searched for coordinates when a database is opened. Almost every
/// network of a City database has coordinates, and no network of a Country or ASN database does.
const SAMPLE_NETWORKS: usize = 1000;

pub(super) struct Locator {
    /// Held in memory, so that replacing the file cannot affect running lookups.
    database: Option<Reader<Vec<u8>>>,
}

pub(super) struct Proximity {
    /// One value per region, where lower is nearer. `None` if the client cannot be located.
    pub(super) distances: Option<Vec<u32>>,
    /// Length of the prefix within which all clients have these distances.
    pub(super) scope_bits: u32,
}

impl Locator {
    pub(super) fn open(path: Option<&Path>) -> Result<Self, DnsError> {
        let Some(path) = path else {
            return Ok(Self { database: None });
        };
        let invalid = |source: MaxMindDbError| DnsError::Database {
            path: path.to_owned(),
            source: Box::new(source),
        };
        let database = Reader::open_readfile(path).map_err(invalid)?;
        let networks = database.networks(WithinOptions::default()).map_err(invalid)?;
        if !networks
            .take(SAMPLE_NETWORKS)
            .flatten()
            .any(|found| coordinates(&found).is_some())
        {
            return Err(DnsError::NoCoordinates(path.to_owned()));
        }
        Ok(Self {
            database: Some(database),
        })
    }

    /// Locates `client` by the longest configured network that contains it, or by the database.
    pub(super) fn locate(&self, regions: &[DnsRegionConfig], client: IpNetwork) -> Proximity {
        // The scope must exclude every network without the client. Otherwise, resolvers
        // would use this result for the clients in such a network (RFC 7871, section 7.2.1).
        let mut scope_bits = regions
            .iter()
            .flat_map(|region| &region.networks)
            .filter_map(|network| Some(network.prefix_bits.min(network.common_bits(client.address)? + 1)))
            .max()
            .unwrap_or(0);
        let matched_bits = |region: &DnsRegionConfig| {
            let networks = region.networks.iter();
            networks
                .filter(|network| {
                    network.prefix_bits <= client.prefix_bits && network.contains(client.address)
                })
                .map(|network| network.prefix_bits)
                .max()
        };
        let longest = regions.iter().filter_map(matched_bits).max();
        let is_local = |region: &DnsRegionConfig| longest.is_some() && matched_bits(region) == longest;
        let origin = match regions.iter().find(|region| is_local(region)) {
            Some(region) => region.location,
            None => self.lookup(client.address).and_then(|(location, bits)| {
                scope_bits = scope_bits.max(bits);
                location
            }),
        };
        let distance = |region: &DnsRegionConfig| {
            if is_local(region) {
                0
            } else {
                1 + origin
                    .zip(region.location)
                    .map_or(0, |(from, to)| from.distance_km(to))
            }
        };
        let is_located = longest.is_some() || origin.is_some();
        Proximity {
            distances: is_located.then(|| regions.iter().map(distance).collect()),
            scope_bits,
        }
    }

    /// Returns the location of an address, and the prefix length of its entry in the database.
    fn lookup(&self, address: IpAddr) -> Option<(Option<GeoLocation>, u32)> {
        let found = self.database.as_ref()?.lookup(address).ok()?;
        // In a database without IPv4 entries, one IPv6 network covers all IPv4 addresses.
        let network = found
            .network()
            .ok()
            .filter(|network| network.is_ipv4() == address.is_ipv4());
        Some((
            coordinates(&found),
            network.map_or(0, |network| network.prefix().into()),
        ))
    }
}

fn coordinates(found: &LookupResult<'_, Vec<u8>>) -> Option<GeoLocation> {
    let read = |name| {
        let path = [PathElement::Key("location"), PathElement::Key(name)];
        found.decode_path::<f64>(&path).ok().flatten()
    };
    GeoLocation::from_degrees(read("latitude")?, read("longitude")?)
}
