//! Applies the settings and home regions of restored namespaces, and reports the differences.

use atoll_core::model::RequestError;
use atoll_core::model::ids::Namespace;
use atoll_core::model::namespaces::NamespaceChange;
use atoll_core::model::objects::bucket::LIFECYCLE;
use atoll_core::model::request::Action;
use atoll_core::model::security::Principal;

use crate::backup::jobs::BackupJobRecord;
use crate::backup::live_requests::execute;
use crate::backup::reconcile::Reconciler;
use crate::backup::restore::Restore;
use crate::backup::service::BackupService;
use crate::backup::settings::{SettingsPlan, differences};

impl Restore<'_> {
    pub(super) fn settings_plan<'r>(
        &self,
        reconciler: &'r Reconciler<'_>,
        job: &BackupJobRecord,
    ) -> SettingsPlan<'r> {
        let source = reconciler.source.namespace.without_generation();
        SettingsPlan {
            destination: &reconciler.destination,
            wanted: self.settings.get(&source),
            live: self.backups.namespaces.get(&reconciler.destination),
            replaces_settings: self.request.restores_settings && self.settings.is_configured(&source),
            region: self.backups.identity.region,
            bucket_id: job.id.0,
            global_bucket_names: self.backups.global_bucket_names,
            source,
        }
    }

    /// Warns about the settings that differ from the backup, or that can remove restored data.
    pub(super) fn report_settings(&self, plan: &SettingsPlan<'_>) {
        let destination = plan.destination;
        let warn = |name: &Namespace, omitted: Vec<String>| {
            if !omitted.is_empty() {
                let omitted = omitted.join(", ");
                self.progress.warn(&format!(
                    "settings of {name} differ from the backup and are not restored: {omitted}"
                ));
            }
        };
        warn(destination, plan.omitted());
        if self.request.is_whole_cluster() {
            return;
        }
        let is_in_place = plan.source == *destination;
        if is_in_place
            && !self.backups.is_placed()
            && let Some(tenant) = destination.whole_tenant()
        {
            let live = &self.backups.namespaces;
            let mut omitted = differences(&self.settings.get(&tenant), &live.get(&tenant));
            if self.settings.bindings.allowed(destination) != live.bindings.allowed(destination) {
                omitted.push("placements".to_owned());
            }
            warn(&tenant, omitted);
        }
        let bucket = plan
            .live
            .bucket
            .as_ref()
            .or(plan.wanted.bucket.as_ref().filter(|_| is_in_place));
        if bucket.is_some_and(|bucket| bucket.documents.contains_key(LIFECYCLE)) {
            self.progress.warn(&format!(
                "the lifecycle rules of {destination} can expire restored versions, which keep their age"
            ));
        }
    }

    pub(super) async fn configure(
        &self,
        namespace: &Namespace,
        change: NamespaceChange,
    ) -> Result<(), RequestError> {
        if self.request.is_dry_run || change == NamespaceChange::default() {
            return Ok(());
        }
        execute(
            self.backups,
            Principal::Operator,
            namespace,
            Action::Configure(change, None),
        )
        .await
        .map(drop)
    }

    /// Moves each restored home to the region of the same name, if this cluster has one.
    pub(super) async fn move_homes(&self, reconcilers: &[Reconciler<'_>]) {
        if !self.request.restores_settings {
            return;
        }
        let BackupService {
            identity,
            peers,
            membership,
            ..
        } = self.backups;
        for reconciler in reconcilers {
            let namespace = &reconciler.destination;
            let Some(home) = self.settings.get(&reconciler.source.namespace).home_region else {
                continue;
            };
            if home == identity.region || !peers.list().is_voter(&home) {
                continue;
            }
            if !membership.is_reachable(&home) {
                self.progress.warn(&format!(
                    "the home of {namespace} was not moved to {home}, which is unreachable"
                ));
                continue;
            }
            let change = NamespaceChange {
                home_region: Some(Some(home)),
                ..NamespaceChange::default()
            };
            if let Err(error) = self.configure(namespace, change).await {
                self.progress
                    .warn(&format!("the home region of {namespace} was not moved: {error}"));
            }
        }
    }
}
