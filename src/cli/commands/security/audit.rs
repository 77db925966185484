//! `atoll audit`: prints and verifies a node's audit log.

use std::path::PathBuf;
use std::time::SystemTime;

use atoll_auth::audit::{AuditError, AuditLine, AuditReport, read_files, verify};
use atoll_runtime::env::{error_chain, format_time};
use clap::{Args, Subcommand};
use serde_json::json;

use crate::client::credentials;
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome, note};
use crate::node::directory::NodeDirectory;
use crate::node::local::{LocalNode, SYSTEM_DIRECTORY};
use crate::text;

/// Subcommands of `audit`.
#[derive(Debug, Subcommand)]
pub(crate) enum AuditCommand {
    /// Print a node's audit log
    #[command(after_help = "Example:
  atoll audit show --data /var/lib/atoll --since 2h --who ada

Prints one line per request. Admin changes have an additional `requested` line,
written before the change is executed. --json prints the lines as stored.
See docs/guides/audit-log.md for all fields.")]
    Show {
        #[command(flatten)]
        log: LogArgs,
        /// Only show events since this time: 2h, 7days, 2026-11-21 or 2026-11-21T10:00:00Z
        #[arg(long, value_name = "TIME", value_parser = parse_since)]
        since: Option<SystemTime>,
        /// Only show requests from this principal: an access key ID or name, a tenant, `operator`,
        /// or `anonymous` (anonymous clients)
        #[arg(long, value_name = "WHO")]
        who: Option<String>,
    },
    /// Check a node's audit log for tampering
    #[command(after_help = "Example:
  atoll audit verify --data /var/lib/atoll --auth-key certs/auth.key --endpoint http://10.0.0.2:8101

Reports the first line that was changed, removed or moved. With auth.key, also
detects a rewritten log. With a reachable node, preferably in another region,
also detects a truncated log. Exits with code 1 if verification fails.")]
    Verify {
        #[command(flatten)]
        log: LogArgs,
    },
}

/// Arguments that locate an audit log.
#[derive(Debug, Args)]
pub(crate) struct LogArgs {
    /// Directory of the node, which may be running [default: the node on this machine, or else
    /// /var/lib/atoll]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

impl LogArgs {
    /// Returns the data directory, and `auth.key` if the node runs with `atoll serve DIR`.
    fn locate(&self) -> (PathBuf, Option<PathBuf>) {
        let local = || Some(LocalNode::find()?.dir.path().to_owned());
        let path = self
            .data
            .clone()
            .or_else(local)
            .unwrap_or_else(|| SYSTEM_DIRECTORY.into());
        let dir = NodeDirectory::new(&path);
        match dir.state() {
            Ok(Some(_)) => (dir.data(), Some(dir.auth_key())),
            _ => (path, None),
        }
    }
}

/// Runs `audit`.
pub(crate) async fn run(command: AuditCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    match command {
        AuditCommand::Show {
            log,
            since,
            who: principal,
        } => show(
            &log,
            since.map(format_time).as_deref(),
            principal.as_deref(),
            context,
        ),
        AuditCommand::Verify { log } => check(&log, context).await,
    }
}

fn show(
    log: &LogArgs,
    since: Option<&str>,
    principal: Option<&str>,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let (data, _) = log.locate();
    for bytes in read_files(&data).map_err(|error| input_error(&error))? {
        let bytes = bytes.map_err(|error| input_error(&error))?;
        for text in String::from_utf8_lossy(&bytes).lines() {
            let Ok(line) = serde_json::from_str::<AuditLine>(text) else {
                note("skipped a malformed line: run `atoll audit verify` to locate it");
                continue;
            };
            let call = &line.call;
            let matches_principal = |principal: &str| {
                let matches_tenant = call.tenant.is_some_and(|tenant| tenant.as_str() == principal);
                let mut names = call.name.iter().chain(&call.claimed_key).chain(&call.subject);
                call.who == principal || names.any(|name| name == principal) || matches_tenant
            };
            // RFC 3339 timestamps in UTC sort lexicographically.
            if since.is_some_and(|since| line.time.as_str() < since)
                || !principal.is_none_or(matches_principal)
            {
                continue;
            }
            if context.connection.json {
                context.output.raw_line(&text::json_line(text))?;
            } else {
                context.output.line(&describe(&line))?;
            }
        }
    }
    Ok(CommandOutcome::Success)
}

/// Formats an event as a single line, escaping untrusted input.
fn describe(line: &AuditLine) -> String {
    let call = &line.call;
    let principal = match (&call.name, call.tenant) {
        (Some(name), Some(tenant)) => format!("{name} of {tenant} ({})", call.who),
        (Some(name), None) => format!("{name} ({})", call.who),
        (None, _) => call.who.clone(),
    };
    let session = call.session.as_ref().map(|session| format!(" as {session}"));
    let claim = call.claimed_key.as_ref().map(|id| format!(" claiming {id}"));
    let principal = principal + &claim.unwrap_or_default() + &session.unwrap_or_default();
    let address = call.address.map_or("-".to_owned(), |address| address.to_string());
    let resource = Some(call.resource.clone()).filter(|resource| !resource.is_empty());
    let parameters = call
        .parameters
        .iter()
        .map(|(name, value)| format!("{name}={value}"));
    let action = [call.action.clone()]
        .into_iter()
        .chain(resource)
        .chain(parameters)
        .collect::<Vec<_>>()
        .join(" ");
    let parts = [&line.time, &principal, &address, &action, &line.outcome]
        .into_iter()
        .chain(&call.error);
    parts
        .map(|part| text::escape(part))
        .collect::<Vec<_>>()
        .join("  ")
}

async fn check(log: &LogArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    // Fetch the published heads before reading the files. Otherwise, a head could be newer than the
    // lines that were read, and the log would appear truncated.
    let heads = match context.connection.client() {
        Ok(client) => client.audit_heads().await,
        Err(error) => Err(error),
    };
    let mut failed_checks = Vec::new();
    let heads = heads.unwrap_or_else(|error| {
        let error = text::escape_lines(&error_chain(&error)).into_owned();
        let message = format!("cannot fetch the log heads, so truncation cannot be detected: {error}");
        if context.connection.endpoints.is_empty() {
            note(&format!("{message}; specify a node with --endpoint"));
        } else {
            failed_checks.push(message);
        }
        Vec::new()
    });
    let (data, local_key) = log.locate();
    let auth_key = credentials::auth_key_file(&context.connection.options)
        .or(local_key)
        .map(|path| credentials::load_auth_key(&path))
        .transpose()?;
    if auth_key.is_none() {
        note(
            "verifying without the cluster's auth.key, so a rewritten log may not be detected: \
             specify the file with --auth-key",
        );
    }
    let mut report = verify(&data, auth_key.as_ref(), &heads).map_err(|error| input_error(&error))?;
    // Only the entries name the node, so an empty log cannot be compared with the node's head.
    if report.lines == 0 && report.findings.is_empty() {
        let message = "the log has no entries: it was emptied, or the node has not logged anything yet";
        failed_checks.push(message.to_owned());
    }
    report.findings.extend(failed_checks);
    let is_intact = report.findings.is_empty();
    let json = json!({
        "node": report.node, "lines": report.lines, "ok": is_intact,
        "findings": report.findings, "notes": report.notes,
    });
    context.show(&json, &summary(&report))?;
    Ok(CommandOutcome::from(is_intact))
}

fn summary(report: &AuditReport) -> String {
    let mut lines = Vec::new();
    if let (Some(node), Some((first, last))) = (report.node, &report.times) {
        let count = text::plural(report.lines, "line");
        lines.push(format!("node {node}: {count} from {first} to {last}"));
    }
    lines.extend(report.notes.iter().map(|text| format!("note: {text}")));
    lines.extend(report.findings.iter().map(|text| format!("FAILED: {text}")));
    if report.findings.is_empty() {
        lines.push("the log is intact".to_owned());
    }
    lines.join("\n")
}

fn input_error(error: &AuditError) -> CliError {
    CliError::Input(error_chain(error))
}

/// Parses an absolute time, or a duration before now.
fn parse_since(text: &str) -> Result<SystemTime, String> {
    let ago = humantime::parse_duration(text)
        .ok()
        .and_then(|ago| SystemTime::now().checked_sub(ago));
    let time = || humantime::parse_rfc3339_weak(text).ok();
    let day = || humantime::parse_rfc3339_weak(&format!("{text}T00:00:00Z")).ok();
    let since = ago.or_else(time).or_else(day);
    since.ok_or_else(|| "use a time such as 2h, 7days, 2026-11-21 or 2026-11-21T10:00:00Z".to_owned())
}

#[cfg(test)]
mod tests {
    use atoll_auth::audit::AuditCall;

    use super::*;

    #[test]
    fn untrusted_input_is_escaped_to_one_line() {
        let line = AuditLine {
            sequence: 1,
            time: "2026-11-21T10:08:01.000Z".to_owned(),
            node: "us-east-1".parse().unwrap(),
            call: AuditCall {
                who: "0123456789abcdef0123".to_owned(),
                name: Some("ada".to_owned()),
                tenant: Some("acme".parse().unwrap()),
                session: Some("job".to_owned()),
                address: Some("10.0.0.7".parse().unwrap()),
                action: "key.create".to_owned(),
                parameters: [("name", "a\nb"), ("role", "reader")]
                    .map(|(name, value)| (name.to_owned(), value.to_owned()))
                    .into(),
                ..AuditCall::default()
            },
            outcome: "201".to_owned(),
            previous: String::new(),
        };
        assert_eq!(
            describe(&line),
            "2026-11-21T10:08:01.000Z  ada of acme (0123456789abcdef0123) as job  10.0.0.7  key.create name=a\\nb role=reader  201"
        );
    }

    #[test]
    fn parses_absolute_and_relative_times() {
        let time = |text: &str| parse_since(text).map(format_time);
        for text in ["2026-11-21", "2026-11-21T00:00:00Z", "2026-11-21 00:00:00"] {
            assert_eq!(time(text).unwrap(), "2026-11-21T00:00:00.000Z", "{text}");
        }
        assert!(parse_since("2h").unwrap() < SystemTime::now());
        assert!(parse_since("yesterday").is_err());
    }
}
