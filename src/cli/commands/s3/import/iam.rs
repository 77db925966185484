//! `atoll import iam`: turns the users and service accounts of a MinIO export into access keys.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use atoll_client::admin::keys::{AccessRole, KeySettings, NewKey};
use atoll_core::model::ids::Tenant;
use atoll_core::model::security::{ChosenKeyId, Role};
use clap::Args;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::policy::{Attachment, Translation};
use super::{with_retries, zip};
use crate::client::ClientError;
use crate::client_command::Context;
use crate::commands::security::key::wait_for_regions;
use crate::commands::security::key_import::default_name;
use crate::error::{CliError, CommandOutcome, note};
use crate::text;

/// The expiry time of a disabled key. In an export, this time means that a key never expires.
const EPOCH: &str = "1970-01-01T00:00:00Z";
const DENY_ALL: &str = r#"{"Statement":{"Effect":"Deny","Action":"*","Resource":"*"}}"#;
/// The account with which MinIO sites access each other.
const SITE_REPLICATOR: &str = "site-replicator-0";

/// Arguments of `import iam`.
#[derive(Debug, Args)]
pub(crate) struct IamArgs {
    /// ZIP file written by `mc admin cluster iam export`
    file: PathBuf,
    /// Name of MinIO's root user, whose service accounts can access all buckets
    #[arg(long, value_name = "NAME")]
    root_user: Option<String>,
    /// Tenant that owns the keys [default: none]
    #[arg(long)]
    tenant: Option<Tenant>,
    /// Overwrite keys that differ from the export
    #[arg(long)]
    replace: bool,
    /// Translate the export without changing anything; --json shows the policies
    #[arg(long)]
    dry_run: bool,
}

/// A user, or a service account if it has a parent.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Account {
    secret_key: String,
    status: String,
    parent: Option<String>,
    expiration: Option<String>,
    #[serde(default)]
    claims: Value,
    #[serde(default)]
    session_policy: Value,
}

impl Account {
    fn is_enabled(&self) -> bool {
        matches!(self.status.as_str(), "enabled" | "on")
    }
}

#[derive(Deserialize)]
struct Group {
    status: String,
    members: Option<BTreeSet<String>>,
}

#[derive(Deserialize)]
struct Mapping {
    /// Comma-separated policy names.
    policy: String,
}

struct Export {
    policies: BTreeMap<String, Value>,
    users: BTreeMap<String, Account>,
    service_accounts: BTreeMap<String, Account>,
    groups: BTreeMap<String, Group>,
    user_mappings: BTreeMap<String, Mapping>,
    group_mappings: BTreeMap<String, Mapping>,
    external_mappings: BTreeMap<String, Mapping>,
}

/// The result for one account.
#[derive(Default, Serialize)]
struct KeyReport {
    id: String,
    result: String,
    role: Option<&'static str>,
    disabled: bool,
    policies: Vec<Box<RawValue>>,
    warnings: BTreeSet<String>,
    error: Option<String>,
}

/// Parses one file of an export. Errors omit the file's text, which contains secrets.
fn section<T: DeserializeOwned>(
    files: &BTreeMap<String, Vec<u8>>,
    name: &str,
) -> Result<BTreeMap<String, T>, CliError> {
    let parsed = files
        .get(&format!("iam-assets/{name}.json"))
        .and_then(|bytes| serde_json::from_slice::<Option<BTreeMap<String, T>>>(bytes).ok());
    parsed.map(Option::unwrap_or_default).ok_or_else(|| {
        CliError::Input(format!(
            "the export has no valid {name}.json: create the file with `mc admin cluster iam export ALIAS`"
        ))
    })
}

impl Export {
    fn read(path: &Path) -> Result<Self, CliError> {
        let archive = std::fs::read(path).map_err(|source| CliError::file("read", path, source))?;
        let files = zip::read(&archive).ok_or_else(|| {
            CliError::Input(format!(
                "{} is not an intact ZIP file: create it with `mc admin cluster iam export ALIAS`",
                path.display()
            ))
        })?;
        Ok(Self {
            policies: section(&files, "policies")?,
            users: section(&files, "users")?,
            service_accounts: section(&files, "svcaccts")?,
            groups: section(&files, "groups")?,
            user_mappings: section(&files, "user_mappings")?,
            group_mappings: section(&files, "group_mappings")?,
            external_mappings: section(&files, "stsuser_mappings")?,
        })
    }

    /// Adds the policies of a user and of the user's groups.
    fn add_policies(&self, user: &str, translation: &mut Translation<'_>) {
        let groups = self.groups.iter().filter(|(_, group)| {
            group
                .members
                .as_ref()
                .is_some_and(|members| members.contains(user))
        });
        if let Some((name, _)) = groups.clone().find(|(_, group)| group.status != "enabled") {
            translation.warnings.insert(format!(
                "MinIO denies all requests of the members of the disabled group {name}"
            ));
            return;
        }
        let of_groups = groups.filter_map(|(name, _)| self.group_mappings.get(name));
        let names = of_groups
            .chain(self.user_mappings.get(user))
            .flat_map(|mapping| mapping.policy.split(','));
        for name in names.map(str::trim).filter(|name| !name.is_empty()) {
            match self.policies.get(name) {
                Some(policy) => translation.add(&format!("policy {name}"), policy),
                None => {
                    translation
                        .warnings
                        .insert(format!("policy {name} is not in the export"));
                }
            }
        }
    }

    /// Translates an account, and records its role, policies and warnings in `report`.
    fn translate(
        &self,
        id: &str,
        account: &Account,
        args: &IamArgs,
        report: &mut KeyReport,
    ) -> Result<NewKey, String> {
        id.parse::<ChosenKeyId>()
            .and_then(|_| ChosenKeyId::check_secret(&account.secret_key))
            .map_err(|error| error.to_string())?;
        let parent = account.parent.as_deref();
        let owner = parent.unwrap_or(id);
        let attachment = parent.map_or(Attachment::User(id), Attachment::ServiceAccount);
        let mut inherited = Translation::new(attachment);
        let user = self.users.get(owner);
        if user.is_some() {
            self.add_policies(owner, &mut inherited);
        } else if args.root_user.as_deref() == Some(owner) {
            inherited.add(
                "root",
                &json!({"Statement": {"Effect": "Allow", "Action": "*", "Resource": "*"}}),
            );
        } else {
            return Err(format!(
                "the parent {owner} is not in the export: if it is MinIO's current root user, add \
                 --root-user; otherwise use `atoll key import` with a policy"
            ));
        }
        let mut translations = vec![inherited];
        if account.claims["sa-policy"] == "embedded-policy" || account.session_policy["Statement"].is_array()
        {
            let mut inline = Translation::new(attachment);
            inline.add("inline policy", &account.session_policy);
            translations.push(inline);
        }
        report.role = translations
            .iter()
            .map(|translation| translation.role)
            .min()
            .map(Role::name);
        report.disabled = !account.is_enabled() || !user.is_none_or(Account::is_enabled);
        for translation in translations {
            let document = translation.document().unwrap_or_else(|| {
                report
                    .warnings
                    .insert("no policy allows any S3 request".to_owned());
                DENY_ALL.to_owned()
            });
            report
                .policies
                .push(RawValue::from_string(document).map_err(|error| error.to_string())?);
            report.warnings.extend(translation.warnings);
        }
        // Older exports use the year 1 for a key that never expires.
        let expiry = account.expiration.clone().filter(|time| time.as_str() > EPOCH);
        Ok(NewKey {
            policy: report.policies.first().cloned(),
            boundary: report.policies.get(1).cloned(),
            id: Some(id.to_owned()),
            secret: Some(account.secret_key.clone()),
            expires_at: if report.disabled {
                Some(EPOCH.to_owned())
            } else {
                expiry
            },
            replace: args.replace,
        })
    }

    /// Returns a warning for each identity that cannot become an access key.
    fn warnings(&self) -> Vec<String> {
        let groups = self
            .group_mappings
            .keys()
            .filter(|name| !self.groups.contains_key(*name));
        let mut warnings: Vec<String> = groups
            .chain(self.external_mappings.keys())
            .map(|name| format!("{name} belongs to an identity provider: add an [[oidc.rule]] for it"))
            .collect();
        if self.service_accounts.contains_key(SITE_REPLICATOR) {
            warnings.push(format!(
                "skipped {SITE_REPLICATOR}, which only MinIO's site replication uses"
            ));
        }
        warnings
    }
}

pub(super) async fn run(args: &IamArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let export = Export::read(&args.file)?;
    let client = context.connection.client()?;
    let mut reports = Vec::new();
    let mut last_change = None;
    let accounts = export.users.iter().chain(&export.service_accounts);
    for (id, account) in accounts.filter(|(id, _)| id.as_str() != SITE_REPLICATOR) {
        let mut report = KeyReport {
            id: id.clone(),
            result: "failed".to_owned(),
            ..KeyReport::default()
        };
        match export.translate(id, account, args, &mut report) {
            Err(reason) => report.error = Some(reason),
            Ok(_) if args.dry_run => report.result = "translated".to_owned(),
            Ok(key) => {
                let settings = KeySettings {
                    name: default_name(id),
                    role: &AccessRole::from(report.role.unwrap_or_default()),
                    tenant: args.tenant.as_ref().map(Tenant::as_str),
                    namespaces: &[],
                };
                let result =
                    with_retries(async || Ok(client.import_access_key(&settings, &key).await?)).await;
                match result {
                    Ok((_, changed)) => {
                        report.result = changed
                            .effect
                            .as_ref()
                            .map(ToString::to_string)
                            .unwrap_or_default();
                        last_change = Some(changed);
                    }
                    Err(CliError::Client(ClientError::Rejected { problem, .. }))
                        if matches!(problem.status, 400 | 409 | 413) =>
                    {
                        report.error = Some(problem.to_string());
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        for warning in &report.warnings {
            note(&text::escape(&format!("warning: {id}: {warning}")));
        }
        if let Some(error) = &report.error {
            note(&text::escape(&format!("error: cannot import {id}: {error}")));
        }
        reports.push(report);
    }
    let warnings = export.warnings();
    for warning in &warnings {
        note(&text::escape(&format!("warning: {warning}")));
    }
    let rows = reports.iter().map(|report| {
        let state = if report.disabled { ", disabled" } else { "" };
        [
            text::escape(&report.id).into_owned(),
            report.role.unwrap_or("-").to_owned(),
            format!("{}{state}", report.result),
        ]
    });
    let table = text::columns(["id", "role", "result"], rows, "the export has no users");
    context.show(&json!({"keys": reports, "warnings": warnings}), &table)?;
    context.output.flush()?;
    note("hint: exports omit MinIO's root user; if applications use it, run `atoll key import`");
    if let Some(changed) = last_change {
        wait_for_regions(&client, &changed).await?;
    }
    Ok(reports.iter().all(|report| report.error.is_none()).into())
}
