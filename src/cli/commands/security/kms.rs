//! `atoll kms`: manages the keys for S3 server-side encryption.

use atoll_client::admin::kms::{KmsKey, KmsKeyState};
use atoll_core::model::ids::{KmsKeyName, Tenant};
use clap::{Args, Subcommand};

use crate::args::confirm;
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome};
use crate::limits::AFTER_RESTART_TIMEOUT_MS;
use crate::text;

/// Arguments of `kms`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll kms create payroll
  atoll kms list --tenant acme
  atoll kms delete payroll --yes")]
pub(crate) struct KmsArgs {
    /// The tenant that owns the keys; only for cluster admins
    #[arg(long, global = true)]
    tenant: Option<Tenant>,
    #[command(subcommand)]
    command: KmsCommand,
}

#[derive(Debug, Subcommand)]
enum KmsCommand {
    /// Create a key, unless it already exists
    Create {
        /// The name that S3 requests use as the key ID
        name: KmsKeyName,
    },
    /// List the keys and their states
    List,
    /// Block reads and writes of a key's objects until the key is enabled
    Disable {
        /// Name of the key
        name: KmsKeyName,
    },
    /// Enable a disabled key
    Enable {
        /// Name of the key
        name: KmsKeyName,
    },
    /// Delete a key, which makes its objects permanently unreadable
    #[command(alias = "destroy")]
    Delete {
        /// Name of the key
        name: KmsKeyName,
        /// Do not prompt for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Encrypt the keys of all tenants with the newest version of auth.key
    Reseal,
}

/// Runs `kms`.
pub(crate) async fn run(args: KmsArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    if let KmsCommand::Delete { name, yes: false } = &args.command {
        confirm(&format!("destroying KMS key {name}"), name.as_str())?;
    }
    if matches!(args.command, KmsCommand::Reseal) {
        context.connection.raise_timeout(AFTER_RESTART_TIMEOUT_MS);
    }
    let client = context.connection.client()?;
    let tenant = args.tenant.as_ref().map(Tenant::as_str);
    match args.command {
        KmsCommand::Create { name } => {
            let key = client.create_kms_key(tenant, name.as_str()).await?;
            context.show(&key, &format!("KMS key {name} is {}", key.state))?;
        }
        KmsCommand::List => {
            let list = client.kms_keys(tenant).await?;
            context.show(&list, &table(&list.keys))?;
        }
        KmsCommand::Disable { name } => {
            client.disable_kms_key(tenant, name.as_str()).await?;
            show_state(name, &KmsKeyState::Disabled, context)?;
        }
        KmsCommand::Enable { name } => {
            client.enable_kms_key(tenant, name.as_str()).await?;
            show_state(name, &KmsKeyState::Enabled, context)?;
        }
        KmsCommand::Delete { name, .. } => {
            client.destroy_kms_key(tenant, name.as_str()).await?;
            show_state(name, &KmsKeyState::Destroyed, context)?;
        }
        KmsCommand::Reseal => {
            let result = client.reseal_kms_keys().await?;
            let summary = format!(
                "KMS keys encrypted with the newest version of auth.key: {}",
                result.resealed
            );
            context.show(&result, &summary)?;
        }
    }
    Ok(CommandOutcome::Success)
}

fn show_state(name: KmsKeyName, state: &KmsKeyState, context: &mut Context) -> Result<(), CliError> {
    let result = serde_json::json!({ "name": name, "state": state });
    context.show(&result, &format!("KMS key {name} is {state}"))
}

fn table(keys: &[KmsKey]) -> String {
    let rows = keys.iter().map(|key| {
        [
            key.name.clone(),
            key.state.to_string(),
            key.created_at.clone(),
            key.id.clone(),
        ]
    });
    text::columns(["name", "state", "created", "id"], rows, "no KMS keys")
}
