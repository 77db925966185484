//! Keeps a placement closed while its data is missing, and reports unfinished restores and
//! placements without a backup (decision 0099).

use std::sync::atomic::Ordering;

use atoll_core::model::RequestError;
use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_core::model::ids::BackupName;
use atoll_core::model::partitions::SYSTEM_PARTITION;

use crate::backup::error::BackupError;
use crate::backup::manifest::Manifest;
use crate::backup::placement::check_source;
use crate::backup::service::BackupService;
use crate::backup::target::Target;

impl BackupService {
    /// Fails while this engine is closed because its data has not been restored.
    pub fn check_restored(&self) -> Result<(), RequestError> {
        self.executor.check_restored()
    }

    fn has_namespaces(&self, placement: PlacementName) -> bool {
        self.scope.used_placements().contains(&placement)
    }

    /// Returns the health condition of an engine that is waiting for its data.
    pub(super) fn unrestored_condition(&self) -> Option<Condition> {
        self.check_restored().err()?;
        // A follower can apply the global expectation before its own engine's confirmation.
        let may_lag = self.scope.placement.is_some() && self.raft.is_some() && !self.is_leader();
        let restore = &self.namespaces.restore;
        if may_lag && !restore.is_closure_confirmed.load(Ordering::Relaxed) {
            return None;
        }
        let alternative = self
            .scope
            .name()
            .map(|name| format!("; without a backup, run `atoll placement open {name} --force`"));
        Some(Condition {
            subject: Subject::Rows,
            severity: Severity::Lost,
            summary: "the data is missing and has not been restored".to_owned(),
            remedy: format!(
                "see `atoll backup jobs`, and run `atoll backup restore --all`{}",
                alternative.unwrap_or_default()
            ),
        })
    }

    /// Catches up with the leader if this engine is closed, and records whether it remains closed.
    pub(super) async fn confirm_closure(&self) {
        let is_closed = self.executor.confirm_restored().await.is_err();
        let restore = &self.namespaces.restore;
        restore.is_closure_confirmed.store(is_closed, Ordering::Relaxed);
    }

    /// Reports the backups whose region has left the cluster, and can no longer report them itself.
    pub(super) fn report_removed_writers(&self) {
        if self.scope.placement.is_some() {
            return;
        }
        for config in &self.configs {
            let name = config.name;
            let condition = self.removed_writer(config).map(|region| Condition {
                subject: Subject::Backups,
                severity: Severity::AtRisk,
                summary: format!("backup {name} is not being written, because region {region} was removed"),
                remedy: "set the backup's region in regions.toml to an active region".to_owned(),
            });
            self.conditions.set(&format!("removed-writer/{name}"), condition);
        }
    }

    pub(super) fn report_uncovered_placements(&self) {
        let is_backed_up = self.configs.iter().any(|config| config.region.is_some());
        let uncovered: Vec<String> = self
            .uncovered_placements()
            .filter(|name| is_backed_up && self.scope.placement.is_none() && self.has_namespaces(*name))
            .map(|name| name.to_string())
            .collect();
        let uncovered = (!uncovered.is_empty()).then(|| Condition {
            subject: Subject::Backups,
            severity: Severity::Warning,
            summary: format!("no backup covers placement {}", uncovered.join(", ")),
            remedy: "add a [[backup]] table for each placement to regions.toml".to_owned(),
        });
        self.conditions.set("uncovered-placements", uncovered);
    }

    /// Returns whether a backup was started by this engine, as opposed to a lost predecessor.
    pub(super) fn has_written(&self, manifest: &Manifest) -> bool {
        let header = &manifest.header;
        header.cluster == self.identity.cluster
            && header.placement == self.scope.placement
            && self
                .log
                .partitions
                .read(SYSTEM_PARTITION, |view| view.vector.get(&header.founder) > 0)
    }

    /// Returns the backup of a lost predecessor that has the newest restore point, and the problems
    /// with other backups. Selects none if there are problems, because an unreadable backup may be
    /// much newer.
    pub async fn restore_source(&self) -> (Option<BackupName>, Vec<String>) {
        let mut candidates = Vec::new();
        let mut clusters = Vec::new();
        let mut problems = Vec::new();
        for config in &self.configs {
            if config.placement != self.scope.name() {
                continue;
            }
            let loading = async {
                let manifest = Manifest::load(&Target::open(&self.io, &config.target).await?).await?;
                check_source(self, &manifest).map(|()| manifest)
            };
            match loading.await {
                Ok(manifest) if config.region.is_some() && self.has_written(&manifest) => {}
                Ok(manifest) => {
                    clusters.push(manifest.header.cluster);
                    candidates.push((manifest.newest_time(), config.name));
                }
                Err(BackupError::NoBackup(_)) if config.region.is_some() => {}
                Err(error) => problems.push(format!("backup {} cannot be used: {error}", config.name)),
            }
        }
        if clusters.windows(2).any(|pair| pair[0] != pair[1]) {
            problems.push("the backups were written by different clusters".to_owned());
        }
        if !problems.is_empty() {
            return (None, problems);
        }
        (candidates.into_iter().max().map(|(_, name)| name), problems)
    }
}
