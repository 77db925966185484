//! `atoll namespace`: shows, configures and deletes namespaces.

use std::num::NonZeroU32;

use atoll_client::admin::namespaces::{NamespaceSettingsChange, NamespaceUse};
use atoll_core::format::namespace::HOME_WRITES;
use atoll_core::model::cluster::placement::{GLOBAL, PlacementName};
use atoll_core::model::ids::{NameError, Namespace, RegionId};
use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::Value;

use crate::args::{self, IdempotencyArgs};
use crate::client::options::Consistency;
use crate::client_command::Context;
use crate::commands::cluster::placement::{is_selected, reject_option};
use crate::commands::data::missing;
use crate::error::{CliError, CommandOutcome, note};
use crate::{text, units};

/// Subcommands of `namespace`.
#[derive(Debug, Subcommand)]
pub(crate) enum NamespaceCommand {
    /// Show a namespace's configuration and usage; an unconfigured namespace has the defaults
    #[command(alias = "show")]
    Get {
        /// Namespace, or TENANT/ for a whole tenant (/ when using one of the tenant's access keys)
        #[arg(value_parser = parse_name)]
        namespace: String,
    },
    /// Configure a namespace; omitted settings are unchanged
    #[command(alias = "set")]
    Put(NamespacePutArgs),
    /// Explain that namespaces are created by their first write
    #[command(hide = true)]
    Create(NamespacePutArgs),
    /// List namespaces with their usage and quotas
    List,
    /// Delete a namespace or a whole tenant, with all records, objects and settings
    #[command(alias = "drop")]
    Delete(NamespaceDeleteArgs),
}

/// Arguments of `namespace delete`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll namespace delete logs --yes
  atoll namespace delete acme/ --yes

The second example deletes every namespace and bucket of the tenant acme and revokes its access keys.")]
pub(crate) struct NamespaceDeleteArgs {
    /// Namespace, or TENANT/ for a whole tenant
    #[arg(value_parser = parse_name)]
    namespace: String,
    /// Confirm the deletion, which cannot be undone
    #[arg(long)]
    yes: bool,
    /// Delete the namespace even if its home region is unreachable or a region does not confirm
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    idempotency: IdempotencyArgs,
}

/// Arguments of `namespace put`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll namespace put carts --conflict-policy siblings
  atoll namespace put accounts --home-region us-east --default-consistency strong
  atoll namespace put logs --quota-bytes 10GiB --quota-records 1000000
  atoll namespace put patients --placement eu
  atoll namespace put acme/ --quota-bytes 1TiB --rate 1000 --allowed-placements eu

The last example applies to the whole tenant acme. It requires an access key that does not belong to a tenant.")]
pub(crate) struct NamespacePutArgs {
    /// Namespace, or TENANT/ for a whole tenant
    #[arg(value_parser = parse_name)]
    namespace: String,
    /// Policy for concurrent writes to a register: lww (last write wins), siblings (keep all) or
    /// custom:HANDLER (merge on read; see `atoll handler list`)
    #[arg(long, value_name = "POLICY")]
    conflict_policy: Option<String>,
    /// The region that commits `strong` writes
    #[arg(long, value_name = "REGION")]
    home_region: Option<RegionId>,
    /// Unset the home region
    #[arg(long, conflicts_with = "home_region")]
    no_home_region: bool,
    /// Forward all writes to the home region
    #[arg(long)]
    home_writes: bool,
    /// Let every region commit writes locally
    #[arg(long, conflicts_with = "home_writes")]
    no_home_writes: bool,
    /// Consistency level for requests that do not specify one
    #[arg(long, value_name = "LEVEL")]
    default_consistency: Option<Consistency>,
    /// Maximum number of records in each region; `none` for unlimited
    #[arg(long, value_name = "COUNT", value_parser = parse_limit)]
    quota_records: Option<LimitArg<u64>>,
    /// Maximum total size of keys and values in each region, such as 10GiB; `none` for unlimited
    #[arg(long, value_name = "SIZE", value_parser = parse_limit)]
    quota_bytes: Option<LimitArg<u64>>,
    /// Maximum requests per second in each region, across all of a tenant's access keys; `none` for
    /// unlimited
    #[arg(long, value_name = "COUNT", value_parser = parse_rate)]
    rate: Option<LimitArg<NonZeroU32>>,
    /// Maximum burst of requests after an idle period [default: the value of --rate]
    #[arg(long, value_name = "COUNT", requires = "rate", value_parser = parse_rate)]
    burst: Option<LimitArg<NonZeroU32>>,
    /// Allow a tenant to use Object Lock with retention periods up to this length; 0 forbids new locks
    #[arg(long, value_name = "DAYS", value_parser = units::days::<u32>)]
    max_retention_days: Option<u32>,
    /// The placements that a tenant may use, separated by commas; the first is the default
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    allowed_placements: Vec<PlacementName>,
    /// Let a tenant use any placement
    #[arg(long, conflicts_with = "allowed_placements")]
    any_placement: bool,
    /// Fail over to the new home region even though the old one is lost, along with its
    /// unreplicated writes
    ///
    /// Also changes other settings without waiting for unreachable regions.
    #[arg(long)]
    force: bool,
}

impl NamespacePutArgs {
    /// Returns the settings specified on the command line. The node leaves all other settings
    /// unchanged.
    fn change(&self) -> NamespaceSettingsChange {
        let home = self.home_region.map(|region| Some(region.to_string()));
        let mode = self.home_writes.then(|| Some(HOME_WRITES.to_owned()));
        let names = self.allowed_placements.iter().map(ToString::to_string);
        let allowed = (!self.allowed_placements.is_empty()).then(|| Some(names.collect()));
        NamespaceSettingsChange {
            conflict_policy: self.conflict_policy.clone().map(Some),
            home_region: home.or(self.no_home_region.then_some(None)),
            mode: mode.or(self.no_home_writes.then_some(None)),
            default_consistency: self
                .default_consistency
                .map(|level| Some(level.as_str().to_owned())),
            quota_records: self.quota_records,
            quota_bytes: self.quota_bytes,
            rate: self.rate,
            burst: self.burst.flatten(),
            max_retention_days: self.max_retention_days.map(Some),
            placements: allowed.or(self.any_placement.then_some(None)),
            force: self.force,
            ..NamespaceSettingsChange::default()
        }
    }
}

/// A limit, or `None` for unlimited. Without the alias, `clap` would make the value optional.
type LimitArg<T> = Option<T>;

/// An entry of `namespace list --json`. Unlike the API, it has nulls instead of omitted fields.
#[derive(Serialize)]
struct ListedNamespace {
    namespace: String,
    placement: Option<String>,
    used_records: Option<u64>,
    used_bytes: Option<u64>,
    overhead_bytes: Option<u64>,
    quota_records: Option<u64>,
    quota_bytes: Option<u64>,
}

impl From<NamespaceUse> for ListedNamespace {
    fn from(row: NamespaceUse) -> Self {
        Self {
            namespace: row.namespace,
            placement: row.placement,
            used_records: row.quota.used_records,
            used_bytes: row.quota.used_bytes,
            overhead_bytes: row.quota.overhead_bytes,
            quota_records: row.quota.quota_records,
            quota_bytes: row.quota.quota_bytes,
        }
    }
}

/// Parses a namespace name, `TENANT/` or `/`.
fn parse_name(text: &str) -> Result<String, NameError> {
    if text != "/" {
        Namespace::from_stored(text)?;
    }
    Ok(text.to_owned())
}

/// Parses an integer with an optional unit suffix, or `none`.
fn parse_limit(text: &str) -> Result<LimitArg<u64>, String> {
    if text == "none" {
        return Ok(None);
    }
    let invalid = |_| "use a whole number, a size such as 1.5GiB or 10GB, or none".to_owned();
    units::size(text).map(Some).map_err(invalid)
}

fn parse_rate(text: &str) -> Result<LimitArg<NonZeroU32>, String> {
    let Some(limit) = parse_limit(text)? else {
        return Ok(None);
    };
    let rate = u32::try_from(limit).ok().and_then(NonZeroU32::new);
    rate.map(Some)
        .ok_or_else(|| format!("use a number from 1 to {}, or use none", u32::MAX))
}

/// Reports the regions in which a namespace change may not be in effect yet.
pub(crate) fn note_unreachable(regions: Option<&str>) {
    if let Some(regions) = regions {
        note(&format!(
            "the change takes effect in these regions only once they are reachable: {regions}"
        ));
    }
}

/// Runs `namespace`.
pub(crate) async fn run(
    command: NamespaceCommand,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let placement = context.connection.options.placement.take();
    if matches!(
        command,
        NamespaceCommand::Get { .. } | NamespaceCommand::Delete(_)
    ) {
        reject_option(placement)?;
    }
    let client = context.connection.client()?;
    match command {
        NamespaceCommand::Get { namespace } => {
            let (raw, _) = client.namespace_get(&namespace).await?;
            print(&raw, context)?;
            context.output.flush()?;
            missing::explain_namespace(&client, &namespace).await;
        }
        NamespaceCommand::Create(NamespacePutArgs { namespace, .. }) => {
            return Err(CliError::Usage(format!(
                "a namespace is created by its first write, such as `atoll put {namespace} KEY VALUE`\n\
                 hint: to choose its settings or placement first, use `atoll namespace put {namespace}`; \
                 for S3 objects, use `atoll bucket create {namespace}`"
            )));
        }
        NamespaceCommand::Put(args) => {
            let mut change = args.change();
            change.placement = placement.map(|name| name.to_string());
            let (raw, changed) = client.namespace_put(&args.namespace, &change).await?;
            note_unreachable(changed.unreachable.as_deref());
            print(&raw, context)?;
        }
        NamespaceCommand::Delete(args) => delete_namespace(args, context).await?,
        NamespaceCommand::List => {
            let list = client.namespaces().await?;
            for name in list.unreachable_placements.iter().flatten() {
                let name = text::escape(name);
                note(&format!(
                    "placement {name} is unreachable, so its usage is missing"
                ));
            }
            let mut namespaces = list.usage;
            namespaces.retain(|row| is_selected(row.placement.as_deref(), placement));
            if context.connection.json {
                let listed: Vec<_> = namespaces.into_iter().map(ListedNamespace::from).collect();
                context.output.json(&listed)?;
            } else if !namespaces.is_empty() {
                context.output.line(&table(&namespaces))?;
            }
        }
    }
    Ok(CommandOutcome::Success)
}

async fn delete_namespace(args: NamespaceDeleteArgs, context: &mut Context) -> Result<(), CliError> {
    let client = context.connection.client()?;
    let name = args.namespace.as_str();
    let (kind, contents) = if name.ends_with('/') {
        ("tenant", "namespaces, buckets and access keys")
    } else {
        ("namespace", "records, objects and settings")
    };
    missing::explain_namespace(&client, name).await;
    if !args.yes {
        return Err(CliError::Usage(format!(
            "deleting {kind} {name} removes all its {contents} in every region and cannot be undone: \
             nothing was changed; repeat the command with --yes to confirm"
        )));
    }
    let key = args.idempotency.key();
    let dropped = client.namespace_drop(name, args.force, &key).await;
    let unreachable = dropped.map_err(|error| args::with_retry_hint(error, &key))?;
    note_unreachable(unreachable.as_deref());
    let message = format!("deleted {kind} {name}; its space is reclaimed in the background");
    context.show(&serde_json::json!({"dropped": name}), &message)
}

fn table(namespaces: &[NamespaceUse]) -> String {
    let header = ["namespace", "records", "bytes", "overhead", "quota", "placement"];
    let columns = header.len() - usize::from(namespaces.iter().all(|row| row.placement.is_none()));
    let mut table = text::table(&header[..columns], 1..4);
    let usage = |used: Option<u64>| used.map_or_else(|| "-".to_owned(), text::count);
    for namespace in namespaces {
        let limit = |limit: Option<u64>, unit: &str| Some(format!("{} {unit}", text::count(limit?)));
        let limits = [
            limit(namespace.quota.quota_records, "records"),
            limit(namespace.quota.quota_bytes, "bytes"),
        ];
        let limits: Vec<String> = limits.into_iter().flatten().collect();
        let placement = match &namespace.placement {
            Some(name) => name.as_str(),
            None if namespace.namespace.ends_with('/') => "",
            None => GLOBAL,
        };
        let row = [
            namespace.namespace.clone(),
            usage(namespace.quota.used_records),
            usage(namespace.quota.used_bytes),
            namespace
                .quota
                .overhead_bytes
                .map(text::count)
                .unwrap_or_default(),
            limits.join(", "),
            placement.to_owned(),
        ];
        table.add_row(row.into_iter().take(columns));
    }
    table.trim_fmt()
}

/// Prints the untyped settings, because a newer node can have more of them.
fn print(configuration: &Value, context: &mut Context) -> Result<(), CliError> {
    if context.connection.json {
        return context.output.json(configuration);
    }
    for (name, value) in configuration.as_object().into_iter().flatten() {
        let value = match value {
            Value::Null => "none".to_owned(),
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        context.output.line(&format!("{name:<19}  {value}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use atoll_client::admin::namespaces::QuotaUse;
    use clap::Parser;
    use serde_json::json;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: NamespacePutArgs,
    }

    #[test]
    fn only_specified_settings_are_sent() {
        for (arguments, expected) in [
            (vec![], json!({})),
            (
                vec!["--allowed-placements", "eu,global"],
                json!({"placements": ["eu", "global"]}),
            ),
            (vec!["--any-placement"], json!({"placements": null})),
            (
                vec!["--default-consistency", "strong"],
                json!({"default_consistency": "strong"}),
            ),
            (
                vec!["--no-home-region", "--no-home-writes"],
                json!({"home_region": null, "mode": null}),
            ),
            (
                vec!["--home-region", "us-east", "--home-writes", "--force"],
                json!({"home_region": "us-east", "mode": "home_writes", "force": true}),
            ),
            (
                vec!["--quota-bytes", "10GiB", "--quota-records", "none"],
                json!({"quota_records": null, "quota_bytes": 10_737_418_240_u64}),
            ),
            (
                vec!["--rate", "500", "--burst", "900"],
                json!({"rate": 500, "burst": 900}),
            ),
        ] {
            let cli = Cli::parse_from(["put", "carts"].into_iter().chain(arguments));
            assert_eq!(json!(cli.args.change()), expected);
        }
    }

    #[test]
    fn limits_are_whole_numbers_with_units_or_none() {
        assert_eq!(parse_limit("7"), Ok(Some(7)));
        assert_eq!(parse_limit("3KiB"), Ok(Some(3072)));
        for bad in ["", "GiB", "1.5", "-1", "10G", "99999999TiB"] {
            assert!(parse_limit(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn table_shows_usage_and_quotas() {
        let namespace = |name: &str, quota_bytes: Option<u64>| NamespaceUse {
            namespace: name.to_owned(),
            is_bucket: false,
            placement: None,
            quota: QuotaUse {
                used_records: Some(1234),
                used_bytes: Some(5),
                overhead_bytes: quota_bytes.map(|_| 64),
                quota_records: None,
                quota_bytes,
            },
        };
        let text = table(&[namespace("bank", Some(1000)), namespace("shop", None)]);
        let words = |line: &str| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let rows: Vec<_> = text.lines().skip(1).map(words).collect();
        assert_eq!(rows[0], ["bank", "1", "234", "5", "64", "1", "000", "bytes"]);
        assert_eq!(rows[1], ["shop", "1", "234", "5"]);
        let unreachable = serde_json::from_str(r#"{"namespace": "scans", "placement": "eu"}"#).unwrap();
        assert_eq!(
            words(table(&[unreachable]).lines().last().unwrap()),
            ["scans", "-", "-", "eu"]
        );
    }
}
