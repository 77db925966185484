//! `atoll wan show`, `set`, `cut` and `heal`: clients for the control API of a running relay.

use hyper::Method;
use serde::Serialize;
use serde_json::json;

use super::table::table_with_counts;
use super::{ControlArgs, LinkEndpointArgs, WanCommand};
use crate::client::{Client, ClientError, Request, RequestPath};
use crate::client_command::Context;
use crate::connection::ConnectionArgs;
use crate::devtools::wan::document::LinkDocument;
use crate::error::{CliError, CommandOutcome};

impl WanCommand {
    pub(super) async fn run(self, context: &mut Context) -> Result<CommandOutcome, CliError> {
        let connection = &context.connection;
        let links = match self {
            Self::Show { control } => {
                let request = Request::get(RequestPath::new("/links"));
                control
                    .send(connection, request, "list the links of the relay")
                    .await?
            }
            Self::Set { ends, shape } => ends.change(connection, &shape).await?,
            Self::Cut { ends } => ends.change(connection, &json!({ "cut": true })).await?,
            Self::Heal { ends } => ends.change(connection, &json!({ "cut": false })).await?,
        };
        context.show(&links, &table_with_counts(&links))?;
        Ok(CommandOutcome::Success)
    }
}

impl ControlArgs {
    async fn send(
        &self,
        connection: &ConnectionArgs,
        request: Request,
        operation: &str,
    ) -> Result<Vec<LinkDocument>, CliError> {
        let timeout = std::time::Duration::from_millis(connection.options.timeout_ms);
        let client = Client::without_key(self.control.clone(), &connection.options, timeout)?;
        let links = client.send_json(request, operation).await;
        links.map_err(|error| self.with_relay_hint(error))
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
        let path = RequestPath::new("/links")
            .segment(self.from.as_str())
            .and_then(|path| path.segment(self.to.as_str()))
            .map_err(ClientError::from)?
            .query_optional("both", (!self.one_way).then_some("true"));
        let request = Request::json(Method::PUT, path, change);
        let operation = format!("change the link from {} to {}", self.from, self.to);
        self.control.send(connection, request, &operation).await
    }
}
