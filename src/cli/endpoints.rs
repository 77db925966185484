//! Resolves the nodes to contact from `--endpoint` and, for cluster-wide commands, `regions.toml`.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use atoll_core::config::{ClusterConfig, ConfigError, HostPort, NodeConfig};
use atoll_net::https::{ClientTls, TrustError};
use clap::Args;
use hyper::Uri;

use crate::node::local::LocalNode;

/// The default endpoint: the first region started by `scripts/dev`.
const DEFAULT_NODE: &str = "http://127.0.0.1:8101";

/// Default port, which is omitted from URLs.
const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;

/// Configuration file used if `--config` is not given.
const DEFAULT_CONFIG: &str = "regions.toml";

/// A node's base URL: `http://host:port` or `https://host:port`, without a trailing slash.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BaseUrl {
    is_https: bool,
    address: HostPort,
    /// Path prefix for all requests, if the node is behind a gateway.
    path: String,
    /// The name in the node's certificate, if it differs from the host.
    server_name: Option<String>,
}

/// Error for a malformed endpoint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not an endpoint: use http://HOST:PORT or https://HOST:PORT, such as {DEFAULT_NODE}")]
pub(crate) struct EndpointError(String);

impl BaseUrl {
    /// Returns the endpoint used if none is specified: the node on this machine.
    pub(crate) fn local_node() -> Self {
        LocalNode::find().map_or_else(Self::default_node, |node| node.url)
    }

    /// Returns the endpoint of a node with the default address.
    pub(crate) fn default_node() -> Self {
        DEFAULT_NODE.parse().expect("the default endpoint is valid")
    }

    /// Returns a URL that connects to `node` at `address`. The TLS certificate is always verified
    /// against the node's advertised host name, even if `address` has a different host.
    pub(crate) fn for_node(config: &ClusterConfig, node: &NodeConfig, address: HostPort) -> Self {
        Self {
            is_https: config.https.is_some(),
            server_name: Some(node.http.host().to_owned()).filter(|name| name != address.host()),
            address,
            path: String::new(),
        }
    }

    /// Returns this URL with its host replaced by the node's advertised host name. The two differ
    /// if this URL uses the node's listen address.
    pub(crate) fn advertised(&self) -> Self {
        let named = self
            .server_name
            .as_ref()
            .map(|name| format!("{name}:{}", self.address.port()));
        let address = named.and_then(|address| address.parse().ok());
        Self {
            address: address.unwrap_or_else(|| self.address.clone()),
            ..self.clone()
        }
    }

    pub(crate) fn address(&self) -> &HostPort {
        &self.address
    }

    pub(crate) fn is_https(&self) -> bool {
        self.is_https
    }

    /// Returns the URL's host and port, omitting the scheme's default port.
    pub(crate) fn authority(&self) -> String {
        let default_port = if self.is_https { HTTPS_PORT } else { HTTP_PORT };
        let address = self.address.to_string();
        let short = address.strip_suffix(&format!(":{default_port}"));
        short.unwrap_or(&address).to_owned()
    }

    /// Returns the TLS settings for verifying the node, or `None` for plain HTTP. `ca_file` is a
    /// file of trusted CA certificates.
    pub(crate) fn tls(&self, ca_file: Option<&Path>) -> Result<Option<ClientTls>, TrustError> {
        let name = self.server_name.as_deref().unwrap_or(self.address.host());
        self.is_https.then(|| ClientTls::new(name, ca_file)).transpose()
    }
}

impl FromStr for BaseUrl {
    type Err = EndpointError;

    /// Parses `http://host:port`. Also accepts the common variants `host:port` and
    /// `http://host:port/v1`.
    fn from_str(text: &str) -> Result<Self, EndpointError> {
        let invalid = || EndpointError(text.to_owned());
        let (scheme, rest) = text.trim().split_once("://").unwrap_or(("http", text.trim()));
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (is_https, port) = match scheme.to_ascii_lowercase().as_str() {
            "http" => (false, HTTP_PORT),
            "https" => (true, HTTPS_PORT),
            _ => return Err(invalid()),
        };
        let address = host
            .parse::<HostPort>()
            .or_else(|_| format!("{host}:{port}").parse());
        let path = path.trim_end_matches('/');
        let url = Self {
            is_https,
            address: address.map_err(|_| invalid())?,
            path: path.strip_suffix("/v1").unwrap_or(path).to_owned(),
            server_name: None,
        };
        // Only the path remains to be validated.
        match url.to_string().parse::<Uri>() {
            Ok(parsed) if parsed.query().is_none() && !path.contains('#') => Ok(url),
            _ => Err(invalid()),
        }
    }
}

impl fmt::Display for BaseUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_https { "https" } else { "http" };
        write!(f, "{scheme}://{}{}", self.authority(), self.path)
    }
}

/// A node to contact and its configured region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeEndpoint {
    /// The region from `regions.toml`, or `None` if it is unknown until the node responds.
    pub(crate) region: Option<String>,
    pub(crate) url: BaseUrl,
}

impl NodeEndpoint {
    /// Returns a display name for the endpoint: its configured region, or else its URL. Used until
    /// the node reports its region.
    pub(crate) fn name(&self) -> String {
        self.region.clone().unwrap_or_else(|| self.url.to_string())
    }
}

/// Arguments that locate the nodes for cluster-wide commands.
#[derive(Debug, Clone, Args)]
pub(crate) struct SurveyArgs {
    /// Cluster configuration whose nodes are queried in addition to --endpoint [default:
    /// ./regions.toml, unless --endpoint is given]. `status` and `digest` reach any remaining
    /// regions through these nodes
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

impl SurveyArgs {
    /// Returns the deduplicated endpoints to query, or the default endpoint if there are none.
    ///
    /// If endpoints are given, `./regions.toml` is not used implicitly. It may describe another
    /// cluster, and mixing clusters would make `digest` report a false difference.
    pub(crate) fn endpoints(&self, given: &[BaseUrl]) -> Result<Vec<NodeEndpoint>, ConfigError> {
        let default = Path::new(DEFAULT_CONFIG);
        let is_default = given.is_empty() && default.is_file() && LocalNode::find().is_none();
        let mut endpoints = Vec::new();
        if let Some(path) = self.config.as_deref().or(is_default.then_some(default)) {
            let config = ClusterConfig::load(path)?;
            endpoints.extend(config.nodes().map(|(region, node)| NodeEndpoint {
                region: Some(region.id.to_string()),
                url: BaseUrl::for_node(&config, node, node.http.clone()),
            }));
        }
        endpoints.extend(given.iter().map(|url| NodeEndpoint {
            region: None,
            url: url.clone(),
        }));
        let mut seen = BTreeSet::new();
        endpoints.retain(|endpoint| seen.insert(endpoint.url.clone()));
        if endpoints.is_empty() {
            endpoints.push(NodeEndpoint {
                region: None,
                url: BaseUrl::local_node(),
            });
        }
        Ok(endpoints)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(text: &str) -> BaseUrl {
        text.parse().unwrap()
    }

    #[test]
    fn endpoints_are_normalized() {
        for text in [
            "http://127.0.0.1:8101/",
            "127.0.0.1:8101",
            " HTTP://127.0.0.1:8101 ",
            "127.0.0.1:8101/v1/",
        ] {
            assert_eq!(url(text).to_string(), "http://127.0.0.1:8101");
        }
        assert_eq!(url("localhost:8101").to_string(), "http://localhost:8101");
        assert_eq!(url("http://[::1]:8101").to_string(), "http://[::1]:8101");
        assert_eq!(url("http://gateway/atoll/").to_string(), "http://gateway/atoll");
        assert_eq!(url("HTTPS://Gateway:443/v1").to_string(), "https://gateway");
        assert_eq!(url("https://gateway:80").to_string(), "https://gateway:80");
    }

    #[test]
    fn invalid_endpoint_error_shows_expected_format() {
        for bad in [
            "",
            "http://",
            "ftp://x",
            "http://user@host:1",
            "http://host:1?x=1",
            "http://host/a?x=1",
            "http://host/a#b",
            "http://host:99999",
            "a b",
        ] {
            let error = bad.parse::<BaseUrl>().unwrap_err().to_string();
            assert!(error.contains("http://HOST:PORT"), "{bad}: {error}");
        }
    }

    #[test]
    fn configured_and_explicit_endpoints_are_deduplicated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("regions.toml");
        let text =
            "cluster = 'c'\nregion = [{ id = 'us', node = [{ id = 'us-1', http = 'a:80', quic = 'a:1' }] }]";
        std::fs::write(&path, text).unwrap();
        let resolve = |config: PathBuf| {
            let args = SurveyArgs { config: Some(config) };
            args.endpoints(&[url("http://a/"), url("127.0.0.1:8102")])
        };
        let names: Vec<String> = resolve(path).unwrap().iter().map(NodeEndpoint::name).collect();
        assert_eq!(names, ["us", "http://127.0.0.1:8102"]);
        let missing = resolve(dir.path().join("none.toml")).unwrap_err();
        assert!(missing.to_string().contains("none.toml"), "{missing}");
    }
}
