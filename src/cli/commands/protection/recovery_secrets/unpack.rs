//! `atoll backup secrets unpack`.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Component, Path, PathBuf};
use std::time::SystemTime;

use atoll_core::config::{BackupLocation, ClusterConfig, RootKeyConfig};
use atoll_core::model::ids::BackupName;
use atoll_net::certificates::{
    CertificateDir, DueCertificate, NodeName, OnlineCa, Overwrite, Validity, create_ca, ensure_certificates,
};
use atoll_node::add_root_key;
use clap::Args;
use data_encoding::BASE64;
use toml::{Table, Value};

use super::{AUTH_KEY, RecoverySecrets, Summary, absolute, file_options, invalid, read_text};
use crate::error::CliError;
use crate::node::addresses::Addresses;

/// The defaults of `atoll certs`.
const CA_DAYS: u32 = 3650;
const NODE_DAYS: u32 = 365;

/// Arguments of `backup secrets unpack`.
#[derive(Debug, Args)]
pub(crate) struct UnpackArgs {
    /// The file from `atoll backup secrets save`
    file: PathBuf,
    /// An empty or new directory, which must have the same path on the nodes
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Configuration of the new cluster, without the lost cluster's backups [default: the original
    /// configuration with new backup targets]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

pub(super) async fn run(args: &UnpackArgs) -> Result<Summary, CliError> {
    let secrets = RecoverySecrets::read(&args.file)?;
    let dir = absolute(&args.dir)?;
    if fs::read_dir(&dir).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(CliError::Input(format!(
            "{} is not empty, so nothing was changed: use another directory",
            dir.display()
        )));
    }
    let mut summary = Summary::default();
    let mut table = original_config(&secrets, &dir, &mut summary)?;
    report_other_backups(&secrets, &mut summary)?;
    let mut backups = read_only_backups(&table);
    let mut sinks = None;
    if let Some(path) = &args.config {
        ClusterConfig::load(path)?;
        table = read_text(path)?.parse().map_err(invalid)?;
    } else {
        use_new_targets(&mut table)?;
        // Sinks would receive every restored record as a new event.
        sinks = table.remove("sink");
    }
    backups.extend(backup_tables(&table).cloned());
    table.insert("backup".to_owned(), backups.into());
    let cluster = ClusterConfig::parse("the generated regions.toml", &table.to_string())?;
    write(&dir, "regions.toml", table.to_string().as_bytes())?;
    write(&dir, "original-regions.toml", secrets.config.as_bytes())?;
    for (name, contents) in &secrets.files {
        write(&dir, name, &BASE64.decode(contents.as_bytes()).map_err(invalid)?)?;
    }
    if had_online_ca(&dir) {
        issue_renewable_certificates(&cluster, &dir, &mut summary)?;
    } else {
        issue_certificates(&cluster, &dir)?;
    }
    create_root_keys(&cluster, &dir, &mut summary).await?;
    describe(&cluster, &dir, &mut summary);
    if let Some(sinks) = sinks {
        write(
            &dir,
            "sinks.toml",
            Table::from_iter([("sink".to_owned(), sinks)])
                .to_string()
                .as_bytes(),
        )?;
        summary
            .messages
            .push("after the restore, append sinks.toml to regions.toml and reload the nodes".to_owned());
    }
    Ok(summary)
}

/// Returns the lost cluster's configuration with the paths of the unpacked files.
fn original_config(secrets: &RecoverySecrets, dir: &Path, summary: &mut Summary) -> Result<Table, CliError> {
    let mut table: Table = secrets.config.parse().map_err(invalid)?;
    if let Some(Value::Array(backups)) = table.get_mut("backup") {
        backups.retain(|backup| backup.get("read_only") != Some(&Value::Boolean(true)));
    }
    for option in file_options(&mut table, "secrets") {
        if secrets.files.contains_key(&option.name) {
            *option.value = dir.join(&option.name).display().to_string();
        } else if let Some(backup) = option.backup() {
            summary.missing.push(format!(
                "{}: install it on the nodes that restore backup {backup}",
                option.value
            ));
        } else {
            summary.messages.push(format!(
                "warning: {} was not saved: install it on the nodes",
                option.value
            ));
        }
    }
    if let Some(Value::Table(https)) = table.get_mut("https") {
        https.insert("certificate".to_owned(), "https.pem".into());
        https.insert("key".to_owned(), "https.key".into());
    }
    if let Some(Value::Table(encryption)) = table.get_mut("encryption") {
        encryption.remove("previous");
        if let Some(file) = encryption.get_mut("key_file") {
            *file = "root-{region}.key".into();
        }
    }
    Ok(table)
}

/// Warns about backups that the new cluster does not read, but that may have the wanted data.
fn report_other_backups(secrets: &RecoverySecrets, summary: &mut Summary) -> Result<(), CliError> {
    for backup in ClusterConfig::parse("the saved regions.toml", &secrets.config)?.backups {
        let location = &backup.target.location;
        if backup.region.is_none() {
            summary.messages.push(format!(
                "warning: the read-only backup at {location} is left out: to restore it, use the \
                 recovery secrets of the cluster that wrote it"
            ));
        }
    }
    Ok(())
}

fn backup_tables(config: &Table) -> impl Iterator<Item = &Table> {
    let backups = config.get("backup").and_then(Value::as_array);
    backups.into_iter().flatten().filter_map(Value::as_table)
}

/// Returns the tables with which the new cluster reads the backups of the lost cluster.
fn read_only_backups(original: &Table) -> Vec<Table> {
    let mut backups: Vec<Table> = backup_tables(original).cloned().collect();
    for (index, backup) in backups.iter_mut().enumerate() {
        let mut name = format!(
            "old-{}",
            backup.get("name").and_then(Value::as_str).unwrap_or_default()
        );
        if name.parse::<BackupName>().is_err() {
            name = format!("old-{index}");
        }
        backup.insert("name".to_owned(), name.into());
        backup.insert("read_only".to_owned(), true.into());
        backup.insert("restore_required".to_owned(), true.into());
        backup.remove("region");
    }
    backups
}

/// Gives each backup and cold tier an empty target next to the original, which preserves its
/// residency.
fn use_new_targets(config: &mut Table) -> Result<(), CliError> {
    let mut suffix = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    suffix.retain(|character| character.is_ascii_digit());
    let tables = config
        .iter_mut()
        .filter_map(|(name, value)| Some((name, value.as_array_mut()?)));
    let owners = tables.flat_map(|(name, tables)| {
        tables.iter_mut().filter_map(move |table| {
            if name == "backup" {
                Some(table)
            } else {
                table.get_mut("cold")
            }
        })
    });
    for owner in owners {
        if let Some(Value::String(target)) = owner.get_mut("target") {
            let separator = match target.parse::<BackupLocation>().map_err(invalid)? {
                BackupLocation::S3 { prefix, .. } if prefix.is_empty() => '/',
                _ => '-',
            };
            *target = format!("{}{separator}{suffix}", target.trim_end_matches('/'));
        }
    }
    Ok(())
}

/// Creates a new CA, so that a surviving node of the lost cluster cannot join the new cluster.
fn issue_certificates(cluster: &ClusterConfig, dir: &Path) -> Result<(), CliError> {
    let certs = CertificateDir::new(dir.join("certs"));
    let validity = |days| Validity::days(SystemTime::now(), days).map_err(invalid);
    let pair = create_ca(cluster.cluster, validity(CA_DAYS)?).map_err(invalid)?;
    certs.write_ca(&pair, Overwrite::Keep).map_err(invalid)?;
    let ca = certs.load_ca().map_err(invalid)?;
    for (region, node) in cluster.nodes() {
        let pair = ca
            .issue(region.id, node.id, validity(NODE_DAYS)?)
            .map_err(invalid)?;
        certs
            .write_node(node.id, &pair, Overwrite::Keep)
            .map_err(invalid)?;
    }
    Ok(())
}

/// Returns whether the lost cluster renewed its own certificates, as with `atoll serve DIR`.
fn had_online_ca(dir: &Path) -> bool {
    DueCertificate::is_renewable(&dir.join("original-ca.pem"))
}

/// Like [`issue_certificates`], but with an online CA, which supports renewals and invitations.
fn issue_renewable_certificates(
    cluster: &ClusterConfig,
    dir: &Path,
    summary: &mut Summary,
) -> Result<(), CliError> {
    let certs = CertificateDir::new(dir.join("certs"));
    OnlineCa::create(&certs, cluster.cluster).map_err(invalid)?;
    let (https, https_key) = certs.https();
    // Only the lost CA could renew this certificate.
    if DueCertificate::is_renewable(&https) {
        for path in [https, https_key] {
            fs::remove_file(&path).map_err(|error| CliError::file("remove", &path, error))?;
        }
        summary.messages.push(format!(
            "HTTPS clients must trust the new CA in {}",
            certs.ca_certificate().display()
        ));
    }
    for (region, node) in cluster.nodes() {
        let name = NodeName {
            cluster: cluster.cluster,
            region: region.id,
            node: node.id,
        };
        ensure_certificates(&certs, name, &Addresses::of(node).hosts(), SystemTime::now())
            .map_err(invalid)?;
    }
    Ok(())
}

async fn create_root_keys(
    cluster: &ClusterConfig,
    dir: &Path,
    summary: &mut Summary,
) -> Result<(), CliError> {
    match cluster.encryption.as_ref().map(|encryption| &encryption.root_key) {
        None => {}
        Some(RootKeyConfig::File(file)) if is_confined(file) => {
            for region in cluster.region_ids() {
                let path = dir.join("certs").join(file.replace("{region}", region.as_str()));
                if !path.exists() {
                    add_root_key(&path).await.map_err(invalid)?;
                }
            }
        }
        Some(_) => summary
            .messages
            .push("warning: install the files that [encryption] names on the nodes".to_owned()),
    }
    Ok(())
}

fn describe(cluster: &ClusterConfig, dir: &Path, summary: &mut Summary) {
    let auth_key = dir.join(AUTH_KEY);
    let login = auth_key
        .exists()
        .then(|| format!(" --auth-key {}", auth_key.display()));
    let is_node_directory = had_online_ca(dir);
    let dir = dir.display();
    summary.messages.push(format!(
        "wrote the configuration, certificates and secrets of cluster {} to {dir}",
        cluster.cluster
    ));
    for backup in &cluster.backups {
        let verb = if backup.region.is_some() {
            "writes to"
        } else {
            "restores from"
        };
        summary.messages.push(format!(
            "backup {} {verb} {}",
            backup.name, backup.target.location
        ));
    }
    if is_node_directory {
        if cluster.nodes().count() > 1 {
            let advice = "check the addresses in regions.toml, and copy the directory to each node, without the \
                 keys of other nodes, regions and placements";
            summary.messages.push(advice.to_owned());
        }
        let starts = cluster
            .nodes()
            .map(|(_, node)| format!("next: atoll serve {dir} --node {}", node.id));
        summary.messages.extend(starts);
        summary
            .messages
            .push("then, once: atoll backup restore --all".to_owned());
        return;
    }
    summary.messages.extend([
        "copy the directory to each node, without ca.key and the keys of other nodes, regions and placements".to_owned(),
        format!("next, on each node: atoll serve --config {dir}/regions.toml --region REGION --node NODE --data DIR"),
        format!("then, once: atoll backup restore --all{}", login.unwrap_or_default()),
    ]);
}

/// Returns whether a path stays within the directory to which it is relative.
fn is_confined(path: &str) -> bool {
    Path::new(path)
        .components()
        .all(|part| matches!(part, Component::Normal(_)))
}

/// Creates a file that only its owner can read.
fn write(dir: &Path, name: &str, contents: &[u8]) -> Result<(), CliError> {
    if !is_confined(name) {
        return Err(CliError::Input(format!(
            "the recovery secrets contain the invalid path {name:?}: use another copy of the file"
        )));
    }
    let path = dir.join(name);
    let create = || {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path.parent().unwrap_or(dir))?;
        let mut file = fs::OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        file.write_all(contents)?;
        file.sync_all()
    };
    create().map_err(|error| CliError::file("write", &path, error))
}
