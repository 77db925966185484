//! A node's access rules and its catalog of access keys. Lookups use only local state, so they keep
//! working while the node is partitioned.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_auth::oidc::Providers;
use atoll_auth::{AuthKey, RecordError, SecretFingerprint};
use atoll_core::format::access_key;
use atoll_core::format::codec::DecodeError;
use atoll_core::format::keys::meta;
use atoll_core::model::causality::Dot;
use atoll_core::model::ids::{Namespace, Tenant};
use atoll_core::model::records::RecordId;
use atoll_core::model::records::rows::RegisterRow;
use atoll_core::model::security::{AccessKeyId, AccessKeyRecord, Grant, Principal, RateLimit, Role, RuleId};
use atoll_core::model::time::{Hlc, Tick, WallTime};
use atoll_runtime::env::store::{Committer, Durability, Family, Store, StoreError, WriteSet};
use atoll_runtime::telemetry::{Violation, Violations};
use atoll_runtime::wait::ChangeNotifier;
use atoll_storage::partition::{ReadError, scan};
use parking_lot::{Mutex, RwLock};

use crate::metadata::key_usage::{KeyUsage, TenantUsage};
use crate::metadata::namespaces::NamespaceCatalog;
use crate::metadata::revocations::RevocationCatalog;
use crate::tables::{Catalog, load_catalog};

/// Authentication settings of a node.
#[derive(Debug, Clone)]
pub struct AccessRules {
    /// Role of anonymous clients, or `None` to deny anonymous access.
    pub anonymous_role: Option<Role>,
    /// Combined rate limit for all anonymous clients.
    pub anonymous_limit: Option<RateLimit>,
    /// Host names that requests may use in addition to the loopback names. Other names are rejected
    /// to prevent DNS rebinding. Set only on a node that is reachable only from its own machine and
    /// therefore skips authentication.
    pub allowed_hosts: Option<Vec<String>>,
    /// Cluster key that decrypts the secrets of access keys. Without it, the node neither loads nor
    /// checks access keys.
    pub auth_key: Option<Arc<AuthKey>>,
    /// How long access keys stay valid without contact with another region. The limit exists
    /// because keys may have been revoked elsewhere in the meantime. Zero means no limit.
    pub max_iam_age: Duration,
    /// Identity providers for single sign-on.
    pub providers: Arc<Providers>,
}

impl Default for AccessRules {
    /// Grants full access to all clients.
    fn default() -> Self {
        Self {
            anonymous_role: Some(Role::Admin),
            anonymous_limit: None,
            allowed_hosts: None,
            auth_key: None,
            max_iam_age: Duration::ZERO,
            providers: Arc::default(),
        }
    }
}

impl AccessRules {
    /// Returns the fingerprint of `auth.key` that is sent to other nodes.
    pub fn auth_key_fingerprint(&self) -> Option<[u8; 32]> {
        self.auth_key.as_ref().map(|auth_key| auth_key.fingerprint())
    }
}

/// An access key in a node's catalog.
#[derive(Clone)]
pub struct KnownKey {
    pub key: AccessKeyRecord,
    /// IDs (dots) of the changes that wrote the key's current versions. A region that has applied
    /// these changes is up to date for this key.
    pub changes: Vec<Dot>,
    /// Timestamp of the oldest current version. `None` before the record is read.
    written: Option<Hlc>,
    /// Whether the record was modified without `auth.key` and must be rewritten.
    needs_rewrite: bool,
    /// Fingerprint and optional expiry time of each secret.
    secrets: Vec<(SecretFingerprint, Option<WallTime>)>,
    /// Resource accounting for the key on this node. `None` before its record is read and after
    /// revocation.
    usage: Option<Arc<KeyUsage>>,
}

impl KnownKey {
    /// Returns the key's permissions and limits, or `None` if its record has not been read or it is
    /// revoked.
    fn holder(&self) -> Option<KeyHolder> {
        Some(KeyHolder {
            grant: self.key.grant.clone(),
            limit: self.key.limit,
            usage: Arc::clone(self.usage.as_ref()?),
        })
    }
}

/// The number and size of one owner's access keys.
#[derive(Debug, Default)]
pub struct KeyTotals {
    /// Includes revoked keys.
    pub all: usize,
    pub active: usize,
    pub bytes: usize,
}

/// A client that presented an access key.
#[derive(Debug)]
pub struct KeyHolder {
    /// Permissions of the key.
    pub grant: Grant,
    /// Request rate limit of the key.
    pub limit: Option<RateLimit>,
    /// Resource accounting for the key on this node.
    pub usage: Arc<KeyUsage>,
}

/// Work left over from loading access key records: key states to persist and errors to log.
#[derive(Default)]
struct PendingKeyUpdates {
    /// New or changed access keys that this node has verified but has not yet saved to its local
    /// metadata.
    accepted: BTreeSet<AccessKeyId>,
    /// Keys that are fully or partly rejected because this node cannot read the record or some of
    /// its secrets.
    unreadable: BTreeMap<AccessKeyId, RecordError>,
}

/// A node's access rules and known access keys.
pub struct AccessCatalog {
    /// Rules that the catalog was loaded with.
    pub rules: AccessRules,
    /// Time at which the catalog was loaded.
    pub(super) started_at: Tick,
    /// Notified when a key is created or changed.
    pub changed: ChangeNotifier,
    /// Combined resource accounting for all anonymous clients.
    pub anonymous_usage: Arc<KeyUsage>,
    pub revocations: RevocationCatalog,
    violations: Arc<Violations>,
    /// Provides the generations of tenants.
    namespaces: Arc<NamespaceCatalog>,
    keys: RwLock<BTreeMap<AccessKeyId, KnownKey>>,
    /// Resource accounting for every tenant that has ever had a key.
    tenants: Mutex<BTreeMap<Tenant, Arc<TenantUsage>>>,
    /// Resource accounting for each claim mapping rule, shared by the users that it matches.
    users: BTreeMap<RuleId, Arc<KeyUsage>>,
    pending: Arc<Mutex<PendingKeyUpdates>>,
    /// Set if the cluster has access keys but this node has no `auth.key`. The node then denies
    /// access instead of skipping authentication.
    is_missing_auth_key: AtomicBool,
}

impl AccessCatalog {
    /// Reads all keys from the store.
    pub fn load(
        store: &dyn Store,
        rules: AccessRules,
        started_at: Tick,
        violations: Arc<Violations>,
    ) -> Result<Self, ReadError> {
        let mut catalog = Self {
            anonymous_usage: Arc::new(KeyUsage::for_anonymous(rules.auth_key.is_some())),
            rules,
            started_at,
            changed: ChangeNotifier::default(),
            violations,
            namespaces: Arc::default(),
            revocations: RevocationCatalog::default(),
            keys: RwLock::default(),
            tenants: Mutex::default(),
            users: BTreeMap::new(),
            pending: Arc::default(),
            is_missing_auth_key: AtomicBool::new(false),
        };
        for (index, rule) in catalog.rules.providers.rules().enumerate() {
            let tenant = rule.grant.tenant.map(|tenant| catalog.tenant_usage(tenant));
            let usage = KeyUsage::for_client(format!("oidc.rule {}", index + 1), tenant);
            catalog.users.entry(rule.id).or_insert_with(|| Arc::new(usage));
        }
        catalog.load_accepted_keys(store)?;
        load_catalog(&catalog, store)?;
        Ok(catalog)
    }

    /// Makes the catalog read the generations of tenants from `namespaces`.
    #[must_use]
    pub(crate) fn with_tenants_of(self, namespaces: Arc<NamespaceCatalog>) -> Self {
        Self { namespaces, ..self }
    }

    /// Returns whether a key belongs to a dropped tenant, or `None` if the key is unknown. Such a key
    /// counts as revoked even if the drop missed it, and is hidden from the tenant's successor.
    pub fn is_dropped(&self, id: AccessKeyId) -> Option<bool> {
        self.keys.read().get(&id).map(|known| self.predates_drop(known))
    }

    fn predates_drop(&self, known: &KnownKey) -> bool {
        let owned = known.key.grant.tenant.zip(known.written);
        owned.is_some_and(|(tenant, written)| self.namespaces.is_of_dropped_tenant(tenant, written))
    }

    fn is_managed_by(&self, known: &KnownKey, admin: &Grant) -> bool {
        admin.manages(&known.key.grant) && (admin.tenant.is_none() || !self.predates_drop(known))
    }

    /// Loads this node's saved copy of the last verified state of each access key.
    ///
    /// The copy protects against a rollback of the key's replicated record. Other nodes cannot be
    /// relied on to have the newer state in memory, because they may have restarted too.
    fn load_accepted_keys(&self, store: &dyn Store) -> Result<(), ReadError> {
        let Some(auth_key) = &self.rules.auth_key else {
            return Ok(());
        };
        scan(store, Family::Meta, &meta::accepted_keys(), |name, record| {
            let id = meta::decode_accepted_key(name)?;
            // An entry signed with a removed version of `auth.key` can no longer be verified.
            if let Ok(key) = auth_key.verify(id, record) {
                let restored = KnownKey {
                    key,
                    changes: Vec::new(),
                    written: None,
                    // The record may have been deleted, so assume that it needs a rewrite until it
                    // is read.
                    needs_rewrite: true,
                    secrets: Vec::new(),
                    usage: None,
                };
                self.keys.write().insert(id, restored);
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Saves newly verified access keys to local metadata, and logs a warning about unreadable
    /// keys. The saved keys reach the disk before any later write does.
    pub(super) fn flush_pending(&self, committer: &dyn Committer) {
        let PendingKeyUpdates { accepted, unreadable } = std::mem::take(&mut *self.pending.lock());
        if let Some(auth_key) = self.rules.auth_key.as_ref().filter(|_| !accepted.is_empty()) {
            let mut set = WriteSet::new();
            let keys = self.keys.read();
            for (id, known) in accepted.iter().filter_map(|id| keys.get_key_value(id)) {
                let name = meta::accepted_key(*id);
                let record = auth_key.sign(*id, &known.key);
                set.put(Family::Meta, &name, &record);
            }
            drop(keys);
            let pending = Arc::clone(&self.pending);
            let written = move |written: Result<(), StoreError>| {
                // Retry the next time a system record changes, which happens every minute.
                if written.is_err() {
                    pending.lock().accepted.extend(accepted);
                }
            };
            committer.submit(set, Durability::Deferred, Box::new(written));
        }
        if let Some((first, error)) = unreadable.first_key_value() {
            let keys = unreadable.len();
            tracing::warn!(keys, %first, %error, "rejecting access keys or secrets that this node cannot read");
        }
    }

    /// Returns the role of anonymous clients, or `None` if they have no access.
    ///
    /// A node without `auth.key` may allow anonymous access by default. That default no longer
    /// applies once the cluster has access keys, because the node's `auth.key` must then have been
    /// lost.
    pub fn anonymous_role(&self) -> Option<Role> {
        self.rules.anonymous_role.filter(|_| !self.is_missing_auth_key())
    }

    /// Returns whether the node denies access because its cluster has access keys but it has no
    /// `auth.key`.
    pub fn is_missing_auth_key(&self) -> bool {
        self.is_missing_auth_key.load(Ordering::Relaxed)
    }

    /// Returns the state of a key according to its record, and whether the record must be
    /// rewritten. The state is `None` if the key was never validly created.
    ///
    /// Any node can modify the record, so versions that are not signed with `auth.key` are ignored,
    /// as are rollbacks to an earlier state. If nothing valid remains, the last known state is
    /// returned.
    ///
    /// # Errors
    /// Fails if this node cannot read a version of the record, which might be a revocation.
    pub fn read(
        &self,
        id: AccessKeyId,
        row: &RegisterRow,
    ) -> Result<(Option<AccessKeyRecord>, bool), RecordError> {
        let Some(auth_key) = &self.rules.auth_key else {
            return Ok((None, false));
        };
        let mut recorded: Vec<AccessKeyRecord> = Vec::new();
        let mut needs_rewrite = false;
        for version in row.versions() {
            let content = version.content.as_ref();
            match content.map(|content| auth_key.verify(id, &content.payload)) {
                Some(Ok(mut key)) => {
                    if let Some(first) = recorded.first() {
                        auth_key.reuse_ciphertexts(id, &mut key, first);
                    }
                    recorded.push(key);
                }
                // Keys are never legitimately deleted.
                Some(Err(RecordError::Forged)) | None => needs_rewrite = true,
                Some(Err(error)) => return Err(error),
            }
        }
        let known = self.keys.read().get(&id).map(|known| known.key.clone());
        Ok(match (AccessKeyRecord::merge_versions(recorded), known) {
            (Some(recorded), Some(known)) if !recorded.may_replace(&known) => (Some(known), true),
            (None, known) => (known, true),
            (recorded, _) => (recorded, needs_rewrite),
        })
    }

    /// Returns the fingerprint and expiry time of each secret that this node can decrypt.
    fn open_secrets(
        &self,
        auth_key: &AuthKey,
        id: AccessKeyId,
        key: &AccessKeyRecord,
    ) -> Vec<(SecretFingerprint, Option<WallTime>)> {
        let mut secrets = Vec::new();
        for secret in &key.secrets {
            match auth_key.open(id, &secret.sealed) {
                Some(fingerprint) => secrets.push((fingerprint, secret.until)),
                None => {
                    let error = RecordError::UnknownKeyVersion(secret.sealed.version);
                    self.pending.lock().unreadable.insert(id, error);
                }
            }
        }
        secrets
    }

    /// Returns the keys whose records must be rewritten.
    pub fn keys_to_rewrite(&self) -> Vec<AccessKeyId> {
        let keys = self.keys.read();
        let invalid = keys.iter().filter(|(_, known)| known.needs_rewrite);
        invalid.map(|(id, _)| *id).collect()
    }

    /// Authenticates a client by key ID and secret. Returns `None` if the credentials are invalid.
    pub fn authenticate(&self, id: AccessKeyId, secret: &str, now: WallTime) -> Option<KeyHolder> {
        let auth_key = self.rules.auth_key.as_ref()?;
        let keys = self.keys.read();
        let known = keys.get(&id).filter(|known| !self.predates_drop(known))?;
        let matches_secret = |(fingerprint, until): &(SecretFingerprint, Option<WallTime>)| {
            // `<`: a secret is invalid from its expiry time onward.
            until.is_none_or(|until| now < until) && auth_key.matches_fingerprint(secret, fingerprint)
        };
        let is_authenticated = known.secrets.iter().any(matches_secret);
        known.holder().filter(|_| is_authenticated)
    }

    /// Looks up an access key in order to verify a request signature.
    ///
    /// Calls `read` on each of the key's valid secrets, newest first, and returns the results with
    /// the key's permissions and limits. Returns `None` if the key is unknown or has no valid
    /// secret.
    pub fn signer<T>(
        &self,
        id: AccessKeyId,
        now: WallTime,
        read: impl Fn(&str) -> T,
    ) -> Option<(KeyHolder, Vec<T>)> {
        let auth_key = self.rules.auth_key.as_ref()?;
        let keys = self.keys.read();
        // `secrets` is empty if this node can no longer read the key's record.
        let known = keys
            .get(&id)
            .filter(|known| !known.secrets.is_empty() && !self.predates_drop(known))?;
        let mut secrets = Vec::new();
        for secret in &known.key.secrets {
            // `<`: a secret is invalid from its expiry time onward.
            if secret.until.is_none_or(|until| now < until) {
                secrets.extend(auth_key.reveal(id, &secret.sealed, &read));
            }
        }
        let holder = known.holder().filter(|_| !secrets.is_empty())?;
        Some((holder, secrets))
    }

    /// Returns the usage counters that a principal's requests are charged to, or `None` for
    /// operators and internal requests. An access key that has not reached this node yet is treated
    /// as anonymous.
    pub fn usage(&self, principal: Principal) -> Option<Arc<KeyUsage>> {
        let key_usage = match principal {
            Principal::Store | Principal::Operator => return None,
            Principal::Anonymous => None,
            Principal::User(user) => self.users.get(&user.rule).cloned(),
            Principal::Key(id) => self.keys.read().get(&id).and_then(|known| known.usage.clone()),
        };
        key_usage.or_else(|| Some(Arc::clone(&self.anonymous_usage)))
    }

    /// Throttles expensive work for a client that has not been authenticated.
    pub async fn throttle_anonymous(&self) {
        if let Some(share) = self.anonymous_usage.share() {
            share.throttle().await;
        }
    }

    /// Returns the usage counters shared by all access keys of a tenant, creating them if needed.
    fn tenant_usage(&self, tenant: Tenant) -> Arc<TenantUsage> {
        let mut tenants = self.tenants.lock();
        let usage = tenants.entry(tenant);
        Arc::clone(usage.or_insert_with(|| Arc::new(TenantUsage::new(tenant))))
    }

    /// Returns whether this node has seen the key's revocation.
    pub fn is_revoked(&self, id: AccessKeyId) -> bool {
        self.keys
            .read()
            .get(&id)
            .is_some_and(|known| known.key.is_revoked || self.predates_drop(known))
    }

    /// Returns a key's permissions, or `None` if the key is unknown to this node.
    pub fn grant_of(&self, id: AccessKeyId) -> Option<Grant> {
        Some(self.keys.read().get(&id)?.key.grant.clone())
    }

    /// Returns a key's name and tenant, or `None` if the key is unknown to this node.
    pub fn name_of(&self, id: AccessKeyId) -> Option<(String, Option<Tenant>)> {
        let keys = self.keys.read();
        let key = &keys.get(&id)?.key;
        Some((key.name.clone(), key.grant.tenant))
    }

    /// Returns the keys that `admin` may manage, including revoked keys.
    pub fn keys(&self, admin: &Grant) -> Vec<(AccessKeyId, KnownKey)> {
        let keys = self.keys.read();
        let governed = keys.iter().filter(|(_, known)| self.is_managed_by(known, admin));
        let listed = governed.map(|(id, known)| {
            let mut listed = known.clone();
            listed.key.is_revoked |= self.predates_drop(known);
            (*id, listed)
        });
        listed.collect()
    }

    /// Sums the keys of a tenant since its last drop, or the keys without a tenant.
    pub fn key_totals(&self, tenant: Option<Tenant>) -> KeyTotals {
        let mut totals = KeyTotals::default();
        let keys = self.keys.read();
        for known in keys
            .values()
            .filter(|known| known.key.grant.tenant == tenant && !self.predates_drop(known))
        {
            totals.all += 1;
            totals.active += usize::from(!known.key.is_revoked);
            totals.bytes += known.key.size_bytes();
        }
        totals
    }

    /// Returns the contents of `auth.key`, if this node has the file.
    pub fn auth_key(&self) -> Option<&AuthKey> {
        self.rules.auth_key.as_deref()
    }
}

impl Catalog for AccessCatalog {
    fn namespace(&self) -> Namespace {
        Namespace::iam()
    }

    /// Updates the catalog from an access key's record.
    ///
    /// An unreadable record grants no access but is not an error. A newer Atoll version may have
    /// written it, and the other keys must keep working.
    fn apply_record(&self, record: &RecordId, row: &RegisterRow) -> Result<(), DecodeError> {
        if let Some(auth_key) = &self.rules.auth_key {
            self.revocations.apply(auth_key, record, row);
        }
        let Some(id) = access_key::id_of(record) else {
            return Ok(());
        };
        let Some(auth_key) = &self.rules.auth_key else {
            if self.rules.allowed_hosts.is_some() && !self.is_missing_auth_key.swap(true, Ordering::Relaxed) {
                tracing::error!(
                    "this cluster has access keys, but this node has no auth.key and rejects all \
                     clients: copy auth.key from another node"
                );
            }
            return Ok(());
        };
        let (key, needs_rewrite) = match self.read(id, row) {
            Ok(read) => read,
            Err(error) => {
                self.pending.lock().unreadable.insert(id, error);
                // Keep the last known state to prevent a rollback, but disable its secrets because
                // the state may be outdated.
                if let Some(known) = self.keys.write().get_mut(&id) {
                    known.secrets.clear();
                    known.needs_rewrite = false;
                }
                return Ok(());
            }
        };
        if let Some(last) = row.versions().last().filter(|_| needs_rewrite) {
            let writer = last.dot.replica;
            let detail = format!(
                "invalid record for access key {id}; the writer may also be using a \
                     different auth.key"
            );
            self.violations.record(Violation::ForgedKey, &writer, &detail);
        }
        let Some(key) = key else { return Ok(()) };
        let secrets = self.open_secrets(auth_key, id, &key);
        let mut keys = self.keys.write();
        let known = keys.get(&id);
        if known.is_none_or(|known| known.key != key) {
            self.pending.lock().accepted.insert(id);
        }
        // Reuse the accounting so that in-flight requests still count after the key changes.
        let usage = known.and_then(|known| known.usage.clone()).unwrap_or_else(|| {
            let tenant = key.grant.tenant.map(|tenant| self.tenant_usage(tenant));
            Arc::new(KeyUsage::for_client(format!("{id} ({})", key.name), tenant))
        });
        let known = KnownKey {
            usage: (!key.is_revoked).then_some(usage),
            key,
            changes: row.versions().iter().map(|version| version.dot).collect(),
            written: row.versions().iter().map(|version| version.hlc).min(),
            needs_rewrite,
            secrets,
        };
        keys.insert(id, known);
        drop(keys);
        self.changed.notify();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::model::samples::access_key;
    use atoll_runtime::env::store::Completion;
    use atoll_storage::MemoryStore;

    use super::*;

    struct DirectCommitter(MemoryStore);

    impl Committer for DirectCommitter {
        fn submit(&self, set: WriteSet, durability: Durability, done: Completion) {
            done(self.0.write(&[set], durability));
        }
    }

    #[test]
    fn accepted_key_is_persisted_after_full_disk_recovers() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(atoll_auth::FILE_NAME);
        AuthKey::create(&path).unwrap();
        let rules = || AccessRules {
            auth_key: AuthKey::load(&path).unwrap().map(Arc::new),
            ..AccessRules::default()
        };
        let disk = DirectCommitter(MemoryStore::new());
        let load = || AccessCatalog::load(&disk.0, rules(), Tick::from_millis(0), Arc::default()).unwrap();
        let catalog = load();
        let id = atoll_auth::new_key_id();
        let mut key = access_key(Grant::for_role(Role::Reader), Vec::new());
        key.revoke();
        let known = KnownKey {
            key,
            changes: Vec::new(),
            written: None,
            needs_rewrite: false,
            secrets: Vec::new(),
            usage: None,
        };
        catalog.keys.write().insert(id, known);
        catalog.pending.lock().accepted.insert(id);
        for is_full in [true, false] {
            if is_full {
                disk.0.mark_full();
            } else {
                disk.0.clear_full();
            }
            catalog.flush_pending(&disk);
            assert_eq!(load().is_revoked(id), !is_full);
        }
    }
}
