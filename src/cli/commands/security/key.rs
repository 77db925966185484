//! `atoll key`: manages access keys and the cluster secret that protects them.

use std::path::{Path, PathBuf};

use atoll_auth::AuthKey;
use atoll_client::admin::auth::RevocationCoverage;
use atoll_client::admin::keys::{AccessKey, AccessRole, ChangedKey, KeyLimit, UnconfirmedRegion};
use atoll_core::model::ids::{Namespace, Tenant};
use atoll_core::model::limits;
use atoll_core::model::security::UserId;
use atoll_runtime::env::error_chain;
use clap::Subcommand;
use clap::builder::RangedI64ValueParser;
use serde_json::value::RawValue;

use crate::client::Client;
use crate::client_command::Context;
use crate::commands::security::key_import::{self, KeyImportArgs};
use crate::error::{CliError, CommandOutcome};
use crate::progress::{PollPace, Poller};
use crate::{text, units};

/// Subcommands of `key`.
#[derive(Debug, Subcommand)]
pub(crate) enum KeyCommand {
    /// Create the cluster secret, auth.key, which grants admin access and enables authentication on
    /// nodes that have it
    #[command(
        after_help = "Every node in every region needs the same file in its certificate directory.
Nodes read it at startup and pick up new versions on `atoll config reload`.

Example:
  atoll key init --dir certs
  atoll login --auth-key certs/auth.key
  atoll key create web --role writer --namespace shop"
    )]
    Init {
        /// Certificate directory to write to; created if missing
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// Add a new version to the existing file; the first step if the secret is compromised
        #[arg(long)]
        add: bool,
    },
    /// Create an access key. Its secret is shown only once
    #[command(after_help = "Examples:
  atoll key create web --role writer --namespace shop
  atoll key create ada --role admin --tenant acme

A tenant's keys can access only that tenant's resources. Tenant admins create further keys without --tenant.")]
    Create {
        /// Human-readable name that identifies the key's owner
        name: String,
        /// Role to grant: reader, writer or admin
        #[arg(long, value_parser = ["reader", "writer", "admin"])]
        role: String,
        /// Tenant that owns the key [default: the caller's tenant]
        #[arg(long)]
        tenant: Option<Tenant>,
        /// Restrict the key to this namespace, named relative to the key's tenant; may be repeated
        #[arg(long, short)]
        namespace: Vec<Namespace>,
        /// Maximum requests per second in each region [default: unlimited]
        #[arg(long, value_name = "N", value_parser = rate_parser())]
        rate: Option<u32>,
        /// Maximum requests in a burst [default: same as --rate]
        #[arg(long, value_name = "N", requires = "rate", value_parser = rate_parser())]
        burst: Option<u32>,
        /// AWS-style JSON policy that further restricts the role [default: no restrictions]
        #[arg(long, value_name = "FILE")]
        policy: Option<PathBuf>,
        /// Wait until all nodes accept the key; fails if a node is unreachable
        #[arg(long)]
        wait: bool,
    },
    /// Store an access key with a chosen ID, and a secret that is read from stdin
    Import(KeyImportArgs),
    /// List access keys, without their secrets
    List,
    /// Change the rate limit of an access key
    Limit {
        /// Access key ID, as shown by `atoll key list`
        id: String,
        /// Maximum requests per second in each region
        #[arg(long, value_name = "N", required_unless_present = "none", value_parser = rate_parser())]
        rate: Option<u32>,
        /// Maximum requests in a burst [default: same as --rate]
        #[arg(long, value_name = "N", requires = "rate", value_parser = rate_parser())]
        burst: Option<u32>,
        /// Remove the rate limit
        #[arg(long, conflicts_with_all = ["rate", "burst"])]
        none: bool,
        /// Wait until all nodes have applied the change; fails if a node is unreachable
        #[arg(long)]
        wait: bool,
    },
    /// Set the policy that restricts an access key's role
    #[command(
        after_help = "This policy limits a `writer` key to records under `public/` in the namespace `shop`:
  {\"Statement\": {\"Effect\": \"Allow\", \"Action\": \"atoll:*\", \"Resource\": \"arn:atoll:::shop/public/*\"}}

`atoll key list --json` shows the current policies."
    )]
    Policy {
        /// Access key ID, as shown by `atoll key list`
        id: String,
        /// File containing an AWS-style JSON policy
        #[arg(required_unless_present = "none")]
        file: Option<PathBuf>,
        /// Remove the policy, granting the role's full permissions
        #[arg(long, conflicts_with = "file")]
        none: bool,
        /// Wait until all nodes have applied the change; fails if a node is unreachable
        #[arg(long)]
        wait: bool,
    },
    /// Generate a new secret, shown only once; the previous secret remains valid for an overlap
    /// period
    Rotate {
        /// Access key ID, as shown by `atoll key list`
        id: String,
        /// Time for which the previous secret remains valid, such as 1h
        #[arg(
            long = "overlap", alias = "overlap-seconds", value_name = "DURATION",
            default_value_t = limits::KEY_OVERLAP_SECONDS_DEFAULT, value_parser = units::as_seconds(0..=u64::MAX)
        )]
        overlap_seconds: u64,
        /// Wait until all nodes have applied the change; fails if a node is unreachable
        #[arg(long)]
        wait: bool,
    },
    /// Permanently revoke an access key, temporary credentials or sessions
    Revoke {
        /// ID of an access key, of temporary credentials (temp...) or of a user (oidc-...)
        id: String,
        /// Keep the key, but revoke the sessions and temporary credentials it has issued so far
        #[arg(long, conflicts_with = "wait")]
        sessions: bool,
        /// Wait until all nodes reject the key; fails if a node is unreachable
        #[arg(long)]
        wait: bool,
    },
}

fn rate_parser() -> RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=i64::from(limits::REQUEST_RATE_MAX))
}

/// Runs `key`.
pub(crate) async fn run(command: KeyCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    // This does not open a connection yet.
    let client = context.connection.client();
    let (client, changed, wait) = match command {
        KeyCommand::Init { dir, add } => return init(&dir.join(atoll_auth::FILE_NAME), add, context),
        KeyCommand::Import(args) => return key_import::run(args, context).await,
        KeyCommand::List => {
            let (raw, keys) = client?.access_keys(None).await?;
            context.show(&raw, &table(&keys.keys))?;
            return Ok(CommandOutcome::Success);
        }
        KeyCommand::Create {
            name,
            role,
            tenant,
            namespace,
            rate,
            burst,
            policy,
            wait,
        } => {
            let client = client?;
            let limit = KeyLimit { rate, burst };
            let policy = policy.as_deref().map(read_policy).transpose()?;
            let policy = policy.as_deref();
            let role = AccessRole::from(role.as_str());
            let tenant = tenant.as_ref().map(Tenant::as_str);
            let namespaces: Vec<&str> = namespace.iter().map(Namespace::as_str).collect();
            let request = client.create_access_key(&name, &role, tenant, &namespaces, limit, policy);
            let (raw, created) = request.await?;
            context.show(&raw, &secret_text(&created))?;
            (client, created, wait)
        }
        KeyCommand::Limit {
            id,
            rate,
            burst,
            none,
            wait,
        } => {
            let client = client?;
            let limit = KeyLimit { rate, burst };
            let limit = if none { KeyLimit::default() } else { limit };
            let (_, limited) = client.limit_access_key(&id, limit).await?;
            (client, limited, wait)
        }
        KeyCommand::Policy { id, file, none, wait } => {
            let file = file.as_deref().filter(|_| !none);
            let client = client?;
            let policy = file.map(read_policy).transpose()?;
            let (_, changed) = client.set_access_key_policy(&id, policy.as_deref()).await?;
            (client, changed, wait)
        }
        KeyCommand::Rotate {
            id,
            overlap_seconds,
            wait,
        } => {
            let client = client?;
            let (raw, rotated) = client.rotate_access_key(&id, overlap_seconds).await?;
            context.show(&raw, &secret_text(&rotated))?;
            (client, rotated, wait)
        }
        KeyCommand::Revoke { id, sessions, wait } => {
            let client = client?;
            if sessions || atoll_auth::temporary::parse_id(&id).is_some() || UserId::parse(&id).is_some() {
                if wait {
                    return Err(CliError::Usage(
                        "--wait applies only to access keys: omit it".to_owned(),
                    ));
                }
                revoke_sessions(&client, &id, context).await?;
                return Ok(CommandOutcome::Success);
            }
            let (_, revoked) = client.revoke_access_key(&id).await?;
            (client, revoked, wait)
        }
    };
    if wait {
        // Flush first, so that a new secret is not lost if the wait is interrupted.
        context.output.flush()?;
        wait_for_regions(&client, &changed).await?;
    }
    Ok(CommandOutcome::Success)
}

async fn revoke_sessions(client: &Client, id: &str, context: &mut Context) -> Result<(), CliError> {
    let scope = client.revoke_sessions(id).await?;
    let covered = match scope {
        Some(RevocationCoverage::Cluster) => "matching credentials of all tenants and of the cluster",
        Some(RevocationCoverage::Tenant) => "only credentials issued within your tenant",
        _ => "only your own credentials; to revoke others, ask an admin",
    };
    let line = format!("recorded a revocation for {id}: it covers {covered}");
    context.show(&serde_json::json!({"id": id, "scope": scope}), &line)
}

fn init(path: &Path, add: bool, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let display_path = path.display();
    let written = if add {
        AuthKey::add_version(path).map(|number| format!("added version {number} to {display_path}"))
    } else {
        AuthKey::create(path).map(|()| format!("wrote {display_path}"))
    };
    let written = written.map_err(|error| CliError::Input(error_chain(&error)))?;
    context.output.line(&format!(
        "{written}: anyone with this file is an admin of the cluster\n\
         next: copy it to the certificate directory of every node in every region, and start each \
         node or run `atoll config reload` on it; then run atoll login --auth-key {display_path}"
    ))?;
    Ok(CommandOutcome::Success)
}

/// Reads a policy file as raw JSON. The node validates the policy itself.
pub(super) fn read_policy(path: &Path) -> Result<Box<RawValue>, CliError> {
    let text = std::fs::read_to_string(path).map_err(|source| CliError::file("read", path, source))?;
    serde_json::from_str(&text)
        .map_err(|error| CliError::Input(format!("{} is not JSON: {error}", path.display())))
}

fn secret_text(changed: &ChangedKey) -> String {
    let id = &changed.id;
    let secret = changed.secret.as_deref().unwrap_or_default();
    format!("id      {id}\nsecret  {secret}\nkey     {id}.{secret}")
}

/// Waits until all reachable regions have applied an access key change. Fails if any node has not
/// confirmed the change, or a region has a different `auth.key`.
pub(crate) async fn wait_for_regions(client: &Client, changed: &ChangedKey) -> Result<(), CliError> {
    let mut poller = Poller::new(PollPace::Fast);
    loop {
        // A load balancer may route to a region that has not received the change. The session token
        // makes that region report itself as unconfirmed.
        let (_, keys) = client.access_keys(changed.session.as_deref()).await?;
        let key = keys.keys.into_iter().find(|key| key.id == changed.id);
        let is_known = key.is_some();
        let missing = key.map(|key| key.unconfirmed).unwrap_or_default();
        let names = |predicate: fn(&UnconfirmedRegion) -> bool| {
            let regions = missing.iter().filter(|region| predicate(region));
            regions.map(|region| region.region.clone()).collect::<Vec<_>>()
        };
        let mut waiting = names(|region| region.reached && !region.other_auth_key);
        let unreachable = names(|region| !region.reached && !region.other_auth_key);
        let mismatched = names(|region| region.other_auth_key);
        if !is_known {
            waiting.push("the responding region".to_owned());
        }
        if waiting.is_empty() {
            let mut problems = Vec::new();
            if !unreachable.is_empty() {
                let unreachable = unreachable.join(", ");
                problems.push(format!(
                    "{unreachable} cannot be reached, or has a node that did not confirm the change: \
                     such nodes use the key's previous state until they reconnect (see `atoll status`; \
                     regions of several nodes confirm only after `atoll upgrade finalize`)"
                ));
            }
            if !mismatched.is_empty() {
                let mismatched = mismatched.join(", ");
                problems.push(format!(
                    "{mismatched} has a different auth.key and may never accept the key: copy \
                     the same file to all nodes and run `atoll config reload` on each"
                ));
            }
            if problems.is_empty() {
                return Ok(());
            }
            return Err(CliError::JobFailed(format!(
                "the change of access key {} was stored, but {}",
                changed.id,
                problems.join("; ")
            )));
        }
        poller
            .report_and_pause(format!("waiting for {}", waiting.join(", ")))
            .await;
    }
}

fn table(keys: &[AccessKey]) -> String {
    let mut table = text::table(&["id", "name", "role", "namespaces", "limit", "state"], 0..0);
    for key in keys {
        let state = match &key.rotated_until {
            _ if key.revoked => "revoked".to_owned(),
            _ if key.disabled => "disabled".to_owned(),
            Some(until) => format!("two secrets until {until}"),
            None => key
                .expires_at
                .as_ref()
                .map_or_else(|| "in use".to_owned(), |until| format!("in use until {until}")),
        };
        let limit = match (key.rate, key.burst) {
            (Some(rate), Some(burst)) => format!("{rate}/s, {burst} at once"),
            _ => "none".to_owned(),
        };
        let namespaces = match (&key.namespaces, &key.tenant) {
            (Some(names), _) => names.join(", "),
            (None, Some(tenant)) => format!("all of {tenant}"),
            (None, None) => "all".to_owned(),
        };
        let role = if key.policies.is_empty() {
            key.role.to_string()
        } else {
            format!("{}, with a policy", key.role)
        };
        table.add_row([&key.id, &key.name, &role, &namespaces, &limit, &state]);
    }
    table.trim_fmt()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use axum::Router;
    use axum::http::HeaderMap;
    use axum::routing::get;
    use serde_json::{Value, json};

    use super::*;
    use crate::client::options::RequestOptions;
    use crate::fake_node;

    #[tokio::test]
    async fn wait_continues_after_response_from_stale_region() {
        let requests = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&requests);
        // Simulate a load balancer: the first response comes from a region with a stale key.
        let list = move |headers: HeaderMap| {
            let is_first = counter.fetch_add(1, Ordering::Relaxed) == 0;
            let is_stale = is_first || headers["atoll-session"] != "seen";
            let local = json!({"region": "eu", "reached": true, "other_auth_key": false});
            let unconfirmed: Vec<Value> = is_stale.then_some(local).into_iter().collect();
            let key = json!({
                "id": "00", "name": "web", "role": "reader", "revoked": false, "revision": 1,
                "unconfirmed": unconfirmed,
            });
            async move { json!({ "keys": [key] }).to_string() }
        };
        let url = fake_node::start(Router::new().route("/v1/cluster/keys", get(list))).await;
        let client = Client::new(url, &RequestOptions::for_test()).unwrap();
        let changed = ChangedKey {
            effect: None,
            id: "00".to_owned(),
            revision: 1,
            secret: None,
            session: Some("seen".to_owned()),
        };
        wait_for_regions(&client, &changed).await.unwrap();
        assert_eq!(requests.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn table_shows_key_owner_and_permissions() {
        let key = |name: &str, namespaces: Option<&[&str]>, rate, revoked| AccessKey {
            canonical_id: None,
            expires_at: None,
            disabled: false,
            id: "00".to_owned(),
            name: name.to_owned(),
            role: AccessRole::Reader,
            tenant: None,
            namespaces: namespaces.map(|names| names.iter().map(ToString::to_string).collect()),
            rate,
            burst: rate,
            policies: Vec::new(),
            revoked,
            revision: 1,
            rotated_until: None,
            unconfirmed: Vec::new(),
        };
        let tenant_key = AccessKey {
            tenant: Some("acme".to_owned()),
            ..key("ada", None, None, false)
        };
        let text = table(&[
            key("web", Some(&["bank", "shop"]), None, false),
            key("old", None, Some(5), true),
            tenant_key,
        ]);
        let lines: Vec<Vec<&str>> = text
            .lines()
            .map(|line| line.split_whitespace().collect())
            .collect();
        assert_eq!(
            lines[1],
            ["00", "web", "reader", "bank,", "shop", "none", "in", "use"]
        );
        assert_eq!(
            lines[2],
            ["00", "old", "reader", "all", "5/s,", "5", "at", "once", "revoked"]
        );
        assert_eq!(
            lines[3],
            ["00", "ada", "reader", "all", "of", "acme", "none", "in", "use"]
        );
    }
}
