//! `atoll wan show`, `set`, `cut` and `heal`: clients for the control API of a running relay.

use serde::Serialize;
use serde_json::json;

use super::table::table_with_counts;
use super::{ControlArgs, LinkEndpointArgs, WanCommand};
use crate::cli::client::{Client, ClientError};
use crate::cli::client_command::Context;
use crate::cli::connection::ConnectionArgs;
use crate::cli::error::{CliError, Outcome};
use crate::lab::wan::document::LinkDocument;

impl WanCommand {
    pub(super) async fn run(self, context: &mut Context) -> Result<Outcome, CliError> {
        let connection = &context.connection;
        let links = match self {
            Self::Show { control } => {
                let links = control.client(connection)?.wan_links().await;
                links.map_err(|error| control.with_relay_hint(error))?
            }
            Self::Set { ends, shape } => ends.change(connection, &shape).await?,
            Self::Cut { ends } => ends.change(connection, &json!({ "cut": true })).await?,
            Self::Heal { ends } => ends.change(connection, &json!({ "cut": false })).await?,
        };
        context.show(&links, &table_with_counts(&links))?;
        Ok(Outcome::Success)
    }
}

impl ControlArgs {
    fn client(&self, connection: &ConnectionArgs) -> Result<Client, ClientError> {
        let timeout = std::time::Duration::from_millis(connection.options.timeout_ms);
        Client::without_key(self.control.clone(), &connection.options, timeout)
    }

    /// Adds a hint about starting the relay to a connection error. The default hint would wrongly
    /// suggest starting a node.
    fn with_relay_hint(&self, error: ClientError) -> CliError {
        match error {
            ClientError::Unreachable { reason, .. } => CliError::Input(format!(
                "cannot reach a relay at {}: {reason}; start one with `atoll wan` or `atoll dev \
                 --wan`, or pass its control address with --control",
                self.control
            )),
            other => other.into(),
        }
    }
}

impl LinkEndpointArgs {
    async fn change(
        &self,
        connection: &ConnectionArgs,
        change: &impl Serialize,
    ) -> Result<Vec<LinkDocument>, CliError> {
        let client = self.control.client(connection)?;
        let changed = client
            .change_wan_link(self.from, self.to, !self.one_way, change)
            .await;
        changed.map_err(|error| self.control.with_relay_hint(error))
    }
}
