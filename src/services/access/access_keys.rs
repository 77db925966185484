//! Creates, updates and lists access keys, and restores key records that were tampered with.
//!
//! Each key is a register in `_iam`. Key records are never deleted, so that no ID is reused.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_auth::{AuthKey, SignedRevocations, new_key_id, new_secret};
use atoll_cluster::health::Conditions;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::metadata::{AccessCatalog, Authorizer};
use atoll_cluster::state::{GroupTable, NodeIdentity, PartitionTable, PeerRegions};
use atoll_cluster::tables::iam::{access_key_record, revocations_record};
use atoll_coordinator::IamRecords;
use atoll_coordinator::consistency::Sessions;
use atoll_coordinator::namespaces::{Confirmations, Enforcement};
use atoll_coordinator::request::Replicas;
use atoll_core::inject_bug;
use atoll_core::model::causality::SessionToken;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_core::model::ids::{Namespace, RegionId, Tenant};
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION};
use atoll_core::model::records::rows::RegisterRow;
use atoll_core::model::security::{
    AccessKeyId, AccessKeyRecord, Grant, KeySecret, LimitLocked, RateLimit, Revocation, RevocationScope,
    Role, SessionSelector,
};
use atoll_core::model::time::WallTime;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::admission::Admission;
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, external};
use bytes::Bytes;
use tokio::time::{Instant, sleep_until, timeout};

use crate::access::refreshes::Refreshes;
use crate::jobs::{LeaderWorker, OnLeader};

/// Interval between checks for access key records that were tampered with and must be restored.
const RESTORE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Duration of an isolation after which missed revocations are reported. Outlasts a peer's restart.
const STALE_KEYS_AGE: Duration = Duration::from_secs(15 * 60);
/// Minimum interval between a node's writes of one revocation list. Limits a tenant to 500 KB/s.
const REVOCATION_INTERVAL: Duration = Duration::from_millis(100);
/// Number of revocations that are added to a list before other tasks may run.
const REVOCATIONS_PER_YIELD: usize = 16;
/// Maximum wait for the changes covered by the caller's session token.
const SESSION_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum wait for other nodes during a request. Shorter than the timeout of the CLI.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// An access key as shown to operators.
#[derive(Debug)]
pub struct AccessKeyView {
    pub id: AccessKeyId,
    pub key: AccessKeyRecord,
    /// Regions that are not known to have the key's current state.
    pub unconfirmed: Vec<UnconfirmedKeyRegion>,
}

/// A region that may not have the current state of an access key.
#[derive(Debug)]
pub struct UnconfirmedKeyRegion {
    pub region: RegionId,
    /// Whether the region is expected to confirm soon. `false` if any of its nodes is unreachable.
    pub is_reachable: bool,
    /// Whether the region has a different `auth.key`, in which case it may never accept the key.
    pub has_auth_key_mismatch: bool,
}

/// The result of creating or updating an access key.
pub struct ChangedAccessKey {
    pub id: AccessKeyId,
    /// The ID that clients use.
    pub public_id: String,
    pub revision: u64,
    /// The new secret, if any. It is returned only once.
    pub secret: Option<String>,
    /// Session token that covers the change. The token is needed because a concurrent change in
    /// another region can have the same revision number.
    pub session: SessionToken,
}

/// Manages the access keys of the cluster.
pub struct AccessKeyAdmin {
    pub namespaces: Arc<NamespaceCatalog>,
    pub partitions: Arc<PartitionTable>,
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub peers: Arc<PeerRegions>,
    pub groups: Arc<GroupTable>,
    pub access: Arc<AccessCatalog>,
    pub authorizer: Arc<Authorizer>,
    pub conditions: Arc<Conditions>,
    pub replicas: Arc<Replicas>,
    pub sessions: Arc<Sessions>,
    pub confirmations: Arc<Confirmations>,
    pub iam: Arc<IamRecords>,
    pub(crate) refreshes: Arc<Refreshes>,
}

impl AccessKeyAdmin {
    /// Builds the result for a key that was just written.
    pub(super) fn key_change_result(
        &self,
        id: AccessKeyId,
        key: &AccessKeyRecord,
        secret: Option<String>,
    ) -> ChangedAccessKey {
        let session = self
            .sessions
            .session_after_write(PartitionScope::Partition(SYSTEM_PARTITION));
        ChangedAccessKey {
            id,
            public_id: key.public_id(id),
            revision: key.revision,
            secret,
            // Building the token can fail only when rows are read.
            session: session.unwrap_or_default(),
        }
    }

    /// Lists the access keys that `admin` manages, from this node's cache. Each key's
    /// `unconfirmed` list includes the regions in which any node may not have caught up with the
    /// caller's session token.
    pub async fn list(
        &self,
        admin: &Grant,
        session: &SessionToken,
        admission: Option<&Admission>,
    ) -> Vec<AccessKeyView> {
        let scope = PartitionScope::Partition(SYSTEM_PARTITION);
        // Another node of this region may have changed keys. On failure, fall back to the local
        // state.
        let _ = self.replicas.catch_up_with_region(scope).await;
        let waiting = self.sessions.wait_for_session(scope, session, None);
        let is_caught_up = session.is_empty() || timeout(SESSION_TIMEOUT, waiting).await.is_ok();
        // A region acknowledges a change before its followers have applied the change.
        let mut states = BTreeMap::new();
        if !is_caught_up {
            states.insert(self.identity.region, Enforcement::Pending);
        } else if !session.is_empty() {
            let deadline = Instant::now() + PEER_TIMEOUT;
            states = Box::pin(self.confirmations.enforcement(session, deadline)).await;
        }
        states.retain(|_, state| *state != Enforcement::Complete);
        inject_bug!(ConfirmAccessKeyEarly, states.clear());
        // Throttles after the waits above, which can release many requests at once.
        if let Some(admission) = admission {
            admission.throttle().await;
        }
        let now = self.clock.tick();
        let timeout_ms = self.peers.timeout_ms();
        let peers: Vec<_> = self
            .peers
            .iter()
            .map(|peer| (peer, peer.watermark(SYSTEM_PARTITION)))
            .collect();
        let keys = self.access.keys(admin).into_iter();
        keys.map(|(id, cached)| {
            let unconfirmed = peers.iter().map(|(peer, watermark)| {
                let region = UnconfirmedKeyRegion {
                    region: peer.region(),
                    is_reachable: peer.is_reachable(now, timeout_ms)
                        && states.get(&peer.region()) != Some(&Enforcement::Unconfirmed),
                    has_auth_key_mismatch: peer.has_auth_key_mismatch(),
                };
                inject_bug!(ConfirmAccessKeyEarly, return None);
                let has_all = cached.changes.iter().all(|change| watermark.covers(change));
                (!has_all || states.contains_key(&region.region) || region.has_auth_key_mismatch)
                    .then_some(region)
            });
            let local = states
                .get(&self.identity.region)
                .map(|state| UnconfirmedKeyRegion {
                    region: self.identity.region,
                    is_reachable: *state == Enforcement::Pending,
                    has_auth_key_mismatch: false,
                });
            AccessKeyView {
                id,
                unconfirmed: unconfirmed.flatten().chain(local).collect(),
                key: cached.key,
            }
        })
        .collect()
    }

    /// Waits briefly until this node has the key changes that its region has committed. Returns
    /// whether it has them.
    pub async fn catch_up(&self) -> bool {
        inject_bug!(RejectKeyWithoutRefresh, return true);
        let scope = PartitionScope::Partition(SYSTEM_PARTITION);
        let read = async { self.replicas.catch_up_with_region(scope).await.is_ok() };
        self.groups.is_single_node() || timeout(PEER_TIMEOUT, self.refreshes.run(read)).await == Ok(true)
    }

    /// Creates an access key. The caller must have checked that `admin` may manage keys with this
    /// grant.
    pub async fn create(
        &self,
        admin: &Grant,
        name: String,
        grant: Grant,
        limit: Option<RateLimit>,
    ) -> Result<ChangedAccessKey, RequestError> {
        let auth_key = self.auth_key()?;
        let totals = self.access.key_totals(grant.tenant);
        check_key_limits(admin, totals.all, totals.active)?;
        let id = new_key_id();
        let secret = new_secret();
        let first = KeySecret {
            until: None,
            sealed: auth_key.seal(id, &secret),
        };
        let key = AccessKeyRecord {
            name,
            grant,
            limit,
            is_limit_locked: admin.tenant.is_none() && limit.is_some(),
            is_revoked: false,
            revision: 0,
            secrets: vec![first],
        };
        self.check_growth(admin, key.size_bytes())?;
        self.write(id, &key, &RegisterRow::default()).await?;
        Ok(self.key_change_result(id, &key, Some(secret)))
    }

    /// Gives a key a new secret. The previous secret remains valid for `overlap`.
    pub async fn rotate(
        &self,
        admin: &Grant,
        id: AccessKeyId,
        overlap: Duration,
    ) -> Result<ChangedAccessKey, RequestError> {
        let auth_key = self.auth_key()?;
        let (mut key, row) = self.read_active(admin, id).await?;
        let secret = new_secret();
        // Without an overlap, the previous secret must also be invalid on nodes whose clocks are behind.
        let mut until = if overlap.is_zero() {
            WallTime::default()
        } else {
            self.clock.now().plus(overlap)
        };
        inject_bug!(ExpireSecretByLocalClock, until = self.clock.now().plus(overlap));
        key.rotate(auth_key.seal(id, &secret), until);
        self.write(id, &key, &row).await?;
        Ok(self.key_change_result(id, &key, Some(secret)))
    }

    /// Updates a key's permissions or rate limit.
    pub async fn update(
        &self,
        admin: &Grant,
        id: AccessKeyId,
        change: impl FnOnce(&mut AccessKeyRecord) -> Result<(), LimitLocked>,
    ) -> Result<ChangedAccessKey, RequestError> {
        let (mut key, row) = self.read_active(admin, id).await?;
        let before = key.size_bytes();
        change(&mut key).map_err(|error| RequestError::NotAllowed(error.to_string()))?;
        self.check_growth(admin, key.size_bytes().saturating_sub(before))?;
        self.write(id, &key, &row).await?;
        Ok(self.key_change_result(id, &key, None))
    }

    /// Checks that the keys of `admin`'s tenant may grow by `bytes`. Cluster admins are exempt.
    fn check_growth(&self, admin: &Grant, bytes: usize) -> Result<(), RequestError> {
        let Some(tenant) = admin.tenant.filter(|_| bytes > 0) else {
            return Ok(());
        };
        let bytes_max = self.namespaces.metadata_bytes_max(&Namespace::for_tenant(tenant));
        let after = self.access.key_totals(Some(tenant)).bytes + bytes;
        if after > bytes_max {
            return Err(RequestError::Conflict(format!(
                "the tenant's access keys and their policies would take {after} of {bytes_max} bytes, so \
                 nothing was changed: shorten policies, revoke keys that have policies, or have a \
                 cluster admin make this change"
            )));
        }
        Ok(())
    }

    /// Revokes a key permanently. Idempotent.
    pub async fn revoke(&self, admin: &Grant, id: AccessKeyId) -> Result<ChangedAccessKey, RequestError> {
        let (mut key, row) = self.read(admin, id).await?;
        if !key.is_revoked {
            key.revoke();
            self.write(id, &key, &row).await?;
        }
        Ok(self.key_change_result(id, &key, None))
    }

    /// Returns whether all nodes enforce the revocation of sessions.
    pub fn can_revoke_sessions(&self) -> bool {
        self.peers.levels.active() >= FeatureLevel::V3
    }

    /// Revokes sessions and the credentials derived from them. The caller must manage `scope`.
    pub async fn revoke_sessions(
        &self,
        scope: RevocationScope,
        selector: SessionSelector,
        revocation: Revocation,
    ) -> Result<(), RequestError> {
        if !self.can_revoke_sessions() {
            let detail = "revoking sessions requires feature level 3: run `atoll upgrade finalize`";
            return Err(RequestError::Conflict(detail.to_owned()));
        }
        self.write_revocations(scope, Some((selector, revocation))).await
    }

    /// Writes all known and queued revocations of a scope, so a request waits for at most two
    /// successful writes. Concurrent writes remain as siblings.
    async fn write_revocations(
        &self,
        scope: RevocationScope,
        added: Option<(SessionSelector, Revocation)>,
    ) -> Result<(), RequestError> {
        let auth_key = self.auth_key()?;
        let catalog = &self.access.revocations;
        let own = added.map(|(selector, revocation)| catalog.enqueue(scope, selector, revocation));
        let mut next_write = catalog.write_lock(scope).lock_owned().await;
        if own
            .as_ref()
            .is_some_and(|own| own.is_written.load(Ordering::Relaxed))
        {
            return Ok(());
        }
        if let Some(time) = *next_write {
            sleep_until(time).await;
        }
        *next_write = Some(Instant::now() + REVOCATION_INTERVAL);
        let record = revocations_record(scope);
        let row = self.iam.read(record.id()).await?;
        catalog.apply(auth_key, record.id(), &row);
        let mut list = catalog.list(scope);
        let batch = catalog.unwritten(scope);
        for chunk in batch.chunks(REVOCATIONS_PER_YIELD) {
            for queued in chunk {
                list.add(queued.selector, queued.revocation);
            }
            tokio::task::yield_now().await;
        }
        let payload = SignedRevocations::sign(auth_key, scope, list);
        self.iam.write(record.replace(&payload.into(), &row)).await?;
        // The leader may be another node, and the client's next request must already fail here.
        self.replicas
            .catch_up_with_region(PartitionScope::Partition(SYSTEM_PARTITION))
            .await?;
        for queued in batch {
            queued.is_written.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Revokes every access key of a tenant that this region has received, and retires its name.
    pub async fn revoke_tenant(&self, tenant: Tenant) -> Result<(), RequestError> {
        let scope = PartitionScope::Partition(SYSTEM_PARTITION);
        self.replicas.catch_up_with_region(scope).await?;
        let admin = Grant {
            tenant: Some(tenant),
            ..Grant::for_role(Role::Admin)
        };
        for (id, known) in self.access.keys(&admin) {
            if !known.key.is_revoked {
                self.revoke(&admin, id).await?;
            }
        }
        Box::pin(self.retire_name(tenant)).await
    }

    /// Starts the workers that restore key records and fetch the keys of identity providers. Does
    /// nothing without `auth.key`.
    pub fn start(self: Arc<Self>, supervisor: &Supervisor) {
        if self.access.auth_key().is_some() {
            Arc::clone(&self.access.rules.providers).start(supervisor);
            let schedule = Schedule::every(RESTORE_POLL_INTERVAL);
            supervisor.spawn_worker(Spec::new("access-keys"), schedule, move || {
                OnLeader(AccessKeyWorker {
                    admin: Arc::clone(&self),
                    incomplete: Vec::new(),
                })
            });
        }
    }

    /// Reports to health whether the keys are stale.
    fn report_staleness(&self) {
        let is_stale = self.authorizer.keys_age() >= Some(STALE_KEYS_AGE);
        let condition = (is_stale && self.authorizer.can_validate_keys()).then(|| Condition {
            subject: Subject::Access,
            severity: Severity::Warning,
            summary:
                "this region is isolated and still accepts access keys that other regions may have revoked"
                    .to_owned(),
            remedy:
                "Restore a link to another region. Until then, run `atoll key revoke` in this region too."
                    .to_owned(),
        });
        self.conditions.set("access-keys", condition);
    }

    /// Restores key records that were modified without `auth.key`.
    ///
    /// Running nodes still have the valid keys in memory, but nodes that start later would not.
    async fn restore(&self, incomplete: Vec<RevocationScope>) -> Result<(), Failure> {
        let mut result = Ok(());
        for scope in incomplete {
            if let Err(error) = Box::pin(self.write_revocations(scope, None)).await {
                result = Err(format!("failed to restore a list of revoked sessions: {error}"));
            }
        }
        for id in self.access.keys_to_rewrite() {
            let restoring = async {
                let (key, row) = self.read(&Grant::for_role(Role::Admin), id).await?;
                self.write(id, &key, &row).await
            };
            if let Err(error) = restoring.await {
                result = Err(format!(
                    "failed to restore access key {id}, which was modified without auth.key: {error}"
                ));
            }
        }
        result.map_err(external)
    }

    pub(super) fn auth_key(&self) -> Result<&AuthKey, RequestError> {
        self.access.auth_key().ok_or_else(|| {
            RequestError::Conflict(
                "this cluster has no auth.key, which access keys require: run `atoll key init \
                 --dir DIR`, where DIR is the node's certificate directory, copy the resulting \
                 auth.key to all nodes in all regions, and restart them"
                    .to_owned(),
            )
        })
    }

    /// Reads a key and its stored row. A key that `admin` does not manage is reported as not found.
    async fn read(
        &self,
        admin: &Grant,
        id: AccessKeyId,
    ) -> Result<(AccessKeyRecord, RegisterRow), RequestError> {
        self.auth_key()?;
        let row = self.iam.read(access_key_record(id).id()).await?;
        let key = match self.access.read(id, &row) {
            Ok((key, _)) => key.filter(|key| admin.manages(&key.grant)),
            // The owner of an unreadable record is unknown, so hide the record from tenants.
            Err(_) if admin.tenant.is_some() => None,
            Err(error) => {
                return Err(RequestError::Conflict(format!(
                    "failed to read the record of access key {id}, so nothing was changed: {error}"
                )));
            }
        };
        let is_dropped = self.access.is_dropped(id) == Some(true);
        let key = key.filter(|_| admin.tenant.is_none() || !is_dropped);
        let mut key = key.ok_or_else(|| {
            RequestError::NotFound(
                "the access key does not exist: run `atoll key list` to see the existing keys".to_owned(),
            )
        })?;
        // Prevents updates, whose timestamps would assign the key to the tenant's successor.
        key.is_revoked |= is_dropped;
        Ok((key, row))
    }

    /// Reads a key and its stored row for an update. Fails if the key was revoked.
    async fn read_active(
        &self,
        admin: &Grant,
        id: AccessKeyId,
    ) -> Result<(AccessKeyRecord, RegisterRow), RequestError> {
        let (key, row) = self.read(admin, id).await?;
        if key.is_revoked {
            let id = key.public_id(id);
            let detail = format!("access key {id} was revoked permanently: create a new key");
            return Err(RequestError::Conflict(detail));
        }
        Ok((key, row))
    }

    /// Signs and writes a key, provided that its row still matches `expected`.
    pub(super) async fn write(
        &self,
        id: AccessKeyId,
        key: &AccessKeyRecord,
        expected: &RegisterRow,
    ) -> Result<(), RequestError> {
        let payload = Bytes::from(self.auth_key()?.sign(id, key));
        self.iam
            .compare_and_set(&access_key_record(id), &payload, expected)
            .await
    }
}

/// Checks that `admin` may create another key. `managed` counts the keys of the new key's owner, and
/// `active` counts the unrevoked keys among them. The keys of other tenants never count.
pub(super) fn check_key_limits(admin: &Grant, managed: usize, active: usize) -> Result<(), RequestError> {
    let is_tenant_admin = admin.tenant.is_some();
    // Both checks use `>=` because the counts exclude the new key.
    if is_tenant_admin && managed >= limits::TENANT_KEYS_MAX {
        return Err(RequestError::Conflict(format!(
            "your tenant has reached its limit of {} access keys, including revoked ones: \
             contact a cluster admin to create more",
            limits::TENANT_KEYS_MAX
        )));
    }
    if active >= limits::ACCESS_KEYS_MAX {
        return Err(RequestError::Conflict(format!(
            "the limit on access keys has been reached ({active} active): revoke some keys first"
        )));
    }
    Ok(())
}

/// Expires revocations on every node, and restores modified key records on the leader.
struct AccessKeyWorker {
    admin: Arc<AccessKeyAdmin>,
    /// The scopes whose stored revocation lists are missing entries.
    incomplete: Vec<RevocationScope>,
}

impl LeaderWorker for AccessKeyWorker {
    fn groups(&self) -> &GroupTable {
        &self.admin.groups
    }

    async fn prepare(&mut self, _: &Activity) -> Result<(), Failure> {
        let admin = &self.admin;
        admin.report_staleness();
        self.incomplete = admin.access.revocations.expire(admin.clock.passed_time());
        Ok(())
    }

    async fn lead(&mut self, _: &Activity) -> Result<Next, Failure> {
        self.admin.restore(std::mem::take(&mut self.incomplete)).await?;
        Ok(Next::Scheduled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_admins_have_a_higher_key_limit() {
        let cluster = Grant::for_role(Role::Admin);
        let acme = Grant {
            tenant: Some("acme".parse().unwrap()),
            ..Grant::for_role(Role::Admin)
        };
        for (admin, managed, active, may_create) in [
            (&acme, 999, 999, true),
            (&acme, 1000, 1000, false),
            (&acme, 1000, 1, false),
            (&cluster, 20_000, 9999, true),
            (&cluster, 20_000, 10_000, false),
        ] {
            let checked = check_key_limits(admin, managed, active);
            assert_eq!(checked.is_ok(), may_create, "{admin:?} {managed} {active}");
        }
    }
}
