//! Options shared by all client commands: endpoints, credentials and consistency.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::builder::OsStringValueParser;
use clap::{Args, ValueEnum};

use crate::cli::client::{Client, ClientError};
use crate::cli::credentials::BearerKey;
use crate::cli::endpoints::BaseUrl;
use crate::model::limits::REQUEST_TIMEOUT_MS_MAX;

/// Connection and output options.
#[derive(Debug, Clone, Args)]
pub(crate) struct ConnectionArgs {
    /// Node to connect to; may be repeated
    ///
    /// Data commands use the first endpoint. `status` and `digest` query all endpoints and reach
    /// any remaining regions through them. `load` spreads its connections across all endpoints.
    /// Defaults to `http://127.0.0.1:8101`.
    #[arg(
        long = "endpoint",
        env = "ATOLL_ENDPOINT",
        value_name = "URL",
        value_delimiter = ',',
        global = true,
        help_heading = "Connection"
    )]
    pub(crate) endpoints: Vec<BaseUrl>,

    /// Print structured output as JSON
    #[arg(long, global = true, help_heading = "Connection")]
    pub(crate) json: bool,

    #[command(flatten)]
    pub(crate) options: RequestOptions,
}

/// Consistency, timeout, authentication and TLS options for requests.
#[derive(Debug, Clone, Args)]
pub(crate) struct RequestOptions {
    /// Consistency level for reads and writes [default: the namespace's default level]
    #[arg(long, value_name = "LEVEL", global = true, help_heading = "Connection")]
    pub(crate) consistency: Option<Consistency>,

    /// Session token from an earlier response (shown by `--json`); guarantees that this request
    /// sees at least the same state
    #[arg(long, value_name = "TOKEN", global = true, help_heading = "Connection")]
    pub(crate) session: Option<String>,

    /// Log in as an admin with the cluster's auth.key [default: the key in ATOLL_KEY, or the key
    /// saved by `atoll login`]
    #[arg(long, value_name = "FILE", global = true, help_heading = "Connection")]
    pub(crate) auth_key: Option<PathBuf>,

    /// A key that takes precedence over all other credential sources.
    #[arg(skip)]
    pub(crate) key: Option<BearerKey>,

    /// Server-side timeout for each request, in milliseconds
    #[arg(
        long,
        value_name = "N",
        default_value_t = 5000,
        value_parser = clap::value_parser!(u64).range(1..=REQUEST_TIMEOUT_MS_MAX),
        global = true,
        help_heading = "Connection"
    )]
    pub(crate) timeout_ms: u64,

    /// CA certificates for https:// endpoints, such as the cluster's ca.pem [default: the CA saved
    /// by `atoll login`, or else the system's CAs]
    #[arg(
        long = "ca",
        env = "ATOLL_CA",
        value_name = "FILE",
        value_parser = OsStringValueParser::new(),
        global = true,
        help_heading = "Connection"
    )]
    pub(crate) ca: Option<OsString>,
}

impl RequestOptions {
    /// Returns the CA file, if set. An empty value, as from a blank environment variable, counts as
    /// unset.
    pub(crate) fn ca_file(&self) -> Option<&Path> {
        self.ca.as_deref().filter(|path| !path.is_empty()).map(Path::new)
    }
}

/// The consistency levels of the HTTP API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
pub(crate) enum Consistency {
    /// This node's applied state, which may be stale
    Eventual,
    /// A majority of the region's nodes
    LocalQuorum,
    /// A majority of all regions
    GlobalQuorum,
    /// The namespace's home region
    Strong,
}

impl Consistency {
    /// Returns the name used in HTTP headers.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Eventual => "eventual",
            Self::LocalQuorum => "local_quorum",
            Self::GlobalQuorum => "global_quorum",
            Self::Strong => "strong",
        }
    }
}

impl ConnectionArgs {
    /// Returns the configured endpoints, or the default endpoint if there are none.
    pub(crate) fn nodes(&self) -> Vec<BaseUrl> {
        if self.endpoints.is_empty() {
            return vec![BaseUrl::default_node()];
        }
        self.endpoints.clone()
    }

    /// Creates a client for the first endpoint, which data commands use.
    pub(crate) fn client(&self) -> Result<Client, ClientError> {
        Client::new(self.nodes().swap_remove(0), &self.options)
    }
}

#[cfg(test)]
impl RequestOptions {
    /// Returns the default options.
    pub(crate) fn for_test() -> Self {
        Self {
            consistency: None,
            session: None,
            auth_key: None,
            key: None,
            timeout_ms: 5000,
            ca: None,
        }
    }
}
