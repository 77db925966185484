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

/// Records that the configured target has a manifest.
pub(super) async fn record(backups: &BackupService, config: &BackupConfig) -> Result<(), BackupError> {
    let location = config.target.location.to_string();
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
    let location = config.target.location.to_string();
    let was_used = recorded(backups, name).await?.as_ref() == Some(&location);
    if was_used && backups.consumers.get(&ConsumerId::Backup(name))?.is_some() {
        return Err(BackupError::Vanished { name, location });
    }
    Ok(())
}
