//! Options that every client command understands: which node to ask, and with which guarantees.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::builder::OsStringValueParser;
use clap::{Args, ValueEnum};

use crate::cli::client::{Client, ClientError};
use crate::cli::credentials::ShownKey;
use crate::cli::endpoints::BaseUrl;
use crate::model::limits::REQUEST_TIMEOUT_MS_MAX;

/// Which node to ask and how to print.
#[derive(Debug, Clone, Args)]
pub(crate) struct ConnectionArgs {
    /// The node to talk to; may be given several times
    ///
    /// Commands on data use the first one; `status` and `digest` ask all of them, and through them the regions that none of them
    /// is in; `load` spreads its connections over them. Without it: http://127.0.0.1:8101.
    #[arg(
        long = "endpoint",
        env = "ATOLL_ENDPOINT",
        value_name = "URL",
        value_delimiter = ',',
        global = true,
        help_heading = "Connection"
    )]
    pub(crate) endpoints: Vec<BaseUrl>,

    /// Print JSON for scripts, where output has structure
    #[arg(long, global = true, help_heading = "Connection")]
    pub(crate) json: bool,

    #[command(flatten)]
    pub(crate) options: RequestOptions,
}

/// Guarantees and deadlines of requests, and who may answer them.
#[derive(Debug, Clone, Args)]
pub(crate) struct RequestOptions {
    /// What must hold before a write is acknowledged or a read answered; the namespace's default if not given
    #[arg(long, value_name = "LEVEL", global = true, help_heading = "Connection")]
    pub(crate) consistency: Option<Consistency>,

    /// Session token of an earlier answer (`--json` shows it): this request sees at least what that one did
    #[arg(long, value_name = "TOKEN", global = true, help_heading = "Connection")]
    pub(crate) session: Option<String>,

    /// Log in with the cluster's auth.key, as an admin [default: the key in ATOLL_KEY, or that of `atoll login`]
    #[arg(long, value_name = "FILE", global = true, help_heading = "Connection")]
    pub(crate) auth_key: Option<PathBuf>,

    /// What comes before all that.
    #[arg(skip)]
    pub(crate) key: Option<ShownKey>,

    /// Deadline that the node gets for each request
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
    /// Empty is what is left of a variable that nobody has filled.
    pub(crate) fn authorities(&self) -> Option<&Path> {
        self.ca.as_deref().filter(|path| !path.is_empty()).map(Path::new)
    }
}

/// The consistency levels of the HTTP contract.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
pub(crate) enum Consistency {
    /// This node's applied state, no check
    Eventual,
    /// A majority of the region's nodes
    LocalQuorum,
    /// A majority of all regions
    GlobalQuorum,
    /// The namespace's home region
    Strong,
}

impl Consistency {
    /// The name in headers.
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
    /// The nodes that were named, or the one that is asked when nobody names one.
    pub(crate) fn nodes(&self) -> Vec<BaseUrl> {
        if self.endpoints.is_empty() {
            return vec![BaseUrl::default_node()];
        }
        self.endpoints.clone()
    }

    /// A client of the node that commands on data talk to.
    pub(crate) fn client(&self) -> Result<Client, ClientError> {
        Client::new(self.nodes().swap_remove(0), &self.options)
    }
}

#[cfg(test)]
impl RequestOptions {
    /// As when nothing is given.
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
