//! `atoll backup secrets save`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use atoll_auth::AuthKey;
use atoll_core::config::{BackupConfig, ClusterConfig};
use atoll_net::certificates::{CertificateDir, Overwrite, write_atomic};
use atoll_services::backup::{Manifest, Target, find_unusable_key, system_io};
use clap::Args;
use data_encoding::BASE64;
use toml::Table;

use super::{AUTH_KEY, FORMAT, RecoverySecrets, Summary, absolute, file_options, invalid};
use crate::error::CliError;
use crate::node::config_location::ConfigLocation;

/// Arguments of `backup secrets save`.
#[derive(Debug, Args)]
pub(crate) struct SaveArgs {
    /// The file to create or complete
    file: PathBuf,
    /// Cluster configuration file or node directory [default: ./regions.toml, or else the node on
    /// this machine]
    #[arg(long, value_name = "PATH")]
    config: Option<PathBuf>,
    /// The node's certificate directory [default: `certs` next to the configuration file]
    #[arg(long, value_name = "DIR", env = "ATOLL_CERTS")]
    certs: Option<PathBuf>,
}

pub(super) async fn run(args: &SaveArgs) -> Result<Summary, CliError> {
    let location = ConfigLocation::find(args.config.as_deref())?;
    let settings = location.load()?;
    let cluster = settings.config;
    let config = settings.text;
    let mut table: Table = config.parse().map_err(invalid)?;
    let mut secrets = if args.file.exists() {
        RecoverySecrets::read(&args.file)?
    } else {
        RecoverySecrets {
            format: FORMAT,
            config,
            checked_backups: BTreeSet::new(),
            files: BTreeMap::new(),
        }
    };
    if secrets.config.parse::<Table>().map_err(invalid)? != table {
        return Err(outdated(&location.file));
    }
    let mut summary = Summary::default();
    let certs = args.certs.clone().unwrap_or_else(|| location.certs());
    add_certificate_directory(&mut secrets, &cluster, &certs, &mut summary)?;
    let opened = open_backups(&secrets, &cluster, &mut summary).await;
    let mut global = cluster.backups.iter().filter(|backup| backup.placement.is_none());
    if let Some(backup) = global.find(|backup| opened.contains(backup.name.as_str())) {
        Box::pin(check_auth_key(
            backup,
            &certs.join(atoll_auth::FILE_NAME),
            &mut summary,
        ))
        .await?;
    }
    for option in file_options(&mut table, "secrets") {
        let path = Path::new(option.value.as_str());
        match option.backup() {
            Some(backup) if opened.contains(backup) => add(&mut secrets, &option.name, path)?,
            Some(_) => {}
            None => add_optional(&mut secrets, &option.name, path, &mut summary),
        }
    }
    secrets.checked_backups.extend(opened);
    let text = serde_json::to_string_pretty(&secrets).map_err(invalid)?;
    write_atomic(&absolute(&args.file)?, &text, 0o600, Overwrite::Replace)
        .map_err(|error| CliError::file("write", &args.file, error))?;
    summary.messages.push(format!(
        "wrote {}, which grants access to all data: store it outside the cluster, apart from the backups",
        args.file.display()
    ));
    Ok(summary)
}

fn add_certificate_directory(
    secrets: &mut RecoverySecrets,
    cluster: &ClusterConfig,
    certs: &Path,
    summary: &mut Summary,
) -> Result<(), CliError> {
    // In a wrong directory, auth.key would appear not to exist.
    if CertificateDir::new(certs).check_cluster(cluster.cluster).is_err() {
        return Err(CliError::Input(format!(
            "{} has no ca.pem of cluster {}: pass the node's certificate directory with --certs",
            certs.display(),
            cluster.cluster
        )));
    }
    let auth_key = certs.join(atoll_auth::FILE_NAME);
    match AuthKey::load(&auth_key).map_err(invalid)? {
        Some(_) => add(secrets, AUTH_KEY, &auth_key)?,
        None => summary
            .messages
            .push(format!("warning: {} does not exist", auth_key.display())),
    }
    if let Some(https) = &cluster.https {
        for (name, path) in [
            ("certs/https.pem", https.certificate.as_path()),
            ("certs/https.key", https.key.as_path()),
            ("original-ca.pem", Path::new("ca.pem")),
        ] {
            add_optional(secrets, name, &certs.join(path), summary);
        }
    }
    Ok(())
}

/// Returns the backups that this machine can open. Reads only manifests, which contain no keys or
/// values.
async fn open_backups(
    secrets: &RecoverySecrets,
    cluster: &ClusterConfig,
    summary: &mut Summary,
) -> BTreeSet<String> {
    let mut opened = BTreeSet::new();
    let written = || cluster.backups.iter().filter(|backup| backup.region.is_some());
    if written().all(|backup| backup.placement.is_some()) {
        summary
            .missing
            .push("a backup of the global data: add a [[backup]] table to regions.toml".to_owned());
    }
    for backup in written() {
        let name = backup.name.to_string();
        let loading = async { Manifest::load(&Target::open(&system_io(), &backup.target).await?).await };
        match loading.await {
            Ok(_) => {
                summary.messages.push(format!("the secrets open backup {name}"));
                opened.insert(name);
            }
            Err(_) if secrets.checked_backups.contains(&name) => {}
            Err(error) => summary.missing.push(format!(
                "the secrets of backup {name} ({error}): repeat the command with this file on a node \
                 that writes the backup"
            )),
        }
    }
    opened
}

/// Checks that the access keys and KMS keys in a global backup work with the `auth.key` at `path`.
async fn check_auth_key(backup: &BackupConfig, path: &Path, summary: &mut Summary) -> Result<(), CliError> {
    let auth_key = AuthKey::load(path).map_err(invalid)?;
    let target = Target::open(&system_io(), &backup.target)
        .await
        .map_err(invalid)?;
    match find_unusable_key(&target, auth_key).await {
        Ok(None) => {}
        Ok(Some(key)) => summary.missing.push(format!(
            "the auth.key that {key} needs: save a new file with a node's directory in --certs"
        )),
        Err(error) => summary
            .messages
            .push(format!("warning: auth.key was not checked: {error}")),
    }
    Ok(())
}

/// Adds a file. Never replaces a secret, which could be the last copy of an older backup's key.
fn add(secrets: &mut RecoverySecrets, name: &str, path: &Path) -> Result<(), CliError> {
    let bytes = std::fs::read(path).map_err(|error| CliError::file("read", path, error))?;
    let encoded = BASE64.encode(&bytes);
    if secrets.files.get(name).is_some_and(|saved| *saved != encoded) {
        return Err(outdated(path));
    }
    secrets.files.insert(name.to_owned(), encoded);
    Ok(())
}

/// Adds a file that is not needed to read a backup.
fn add_optional(secrets: &mut RecoverySecrets, name: &str, path: &Path, summary: &mut Summary) {
    let is_only_saved = secrets.files.contains_key(name) && !path.exists();
    if !is_only_saved && let Err(error) = add(secrets, name, path) {
        summary
            .messages
            .push(format!("warning: {name} was not saved: {error}"));
    }
}

fn outdated(path: &Path) -> CliError {
    CliError::Input(format!(
        "{} differs from the saved copy, which was kept: save to a new file",
        path.display()
    ))
}
