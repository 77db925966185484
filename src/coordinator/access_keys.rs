//! Creates, updates and lists access keys, and restores key records that were tampered with.
//!
//! Each key is a register in `_iam`, and all writes to that namespace go through this module. Key
//! records are never deleted, so that no ID is reused.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use crate::admission::{Admission, Admissions};
use crate::auth::{AuthKey, new_key_id, new_secret};
use crate::coordinator::LocalRegion;
use crate::model::access::{AccessKey, AccessKeyId, Grant, KeySecret, LimitLocked, Role};
use crate::model::change::Content;
use crate::model::errors::RegionError;
use crate::model::ids::{Namespace, RegionId};
use crate::model::limits;
use crate::model::partition_set::PartitionScope;
use crate::model::placement::SYSTEM_PARTITION;
use crate::model::rate_limit::RateLimit;
use crate::model::record::RecordId;
use crate::model::request::{
    Action, Operation, Precondition, Request, Transaction, WriteRejection, WriteRequest,
};
use crate::model::results::QueryResult;
use crate::model::rows::{RegisterRow, RegisterVersion, Row};
use crate::model::session::{Consistency, SessionToken};
use crate::ports::clock::Clock as _;
use crate::wire::access_key;

/// Interval between checks for access key records that were tampered with and must be restored.
const RESTORE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum wait for the changes covered by the caller's session token.
const SESSION_TIMEOUT: Duration = Duration::from_millis(200);

/// An access key as shown to operators.
#[derive(Debug)]
pub(crate) struct AccessKeyView {
    pub(crate) id: AccessKeyId,
    pub(crate) key: AccessKey,
    /// Regions that are not known to have the key's current state.
    pub(crate) unconfirmed: Vec<UnconfirmedRegion>,
}

/// A region that may not have the current state of an access key.
#[derive(Debug)]
pub(crate) struct UnconfirmedRegion {
    pub(crate) region: RegionId,
    pub(crate) is_reachable: bool,
    /// Whether the region has a different `auth.key`, in which case it may never accept the key.
    pub(crate) has_auth_key_mismatch: bool,
}

/// The result of creating or updating an access key.
pub(crate) struct ChangedAccessKey {
    pub(crate) id: AccessKeyId,
    pub(crate) revision: u64,
    /// The new secret, if any. It is returned only once.
    pub(crate) secret: Option<String>,
    /// Session token that covers the change. The token is needed because a concurrent change in
    /// another region can have the same revision number.
    pub(crate) session: SessionToken,
}

impl LocalRegion {
    /// Builds the result for a key that was just written.
    fn key_change_result(
        &self,
        id: AccessKeyId,
        key: &AccessKey,
        secret: Option<String>,
    ) -> ChangedAccessKey {
        let session = self.current_session(PartitionScope::Partition(SYSTEM_PARTITION), true);
        ChangedAccessKey {
            id,
            revision: key.revision,
            secret,
            // Building the token can fail only when rows are read.
            session: session.unwrap_or_default(),
        }
    }

    /// Lists the access keys that `admin` manages, from this node's cache. If the node has not
    /// caught up with the caller's session token, each key's `unconfirmed` list includes the local
    /// region.
    pub(crate) async fn access_keys(
        &self,
        admin: &Grant,
        session: &SessionToken,
        admission: Option<&Admission>,
    ) -> Vec<AccessKeyView> {
        let (context, scope) = (self.context(), PartitionScope::Partition(SYSTEM_PARTITION));
        // Another node of this region may have changed keys. On failure, fall back to the local
        // state.
        let _ = self.catch_up_with_region(scope).await;
        let is_caught_up = session.is_empty()
            || timeout(SESSION_TIMEOUT, self.wait_for_session(scope, session, None))
                .await
                .is_ok();
        // Throttles after the waits above, which can release many requests at once.
        if let Some(admission) = admission {
            admission.throttle().await;
        }
        let (now, timeout_ms) = (context.clock.tick(), context.peers.timeout_ms());
        let peers = context.peers.iter();
        let peers: Vec<_> = peers
            .map(|peer| (peer, peer.watermark(SYSTEM_PARTITION)))
            .collect();
        let keys = context.access.keys(admin).into_iter();
        keys.map(|(id, cached)| {
            let unconfirmed = peers.iter().map(|(peer, watermark)| {
                let region = UnconfirmedRegion {
                    region: peer.region(),
                    is_reachable: peer.is_reachable(now, timeout_ms),
                    has_auth_key_mismatch: peer.has_auth_key_mismatch(),
                };
                let has_all = cached.changes.iter().all(|change| watermark.covers(change));
                (!has_all || region.has_auth_key_mismatch).then_some(region)
            });
            let local = (!is_caught_up).then(|| UnconfirmedRegion {
                region: self.region(),
                is_reachable: true,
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

    /// Creates an access key. The caller must have checked that `admin` may manage keys with this
    /// grant.
    pub(crate) async fn create_access_key(
        &self,
        admin: &Grant,
        name: String,
        grant: Grant,
        limit: Option<RateLimit>,
    ) -> Result<ChangedAccessKey, RegionError> {
        let auth_key = self.auth_key()?;
        let (managed, active) = self.context().access.count_keys(admin);
        check_key_limits(admin, managed, active)?;
        let (id, secret) = (new_key_id(), new_secret());
        let first = KeySecret {
            until: None,
            sealed: auth_key.seal(id, &secret),
        };
        let key = AccessKey {
            name,
            grant,
            limit,
            is_limit_locked: admin.tenant.is_none() && limit.is_some(),
            is_revoked: false,
            revision: 0,
            secrets: vec![first],
        };
        self.write_access_key(id, &key, &RegisterRow::default()).await?;
        Ok(self.key_change_result(id, &key, Some(secret)))
    }

    /// Gives a key a new secret. The previous secret remains valid for `overlap`.
    pub(crate) async fn rotate_access_key(
        &self,
        admin: &Grant,
        id: AccessKeyId,
        overlap: Duration,
    ) -> Result<ChangedAccessKey, RegionError> {
        let auth_key = self.auth_key()?;
        let (mut key, row) = self.active_access_key(admin, id).await?;
        let secret = new_secret();
        let until = self.context().clock.now().plus(overlap);
        key.rotate(auth_key.seal(id, &secret), until);
        self.write_access_key(id, &key, &row).await?;
        Ok(self.key_change_result(id, &key, Some(secret)))
    }

    /// Updates a key's permissions or rate limit.
    pub(crate) async fn update_access_key(
        &self,
        admin: &Grant,
        id: AccessKeyId,
        change: impl FnOnce(&mut AccessKey) -> Result<(), LimitLocked>,
    ) -> Result<ChangedAccessKey, RegionError> {
        let (mut key, row) = self.active_access_key(admin, id).await?;
        change(&mut key).map_err(|error| RegionError::NotAllowed(error.to_string()))?;
        self.write_access_key(id, &key, &row).await?;
        Ok(self.key_change_result(id, &key, None))
    }

    /// Revokes a key permanently. Idempotent.
    pub(crate) async fn revoke_access_key(
        &self,
        admin: &Grant,
        id: AccessKeyId,
    ) -> Result<ChangedAccessKey, RegionError> {
        let (mut key, row) = self.stored_access_key(admin, id).await?;
        if !key.is_revoked {
            key.revoke();
            self.write_access_key(id, &key, &row).await?;
        }
        Ok(self.key_change_result(id, &key, None))
    }

    /// Background loop that restores key records modified without `auth.key`.
    ///
    /// Running nodes still have the valid keys in memory, but nodes that start later would not.
    /// Only the leader of the system partition restores records.
    pub(super) async fn run_access_key_repair(&self) {
        let context = self.context();
        if context.access.rules.auth_key.is_none() {
            return;
        }
        loop {
            tokio::time::sleep(RESTORE_POLL_INTERVAL).await;
            if !context.groups.leads(SYSTEM_PARTITION) {
                continue;
            }
            for id in context.access.keys_to_rewrite() {
                let restoring = async {
                    let (key, row) = self.stored_access_key(&Grant::for_role(Role::Admin), id).await?;
                    self.write_access_key(id, &key, &row).await
                };
                if let Err(error) = restoring.await {
                    tracing::warn!(key = %id, %error, "failed to restore an access key that was modified without auth.key; retrying");
                }
            }
        }
    }

    fn auth_key(&self) -> Result<&AuthKey, RegionError> {
        self.context().access.rules.auth_key.as_deref().ok_or_else(|| {
            RegionError::Conflict(
                "this cluster has no auth.key, which access keys require: run `atoll key init \
                 --dir DIR`, where DIR is the node's certificate directory, copy the resulting \
                 auth.key to all nodes in all regions, and restart them"
                    .to_owned(),
            )
        })
    }

    /// Reads a key and its stored row. A key that `admin` does not manage is reported as not found.
    async fn stored_access_key(
        &self,
        admin: &Grant,
        id: AccessKeyId,
    ) -> Result<(AccessKey, RegisterRow), RegionError> {
        self.auth_key()?;
        let row = match self
            .execute_iam(Action::Get(access_key::record_of(id).row()))
            .await?
        {
            QueryResult::Row(Row::Register(row)) => row,
            _ => return Err(RegionError::unexpected()),
        };
        let key = match self.context().access.read(id, &row) {
            Ok((key, _)) => key.filter(|key| admin.manages(&key.grant)),
            // The owner of an unreadable record is unknown, so hide the record from tenants.
            Err(_) if admin.tenant.is_some() => None,
            Err(error) => {
                return Err(RegionError::Conflict(format!(
                    "failed to read the record of access key {id}, so nothing was changed: {error}"
                )));
            }
        };
        let key = key.ok_or_else(|| {
            RegionError::NotFound(format!(
                "access key {id} does not exist: run `atoll key list` to see the existing keys"
            ))
        })?;
        Ok((key, row))
    }

    /// Reads a key and its stored row for an update. Fails if the key was revoked.
    async fn active_access_key(
        &self,
        admin: &Grant,
        id: AccessKeyId,
    ) -> Result<(AccessKey, RegisterRow), RegionError> {
        let (key, row) = self.stored_access_key(admin, id).await?;
        if key.is_revoked {
            let detail = format!("access key {id} was revoked permanently: create a new key");
            return Err(RegionError::Conflict(detail));
        }
        Ok((key, row))
    }

    /// Signs and writes a key, provided that its row still matches `expected`.
    async fn write_access_key(
        &self,
        id: AccessKeyId,
        key: &AccessKey,
        expected: &RegisterRow,
    ) -> Result<(), RegionError> {
        let payload = self.auth_key()?.sign(id, key).into();
        self.write_iam(access_key::record_of(id), payload, expected).await
    }

    /// Writes an `_iam` record, provided that its row still matches `expected`.
    pub(super) async fn write_iam(
        &self,
        record: RecordId,
        payload: Bytes,
        expected: &RegisterRow,
    ) -> Result<(), RegionError> {
        let content = Content {
            content_type: "application/octet-stream".to_owned(),
            payload,
            expires_at: None,
        };
        // A concurrent write in another region is kept as a sibling and also takes effect.
        let context = Some(expected.versions().iter().map(RegisterVersion::version).collect());
        let precondition = match expected.entity_tag(self.context().clock.now()) {
            Some(tag) => Precondition::Matches(vec![tag]),
            None => Precondition::Absent,
        };
        let name = record.key.clone();
        let operation = Operation::PutRegister { content, context };
        let write = WriteRequest::new(record.namespace, record.key, precondition, operation);
        let QueryResult::Written(written) = self
            .execute_iam(Action::Write(Transaction::single(write)))
            .await?
        else {
            return Err(RegionError::unexpected());
        };
        match written.outcome.map_err(|rejected| rejected.rejection) {
            Ok(_) => Ok(()),
            Err(WriteRejection::PreconditionFailed { .. }) => Err(RegionError::Conflict(format!(
                "key {name} was modified concurrently: nothing was changed; try again"
            ))),
            Err(rejection) => Err(RegionError::Internal(rejection.to_string())),
        }
    }

    /// Executes an action on the `_iam` namespace, bypassing admission limits. Admins must be able
    /// to manage access keys under overload, for example to revoke a stolen key that is causing the
    /// load.
    pub(super) async fn execute_iam(&self, action: Action) -> Result<QueryResult, RegionError> {
        let admission = Admissions::default().admit(0, self.context().groups.expelled())?;
        let request = Request {
            consistency: Some(Consistency::LocalQuorum),
            ..Request::new(Namespace::iam(), action)
        };
        self.execute_internal(request, &admission).await
    }
}

/// Checks that `admin` may create another key. `managed` counts the keys that the admin manages,
/// and `active` counts all unrevoked keys in the cluster.
fn check_key_limits(admin: &Grant, managed: usize, active: usize) -> Result<(), RegionError> {
    let is_tenant_admin = admin.tenant.is_some();
    // Both checks use `>=` because the counts exclude the new key.
    if is_tenant_admin && managed >= limits::TENANT_KEYS_MAX {
        return Err(RegionError::Conflict(format!(
            "your tenant has reached its limit of {} access keys, including revoked ones: \
             contact a cluster admin to create more",
            limits::TENANT_KEYS_MAX
        )));
    }
    // The last quarter is reserved, so that a few tenants cannot prevent cluster admins from
    // creating keys.
    let max_keys = match is_tenant_admin {
        true => limits::ACCESS_KEYS_MAX / 4 * 3,
        false => limits::ACCESS_KEYS_MAX,
    };
    if active >= max_keys {
        return Err(RegionError::Conflict(format!(
            "the limit on access keys has been reached ({active} active): revoke some keys first"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_cannot_exhaust_cluster_key_limit() {
        let cluster = Grant::for_role(Role::Admin);
        let acme = Grant {
            tenant: Some("acme".parse().unwrap()),
            ..Grant::for_role(Role::Admin)
        };
        for (admin, managed, active, may_create) in [
            (&acme, 999, 7499, true),
            (&acme, 1000, 1000, false),
            (&acme, 1, 7500, false),
            (&cluster, 20_000, 9999, true),
            (&cluster, 20_000, 10_000, false),
        ] {
            let checked = check_key_limits(admin, managed, active);
            assert_eq!(checked.is_ok(), may_create, "{admin:?} {managed} {active}");
        }
    }
}
