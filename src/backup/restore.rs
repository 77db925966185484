//! Restores a namespace into a live cluster, or a whole backup into a new cluster.
//!
//! Both kinds apply the data as new writes, so the destination can have any regions, nodes and
//! partition count. Nothing is written before all rows have been read and verified, and all object
//! data is known to be in the backup.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::backup::chunks::ChunkReader;
use crate::backup::error::BackupError;
use crate::backup::image::{Contents, END, Image};
use crate::backup::jobs::{Job, Progress};
use crate::backup::manifest::Manifest;
use crate::backup::placement;
use crate::backup::reconcile::Reconciler;
use crate::backup::restore_point::{Cut, find_restore_point};
use crate::backup::service::Backups;
use crate::backup::target::Target;
use crate::catalog::namespaces::NamespaceCatalog;
use crate::catalog::restore::RestoreState;
use crate::catalog::{iam_values, kms_keys, system_records};
use crate::model::access::Principal;
use crate::model::binding::Assignment;
use crate::model::bucket::{
    ACL, Bucket, BucketChange, LIFECYCLE, NOTIFICATION, OBJECT_LOCK, POLICY, Versioning,
};
use crate::model::change::ConflictPolicy;
use crate::model::erasure::{ErasureId, Part, Scope};
use crate::model::errors::RegionError;
use crate::model::feed::{Event, Selector, Value};
use crate::model::hlc::{Hlc, WallTime};
use crate::model::ids::{HandlerName, Namespace, Tenant};
use crate::model::merge::MergeHandler;
use crate::model::namespace::NamespaceChange;
use crate::model::request::{Action, Query, Request};
use crate::model::results::QueryResult;
use crate::model::session::Consistency;
use crate::ports::store::Store;
use crate::wire::{access_key, erasure, merge_handler, namespace};

/// Time for which a request is repeated before the whole job is retried.
pub(super) const RETRY_TIME: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RestorePoint {
    /// All changes up to the last completed round of archiving.
    Newest,
    At(WallTime),
    /// Every archived change, including those after the newest restorable time.
    EndOfLog,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RestoreScope {
    /// All namespaces with their settings, into an empty cluster.
    Cluster { skip_access_keys: bool },
    Namespace {
        source: Namespace,
        prefix: String,
        destination: Namespace,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RestoreRequest {
    pub(crate) scope: RestoreScope,
    pub(crate) point: RestorePoint,
    pub(crate) is_dry_run: bool,
    /// Keeps the rows that the backup does not have.
    pub(crate) keeps_extra: bool,
    /// Skips objects whose data is missing or corrupt in the backup, instead of failing.
    pub(crate) skips_corrupt: bool,
    /// Whether the destination had no settings when the restore was requested.
    pub(crate) restores_settings: bool,
}

impl RestoreRequest {
    /// Checks that the destination can accept this restore.
    pub(super) async fn check_destination(&self, backups: &Backups) -> Result<(), RegionError> {
        let earlier_restore = backups.namespaces.restore.check_complete();
        if let RestoreScope::Namespace { destination, .. } = &self.scope {
            return earlier_restore.and_then(|()| placement::check_destination(backups, destination));
        }
        if self.is_dry_run || earlier_restore.is_err() {
            return Ok(());
        }
        match namespaces_with_data(backups).await?.first() {
            None => Ok(()),
            Some(name) => Err(RegionError::Conflict(format!(
                "a whole backup can only be restored into an empty cluster or placement, but there is \
                 data in {name}: nothing was changed; restore single namespaces instead"
            ))),
        }
    }

    pub(super) fn is_repeated_by(&self, other: &Self) -> bool {
        *self
            == Self {
                restores_settings: self.restores_settings,
                ..other.clone()
            }
    }

    pub(super) fn conflicts_with(&self, other: &Self) -> bool {
        let destinations = [self, other].map(|request| match &request.scope {
            RestoreScope::Namespace { destination, .. } => Some(destination),
            RestoreScope::Cluster { .. } => None,
        });
        let are_disjoint = matches!(destinations, [Some(one), Some(another)] if one != another);
        !self.is_dry_run && !other.is_dry_run && !are_disjoint
    }

    pub(super) fn is_whole_cluster(&self) -> bool {
        matches!(self.scope, RestoreScope::Cluster { .. })
    }
}

async fn namespaces_with_data(backups: &Backups) -> Result<Vec<Namespace>, RegionError> {
    let action = Action::Read(Query::Namespaces(None));
    let QueryResult::Namespaces(usage) =
        execute(backups, Principal::Store, &Namespace::system(), action).await?
    else {
        return Err(RegionError::unexpected());
    };
    let used = usage
        .into_iter()
        .filter(|(name, usage)| usage.has_data() && !name.is_system() && !name.is_whole_tenant());
    Ok(used.map(|(name, _)| name).collect())
}

async fn execute(
    backups: &Backups,
    principal: Principal,
    namespace: &Namespace,
    action: Action,
) -> Result<QueryResult, RegionError> {
    let consistency = Some(Consistency::LocalQuorum);
    let request = Request {
        principal,
        consistency,
        timeout: RETRY_TIME,
        ..Request::new(namespace.clone(), action)
    };
    Box::pin(
        backups
            .objects
            .execute(request, &backups.admitter.admit_unlimited()?),
    )
    .await
}

/// Returns the change that lets a live bucket hold the versions and locks of the `wanted` bucket.
fn protection_change(live: &Bucket, wanted: &Bucket) -> Option<BucketChange> {
    let lock = wanted
        .documents
        .get(OBJECT_LOCK)
        .filter(|_| !live.has_object_lock());
    let needs_versioning = live.versioning == Versioning::Off && wanted.versioning != Versioning::Off;
    (needs_versioning || lock.is_some()).then(|| BucketChange::Change {
        versioning: Some(wanted.versioning),
        documents: BTreeMap::from_iter(lock.map(|text| (OBJECT_LOCK.to_owned(), Some(text.clone())))),
    })
}

/// Repeats an idempotent operation while the cluster is temporarily unable to execute it.
pub(super) async fn retry<T, F: Future<Output = Result<T, BackupError>>>(
    operation: impl Fn() -> F,
) -> Result<T, BackupError> {
    let deadline = Instant::now() + RETRY_TIME;
    loop {
        match operation().await {
            Err(error) if error.is_transient() && Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
            result => return result,
        }
    }
}

/// A running restore.
pub(super) struct Restore<'a> {
    pub(super) backups: &'a Backups,
    pub(super) request: &'a RestoreRequest,
    pub(super) progress: &'a Progress,
    pub(super) image: Arc<Image>,
    pub(super) chunks: ChunkReader,
    /// The erasures since the restore point. Their keys are left unchanged.
    pub(super) erased: Vec<Scope>,
    /// The settings at the restore point.
    pub(super) settings: NamespaceCatalog,
}

impl<'a> Restore<'a> {
    /// Executes a restore job, and returns its summary.
    pub(super) async fn run(
        backups: &'a Backups,
        job: &Job,
        request: &'a RestoreRequest,
        target: &Target,
        progress: &'a Progress,
    ) -> Result<String, BackupError> {
        let (manifest, cut) = find_restore_point(backups, job, request.point, target, progress).await?;
        let restore = Box::pin(Self::prepare(
            backups,
            request,
            (target, &manifest),
            &cut,
            progress,
        ))
        .await?;
        let state = &backups.namespaces.restore;
        // Clients may have written since an earlier attempt opened the cluster.
        if state.id() == job.id.0 && state.check_complete().is_ok() {
            restore.move_homes().await;
            return Ok("restored the cluster".to_owned());
        }
        let reconcilers = restore.reconcilers().await?;
        let keys = restore.access_keys().await?;
        let bindings = placement::missing_bindings(&restore)?;
        progress.start("checking the backup", reconcilers.len() as u64);
        let mut total = 0;
        for reconciler in &reconcilers {
            total += reconciler.check().await?;
        }
        let mut claimed = Vec::new();
        for reconciler in reconcilers {
            if Box::pin(placement::claim(&reconciler)).await? {
                claimed.push(reconciler);
            }
        }
        progress.start(
            if request.is_dry_run {
                "comparing"
            } else {
                "restoring"
            },
            total,
        );
        Box::pin(restore.apply(job, &claimed, keys, bindings))
            .await
            .map_err(|error| match error.is_transient() || request.is_dry_run {
                true => error,
                false => BackupError::Rejected(format!(
                    "the restore is incomplete, and repeating the command continues it: {error}"
                )),
            })?;
        let point = cut.description;
        Ok(match request.is_dry_run {
            true => format!("nothing was changed; compared with the state at {point}"),
            false => format!("restored the state at {point}"),
        })
    }

    async fn prepare(
        backups: &'a Backups,
        request: &'a RestoreRequest,
        source: (&Target, &Manifest),
        &Cut { at, archived, .. }: &Cut,
        progress: &'a Progress,
    ) -> Result<Self, BackupError> {
        // The image stops growing before the node has to reject writes.
        let scratch = (backups.scratch.as_path(), 2 * backups.disk_reserve_bytes);
        let mut erased = Vec::new();
        // A tenant may have been erased while the placement did not exist.
        for database in [Some(&backups.log.database), backups.global_database.as_ref()]
            .into_iter()
            .flatten()
        {
            erased.extend(
                database
                    .run(move |store| erasures_after(store, archived))
                    .await??,
            );
        }
        match Image::build(source, END, Contents::Nothing, scratch, progress).await {
            Ok(latest) => erased.extend(
                latest
                    .run(move |image| erasures_after(&image.store, archived))
                    .await?,
            ),
            // Corruption after the restore point must not prevent the restore.
            Err(error) if error.is_corruption() => progress.count("warning", || {
                Some(format!(
                    "later erasures could not be read, so repeat them: {error}"
                ))
            }),
            Err(error) => return Err(error),
        }
        let contents = match &request.scope {
            RestoreScope::Cluster { .. } => Contents::Everything,
            RestoreScope::Namespace { source, prefix, .. } => {
                Contents::Namespace(source.clone(), prefix.clone())
            }
        };
        let image = Image::build(source, at, contents, scratch, progress).await?;
        let settings = image
            .run(|image| Ok(NamespaceCatalog::load(&image.store)?))
            .await?;
        let chunks = ChunkReader::load(source.0, source.1).await?;
        Ok(Self {
            backups,
            request,
            progress,
            image,
            chunks,
            erased,
            settings,
        })
    }

    /// Returns one reconciler for each namespace in the scope.
    async fn reconcilers(&self) -> Result<Vec<Reconciler<'_>>, BackupError> {
        let reconciler = |source: &Namespace, prefix: &str, destination: &Namespace| Reconciler {
            restore: self,
            source: Selector {
                namespace: self.settings.stored_name(source),
                prefix: prefix.to_owned(),
                record_type: None,
            },
            destination: destination.clone(),
        };
        let stored = self.image.namespaces.lock().clone();
        if let RestoreScope::Namespace {
            source,
            prefix,
            destination,
        } = &self.request.scope
        {
            // A misspelled name must not empty the destination.
            let is_known = stored.contains(&self.settings.stored_name(source))
                || (prefix.is_empty() && self.settings.is_configured(source));
            if !is_known {
                return Err(BackupError::Rejected(format!(
                    "the backup has nothing under {source}/{prefix} at that time, so nothing was changed: check the name and the time"
                )));
            }
            if self.settings.get(source).bucket.is_some() {
                Namespace::bucket(None, destination.unqualified_name())
                    .map_err(|error| BackupError::Rejected(format!("nothing was changed: {error}")))?;
            }
            return Ok(vec![reconciler(source, prefix, destination)]);
        }
        let mut names: BTreeSet<Namespace> = stored.iter().map(Namespace::without_generation).collect();
        names.extend(self.settings.configured());
        // An earlier attempt may have used another restore point.
        names.extend(namespaces_with_data(self.backups).await?);
        // Reverse order sets the quota of a tenant after its namespaces have been restored.
        Ok(names
            .iter()
            .rev()
            .filter(|name| !name.is_system())
            .map(|name| reconciler(name, "", name))
            .collect())
    }

    /// Returns the access keys to restore, after checking that this cluster can verify them.
    async fn access_keys(&self) -> Result<Vec<Event>, BackupError> {
        if self.request.scope
            != (RestoreScope::Cluster {
                skip_access_keys: false,
            })
        {
            return Ok(Vec::new());
        }
        let (mut keys, mut pages) = (Vec::new(), self.system_reconciler().wanted_pages());
        while let Some(page) = pages.try_next().await? {
            keys.extend(
                page.into_iter()
                    .filter(|event| access_key::is_key(&event.row.record)),
            );
        }
        for key in &keys {
            let (Some(id), Some(Value::Register(versions))) =
                (access_key::id_of(&key.row.record), &key.value)
            else {
                continue;
            };
            let auth_key = self.backups.access.rules.auth_key.as_ref();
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

    fn system_reconciler(&self) -> Reconciler<'_> {
        let source = Selector {
            namespace: Namespace::iam(),
            prefix: String::new(),
            record_type: None,
        };
        Reconciler {
            restore: self,
            source,
            destination: Namespace::iam(),
        }
    }

    async fn apply(
        &self,
        job: &Job,
        reconcilers: &[Reconciler<'_>],
        keys: Vec<Event>,
        bindings: Vec<(Namespace, Assignment)>,
    ) -> Result<(), BackupError> {
        let (iam, closes_cluster) = (
            &self.backups.jobs.iam,
            self.request.is_whole_cluster() && !self.request.is_dry_run,
        );
        if closes_cluster {
            // Clients may have written since the request.
            self.request.check_destination(self.backups).await?;
            iam.write_all(vec![RestoreState::write(job.id.0, true)]).await?;
            self.wait_for_replication().await?;
            self.restore_handlers().await?;
        }
        self.restore_kms_keys(reconcilers).await?;
        for reconciler in reconcilers {
            let [mut before, after] = self.settings_changes(reconciler, job);
            self.provide_handler(reconciler, &mut before).await?;
            self.configure(&reconciler.destination, before).await?;
            if !reconciler.destination.is_whole_tenant() {
                reconciler.run().await?;
            }
            self.configure(&reconciler.destination, after).await?;
        }
        if closes_cluster {
            for (name, assignment) in bindings {
                placement::assign(self.backups, &name, assignment).await?;
            }
            for key in keys {
                self.system_reconciler().write(&key).await?;
            }
            self.progress
                .start("waiting for the other regions to receive the data", 0);
            self.wait_for_replication().await?;
            iam.write_all(vec![RestoreState::write(job.id.0, false)]).await?;
            self.move_homes().await;
            self.wait_for_replication().await?;
        }
        Ok(())
    }

    /// Restores the missing KMS keys of the restored tenants. Keys are never copied to another
    /// tenant, because their owner could not destroy the copies.
    async fn restore_kms_keys(&self, reconcilers: &[Reconciler<'_>]) -> Result<(), BackupError> {
        let tenants = reconcilers.iter();
        let tenants = tenants.map(|one| (one.source.namespace.tenant(), one.destination.tenant()));
        let mut tenants: BTreeSet<_> = tenants.collect();
        if self.request.is_whole_cluster() {
            // A tenant may have keys but only placed buckets, which are in another backup.
            let all = self
                .image
                .run(|image| Ok(kms_keys::tenants(&image.store)?))
                .await?;
            tenants.extend(all.into_iter().map(|tenant| (tenant, tenant)));
        }
        let live = &self.backups.kms_keys;
        for (from, to) in tenants {
            let prefix = self.settings.kms_prefix(from);
            let keys = self
                .image
                .run(move |image| Ok(kms_keys::list(&image.store, &prefix)?))
                .await?;
            let mut usable = keys.iter().filter(|key| key.secret.is_some());
            if let Some(key) = usable.find(|key| from != to || live.reveal(from, key, |_| ()).is_err()) {
                let warning = format!(
                    "objects that use KMS key {} can be read only in their original tenant and with the original auth.key",
                    key.name
                );
                self.progress.count("warning", || Some(warning));
            }
            if from == to && !keys.is_empty() && !self.request.is_dry_run {
                live.import(to, keys, &self.backups.admitter.admit_unlimited()?)
                    .await?;
            }
        }
        Ok(())
    }

    /// Restores the merge handlers of all tenants.
    async fn restore_handlers(&self) -> Result<(), BackupError> {
        let listing = self
            .image
            .run(|image| Ok(system_records::record_ids(&image.store, &Namespace::system())?));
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
    async fn provide_handler(
        &self,
        reconciler: &Reconciler<'_>,
        change: &mut NamespaceChange,
    ) -> Result<(), BackupError> {
        let Some(&MergeHandler::Module(name)) = change.merge_handler.as_deref() else {
            return Ok(());
        };
        let (source, destination) = (&reconciler.source.namespace, &reconciler.destination);
        let live = self.backups.merge_handlers.list(destination.tenant()).await?;
        if live.iter().all(|stored| stored.name != name)
            && !self
                .copy_handler(name, source.tenant(), destination.tenant())
                .await?
        {
            (change.conflict_policy, change.merge_handler) = (Some(ConflictPolicy::Siblings), None);
            let warning = format!("handler {name} is missing, so {destination} has the siblings policy");
            self.progress.count("warning", || Some(warning));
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
        let record = merge_handler::record_of(&self.settings.handler_prefix(from), name);
        let reading = self
            .image
            .run(move |image| Ok(system_records::newest_payload(&image.store, &record)?));
        let Some(module) = reading.await? else {
            return Ok(false);
        };
        if !self.request.is_dry_run {
            let (handlers, admission) = (
                &self.backups.merge_handlers,
                self.backups.admitter.admit_unlimited()?,
            );
            handlers.write(to, name, Some(module), &admission).await?;
        }
        Ok(true)
    }

    /// Returns the settings to change before and after the data of a namespace is written. Quotas and
    /// lifecycle rules come last, because they could reject or remove part of the data.
    fn settings_changes(
        &self,
        Reconciler {
            source, destination, ..
        }: &Reconciler<'_>,
        job: &Job,
    ) -> [NamespaceChange; 2] {
        let source = source.namespace.without_generation();
        let wanted = self.settings.get(&source);
        let live = self.backups.namespaces.get(destination);
        let [mut before, mut after] = <[NamespaceChange; 2]>::default();
        let home = wanted
            .home_region
            .filter(|_| live.home_region.is_none())
            .map(|_| Some(self.backups.log.identity.region));
        if self.request.restores_settings && self.settings.is_configured(&source) {
            if !destination.is_whole_tenant() {
                if (wanted.conflict_policy, &wanted.merge_handler)
                    != (live.conflict_policy, &live.merge_handler)
                {
                    before.conflict_policy = Some(wanted.conflict_policy);
                    before.merge_handler = wanted.merge_handler;
                }
                (before.home_region, before.writes_at_home) = (home, Some(wanted.writes_at_home));
                after.default_consistency = Some(wanted.default_consistency);
            }
            (after.quota_records, after.quota_bytes) =
                (wanted.quota.records.map(Some), wanted.quota.bytes.map(Some));
            after.limit = wanted.limit.map(Some);
        }
        let Some(mut wanted) = wanted.bucket.map(Arc::unwrap_or_clone) else {
            return [before, after];
        };
        // These documents name the original bucket, or would expose or expire a copy.
        if source != *destination {
            for name in [POLICY, ACL, LIFECYCLE, NOTIFICATION] {
                wanted.documents.remove(name);
            }
        }
        if let Some(rules) = wanted.documents.remove(LIFECYCLE)
            && (self.request.restores_settings
                || live.bucket.as_ref().is_none_or(|bucket| bucket.id == job.id.0))
        {
            let documents = [(LIFECYCLE.to_owned(), Some(rules))].into();
            after.bucket = Some(Box::new(BucketChange::Change {
                versioning: None,
                documents,
            }));
        }
        before.bucket = match live.bucket {
            None => {
                (before.home_region, before.claims_global_name) = (home, self.backups.global_bucket_names);
                Some(BucketChange::Create(Bucket {
                    id: job.id.0,
                    changes: 0,
                    ..wanted
                }))
            }
            Some(live) => protection_change(&live, &wanted),
        }
        .map(Box::new);
        [before, after]
    }

    async fn configure(&self, namespace: &Namespace, change: NamespaceChange) -> Result<(), RegionError> {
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

    /// Moves each home to the region of the same name, if the new cluster has one.
    async fn move_homes(&self) {
        let log = &self.backups.log;
        for namespace in self.settings.configured() {
            let home = self.settings.get(&namespace).home_region;
            let home = home.filter(|home| *home != log.identity.region && log.peers.list().is_voter(home));
            let change = NamespaceChange {
                home_region: home.map(Some),
                ..NamespaceChange::default()
            };
            if let Err(error) = self.configure(&namespace, change).await {
                self.progress.count("warning", || {
                    Some(format!("the home region of {namespace} was not moved: {error}"))
                });
            }
        }
    }

    /// Waits until all other regions have the writes so far.
    async fn wait_for_replication(&self) -> Result<(), RegionError> {
        let log = &self.backups.log;
        for (partition, written) in log.partitions.ids().zip(log.frontier().await?.position) {
            while !log
                .peers
                .voters()
                .iter()
                .all(|peer| peer.watermark(partition).covers_all(&written))
            {
                sleep(RETRY_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Executes a read or write in the destination.
    pub(super) async fn execute(
        &self,
        namespace: &Namespace,
        action: Action,
    ) -> Result<QueryResult, RegionError> {
        // A full restore closes the cluster to every principal except `Store`. A live restore needs
        // `Operator`, because requests from `Store` are never forwarded to a home region.
        let principal = if self.request.is_whole_cluster() {
            Principal::Store
        } else {
            Principal::Operator
        };
        execute(self.backups, principal, namespace, action).await
    }
}

/// Returns the scopes of the erasures that had not completed at `at`.
fn erasures_after(store: &dyn Store, at: Hlc) -> Result<Vec<Scope>, BackupError> {
    let mut parts: Vec<(ErasureId, Part)> = iam_values::all(store, erasure::PENDING_PREFIX)?;
    parts.extend(iam_values::all(store, erasure::RECEIPT_PREFIX)?);
    let scopes = parts.into_iter().filter_map(|(_, part)| match part {
        Part::Job(job) if job.is_repeat() => None,
        Part::Receipt(receipt) if receipt.job.is_repeat() => None,
        Part::Job(job) => Some(job.scope),
        Part::Receipt(receipt)
            if receipt
                .regions
                .values()
                .any(|completed_at| *completed_at > at.wall()) =>
        {
            Some(receipt.job.scope)
        }
        _ => None,
    });
    Ok(scopes.collect())
}
