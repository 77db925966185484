//! `atoll key import`: stores an access key with a chosen ID and secret.

use std::path::PathBuf;

use atoll_client::admin::keys::{AccessRole, KeySettings, NewKey};
use atoll_core::model::ids::{Namespace, Tenant};
use atoll_core::model::limits;
use atoll_core::model::security::ChosenKeyId;
use clap::Args;

use super::key::{read_policy, wait_for_regions};
use super::login::read_secret;
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome};

/// Arguments of `key import`.
#[derive(Debug, Args)]
pub(crate) struct KeyImportArgs {
    /// Access key ID, such as one from MinIO or AWS
    id: ChosenKeyId,
    /// Role to grant: reader, writer or admin
    #[arg(long, value_parser = ["reader", "writer", "admin"])]
    role: String,
    /// Human-readable name [default: the ID]
    #[arg(long)]
    name: Option<String>,
    /// Tenant that owns the key [default: none]
    #[arg(long)]
    tenant: Option<Tenant>,
    /// Restrict the key to this namespace or bucket; may be repeated
    #[arg(long, short)]
    namespace: Vec<Namespace>,
    /// AWS-style JSON policy that further restricts the role [default: no restrictions]
    #[arg(long, value_name = "FILE")]
    policy: Option<PathBuf>,
    /// Time at which the secret expires, such as 2030-01-31T00:00:00Z [default: never]
    #[arg(long, value_name = "TIME")]
    expires_at: Option<String>,
    /// Overwrite the secret and permissions of an existing key
    #[arg(long)]
    replace: bool,
    /// Wait until all regions accept the key
    #[arg(long)]
    wait: bool,
}

/// Returns as much of a valid ID as fits in a key's name.
pub(crate) fn default_name(id: &str) -> &str {
    id.get(..limits::ACCESS_KEY_NAME_BYTES_MAX).unwrap_or(id)
}

pub(super) async fn run(args: KeyImportArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let id = args.id.to_string();
    let namespaces: Vec<&str> = args.namespace.iter().map(Namespace::as_str).collect();
    let settings = KeySettings {
        name: args.name.as_deref().unwrap_or_else(|| default_name(&id)),
        role: &AccessRole::from(args.role.as_str()),
        tenant: args.tenant.as_ref().map(Tenant::as_str),
        namespaces: &namespaces,
    };
    let key = NewKey {
        policy: args.policy.as_deref().map(read_policy).transpose()?,
        boundary: None,
        id: Some(id.clone()),
        secret: Some(read_secret("secret (input is hidden):")?),
        expires_at: args.expires_at,
        replace: args.replace,
    };
    let (raw, changed) = client.import_access_key(&settings, &key).await?;
    if args.wait {
        wait_for_regions(&client, &changed).await?;
    }
    let effect = changed
        .effect
        .map(|effect| effect.to_string())
        .unwrap_or_default();
    context.show(&raw, &format!("{id}: {effect}"))?;
    Ok(CommandOutcome::Success)
}
