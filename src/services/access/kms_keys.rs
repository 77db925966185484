//! Manages the named keys that wrap the data keys of SSE-KMS objects (decision 0088).

use std::sync::Arc;
use std::time::Duration;

use atoll_auth::{AuthKey, Secret};
use atoll_cluster::health::Conditions;
use atoll_cluster::metadata::AccessCatalog;
use atoll_cluster::metadata::kms_keys::{self, StoredKey};
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::tables::kms_record;
use atoll_coordinator::namespaces::{BEST_EFFORT_TIMEOUT, Confirmations, SettingsStore, store_settings};
use atoll_coordinator::request::Executor;
use atoll_coordinator::routing::ClusterRegions;
use atoll_core::format::kms::{self, KmsRecord};
use atoll_core::inject_bug;
use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_core::model::ids::{KmsKeyName, Namespace, Tenant};
use atoll_core::model::objects::sse::{DEFAULT_KEY, KmsKeyId};
use atoll_core::model::{Committed, RequestError, limits};
use atoll_runtime::admission::Admission;
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_runtime::supervision::{Activity, Failure, Schedule, Spec, Supervisor, external};
use atoll_runtime::telemetry::NodeCounters;
use atoll_runtime::wait::RetryPolicy;
use atoll_storage::Database;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

/// Interval between checks that `auth.key` decrypts all keys. The first check runs at startup.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for each step of a change.
const STEP_TIMEOUT: Duration = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);

/// The reason that a KMS key cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KmsError {
    #[error("KMS key {0} does not exist: create it with `atoll kms create {0}`")]
    NotFound(KmsKeyName),
    #[error("KMS key {0} is disabled: enable it with `atoll kms enable {0}`")]
    Disabled(KmsKeyName),
    #[error("KMS key {0} was destroyed: its objects can only be deleted")]
    Destroyed(KmsKeyName),
    #[error(transparent)]
    Region(#[from] RequestError),
}

/// Stores KMS keys and decrypts their secrets. A `tenant` of `None` selects the keys of the buckets
/// that have no tenant.
pub struct KmsKeys {
    pub database: Database,
    pub clock: Arc<ClusterClock>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub access: Arc<AccessCatalog>,
    pub conditions: Arc<Conditions>,
    pub counters: Arc<NodeCounters>,
    pub regions: Arc<ClusterRegions>,
    pub settings_store: Arc<SettingsStore>,
    pub confirmations: Arc<Confirmations>,
    pub executor: Arc<Executor>,
    /// Held from the check that a name is unused until the key is stored.
    pub(crate) create_lock: Arc<Mutex<()>>,
}

/// Returns the associated data that binds a sealed secret to its record.
pub(crate) fn identity(tenant: Option<Tenant>, name: KmsKeyName, id: KmsKeyId) -> String {
    format!("kms/{}/{name}/{id}", tenant.as_ref().map_or("", Tenant::as_str))
}

/// Runs one step that waits for the other nodes of this region.
async fn step<T>(work: impl Future<Output = Result<T, RequestError>>) -> Result<T, RequestError> {
    timeout(STEP_TIMEOUT, Box::pin(work)).await.map_err(|_| {
        let reason = "the operation on a KMS key timed out and may still be applied: repeat the request";
        RequestError::TimedOut {
            reason: reason.to_owned(),
            committed: Committed::Unknown,
        }
    })?
}

impl KmsKeys {
    /// Counts a request that was rejected because its encryption key is wrong or unusable.
    pub fn count_rejection(&self) {
        self.counters.sse_key_rejections.increment();
    }

    /// Lists a tenant's keys from this node's replica, or only the secrets of the key `name`.
    pub async fn list(
        &self,
        tenant: Option<Tenant>,
        name: Option<KmsKeyName>,
    ) -> Result<Vec<StoredKey>, RequestError> {
        let name = name.map(|name| format!("{name}/")).unwrap_or_default();
        let prefix = self.namespaces.kms_prefix(tenant) + &name;
        Ok(self
            .database
            .run(move |store| kms_keys::list(store, &prefix))
            .await??)
    }

    /// Like [`Self::list`], but includes the changes that any node of this region has made.
    async fn current(
        &self,
        tenant: Option<Tenant>,
        name: Option<KmsKeyName>,
    ) -> Result<Vec<StoredKey>, RequestError> {
        step(self.settings_store.catch_up()).await?;
        self.list(tenant, name).await
    }

    async fn find(
        &self,
        tenant: Option<Tenant>,
        name: KmsKeyName,
        matches: impl Fn(&StoredKey) -> bool,
    ) -> Result<Option<StoredKey>, RequestError> {
        let local = self.list(tenant, Some(name)).await?.into_iter().find(&matches);
        match local {
            // A disabled key may have been enabled on another node.
            Some(key) if !key.is_disabled => Ok(Some(key)),
            _ => Ok(self.current(tenant, Some(name)).await?.into_iter().find(matches)),
        }
    }

    /// Returns the secret for a new object. Creates the tenant's default key if necessary.
    pub async fn for_writing(
        &self,
        tenant: Option<Tenant>,
        name: KmsKeyName,
        admission: &Admission,
    ) -> Result<(KmsKeyId, Secret), KmsError> {
        // A node that has missed a destruction would acknowledge an unreadable object.
        // The wait outlasts several elections, unlike the timeout of a step (decision 0137).
        let unverified = |error: RequestError| {
            RequestError::unavailable(format!(
                "cannot verify KMS key {name}, so nothing was stored: {error}"
            ))
        };
        inject_bug!(EncryptWithStaleKmsKey, {
            if let Some(key) = self.find(tenant, name, |key| key.secret.is_some()).await? {
                return Ok((key.id, self.open(tenant, &key)?));
            }
        });
        inject_bug!(FailKmsWriteDuringElection, {
            let caught_up = timeout(Duration::from_millis(500), self.settings_store.catch_up()).await;
            caught_up.map_err(|_| unverified(RequestError::unavailable("no leader")))??;
        });
        self.settings_store.catch_up().await.map_err(unverified)?;
        let keys = self.list(tenant, Some(name)).await?;
        let key = match keys.into_iter().find(|key| key.secret.is_some()) {
            Some(key) => key,
            None if name.as_str() == DEFAULT_KEY => self.create(tenant, name, admission).await?,
            None => return Err(KmsError::NotFound(name)),
        };
        Ok((key.id, self.open(tenant, &key)?))
    }

    /// Returns the secret with which an existing object was encrypted.
    pub async fn for_reading(
        &self,
        tenant: Option<Tenant>,
        (name, id): (KmsKeyName, KmsKeyId),
    ) -> Result<Secret, KmsError> {
        // Objects and keys are in different partitions, so an object can arrive first.
        let key = self
            .find(tenant, name, |key| key.id == id)
            .await?
            .ok_or_else(|| {
                RequestError::unavailable(format!(
                    "KMS key {name} has not been replicated to this region: try again; if the object was \
                 restored from a backup, restore it into its original tenant"
                ))
            })?;
        self.open(tenant, &key)
    }

    fn open(&self, tenant: Option<Tenant>, key: &StoredKey) -> Result<Secret, KmsError> {
        match key.secret {
            None => Err(KmsError::Destroyed(key.name)),
            Some(_) if key.is_disabled => Err(KmsError::Disabled(key.name)),
            Some(_) => Ok(self.reveal(tenant, key, |secret| Secret::new(secret.into()))?),
        }
    }

    /// Decrypts the secret of a key that is not destroyed, and passes it to `read`.
    pub fn reveal<T>(
        &self,
        tenant: Option<Tenant>,
        key: &StoredKey,
        read: impl FnOnce(&str) -> T,
    ) -> Result<T, RequestError> {
        let auth_key = self.auth_key()?;
        let identity = identity(tenant, key.name, key.id);
        let sealed = key
            .secret
            .as_ref()
            .ok_or_else(|| RequestError::internal("the KMS key has no secret"))?;
        auth_key.reveal(identity, sealed, read).ok_or_else(|| {
            RequestError::unavailable(format!(
                "KMS key {} cannot be decrypted with this node's auth.key: install a file that contains \
                 the original version {}",
                key.name, sealed.version
            ))
        })
    }

    fn auth_key(&self) -> Result<&AuthKey, RequestError> {
        self.access.auth_key().ok_or_else(|| {
            let detail = "KMS keys require auth.key: run `atoll key init`, copy the file to all nodes, and \
                          restart them";
            RequestError::Invalid(detail.to_owned())
        })
    }

    /// Creates a key, or returns the existing key with this name.
    pub async fn create(
        &self,
        tenant: Option<Tenant>,
        name: KmsKeyName,
        admission: &Admission,
    ) -> Result<StoredKey, RequestError> {
        let auth_key = self.auth_key()?;
        let key = step(async {
            let _guard = self.create_lock.lock().await;
            let keys = self.current(tenant, None).await?;
            if let Some(key) = keys.iter().find(|key| key.name == name && key.secret.is_some()) {
                return Ok(key.clone());
            }
            let bytes_max = tenant.map_or(usize::MAX, |tenant| {
                self.namespaces.metadata_bytes_max(&Namespace::for_tenant(tenant))
            });
            let keys_max = limits::KMS_KEYS_MAX.min(bytes_max / limits::KEY_RECORD_BYTES);
            if keys.len() >= keys_max {
                return Err(RequestError::Conflict(format!(
                    "KMS key {name} was not created, because the tenant is limited to {keys_max} keys, \
                     including destroyed keys: use an existing key"
                )));
            }
            let id = KmsKeyId::new(self.clock.now(), u64::from_le_bytes(atoll_auth::random()));
            let key = StoredKey {
                name,
                id,
                secret: Some(auth_key.seal(identity(tenant, name, id), &atoll_auth::new_secret())),
                is_disabled: false,
            };
            self.store(tenant, &key, admission).await.map(|()| key)
        });
        let key = key.await?;
        let deadline = Instant::now() + BEST_EFFORT_TIMEOUT;
        Box::pin(self.confirmations.confirm_where_reachable(deadline, admission)).await;
        Ok(key)
    }

    /// Disables or enables a key in every region.
    pub async fn set_disabled(
        &self,
        tenant: Option<Tenant>,
        name: KmsKeyName,
        is_disabled: bool,
        admission: &Admission,
    ) -> Result<(), RequestError> {
        if !self
            .current(tenant, Some(name))
            .await?
            .iter()
            .any(|key| key.secret.is_some())
        {
            return Err(not_found(name));
        }
        let marker = [(KmsRecord::Disabled, is_disabled.then(Vec::new))];
        self.write(tenant, name, marker, admission).await?;
        self.confirm(name, admission).await
    }

    /// Deletes all secrets of a key in every region.
    pub async fn destroy(
        &self,
        tenant: Option<Tenant>,
        name: KmsKeyName,
        admission: &Admission,
    ) -> Result<(), RequestError> {
        self.destroyable_secrets(tenant, name, admission).await?;
        // A bucket can get Object Lock at any time. While the key is disabled everywhere, no
        // client can lock a readable object, so only `kms enable` can invalidate the second check.
        let marker = [(KmsRecord::Disabled, Some(Vec::new()))];
        self.write(tenant, name, marker, admission).await?;
        self.confirm(name, admission).await?;
        let keys = self.destroyable_secrets(tenant, name, admission).await;
        let keys = keys.map_err(|error| RequestError::Unavailable {
            reason: format!(
                "KMS key {name} was disabled but not destroyed ({error}): repeat the request, or run \
                 `atoll kms enable {name}`"
            ),
            outcome_unknown: true,
        })?;
        let started =
            |error: RequestError| error.after_commit("the KMS key was disabled and may be destroyed");
        for key in keys {
            inject_bug!(KeepDestroyedSecret, continue);
            let destroyed = StoredKey { secret: None, ..key };
            self.store(tenant, &destroyed, admission).await.map_err(started)?;
        }
        self.write(tenant, name, [(KmsRecord::Disabled, None)], admission)
            .await
            .map_err(started)?;
        self.confirm(name, admission).await
    }

    /// Returns the secrets of a key that any region has created. Fails if the tenant has a bucket
    /// with Object Lock.
    async fn destroyable_secrets(
        &self,
        tenant: Option<Tenant>,
        name: KmsKeyName,
        admission: &Admission,
    ) -> Result<Vec<StoredKey>, RequestError> {
        self.catch_up_with_all_regions(admission).await?;
        let keys = self.current(tenant, Some(name)).await?;
        if keys.is_empty() {
            return Err(not_found(name));
        }
        Box::pin(self.executor.placements.check_no_object_lock(tenant)).await?;
        Ok(keys)
    }

    async fn catch_up_with_all_regions(&self, admission: &Admission) -> Result<(), RequestError> {
        // The barrier covers all partitions, so its namespace is arbitrary.
        let namespace = Namespace::from_stored("kms-keys").expect("the name is valid");
        let subrequests = self.executor.subrequests(admission);
        let regions = &self.regions;
        Box::pin(regions.catch_up_with_all_regions(&namespace, STEP_TIMEOUT, subrequests)).await
    }

    /// Starts the worker that reports unreadable keys. Such keys do not prevent a start, because
    /// the node may have yet to receive their resealed versions.
    pub fn start(self: Arc<Self>, supervisor: &Supervisor) {
        if self.access.auth_key().is_some() {
            let schedule = Schedule::every(CHECK_INTERVAL).first_after(Duration::ZERO);
            supervisor.spawn_periodic(Spec::new("kms-keys"), schedule, self, Self::report_unreadable);
        }
    }

    async fn report_unreadable(self: Arc<Self>, _: Activity) -> Result<(), Failure> {
        let has_unreadable = self.has_unreadable().await.map_err(external)?;
        let condition = has_unreadable.then(|| Condition {
            subject: Subject::Access,
            severity: Severity::Lost,
            summary: "auth.key cannot decrypt a KMS key, so its objects are unreadable".to_owned(),
            remedy: "Do not restart other nodes. Put the removed version of auth.key back and reload, or \
                     run `atoll kms reseal` against a node that still has it. If that version is lost, \
                     destroy the keys that `atoll kms list` reports as unreadable."
                .to_owned(),
        });
        self.conditions.set("kms-keys", condition);
        Ok(())
    }

    async fn has_unreadable(&self) -> Result<bool, RequestError> {
        for tenant in self.database.run(kms_keys::tenants).await?? {
            for key in self.list(tenant, None).await? {
                if key.secret.is_some() && self.reveal(tenant, &key, |_| ()).is_err() {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Returns a key that the current `auth.key` can decrypt and `next` cannot.
    pub async fn find_lost_with(&self, next: &AuthKey) -> Result<Option<KmsKeyName>, RequestError> {
        for tenant in self.database.run(kms_keys::tenants).await?? {
            for key in self.list(tenant, None).await? {
                let Some(sealed) = &key.secret else { continue };
                let is_kept = next
                    .reveal(identity(tenant, key.name, key.id), sealed, |_| ())
                    .is_some();
                if !is_kept && self.reveal(tenant, &key, |_| ()).is_ok() {
                    return Ok(Some(key.name));
                }
            }
        }
        Ok(None)
    }

    /// Encrypts the keys of all tenants with the newest version of `auth.key`, and returns their
    /// number. After a success, no region needs an earlier version. Retries unreachable regions until
    /// `reconnected_by`, because a reseal follows reloads, which close the links between regions.
    ///
    /// # Errors
    /// Fails if a region is unreachable. The keys that this region has are still resealed.
    pub async fn reseal(
        &self,
        reconnected_by: Instant,
        admission: &Admission,
    ) -> Result<usize, RequestError> {
        let mut retrier = RetryPolicy::ADMIN.start();
        let caught_up = loop {
            let attempt = self.catch_up_with_all_regions(admission).await;
            if attempt.is_ok() || !retrier.pause_before(reconnected_by).await {
                break attempt;
            }
        };
        let count = Box::pin(self.reseal_local_keys(admission)).await?;
        inject_bug!(ResealOnlyLocalKeys, return Ok(count));
        let incomplete = |regions: &str| RequestError::Unavailable {
            reason: format!(
                "{count} KMS keys were resealed, but {regions} may still need the previous version of \
                 auth.key: keep that version, and repeat the request when all regions are reachable"
            ),
            outcome_unknown: true,
        };
        caught_up.map_err(|_| incomplete("another region"))?;
        let confirming = self
            .confirmations
            .confirm_settings(Instant::now() + STEP_TIMEOUT, admission);
        Box::pin(confirming)
            .await
            .map_err(|regions| incomplete(&regions))?;
        Ok(count)
    }

    async fn reseal_local_keys(&self, admission: &Admission) -> Result<usize, RequestError> {
        let auth_key = self.auth_key()?;
        let mut count = 0;
        step(self.settings_store.catch_up()).await?;
        for tenant in self.database.run(kms_keys::tenants).await?? {
            for listed in self.list(tenant, None).await? {
                // Read the key again, because it may have been destroyed in the meantime.
                let key = self.find(tenant, listed.name, |key| key.id == listed.id).await?;
                let Some(key) = key.filter(|key| key.secret.is_some()) else {
                    continue;
                };
                let identity = identity(tenant, key.name, key.id);
                let sealed = self.reveal(tenant, &key, |secret| auth_key.seal(identity, secret))?;
                let record = [(KmsRecord::Secret(key.id), Some(kms::encode_secret(&sealed)))];
                inject_bug!(ResealWithoutWrite, continue);
                self.write(tenant, key.name, record, admission).await?;
                count += 1;
            }
        }
        Ok(count)
    }

    /// Stores the keys from a backup that this cluster has no record of. A key that was destroyed
    /// in this cluster therefore stays destroyed.
    pub(crate) async fn import(
        &self,
        tenant: Option<Tenant>,
        keys: Vec<StoredKey>,
        admission: &Admission,
    ) -> Result<(), RequestError> {
        let live = self.current(tenant, None).await?;
        for key in keys
            .iter()
            .filter(|key| live.iter().all(|live| live.id != key.id))
        {
            if key.is_disabled && live.iter().all(|live| live.name != key.name) {
                let marker = [(KmsRecord::Disabled, Some(Vec::new()))];
                self.write(tenant, key.name, marker, admission).await?;
            }
            self.store(tenant, key, admission).await?;
        }
        Ok(())
    }

    /// Stores a key's secret, or replaces the secret with a marker if the key is destroyed.
    async fn store(
        &self,
        tenant: Option<Tenant>,
        key: &StoredKey,
        admission: &Admission,
    ) -> Result<(), RequestError> {
        let secret = (
            KmsRecord::Secret(key.id),
            key.secret.as_ref().map(kms::encode_secret),
        );
        let marker = key
            .secret
            .is_none()
            .then(|| (KmsRecord::Destroyed(key.id), Some(Vec::new())));
        let records: Vec<_> = marker.into_iter().chain([secret]).collect();
        self.write(tenant, key.name, records, admission).await
    }

    /// Writes records of one key atomically. A payload of `None` deletes the record.
    async fn write(
        &self,
        tenant: Option<Tenant>,
        name: KmsKeyName,
        records: impl IntoIterator<Item = (KmsRecord, Option<Vec<u8>>)>,
        admission: &Admission,
    ) -> Result<(), RequestError> {
        let prefix = self.namespaces.kms_prefix(tenant);
        let mut writes = Vec::new();
        for (kind, payload) in records {
            let record = kms_record(&prefix, name, kind);
            writes.push(match payload {
                Some(payload) => record.put(&payload.into()),
                None => record.delete(),
            });
        }
        step(store_settings(writes, None, self.executor.subrequests(admission))).await
    }

    /// Waits until every region enforces the changes that were made in this region.
    async fn confirm(&self, name: KmsKeyName, admission: &Admission) -> Result<(), RequestError> {
        inject_bug!(SkipKmsConfirmation, return Ok(()));
        let confirming = self
            .confirmations
            .confirm_settings(Instant::now() + STEP_TIMEOUT, admission);
        Box::pin(confirming).await.map_err(|regions| RequestError::Unavailable {
            reason: format!(
                "KMS key {name} was changed, but {regions} did not confirm the change: repeat the request \
                 until it succeeds"
            ),
            outcome_unknown: true,
        })
    }
}

fn not_found(name: KmsKeyName) -> RequestError {
    RequestError::NotFound(format!("there is no KMS key named {name}: see `atoll kms list`"))
}
