//! Records where each backup exists, so that a missing mount is not mistaken for a new target
//! (decision 0171).

use atoll_cluster::tables::SystemTable;
use atoll_core::config::BackupConfig;
use atoll_core::format::consumer::ConsumerId;
use atoll_core::model::ids::BackupName;

use crate::backup::error::BackupError;
use crate::backup::service::BackupService;

/// The target at which each backup has committed a manifest. Version 1.0.0 ignores these records.
pub(super) const LOCATIONS: SystemTable<BackupName, String> =
    SystemTable::new("backup-location:", BackupName::to_string);

async fn recorded(backups: &BackupService, name: BackupName) -> Result<Option<String>, BackupError> {
    let reading = backups.log.database.run(move |store| LOCATIONS.get(store, &name));
    Ok(reading.await??)
}

/// Identifies the configured target. Buckets of two services can have the same name.
fn location_of(config: &BackupConfig) -> String {
    let location = &config.target.location;
    match &config.target.s3_endpoint {
        Some(endpoint) => format!("{location} on {endpoint}"),
        None => location.to_string(),
    }
}

/// Returns the command after which a new backup starts at a target that has lost its files.
pub(super) fn restart_command(config: &BackupConfig) -> String {
    let command = format!("atoll consumer delete backup/{}", config.name);
    match &config.placement {
        Some(placement) => format!("{command} --placement {placement}"),
        None => command,
    }
}

/// Records that the configured target has a manifest.
pub(super) async fn record(backups: &BackupService, config: &BackupConfig) -> Result<(), BackupError> {
    let location = location_of(config);
    if recorded(backups, config.name).await?.as_ref() != Some(&location) {
        backups.iam.write(LOCATIONS.put(&config.name, &location)).await?;
    }
    Ok(())
}

/// Deletes the record of an earlier backup. Must precede the consumer of a new backup, so that an
/// interrupted start can be repeated.
pub(super) async fn clear(backups: &BackupService, name: BackupName) -> Result<(), BackupError> {
    if recorded(backups, name).await?.is_some() {
        backups.iam.write(LOCATIONS.delete(&name)).await?;
    }
    Ok(())
}

/// Checks that a new backup may start at a target that has no manifest.
///
/// # Errors
/// [`BackupError::Vanished`] if the target has had this backup, unless its consumer was deleted.
pub(super) async fn check_unused(backups: &BackupService, config: &BackupConfig) -> Result<(), BackupError> {
    backups.log.catch_up_with_system_records().await?;
    let name = config.name;
    let location = location_of(config);
    let was_used = recorded(backups, name).await?.as_ref() == Some(&location);
    if was_used && backups.consumers.get(&ConsumerId::Backup(name))?.is_some() {
        let command = restart_command(config);
        return Err(BackupError::Vanished {
            name,
            location,
            command,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use atoll_core::config::ClusterConfig;

    use super::*;

    fn backup(options: &str) -> BackupConfig {
        let text = format!(
            "cluster = 'c'\n\
             [[region]]\nid = 'us'\nnode = [{{ id = 'us-1', http = '127.0.0.1:1', quic = '127.0.0.1:1' }}]\n\
             [[backup]]\nname = 'main'\nregion = 'us'\ntarget = 's3://backups/atoll'\n{options}"
        );
        let mut config = ClusterConfig::parse("regions.toml", &text).unwrap();
        config.backups.remove(0)
    }

    #[test]
    fn same_bucket_name_at_another_service_is_another_target() {
        let first = backup("s3_endpoint = 'https://a.example'");
        let second = backup("s3_endpoint = 'https://b.example'");
        assert_ne!(location_of(&first), location_of(&second));
    }

    #[test]
    fn restart_command_selects_the_placement() {
        let command = restart_command(&backup("placement = 'eu'"));
        assert_eq!(command, "atoll consumer delete backup/main --placement eu");
    }
}
