//! Who may use this node, as it knows: what may be done without a key, and the keys of clients. Asks nobody, so that it answers also while
//! it is cut off.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use crate::auth::{AuthKey, RecordError, SecretMark};
use crate::context::breaches::{Breach, Breaches};
use crate::context::key_usage::{KeyUsage, TenantUsage};
use crate::context::own_records::{Catalog, read_all};
use crate::model::access::{AccessKey, AccessKeyId, Grant, Principal, Role};
use crate::model::hlc::WallTime;
use crate::model::ids::{Namespace, Tenant};
use crate::model::rate_limit::RateLimit;
use crate::model::record::RecordId;
use crate::model::rows::RegisterRow;
use crate::model::tick::Tick;
use crate::model::vector::Dot;
use crate::ports::store::{Committer, Durability, Family, Store, StoreError, WriteSet};
use crate::storage::partition::{ReadError, scan};
use crate::wire::access_key;
use crate::wire::codec::DecodeError;
use crate::wire::keys::meta;

/// Who may use a node.
#[derive(Debug, Clone)]
pub struct AccessRules {
    /// What may be done without a key; none is nothing.
    pub strangers: Option<Role>,
    /// How often all together may ask who show none.
    pub strangers_limit: Option<RateLimit>,
    /// Set where a node asks nobody who he is, since only its own machine reaches it: what it is called, besides the names that every
    /// machine has for itself. Web pages that make their own name lead here are told apart by that.
    pub names: Option<Vec<String>>,
    /// What reads the secrets of keys. Without it the node knows no keys, and looks at none.
    pub auth_key: Option<Arc<AuthKey>>,
    /// For so long keys count while no other region is heard, which may have revoked them. Zero is for ever.
    pub max_iam_age: Duration,
}

impl Default for AccessRules {
    /// Everybody may do everything.
    fn default() -> Self {
        Self {
            strangers: Some(Role::Admin),
            strangers_limit: None,
            names: None,
            auth_key: None,
            max_iam_age: Duration::ZERO,
        }
    }
}

impl AccessRules {
    /// What `auth.key` is recognised by, to tell other nodes.
    pub fn auth_key_mark(&self) -> Option<[u8; 32]> {
        self.auth_key.as_ref().map(|auth_key| auth_key.mark())
    }
}

/// A key that a node knows.
#[derive(Clone)]
pub struct KnownKey {
    /// What it is.
    pub key: AccessKey,
    /// The changes that have made it so: a region that has them knows it, too.
    pub changes: Vec<Dot>,
    /// Somebody has changed its record who has no `auth.key`: it has to be written again.
    is_spoilt: bool,
    /// What its secrets are recognised by, and until when they are good.
    secrets: Vec<(SecretMark, Option<WallTime>)>,
    /// What is used of this node with it; none before its record was read, and once it was revoked.
    usage: Option<Arc<KeyUsage>>,
}

impl KnownKey {
    /// Whoever has shown it; none before its record was read, and once it was revoked.
    fn holder(&self) -> Option<Holder> {
        Some(Holder {
            grant: self.key.grant.clone(),
            limit: self.key.limit,
            usage: Arc::clone(self.usage.as_ref()?),
        })
    }
}

/// Whoever has shown a key.
#[derive(Debug)]
pub struct Holder {
    /// What he may do.
    pub grant: Grant,
    /// How often.
    pub limit: Option<RateLimit>,
    /// What he uses of this node.
    pub usage: Arc<KeyUsage>,
}

/// What reading records has brought and is still to be dealt with.
#[derive(Default)]
struct Findings {
    /// Keys that were made or changed, and are not on this node's disk as they are.
    accepted: BTreeSet<AccessKeyId>,
    /// Keys that are refused, all or some of their secrets, since this node cannot read them.
    unreadable: BTreeMap<AccessKeyId, RecordError>,
}

/// The rules of a node, and the keys that it knows.
pub struct AccessCatalog {
    /// What it was started with.
    pub rules: AccessRules,
    /// When that was.
    pub(super) begun: Tick,
    /// A key was made or changed.
    pub changed: Notify,
    /// What all together use of this node who show no key.
    pub strangers_usage: Arc<KeyUsage>,
    breaches: Arc<Breaches>,
    keys: RwLock<BTreeMap<AccessKeyId, KnownKey>>,
    /// Of all that have ever had a key.
    tenants: Mutex<BTreeMap<Tenant, Arc<TenantUsage>>>,
    findings: Arc<Mutex<Findings>>,
    /// The node would ask nobody for a key, but its cluster has some.
    lacks_auth_key: AtomicBool,
}

impl AccessCatalog {
    /// Reads all keys from the store.
    pub fn load(
        store: &dyn Store,
        rules: AccessRules,
        begun: Tick,
        breaches: Arc<Breaches>,
    ) -> Result<Self, ReadError> {
        let catalog = Self {
            strangers_usage: Arc::new(KeyUsage::of_anonymous(rules.auth_key.is_some())),
            rules,
            begun,
            changed: Notify::new(),
            breaches,
            keys: RwLock::default(),
            tenants: Mutex::default(),
            findings: Arc::default(),
            lacks_auth_key: AtomicBool::new(false),
        };
        catalog.recall(store)?;
        read_all(&catalog, store)?;
        Ok(catalog)
    }

    /// Reads what keys were when this node had accepted them last. Their records may say something earlier since then, and the other nodes that
    /// knew better may have been restarted, too.
    fn recall(&self, store: &dyn Store) -> Result<(), ReadError> {
        let Some(auth_key) = &self.rules.auth_key else {
            return Ok(());
        };
        scan(store, Family::Meta, &meta::accepted_keys(), |name, record| {
            let id = meta::decode_accepted_key(name)?;
            // With a version of `auth.key` that is gone nothing proves it any more.
            if let Ok(key) = auth_key.verify(id, record) {
                let recalled = KnownKey {
                    key,
                    changes: Vec::new(),
                    // Until its record is read, which may have been deleted.
                    is_spoilt: true,
                    secrets: Vec::new(),
                    usage: None,
                };
                self.keys.write().insert(id, recalled);
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Deals with what reading records has brought. What keys are is on this node's disk before whatever is written there next.
    pub(super) fn settle(&self, committer: &dyn Committer) {
        let Findings { accepted, unreadable } = std::mem::take(&mut *self.findings.lock());
        if let Some(auth_key) = self.rules.auth_key.as_ref().filter(|_| !accepted.is_empty()) {
            let (mut set, keys) = (WriteSet::new(), self.keys.read());
            for (id, known) in accepted.iter().filter_map(|id| keys.get_key_value(id)) {
                let (name, record) = (meta::accepted_key(*id), auth_key.sign(*id, &known.key));
                set.put(Family::Meta, &name, &record);
            }
            drop(keys);
            let findings = Arc::clone(&self.findings);
            let written = move |written: Result<(), StoreError>| {
                // Once more with the next record of the store's own, of which there is one each minute.
                if written.is_err() {
                    findings.lock().accepted.extend(accepted);
                }
            };
            committer.submit(set, Durability::Deferred, Box::new(written));
        }
        if let Some((first, error)) = unreadable.first_key_value() {
            let keys = unreadable.len();
            tracing::warn!(keys, %first, %error, "rejecting access keys or secrets that this node cannot read");
        }
    }

    /// What may be done without a key; none is nothing. A node that is open only because nobody has said otherwise closes when its
    /// cluster has keys: then its `auth.key` got lost.
    pub fn strangers(&self) -> Option<Role> {
        self.rules.strangers.filter(|_| !self.lacks_auth_key())
    }

    /// Whether it is closed for that reason.
    pub fn lacks_auth_key(&self) -> bool {
        self.lacks_auth_key.load(Ordering::Relaxed)
    }

    /// What a key is by its record, and whether the record has to be written again: every node can change it, but what was not written with
    /// `auth.key` says nothing, and what the key was before does not come back. Then it is what it was known to be. None where nobody has
    /// made such a key.
    ///
    /// # Errors
    /// Where the record may say something that this node cannot read, such as that the key was revoked.
    pub fn read(&self, id: AccessKeyId, row: &RegisterRow) -> Result<(Option<AccessKey>, bool), RecordError> {
        let Some(auth_key) = &self.rules.auth_key else {
            return Ok((None, false));
        };
        let (mut told, mut is_spoilt) = (Vec::new(), false);
        for version in row.versions() {
            let content = version.content.as_ref();
            match content.map(|content| auth_key.verify(id, &content.payload)) {
                Some(Ok(key)) => told.push(key),
                // Nobody deletes a key.
                Some(Err(RecordError::Forged)) | None => is_spoilt = true,
                Some(Err(error)) => return Err(error),
            }
        }
        let known = self.keys.read().get(&id).map(|known| known.key.clone());
        Ok(match (AccessKey::agreed(told), known) {
            (Some(told), Some(known)) if !told.may_follow(&known) => (Some(known), true),
            (None, known) => (known, true),
            (told, _) => (told, is_spoilt),
        })
    }

    /// What the secrets of a key are recognised by that this node can read, and until when they are good.
    fn open_secrets(
        &self,
        auth_key: &AuthKey,
        id: AccessKeyId,
        key: &AccessKey,
    ) -> Vec<(SecretMark, Option<WallTime>)> {
        let mut secrets = Vec::new();
        for secret in &key.secrets {
            match auth_key.open(id, &secret.sealed) {
                Some(mark) => secrets.push((mark, secret.until)),
                None => {
                    let error = RecordError::OtherVersion(secret.sealed.version);
                    self.findings.lock().unreadable.insert(id, error);
                }
            }
        }
        secrets
    }

    /// Keys whose records have to be written again.
    pub fn spoilt(&self) -> Vec<AccessKeyId> {
        let keys = self.keys.read();
        let spoilt = keys.iter().filter(|(_, known)| known.is_spoilt);
        spoilt.map(|(id, _)| *id).collect()
    }

    /// What the holder of a key may do; none if this is none.
    pub fn grant(&self, id: AccessKeyId, secret: &str, now: WallTime) -> Option<Holder> {
        let auth_key = self.rules.auth_key.as_ref()?;
        let keys = self.keys.read();
        let known = keys.get(&id)?;
        let is_shown = |(mark, until): &(SecretMark, Option<WallTime>)| {
            // `<`: at its end it is over.
            until.is_none_or(|until| now < until) && auth_key.is_marked(secret, mark)
        };
        let is_holder = known.secrets.iter().any(is_shown);
        known.holder().filter(|_| is_holder)
    }

    /// Whoever says to have signed something with a key, and what `read` makes of the secrets that he may have done it with, the newest first.
    /// None if this is no key.
    pub fn signer<T>(
        &self,
        id: AccessKeyId,
        now: WallTime,
        read: impl Fn(&str) -> T,
    ) -> Option<(Holder, Vec<T>)> {
        let auth_key = self.rules.auth_key.as_ref()?;
        let keys = self.keys.read();
        // Nothing is known of the secrets of one whose record this node cannot read any more.
        let known = keys.get(&id).filter(|known| !known.secrets.is_empty())?;
        let mut secrets = Vec::new();
        for secret in &known.key.secrets {
            // `<`: at its end it is over.
            if secret.until.is_none_or(|until| now < until) {
                secrets.extend(auth_key.reveal(id, &secret.sealed, &read));
            }
        }
        let holder = known.holder().filter(|_| !secrets.is_empty())?;
        Some((holder, secrets))
    }

    /// Returns the accounting for a principal, or `None` for operators and the store itself. A key
    /// that this node does not know yet counts as anonymous.
    pub fn usage(&self, principal: Principal) -> Option<Arc<KeyUsage>> {
        let of_key = match principal {
            Principal::Store | Principal::Operator => return None,
            Principal::Stranger => None,
            Principal::Key(id) => self.keys.read().get(&id).and_then(|known| known.usage.clone()),
        };
        of_key.or_else(|| Some(Arc::clone(&self.strangers_usage)))
    }

    /// Throttles expensive work for a client that has not been authenticated.
    pub async fn throttle_anonymous(&self) {
        if let Some(share) = self.strangers_usage.share() {
            share.throttle().await;
        }
    }

    /// What is used of this node with all keys of a tenant.
    fn usage_of(&self, tenant: Tenant) -> Arc<TenantUsage> {
        let mut tenants = self.tenants.lock();
        let usage = tenants.entry(tenant);
        Arc::clone(usage.or_insert_with(|| Arc::new(TenantUsage::new(tenant))))
    }

    /// Whether it is known here that a key has ended.
    pub fn is_revoked(&self, id: AccessKeyId) -> bool {
        self.keys
            .read()
            .get(&id)
            .is_some_and(|known| known.key.is_revoked)
    }

    /// What a key allows; none where it is not known here.
    pub fn grant_of(&self, id: AccessKeyId) -> Option<Grant> {
        Some(self.keys.read().get(&id)?.key.grant.clone())
    }

    /// What people call a key, and whose it is; none where it is not known here.
    pub fn name_of(&self, id: AccessKeyId) -> Option<(String, Option<Tenant>)> {
        let keys = self.keys.read();
        let key = &keys.get(&id)?.key;
        Some((key.name.clone(), key.grant.tenant))
    }

    /// The keys that an admin governs, also those that were revoked.
    pub fn keys(&self, admin: &Grant) -> Vec<(AccessKeyId, KnownKey)> {
        let keys = self.keys.read();
        let governed = keys.iter().filter(|(_, known)| admin.governs(&known.key.grant));
        governed.map(|(id, known)| (*id, known.clone())).collect()
    }

    /// How many these are, and how many of all were not revoked.
    pub fn count_keys(&self, admin: &Grant) -> (usize, usize) {
        let keys = self.keys.read();
        let governed = keys.values().filter(|known| admin.governs(&known.key.grant));
        let living = keys.values().filter(|known| !known.key.is_revoked);
        (governed.count(), living.count())
    }
}

impl Catalog for AccessCatalog {
    fn namespace(&self) -> Namespace {
        Namespace::iam()
    }

    /// What cannot be read allows nothing. It is no error: a newer version may have written it, and the node serves all others.
    fn take(&self, record: &RecordId, row: &RegisterRow) -> Result<(), DecodeError> {
        let Some(id) = access_key::id_of(record) else {
            return Ok(());
        };
        let Some(auth_key) = &self.rules.auth_key else {
            if self.rules.names.is_some() && !self.lacks_auth_key.swap(true, Ordering::Relaxed) {
                tracing::error!(
                    "this cluster has access keys, but this node has no auth.key and rejects all \
                     clients: copy auth.key from another node"
                );
            }
            return Ok(());
        };
        let (key, is_spoilt) = match self.read(id, row) {
            Ok(read) => read,
            Err(error) => {
                self.findings.lock().unreadable.insert(id, error);
                // What it was stays known: else something earlier could follow. But nobody here can tell whether that is right.
                if let Some(known) = self.keys.write().get_mut(&id) {
                    known.secrets.clear();
                    known.is_spoilt = false;
                }
                return Ok(());
            }
        };
        if let Some(last) = row.versions().last().filter(|_| is_spoilt) {
            let by = last.dot.replica;
            let detail = format!(
                "invalid record for access key {id}; the writer may also be using a \
                     different auth.key"
            );
            self.breaches.note(Breach::ForgedKey, &by, &detail);
        }
        let Some(key) = key else { return Ok(()) };
        let secrets = self.open_secrets(auth_key, id, &key);
        let mut keys = self.keys.write();
        let known = keys.get(&id);
        if known.is_none_or(|known| known.key != key) {
            self.findings.lock().accepted.insert(id);
        }
        // What is under way goes on to count when the key has changed.
        let usage = known.and_then(|known| known.usage.clone());
        let usage = usage.unwrap_or_else(|| {
            let tenant = key.grant.tenant.map(|tenant| self.usage_of(tenant));
            Arc::new(KeyUsage::of_key(id, &key.name, tenant))
        });
        let known = KnownKey {
            usage: (!key.is_revoked).then_some(usage),
            key,
            changes: row.versions().iter().map(|version| version.dot).collect(),
            is_spoilt,
            secrets,
        };
        keys.insert(id, known);
        drop(keys);
        self.changed.notify_waiters();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth;
    use crate::model::samples_test::access_key;
    use crate::ports::store::Completion;
    use crate::storage::MemoryStore;

    struct MayBeFull(MemoryStore);

    impl Committer for MayBeFull {
        fn submit(&self, set: WriteSet, durability: Durability, done: Completion) {
            done(self.0.write(&[set], durability));
        }
    }

    #[test]
    fn what_a_key_is_comes_to_the_disk_also_when_that_was_full() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(auth::FILE_NAME);
        AuthKey::create(&path).unwrap();
        let rules = || AccessRules {
            auth_key: AuthKey::load(&path).unwrap().map(Arc::new),
            ..AccessRules::default()
        };
        let disk = MayBeFull(MemoryStore::new());
        let load = || AccessCatalog::load(&disk.0, rules(), Tick::from_millis(0), Arc::default()).unwrap();
        let (catalog, id) = (load(), auth::new_key_id());
        let mut key = access_key(Grant::of(Role::Reader), Vec::new());
        key.revoke();
        let known = KnownKey {
            key,
            changes: Vec::new(),
            is_spoilt: false,
            secrets: Vec::new(),
            usage: None,
        };
        catalog.keys.write().insert(id, known);
        catalog.findings.lock().accepted.insert(id);
        for is_full in [true, false] {
            disk.0.set_full(is_full);
            catalog.settle(&disk);
            assert_eq!(load().is_revoked(id), !is_full);
        }
    }
}
