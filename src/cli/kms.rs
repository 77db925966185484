//! `atoll kms`: manages the keys for S3 server-side encryption.

use atoll_api::v1::cluster::kms::{KmsKey, KmsKeyList, KmsResealed};
use atoll_core::model::ids::{KmsKeyName, Tenant};
use clap::{Args, Subcommand};
use hyper::Method;

use crate::args::confirm;
use crate::client::{Request, RequestPath};
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome};
use crate::text;

/// Arguments of `kms`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll kms create payroll
  atoll kms list --tenant acme
  atoll kms destroy payroll --yes")]
pub struct KmsArgs {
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
    /// Destroy a key, which makes its objects permanently unreadable
    Destroy {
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
pub async fn run(args: KmsArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let request = |method, segments: &[&str]| -> Result<Request, CliError> {
        let root = RequestPath::new("/v1/cluster/kms/keys");
        let path = segments.iter().copied().try_fold(root, RequestPath::segment)?;
        let tenant = args.tenant.as_ref().map(Tenant::as_str);
        Ok(Request::new(method, path.query_optional("tenant", tenant)))
    };
    let (name, request, state) = match args.command {
        KmsCommand::Create { name } => {
            let client = context.connection.client()?;
            let request = request(Method::PUT, &[name.as_str()])?;
            let key: KmsKey = client
                .send_json(request, &format!("create KMS key {name}"))
                .await?;
            context.show(&key, &format!("KMS key {name} is {}", key.state))?;
            return Ok(CommandOutcome::Success);
        }
        KmsCommand::List => return list(request(Method::GET, &[])?, context).await,
        KmsCommand::Reseal => return reseal(context).await,
        KmsCommand::Disable { name } => (
            name,
            request(Method::POST, &[name.as_str(), "disable"])?,
            "disabled",
        ),
        KmsCommand::Enable { name } => (
            name,
            request(Method::POST, &[name.as_str(), "enable"])?,
            "enabled",
        ),
        KmsCommand::Destroy { name, yes } => {
            if !yes {
                confirm(&format!("destroying KMS key {name}"), name.as_str())?;
            }
            (name, request(Method::DELETE, &[name.as_str()])?, "destroyed")
        }
    };
    let client = context.connection.client()?;
    client.send(request, &|| format!("change KMS key {name}")).await?;
    let result = serde_json::json!({ "name": name, "state": state });
    context.show(&result, &format!("KMS key {name} is {state}"))?;
    Ok(CommandOutcome::Success)
}

async fn list(request: Request, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let list: KmsKeyList = client.send_json(request, "list the KMS keys").await?;
    let rows = list
        .keys
        .iter()
        .map(|key| [&key.name, &key.state, &key.created_at, &key.id].map(String::clone));
    context.show(
        &list,
        &text::columns(["name", "state", "created", "id"], rows, "no KMS keys"),
    )?;
    Ok(CommandOutcome::Success)
}

async fn reseal(context: &mut Context) -> Result<CommandOutcome, CliError> {
    let request = Request::new(Method::POST, RequestPath::new("/v1/cluster/kms/reseal"));
    let client = context.connection.client()?;
    let result: KmsResealed = client.send_json(request, "reseal the KMS keys").await?;
    let summary = format!(
        "KMS keys encrypted with the newest version of auth.key: {}",
        result.resealed
    );
    context.show(&result, &summary)?;
    Ok(CommandOutcome::Success)
}
