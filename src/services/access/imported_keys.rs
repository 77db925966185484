//! Stores access keys with a chosen ID and secret (decision 0145).

use std::time::Duration;

use atoll_cluster::tables::iam::access_key_record;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::security::{AccessKeyRecord, ChosenKeyId, Grant, KeySecret, RateLimit, Role};
use atoll_core::model::time::WallTime;
use atoll_runtime::wait::wait_until_before;
use tokio::time::Instant;

use crate::access::access_keys::{AccessKeyAdmin, ChangedAccessKey, check_key_limits};

/// Maximum wait for a new cluster to activate its feature level. Equals the default request timeout.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(5);

/// An access key with a chosen ID and secret.
pub struct ImportedKey {
    pub id: ChosenKeyId,
    /// Must pass [`ChosenKeyId::check_secret`].
    pub secret: String,
    pub name: String,
    pub grant: Grant,
    /// `None` keeps the limit of an existing key.
    pub limit: Option<RateLimit>,
    /// Expiry time of the secret. A time in the past disables the key.
    pub until: Option<WallTime>,
}

/// The handling of an existing key that differs from the imported key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExistingKey {
    /// The import fails.
    Keep,
    Replace,
}

/// The effect of importing a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyChange {
    Created,
    Updated,
    Unchanged,
}

impl AccessKeyAdmin {
    /// Stores a key on behalf of a cluster admin. Idempotent.
    ///
    /// # Errors
    /// [`RequestError::Conflict`] if the ID was revoked or belongs to another tenant, or if a
    /// different key has the ID and must be kept.
    pub async fn import(
        &self,
        imported: ImportedKey,
        existing: ExistingKey,
    ) -> Result<(ChangedAccessKey, KeyChange), RequestError> {
        let auth_key = self.auth_key()?;
        let id = imported.id.canonical();
        let conflict = |detail: &str| RequestError::Conflict(format!("access key {} {detail}", imported.id));
        let levels = &self.peers.levels;
        let deadline = Instant::now() + ACTIVATION_TIMEOUT;
        wait_until_before(deadline, || levels.subscribe(), || !levels.expects_activation()).await;
        if levels.expects_activation() {
            return Err(RequestError::unavailable(
                "this node is still starting: try again in a second",
            ));
        }
        if levels.active() < FeatureLevel::V3 {
            return Err(conflict("requires feature level 3: run `atoll upgrade finalize`"));
        }
        let row = self.iam.read(access_key_record(id).id()).await?;
        let (current, _) = self
            .access
            .read(id, &row)
            .map_err(|error| conflict(&format!("has an unreadable record: {error}")))?;
        let secret = KeySecret {
            until: imported.until,
            sealed: auth_key.seal(id, &imported.secret),
        };
        let mut key = AccessKeyRecord {
            name: imported.name,
            grant: Grant {
                chosen_id: Some(imported.id.clone()),
                ..imported.grant
            },
            limit: imported.limit,
            is_limit_locked: imported.limit.is_some(),
            is_revoked: false,
            revision: 0,
            secrets: vec![secret],
        };
        let Some(current) = current else {
            let totals = self.access.key_totals(key.grant.tenant);
            check_key_limits(&Grant::for_role(Role::Admin), totals.all, totals.active)?;
            self.write(id, &key, &row).await?;
            return Ok((self.key_change_result(id, &key, None), KeyChange::Created));
        };
        if current.is_revoked || self.access.is_dropped(id) == Some(true) {
            return Err(conflict("was revoked permanently: choose another ID"));
        }
        if current.grant.tenant != key.grant.tenant {
            return Err(conflict("exists with a different tenant: choose another ID"));
        }
        if current.grant.chosen_id != key.grant.chosen_id {
            return Err(conflict(
                "is the canonical ID of an existing key: choose another ID",
            ));
        }
        if key.limit.is_none() {
            key.limit = current.limit;
            key.is_limit_locked = current.is_limit_locked;
        }
        auth_key.reuse_ciphertexts(id, &mut key, &current);
        let difference = if key.secrets != current.secrets {
            "a different secret or expiry time"
        } else if key.grant != current.grant || key.limit != current.limit {
            "different permissions or limits"
        } else {
            return Ok((self.key_change_result(id, &current, None), KeyChange::Unchanged));
        };
        if existing == ExistingKey::Keep {
            return Err(conflict(&format!(
                "exists with {difference}: to overwrite the key, import it with --replace"
            )));
        }
        key.revision = current.revision + 1;
        self.write(id, &key, &row).await?;
        Ok((self.key_change_result(id, &key, None), KeyChange::Updated))
    }
}
