//! `atoll login`: saves an access key or a single sign-on session for later commands.

use std::io::{self, BufRead as _, IsTerminal as _, Read as _};
use std::path::PathBuf;

use atoll_client::admin::auth::SignOutResult;
use clap::Args;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use crate::client::credentials::{self, KEY_VARIABLE, Login};
use crate::client::options::BearerKey;
use crate::client::{Client, sso};
use crate::client_command::Context;
use crate::endpoints::{BaseUrl, SurveyArgs};
use crate::error::{CliError, CommandOutcome, note};
use crate::text;

/// Maximum input length, larger than any access key or JWT.
const KEY_BYTES_MAX: u64 = 64 * 1024;

const NOT_REVOKED_WARNING: &str = "warning: the session was not revoked, because the cluster's upgrade is \
    not finalized, so any copy of this login remains valid; to revoke it, run `atoll upgrade finalize` and \
    then `atoll key revoke --sessions ID` with the user's ID or `operator`";

/// Arguments of `login`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll login                               prompt for an access key from `atoll key create`
  atoll login --sso                         sign in with your identity provider in a browser
  atoll login --auth-key certs/auth.key     log in as an admin for 12 hours; this file grants admin access

The key is saved in ~/.config/atoll/keys, which only you can read, and is sent only to the nodes you logged in to. The ATOLL_KEY environment variable takes precedence.

A copy of the CA file given with --ca is saved with the login. Log in again with --ca when the CA changes.")]
pub(crate) struct LoginArgs {
    #[command(flatten)]
    nodes: SurveyArgs,
    /// Sign in with an identity provider; the name is optional if there is only one
    #[arg(long, value_name = "PROVIDER")]
    sso: Option<Option<String>>,
    /// Loopback port that receives the browser's redirect, for SSH port forwarding [default: any]
    #[arg(long, value_name = "PORT", requires = "sso")]
    sso_port: Option<u16>,
}

/// Runs `login`.
pub(crate) async fn run(args: LoginArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let nodes: Vec<BaseUrl> = args
        .nodes
        .endpoints(&context.connection.endpoints)?
        .into_iter()
        .map(|node| node.url)
        .collect();
    let options = &mut context.connection.options;
    // Warn before the prompt, while the user can still cancel.
    nodes.iter().for_each(credentials::warn_if_plaintext);
    let login = match (args.sso, &options.auth_key) {
        (Some(_), Some(_)) => return Err(CliError::Usage("pass either --sso or --auth-key".to_owned())),
        (Some(provider), None) => {
            let tokens = sso::sign_in(&nodes[0], options, provider, args.sso_port.unwrap_or(0)).await?;
            if tokens.refresh_token.is_none() {
                let expiry = text::escape(&tokens.expires_at);
                note(&format!(
                    "the provider issued no refresh token, so this login expires at {expiry}"
                ));
            }
            Login::from_tokens(tokens)?
        }
        (None, Some(path)) => credentials::log_in(path)?.into(),
        (None, None) => read_key()?.into(),
    };
    options.key = Some(login.key.clone());
    // Validate the key now instead of on the next command. Any key may list namespaces, but that
    // request fails on a node that is waiting for a resync. Admins must be able to log in to
    // diagnose such a node, so their logins are validated by reading the configuration instead.
    let client = Client::new(nodes[0].clone(), options)?;
    match options.auth_key {
        Some(_) => drop(client.configuration().await?),
        None => drop(client.namespaces().await?),
    }
    let with_ca = nodes
        .iter()
        .map(|node| (node.clone(), credentials::ca_for(node, options)));
    let file = save_login(&with_ca.collect::<Vec<_>>(), &login)?;
    let nodes: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    note(&format!("saved in {} for {}", file.display(), nodes.join(", ")));
    let default_endpoint = context.connection.nodes().swap_remove(0).to_string();
    if !nodes.contains(&default_endpoint) {
        let first = &nodes[0];
        note(&format!(
            "next: export ATOLL_ENDPOINT={first} or pass --endpoint; otherwise commands connect \
             to {default_endpoint}"
        ));
    }
    Ok(CommandOutcome::Success)
}

/// Runs `logout`. Keeps the login if the revocation fails, so that the command can be repeated.
/// If the cluster does not support revocation yet, removes the login and reports a negative outcome.
pub(crate) async fn log_out(context: &mut Context) -> Result<CommandOutcome, CliError> {
    let mut outcome = CommandOutcome::Success;
    for node in context.connection.nodes() {
        let Some(key) = credentials::saved_key(&node)? else {
            note(&format!("no login is saved for {node}"));
            continue;
        };
        context.connection.options.key = Some(key.clone());
        let client = Client::new(node, &context.connection.options)?;
        if let Some(warning) = end_session(&client, &key).await? {
            note(warning);
            outcome = CommandOutcome::Negative;
        }
        credentials::remove_login(&key).map_err(|source| CliError::io("remove the saved login", source))?;
    }
    Ok(outcome)
}

/// Revokes the session of a login. Returns a warning if the session remains valid.
async fn end_session(client: &Client, key: &BearerKey) -> Result<Option<&'static str>, CliError> {
    let result = client.sign_out().await?;
    // A login with an access key has no session.
    let has_session = !key.is_access_key();
    let remains_valid = has_session && result == SignOutResult::NotRevoked;
    Ok(remains_valid.then_some(NOT_REVOKED_WARNING))
}

/// Saves a key and a copy of the CA file for each node, and returns the path of the login file.
fn save_login(nodes: &[(BaseUrl, Option<PathBuf>)], login: &Login) -> Result<PathBuf, CliError> {
    let file = credentials::login_file().ok_or_else(|| {
        CliError::Usage(format!(
            "there is no directory to save the key in: set HOME or XDG_CONFIG_HOME, or pass the \
             key in {KEY_VARIABLE}"
        ))
    })?;
    credentials::save_login_to(&file, nodes, login)
        .map_err(|source| CliError::io(format!("save the key in {}", file.display()), source))?;
    Ok(file)
}

/// Reads a line from stdin. On a terminal, shows `prompt` and hides the input.
pub(crate) fn read_secret(prompt: &str) -> Result<String, CliError> {
    let stdin = io::stdin();
    let mut line = String::new();
    let original = stdin
        .is_terminal()
        .then(|| tcgetattr(&stdin))
        .and_then(Result::ok);
    if let Some(original) = &original {
        note(prompt);
        let mut hidden = original.clone();
        hidden.local_modes.remove(LocalModes::ECHO);
        // If echo cannot be disabled, the key is visible but login still works.
        let _ = tcsetattr(&stdin, OptionalActions::Now, &hidden);
    }
    let read = stdin.lock().take(KEY_BYTES_MAX).read_line(&mut line);
    if let Some(original) = &original {
        let _ = tcsetattr(&stdin, OptionalActions::Now, original);
    }
    read.map_err(|source| CliError::io("read the key", source))?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

fn read_key() -> Result<BearerKey, CliError> {
    let line = read_secret("access key (ID.SECRET, input is hidden):")?;
    BearerKey::parse(&line).ok_or_else(|| {
        let message = "invalid access key: expected ID.SECRET, as printed by `atoll key create`";
        CliError::Input(message.to_owned())
    })
}

#[cfg(test)]
mod tests {
    use atoll_client::admin::auth::REVOCATION_SCOPE_HEADER;
    use axum::Router;
    use axum::http::StatusCode;
    use axum::response::AppendHeaders;
    use axum::routing::delete;

    use super::*;
    use crate::client::options::RequestOptions;
    use crate::fake_node;

    #[tokio::test]
    async fn logout_warns_only_if_a_session_remains_valid() {
        let revoked = Some((REVOCATION_SCOPE_HEADER, "own"));
        for (login, status, header, warns) in [
            ("session.token", StatusCode::NO_CONTENT, None, true),
            ("session.token", StatusCode::NO_CONTENT, revoked, false),
            ("session.token", StatusCode::UNAUTHORIZED, None, false),
            ("0123456789abcdef0123.secret", StatusCode::NO_CONTENT, None, false),
        ] {
            let sign_out = delete(move || async move { (status, AppendHeaders(header)) });
            let url = fake_node::start(Router::new().route("/v1/auth/session", sign_out)).await;
            let client = Client::new(url, &RequestOptions::for_test()).unwrap();
            let key = BearerKey::parse(login).unwrap();
            let warning = end_session(&client, &key).await.unwrap();
            assert_eq!(warning.is_some(), warns, "{login} {status} {header:?}");
        }
    }
}
