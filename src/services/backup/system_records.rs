//! Restores access keys, KMS keys and merge handlers, and reports all other system records.

use std::collections::{BTreeMap, BTreeSet};

use atoll_auth::AuthKey;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::metadata::{
    DNS_DRAINS, RETENTION_CAPS, RetentionCaps, TENANT_NAMES, TenantName, kms_keys,
};
use atoll_cluster::tables::iam::{
    ARCHIVE_REQUEST, AUDIT_HEADS, DELETED_COPIES, SINK_ID_CUTOVER, SINK_PROGRESS, access_key_record,
};
use atoll_cluster::tables::{merge_handler_record, record_ids};
use atoll_coordinator::consistency::proxied::record::DEPENDENCIES;
use atoll_core::format::{access_key, merge_handler, namespace};
use atoll_core::model::ids::{HandlerName, Namespace, Tenant};
use atoll_core::model::namespaces::{Generations, NamespaceChange};
use atoll_core::model::records::MergeHandler;
use atoll_core::model::records::change::ConflictPolicy;
use atoll_core::model::services::restore::transactions;
use atoll_core::model::services::{Event, Selector, Value};
use futures_util::TryStreamExt as _;

use crate::access::kms_keys::identity;
use crate::backup::error::BackupError;
use crate::backup::image::{END, Image, ScratchSpace};
use crate::backup::live_requests::RETRY_TIME;
use crate::backup::location::LOCATIONS;
use crate::backup::manifest::Manifest;
use crate::backup::reconcile::Reconciler;
use crate::backup::restore::Restore;
use crate::backup::restore_request::RestoreScope;
use crate::backup::rows::size_of_data;
use crate::backup::sites::SITES;
use crate::backup::target::Target;
use crate::jobs::JobProgressTracker;

/// Prefixes of the `_iam` records that only describe the operation of the original cluster.
const OPERATIONAL_PREFIXES: [&str; 15] = [
    ARCHIVE_REQUEST.prefix(),
    AUDIT_HEADS.prefix(),
    "backup-job:",
    "consumer:backup/",
    "consumer:sink/",
    DELETED_COPIES.prefix(),
    DNS_DRAINS.prefix(),
    "feed-",
    "import:",
    LOCATIONS.prefix(),
    DEPENDENCIES.prefix(),
    "restore",
    SINK_ID_CUTOVER.prefix(),
    SINK_PROGRESS.prefix(),
    SITES.prefix(),
];

/// Names an access key or KMS key in a global backup that cannot be used with `auth_key`.
pub async fn find_unusable_key(
    target: &Target,
    auth_key: Option<AuthKey>,
) -> Result<Option<String>, BackupError> {
    let manifest = Manifest::load(target).await?;
    let scratch = std::env::temp_dir();
    let progress = JobProgressTracker::default();
    let image = Image::build_system(
        target,
        &manifest,
        END,
        ScratchSpace::unlimited(&scratch),
        &progress,
    )
    .await?;
    image.check_intact()?;
    let search = image.run(move |image| {
        let store = image.store();
        let auth_key = auth_key.as_ref();
        for record in record_ids(store, &Namespace::iam(), "")? {
            if let Some(id) = access_key::id_of(&record)
                && let Some(payload) = access_key_record(id).get(store)?
                && auth_key.is_none_or(|auth_key| auth_key.verify(id, &payload).is_err())
            {
                return Ok(Some(format!("access key {id}")));
            }
        }
        let settings = NamespaceCatalog::load(store)?;
        for tenant in kms_keys::tenants(store)? {
            for key in kms_keys::list(store, &settings.kms_prefix(tenant))? {
                let id = identity(tenant, key.name, key.id);
                if let Some(sealed) = &key.secret
                    && auth_key.is_none_or(|auth_key| auth_key.reveal(id, sealed, |_| ()).is_none())
                {
                    return Ok(Some(format!("KMS key {}", key.name)));
                }
            }
        }
        Ok(None)
    });
    search.await
}

impl Restore<'_> {
    /// Warns about each kind of `_iam` record that is not restored, including unknown kinds.
    pub(super) async fn report_omitted_records(&self) -> Result<(), BackupError> {
        let mut counts = BTreeMap::<String, u64>::new();
        let mut pages = self.system_reconciler().wanted_pages();
        while let Some(page) = pages.try_next().await? {
            for event in page {
                let key = event.row.record.key.as_str();
                let is_operational = OPERATIONAL_PREFIXES.iter().any(|prefix| key.starts_with(prefix));
                let is_restored = access_key::is_key(&event.row.record)
                    || RETENTION_CAPS.contains(&event.row.record)
                    || TENANT_NAMES.contains(&event.row.record);
                if !is_operational && !is_restored {
                    let kind = key.split([':', '/']).next().unwrap_or(key);
                    *counts.entry(kind.to_owned()).or_default() += 1;
                }
            }
        }
        for (kind, count) in counts {
            let kind = match kind.as_str() {
                "consumer" => "named consumers",
                "dead-letter" => "dead letters",
                "link-cap" => "bandwidth caps",
                "erased" => "erasure receipts",
                "erasing" => "unfinished erasures",
                other => other,
            };
            self.progress.warn(&format!(
                "the records of {kind} are not restored ({count} in the backup)"
            ));
        }
        Ok(())
    }

    /// Returns the access keys to restore, after checking that this cluster can verify them.
    pub(super) async fn access_keys(&self) -> Result<Vec<Event>, BackupError> {
        if self.request.scope
            != (RestoreScope::Cluster {
                skip_access_keys: false,
            })
        {
            return Ok(Vec::new());
        }
        let mut keys = Vec::new();
        let mut pages = self.system_reconciler().wanted_pages();
        while let Some(page) = pages.try_next().await? {
            keys.extend(
                page.into_iter().filter(|event| {
                    access_key::is_key(&event.row.record) && !self.is_of_dropped_tenant(event)
                }),
            );
        }
        for key in &keys {
            let (Some(id), Some(Value::Register(versions))) =
                (access_key::id_of(&key.row.record), &key.value)
            else {
                continue;
            };
            let auth_key = self.backups.access.auth_key();
            if !auth_key.is_some_and(|auth_key| {
                versions
                    .iter()
                    .any(|(_, content)| auth_key.verify(id, &content.payload).is_ok())
            }) {
                return Err(BackupError::Rejected(format!(
                    "access key {id} in the backup was signed with another auth.key, so nothing was changed: \
                     install the original cluster's auth.key on all nodes, or pass --skip-access-keys"
                )));
            }
        }
        Ok(keys)
    }

    /// Returns whether an access key predates a drop of its tenant. Restoring the key would assign it
    /// to the tenant's successor.
    fn is_of_dropped_tenant(&self, event: &Event) -> bool {
        if let Some(auth_key) = self.backups.access.auth_key()
            && let Some(id) = access_key::id_of(&event.row.record)
            && let Some(Value::Register(versions)) = &event.value
        {
            return versions.iter().any(|(version, content)| {
                let tenant = auth_key
                    .verify(id, &content.payload)
                    .ok()
                    .and_then(|key| key.grant.tenant);
                tenant.is_some_and(|tenant| self.settings.is_of_dropped_tenant(tenant, version.hlc))
            });
        }
        false
    }

    /// Restores the generations and Object Lock limits of all tenants. Must precede the access keys.
    pub(super) async fn restore_tenants(&self) -> Result<(), BackupError> {
        let generation = |tenant| {
            self.settings
                .tenant_generation(tenant)
                .max(self.backups.namespaces.tenant_generation(tenant))
        };
        let mut dropped = self.settings.generations(Generations::tenants);
        dropped.extend(self.settings.tenant_names.tenants());
        dropped.sort_unstable();
        dropped.dedup();
        for tenant in dropped {
            let state = TenantName {
                generation: generation(tenant),
                is_retired: self.settings.is_retired(tenant),
            };
            let write = TENANT_NAMES.put(&tenant, &state);
            self.backups.global_iam.write(write).await?;
        }
        for tenant in self.settings.retention_caps.tenants() {
            if let Some(days) = self.settings.max_retention_days(tenant) {
                let write = RetentionCaps::write(tenant, generation(tenant), days);
                self.backups.global_iam.write(write).await?;
            }
        }
        Ok(())
    }

    /// Writes the record of an access key or of a revocation list, with all its siblings.
    pub(super) async fn restore_access_key(&self, event: &Event) -> Result<(), BackupError> {
        let iam = &self.backups.iam;
        for writes in transactions(&Namespace::iam(), event, None) {
            if let Err(rejected) = iam.try_write_all(writes, RETRY_TIME).await? {
                let reason = format!("cannot write {}: {}", event.row.record, rejected.rejection);
                return Err(BackupError::Rejected(reason));
            }
        }
        self.progress.add_bytes(size_of_data(event));
        Ok(())
    }

    fn system_reconciler(&self) -> Reconciler<'_> {
        let source = Selector {
            namespace: Namespace::iam(),
            prefix: String::new(),
            record_type: None,
        };
        Reconciler::new(self, source, Namespace::iam())
    }

    /// Restores the missing KMS keys of the restored tenants. Keys are never copied to another
    /// tenant, because their owner could not destroy the copies.
    pub(super) async fn restore_kms_keys(&self, reconcilers: &[Reconciler<'_>]) -> Result<(), BackupError> {
        let mut tenants: BTreeSet<_> = reconcilers
            .iter()
            .map(|one| (one.source.namespace.tenant(), one.destination.tenant()))
            .collect();
        if self.request.is_whole_cluster() {
            // A tenant may have keys but only placed buckets, which are in another backup.
            let all = self
                .image
                .run(|image| Ok(kms_keys::tenants(image.store())?))
                .await?;
            tenants.extend(all.into_iter().map(|tenant| (tenant, tenant)));
        }
        let live = &self.backups.kms_keys;
        for (from, to) in tenants {
            let prefix = self.settings.kms_prefix(from);
            let keys = self
                .image
                .run(move |image| Ok(kms_keys::list(image.store(), &prefix)?))
                .await?;
            let mut usable = keys.iter().filter(|key| key.secret.is_some());
            if let Some(key) = usable.find(|key| from != to || live.reveal(from, key, |_| ()).is_err()) {
                let warning = format!(
                    "objects that use KMS key {} can be read only in their original tenant and with the original auth.key",
                    key.name
                );
                self.progress.warn(&warning);
            }
            if from == to && !keys.is_empty() && !self.request.is_dry_run {
                live.import(to, keys, &self.backups.admitter.admit_unlimited()?)
                    .await?;
            }
        }
        Ok(())
    }

    /// Restores the merge handlers of all tenants.
    pub(super) async fn restore_handlers(&self) -> Result<(), BackupError> {
        let listing = self
            .image
            .run(|image| Ok(record_ids(image.store(), &Namespace::system(), "")?));
        for record in listing.await? {
            if let Some(name) = merge_handler::name_of(&record) {
                let tenant = namespace::namespace_of(&record).and_then(|owner| owner.tenant());
                self.copy_handler(name, tenant, tenant).await?;
            }
        }
        Ok(())
    }

    /// Restores the merge handler that `change` needs. Keeps a live handler with the same name,
    /// because other namespaces may use it.
    pub(super) async fn provide_handler(
        &self,
        reconciler: &Reconciler<'_>,
        change: &mut NamespaceChange,
    ) -> Result<(), BackupError> {
        let Some(&MergeHandler::Module(name)) = change.merge_handler.as_deref() else {
            return Ok(());
        };
        let source = &reconciler.source.namespace;
        let destination = &reconciler.destination;
        let live = self.backups.merge_handlers.list(destination.tenant()).await?;
        if live.iter().any(|stored| stored.name == name) {
            return Ok(());
        }
        let is_copied = self
            .copy_handler(name, source.tenant(), destination.tenant())
            .await?;
        if !is_copied {
            change.conflict_policy = Some(ConflictPolicy::Siblings);
            change.merge_handler = None;
            let warning = format!("handler {name} is missing, so {destination} has the siblings policy");
            self.progress.warn(&warning);
        }
        Ok(())
    }

    /// Copies a merge handler from the backup. Returns `false` if the backup does not contain it.
    async fn copy_handler(
        &self,
        name: HandlerName,
        from: Option<Tenant>,
        to: Option<Tenant>,
    ) -> Result<bool, BackupError> {
        let record = merge_handler_record(&self.settings.handler_prefix(from), name);
        let reading = self.image.run(move |image| Ok(record.get(image.store())?));
        let Some(module) = reading.await? else {
            return Ok(false);
        };
        if !self.request.is_dry_run {
            let handlers = &self.backups.merge_handlers;
            let admission = self.backups.admitter.admit_unlimited()?;
            handlers.write(to, name, Some(module), &admission).await?;
        }
        Ok(true)
    }
}
