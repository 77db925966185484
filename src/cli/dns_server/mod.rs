//! The authoritative name server that routes clients to the nearest healthy region (decision 0084).
//!
//! The server runs in its own process. It has no credentials and stores nothing: its inputs are
//! `regions.toml` and the responses of `/health/region`.

#[cfg(test)]
mod dns_test;
mod monitoring;
mod probes;
mod proximity;
mod router;
mod server;
mod zone;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use atoll_client::node::TrustError;
use hickory_server::proto::ProtoError;
use maxminddb::MaxMindDbError;

pub(crate) use server::DnsServer;
pub(crate) use zone::Zone;

/// Reason why the name server cannot start or reload.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DnsError {
    #[error("the configuration has no [dns] table: add one as described in docs/operations/dns.md")]
    NotConfigured,
    #[error("a name in [dns] is not a valid DNS name")]
    Name(#[from] ProtoError),
    #[error("cannot verify the certificates of the regions: check dns.ca_file")]
    Trust(#[from] TrustError),
    #[error("cannot read {path}: set dns.geoip_database to a MaxMind City database")]
    Database {
        path: PathBuf,
        source: Box<MaxMindDbError>,
    },
    #[error("{0} contains no coordinates: set dns.geoip_database to a City database")]
    NoCoordinates(PathBuf),
    #[error("cannot listen on {address}: use a free address, and CAP_NET_BIND_SERVICE for ports below 1024")]
    Listen { address: SocketAddr, source: io::Error },
}
