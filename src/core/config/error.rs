//! Configuration errors, with actionable messages.
//!
//! An error in the file is displayed as `regions.toml:LINE: FIELD: problem and suggested fix`.

use std::io;
use std::path::PathBuf;

use super::host_port::{HostPort, HostPortError};
use crate::model::cluster::hubs::HubError;
use crate::model::consensus::factor::FactorError;
use crate::model::ids::{NameError, NodeId, RegionId};
use crate::model::limits;
use crate::model::objects::striping::InvalidCoding;

/// Error from loading, validating or querying a configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read the configuration {}: specify an existing file with --config", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{} is larger than {} bytes, so it is not an Atoll configuration", path.display(), limits::CONFIG_BYTES_MAX)]
    TooLarge { path: PathBuf },
    #[error("{file}:{line}: {field}: {reason}")]
    Invalid {
        file: String,
        line: usize,
        /// Full path of the invalid field, such as `replication.lanes`.
        field: String,
        reason: FieldError,
    },
    /// A setting from a flag or an environment variable is invalid.
    #[error("{origin}: {field}: {reason}")]
    Override {
        origin: String,
        field: String,
        reason: String,
    },
    #[error("there is no region {region} in the configuration: use one of {known}, or add it")]
    UnknownRegion { region: RegionId, known: String },
    #[error("there is no node {node} in the configuration: use one of {known}, or add it")]
    UnknownNode { node: NodeId, known: String },
    #[error(
        "region {region} has {count} nodes, which cannot share one address: specify each as \
         NODE=HOST:PORT"
    )]
    SeveralNodes { region: RegionId, count: usize },
    #[error(
        "region {region} has {nodes} nodes in the configuration, more than --nodes {requested}: \
         increase or omit --nodes"
    )]
    NodeCountTooLow {
        region: RegionId,
        nodes: usize,
        requested: usize,
    },
    #[error(
        "cannot derive node {number} of region {region} from node {first}: {reason}; add a \
         [[region.node]] for it to the configuration"
    )]
    DeriveNode {
        region: RegionId,
        first: NodeId,
        number: usize,
        reason: Box<DeriveNodeError>,
    },
    #[error("region {0} does not dial itself: pass another region, or a node in another region, to --peer")]
    LocalRegion(RegionId),
    #[error(
        "{0} serves plain HTTP to other machines: create a certificate with `atoll certs https` and \
         add [https] to the configuration, without plain_http = \"always\""
    )]
    UnencryptedListener(HostPort),
    #[error("backup {0} is not encrypted: set key_file, and use a new target")]
    UnencryptedBackup(String),
    #[error(
        "node {node} cannot share a machine with node {other}: {field} {address} is taken; give each its own port"
    )]
    ListenConflict {
        /// Name of the conflicting field: `http_listen`, `quic_listen` or `s3_listen`.
        field: &'static str,
        node: NodeId,
        address: HostPort,
        other: NodeId,
    },
}

/// Reason why an additional node cannot be derived from a region's first node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeriveNodeError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error("the name {0} is already used by another node")]
    NameTaken(NodeId),
    #[error("the port of {field} would be {port}, above the maximum of 65535")]
    Port {
        /// Name of the address field whose port is out of range, such as `http` or `quic_listen`.
        field: &'static str,
        port: usize,
    },
    #[error("{field} {address} is already used by node {other}")]
    AddressTaken {
        /// Name of the conflicting address field: `http`, `quic` or `s3`.
        field: &'static str,
        address: HostPort,
        other: NodeId,
    },
}

/// Validation error for one field of the file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FieldError {
    /// The file is not UTF-8. Some editors and shells default to other encodings.
    #[error("the file is not UTF-8, which TOML requires: save it as UTF-8")]
    NotUtf8,
    #[error("{message}, in `{excerpt}`: the file must be valid TOML")]
    Syntax { message: String, excerpt: String },
    /// An unknown or missing field, or a value of the wrong type. The message usually comes from
    /// the TOML parser and names the expected fields or type.
    #[error("{0}")]
    Schema(String),
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Address(#[from] HostPortError),
    #[error("{given} is out of range: use {minimum} to {maximum} (default {default})")]
    OutOfRange {
        given: i64,
        minimum: u64,
        maximum: u64,
        default: u64,
    },
    #[error(transparent)]
    Factor(#[from] FactorError),
    #[error(transparent)]
    Coding(#[from] InvalidCoding),
    #[error(transparent)]
    Hubs(HubError),
    #[error(
        "specify two regions: between = [\"A\", \"B\"] for both directions, or from = \"A\" and \
         to = \"B\" for one"
    )]
    LinkEndpoints,
    #[error("there is no region {region}: use one of {known}, or add its [[region]]")]
    NoSuchRegion { region: RegionId, known: String },
    #[error("{0} cannot be linked with itself: a link joins two regions")]
    SelfLink(RegionId),
    #[error(
        "{address} cannot be dialed: specify an address that clients and peers can reach, and \
         move {address} to {listen_field}"
    )]
    Unreachable {
        address: HostPort,
        listen_field: &'static str,
    },
    #[error("the node already listens on {0} for HTTP: use a separate port for S3")]
    HttpPortConflict(HostPort),
    #[error("{0:?} is not a valid domain: use a DNS name without a port, such as s3.example.org")]
    Domain(String),
    #[error("{kind} {value} is already used on line {first_line}: each must be unique in the cluster")]
    Duplicate {
        /// Kind of value that is duplicated, such as `region`, `node`, `HTTP address (TCP)`,
        /// `QUIC address (UDP)`, `S3 address (TCP)` or `link`.
        kind: &'static str,
        value: String,
        first_line: usize,
    },
    #[error("{0:?} is not a valid role: use admin, writer, reader or none")]
    Anonymous(String),
    #[error("there is no region: add a [[region]] with an id and a [[region.node]]")]
    NoRegions,
    #[error("there are {0} regions: a cluster has at most {max}", max = limits::REGIONS_MAX)]
    TooManyRegions(usize),
    #[error("region {0} has no node: add a [[region.node]] with id, http and quic below its [[region]]")]
    NoNodes(RegionId),
    #[error("region {region} has {count} nodes: a region has at most {max}", max = limits::NODES_PER_REGION_MAX)]
    TooManyNodes { region: RegionId, count: usize },
}
