//! `atoll invite`: creates, lists and revokes the tokens with which nodes join.

use std::time::Duration;

use atoll_client::admin::invites::NewInvite;
use clap::{Args, Subcommand};

use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome};
use crate::text;

/// Arguments of `invite`.
#[derive(Debug, Args)]
#[command(
    subcommand_negates_reqs = true,
    after_help = "Example:
  atoll invite --region eu-west
  atoll serve /srv/atoll --join TOKEN    # on the new machine

Only the token goes to standard output. Keep it secret: its user receives the cluster's keys."
)]
pub(crate) struct InviteArgs {
    #[command(subcommand)]
    command: Option<InviteCommand>,
    /// The region to join, which is created if it does not exist
    #[arg(long, value_name = "REGION", required_unless_present = "node")]
    region: Option<String>,
    /// Name of the node; an existing node is replaced [default: REGION-N]
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Time until an unused token expires [default: 3h]
    #[arg(long, value_name = "DURATION", value_parser = crate::units::duration)]
    ttl: Option<Duration>,
    /// Make a new region a secondary; implies --no-ca-key
    #[arg(long)]
    secondary: bool,
    /// Withhold the CA key, so that the node cannot issue certificates
    #[arg(long)]
    no_ca_key: bool,
    /// Admit the node even if the cluster cannot dial it
    #[arg(long)]
    behind_nat: bool,
}

#[derive(Debug, Subcommand)]
enum InviteCommand {
    /// List the open and recent invites
    List,
    /// Revoke an invite, and abandon its join if that is unfinished
    Revoke {
        /// The ID from `atoll invite list`
        id: String,
    },
}

/// Runs `invite`.
pub(crate) async fn run(args: InviteArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    match &args.command {
        None => create(args, context).await?,
        Some(InviteCommand::List) => {
            let (raw, listed) = context.connection.client()?.invites().await?;
            let rows = listed.invites.into_iter().map(|invite| {
                let node = invite.node.unwrap_or_else(|| "-".to_owned());
                [
                    invite.id,
                    invite.region,
                    node,
                    invite.state.to_string(),
                    invite.expires_at,
                ]
            });
            context.show(
                &raw,
                &text::columns(["id", "region", "node", "state", "expires"], rows, "no invites"),
            )?;
        }
        Some(InviteCommand::Revoke { id }) => {
            let (raw, _) = context.connection.client()?.revoke_invite(id).await?;
            context.show(&raw, &format!("revoked invite {id}"))?;
        }
    }
    Ok(CommandOutcome::Success)
}

async fn create(args: InviteArgs, context: &mut Context) -> Result<(), CliError> {
    let request = NewInvite {
        region: args.region,
        node: args.node,
        ttl: args.ttl,
        secondary: args.secondary,
        no_ca_key: args.no_ca_key,
        behind_nat: args.behind_nat,
    };
    let (raw, invite) = context.connection.client()?.create_invite(&request).await?;
    eprintln!(
        "Invite {} admits one node to region {} until {}.\n\
         On the new machine, run `atoll serve DIR --join TOKEN` with this token:",
        invite.id, invite.region, invite.expires_at
    );
    context.show(&raw, &invite.token.unwrap_or_default())
}
