//! Options shared by all client commands: endpoints, credentials and consistency.

use clap::Args;

use crate::client::options::RequestOptions;
use crate::client::{Client, ClientError};
use crate::endpoints::BaseUrl;

/// Connection and output options.
#[derive(Debug, Clone, Args)]
pub(crate) struct ConnectionArgs {
    /// Node to connect to; may be repeated
    ///
    /// Data commands use the first endpoint. `status` and `digest` query all endpoints and reach
    /// any remaining regions through them. `load` spreads its connections across all endpoints.
    /// Defaults to the node that `atoll serve DIR` runs on this machine, which ATOLL_DIR can select,
    /// or else to `http://127.0.0.1:8101`.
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

impl ConnectionArgs {
    /// Returns the configured endpoints, or the default endpoint if there are none.
    pub(crate) fn nodes(&self) -> Vec<BaseUrl> {
        if self.endpoints.is_empty() {
            return vec![BaseUrl::local_node()];
        }
        self.endpoints.clone()
    }

    /// Creates a client for the first endpoint, which data commands use.
    pub(crate) fn client(&self) -> Result<Client, ClientError> {
        Client::new(self.nodes().swap_remove(0), &self.options)
    }

    /// Raises the server-side timeout to at least `minimum_ms`, for a command that can take longer
    /// than the default.
    pub(crate) fn raise_timeout(&mut self, minimum_ms: u64) {
        self.options.timeout_ms = self.options.timeout_ms.max(minimum_ms);
    }
}
