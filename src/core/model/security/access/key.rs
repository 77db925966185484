//! Access keys.
//!
//! Concurrent versions of a key merge to the most restrictive result, so a revocation wins over any
//! concurrent change.

use derive_more::derive::Display;
use serde::{Deserialize, Serialize};

use crate::inject_bug;
use crate::model::limits;
use crate::model::security::access::Grant;
use crate::model::security::policy::Policy;
use crate::model::security::rate_limit::RateLimit;
use crate::model::time::WallTime;

/// Number of random bits in an access key ID.
const ID_BITS: u32 = 80;
/// Length of an access key ID in hexadecimal digits.
const ID_DIGITS: usize = ID_BITS as usize / 4;

/// The canonical ID of an access key: 80 bits that are random, or derived from a chosen ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display)]
#[display("{_0:020x}")]
pub struct AccessKeyId(u128);

impl AccessKeyId {
    /// Creates an ID from the top 80 bits of a random number.
    #[must_use]
    pub fn new(random: u128) -> Self {
        Self(random >> (u128::BITS - ID_BITS))
    }

    /// Parses an ID from exactly 20 lowercase hex digits.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        // `from_str_radix` alone would accept a sign, uppercase digits and other lengths.
        let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        let is_id = text.len() == ID_DIGITS && text.bytes().all(is_digit);
        let number = u128::from_str_radix(text, 16).ok()?;
        is_id.then_some(Self(number))
    }
}

/// An access key in its stored form.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessKeyRecord {
    /// Human-readable label.
    pub name: String,
    /// The key's permissions.
    pub grant: Grant,
    /// Request rate limit in each region. `None` means unlimited.
    pub limit: Option<RateLimit>,
    /// Whether a cluster admin set the limit, in which case tenant admins cannot change it.
    pub is_limit_locked: bool,
    /// Whether the key is revoked. Revocation is permanent.
    pub is_revoked: bool,
    /// Incremented on every change, so that an older version cannot replace a newer one.
    pub revision: u64,
    /// Secrets that authenticate the key's holder, newest first.
    pub secrets: Vec<KeySecret>,
}

/// One secret of an access key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySecret {
    /// Time at which the secret expires, if any.
    pub until: Option<WallTime>,
    pub sealed: SealedSecret,
}

/// A secret encrypted with the cluster's `auth.key`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedSecret {
    /// Version of the `auth.key` that encrypted this secret.
    pub version: u32,
    /// Random nonce, unique to this secret.
    pub nonce: [u8; 12],
    /// Ciphertext and authentication tag.
    pub bytes: Vec<u8>,
}

/// A tenant admin tried to change a rate limit set by a cluster admin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a cluster admin set this key's rate limit, so only a cluster admin can change it")]
pub struct LimitLocked;

impl AccessKeyRecord {
    /// Merges concurrent versions into a key that allows an action only if every version does.
    /// Returns `None` if there are no versions.
    pub fn merge_versions(versions: impl IntoIterator<Item = Self>) -> Option<Self> {
        versions.into_iter().reduce(|one, other| one.intersect(&other))
    }

    fn intersect(mut self, other: &Self) -> Self {
        self.is_revoked |= other.is_revoked;
        self.revision = self.revision.max(other.revision);
        self.grant = self.grant.intersect(&other.grant);
        self.limit = RateLimit::stricter(self.limit, other.limit);
        self.is_limit_locked |= other.is_limit_locked;
        self.secrets.retain_mut(|secret| {
            let same = other.secrets.iter().find(|other| other.sealed == secret.sealed);
            if let Some(KeySecret {
                until: Some(until), ..
            }) = same
            {
                secret.until = Some(secret.until.map_or(*until, |current| current.min(*until)));
            }
            same.is_some()
        });
        self
    }

    /// Returns the ID that clients use for this key, whose canonical ID is `id`.
    #[must_use]
    pub fn public_id(&self, id: AccessKeyId) -> String {
        let chosen = self.grant.chosen_id.as_ref();
        chosen.map_or_else(|| id.to_string(), ToString::to_string)
    }

    /// Returns the approximate memory that the key uses on each node.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let names: usize = self
            .grant
            .namespaces
            .iter()
            .flatten()
            .map(|name| name.as_str().len() + 2 * size_of_val(name))
            .sum();
        let policies: usize = self.grant.policies.iter().map(|policy| policy.text().len()).sum();
        limits::KEY_RECORD_BYTES + names + policies * limits::POLICY_MEMORY_FACTOR
    }

    /// Returns whether this version may replace `current`. Neither a revocation nor a later
    /// revision can be rolled back.
    #[must_use]
    pub fn may_replace(&self, current: &Self) -> bool {
        // Equality is allowed, because a tampered record is restored by rewriting the same
        // revision.
        (self.is_revoked, self.revision) >= (current.is_revoked, current.revision)
    }

    /// Adds a new secret. The previous secret expires no later than `until`, and older secrets are
    /// removed.
    pub fn rotate(&mut self, sealed: SealedSecret, until: WallTime) {
        self.revision += 1;
        self.secrets.truncate(1);
        for last in &mut self.secrets {
            inject_bug!(KeepRotatedSecret, continue);
            last.until = Some(last.until.map_or(until, |current| current.min(until)));
        }
        self.secrets.insert(0, KeySecret { until: None, sealed });
    }

    /// Sets the key's rate limit on behalf of `admin`.
    ///
    /// # Errors
    /// Returns [`LimitLocked`] if a tenant admin tries to change a limit set by a cluster admin.
    pub fn set_limit(&mut self, limit: Option<RateLimit>, admin: &Grant) -> Result<(), LimitLocked> {
        let is_cluster_admin = admin.tenant.is_none();
        if self.is_limit_locked && !is_cluster_admin {
            return Err(LimitLocked);
        }
        self.revision += 1;
        self.limit = limit;
        self.is_limit_locked = is_cluster_admin && limit.is_some();
        Ok(())
    }

    /// Replaces the policy that restricts the key's role. `None` removes the restriction.
    pub fn set_policy(&mut self, policy: Option<Policy>) {
        self.revision += 1;
        self.grant.policies = policy.into_iter().collect();
    }

    /// Revokes the key and drops its secrets and policies. Dropping them saves memory, because
    /// every node keeps revoked keys in memory permanently.
    pub fn revoke(&mut self) {
        self.revision += 1;
        self.is_revoked = true;
        self.secrets.clear();
        self.grant.policies.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::samples::access_key as key;
    use crate::model::security::access::tests::{limited, tenant_grant};
    use crate::model::security::access::{Resource, Role};

    fn secret(number: u8, until: Option<u64>) -> KeySecret {
        KeySecret {
            until: until.map(WallTime::from_millis),
            sealed: SealedSecret {
                version: 1,
                nonce: [number; 12],
                bytes: vec![number],
            },
        }
    }

    #[test]
    fn merging_different_tenants_grants_nothing() {
        let [acme, other] =
            ["acme", "other"].map(|tenant| key(tenant_grant(Role::Admin, tenant), Vec::new()));
        let unrestricted = key(Grant::for_role(Role::Admin), Vec::new());
        for versions in [[unrestricted.clone(), acme.clone()], [acme.clone(), unrestricted]] {
            assert_eq!(AccessKeyRecord::merge_versions(versions), Some(acme.clone()));
        }
        let grant = AccessKeyRecord::merge_versions([acme, other]).unwrap().grant;
        for name in ["acme/shop", "other/shop"] {
            assert_eq!(grant.name_of(&name.parse().unwrap()), None, "{name}");
        }
        assert!(!grant.allows(Role::Admin, Resource::Tenant));
    }

    #[test]
    fn merge_intersects_concurrent_versions() {
        let unrestricted = key(
            Grant::for_role(Role::Admin),
            vec![secret(1, None), secret(2, Some(9))],
        );
        let weaker = key(
            limited(Role::Writer, &["shop", "bank"]),
            vec![secret(3, None), secret(1, Some(5))],
        );
        let concurrent = key(limited(Role::Reader, &["shop", "blog"]), vec![secret(1, Some(7))]);
        let merged = AccessKeyRecord::merge_versions([unrestricted.clone(), weaker, concurrent]).unwrap();
        assert_eq!(
            merged,
            key(limited(Role::Reader, &["shop"]), vec![secret(1, Some(5))])
        );
        let mut revoked = unrestricted.clone();
        let policy = r#"{"Statement": {"Effect": "Deny", "Action": "*", "Resource": "*"}}"#;
        revoked.set_policy(Some(Policy::for_key(policy).unwrap()));
        revoked.revoke();
        assert!(revoked.grant.policies.is_empty(), "revocation drops the policies");
        for versions in [[unrestricted.clone(), revoked.clone()], [revoked, unrestricted]] {
            let merged = AccessKeyRecord::merge_versions(versions).unwrap();
            assert!(merged.is_revoked && merged.secrets.is_empty());
        }
        assert_eq!(AccessKeyRecord::merge_versions([]), None);
    }

    #[test]
    fn stricter_concurrent_limit_wins() {
        let limited = |rate, burst| {
            let mut key = key(Grant::for_role(Role::Reader), Vec::new());
            let admin = tenant_grant(Role::Admin, "acme");
            key.set_limit(RateLimit::new(rate, burst), &admin).unwrap();
            key
        };
        for (one, other, expected) in [
            ((5, 90), (7, 10), (5, 10)),
            ((0, 0), (7, 10), (7, 10)),
            ((7, 10), (0, 0), (7, 10)),
            ((0, 0), (0, 0), (0, 0)),
        ] {
            let versions = [one, other].map(|(rate, burst)| limited(rate, burst));
            let expected = limited(expected.0, expected.1);
            assert_eq!(AccessKeyRecord::merge_versions(versions), Some(expected));
        }
    }

    #[test]
    fn tenant_cannot_change_limit_set_by_cluster() {
        let cluster = Grant::for_role(Role::Admin);
        let acme = tenant_grant(Role::Admin, "acme");
        let mut key = key(acme.clone(), Vec::new());
        let [strict, loose] = [5, 9].map(|rate| RateLimit::new(rate, 0));
        assert_eq!(key.set_limit(loose, &acme), Ok(()));
        let concurrent = key.clone();
        assert_eq!(key.set_limit(strict, &cluster), Ok(()));
        let both = [key.clone(), concurrent];
        for mut key in [key.clone(), AccessKeyRecord::merge_versions(both).unwrap()] {
            assert_eq!(key.set_limit(None, &acme), Err(LimitLocked));
            assert_eq!(key.limit, strict);
        }
        assert_eq!(key.set_limit(None, &cluster), Ok(()));
        assert_eq!(key.set_limit(loose, &acme), Ok(()));
    }

    #[test]
    fn concurrent_policies_all_apply() {
        let policy = |namespace: &str| {
            let text =
                r#"{"Statement": {"Effect": "Allow", "Action": "*", "Resource": "arn:atoll:::NAME/*"}}"#;
            Policy::for_key(&text.replace("NAME", namespace)).unwrap()
        };
        let with = |policy| {
            let mut key = key(Grant::for_role(Role::Reader), Vec::new());
            key.set_policy(policy);
            key
        };
        let [shop, bank] = ["shop", "bank"].map(policy);
        for (policies, expected) in [
            ([Some(&shop), Some(&bank)], vec![&shop, &bank]),
            ([Some(&shop), Some(&shop)], vec![&shop]),
            ([Some(&shop), None], vec![&shop]),
            ([None, Some(&shop)], vec![&shop]),
        ] {
            let versions = policies.map(|policy| with(policy.cloned()));
            let merged = AccessKeyRecord::merge_versions(versions).unwrap();
            assert!(merged.grant.policies.iter().eq(expected));
            assert_eq!(merged.revision, 1);
        }
    }

    #[test]
    fn older_version_cannot_replace_newer() {
        let first = key(Grant::for_role(Role::Reader), vec![secret(1, None)]);
        let mut rotated = first.clone();
        let mut revoked = first.clone();
        rotated.rotate(secret(2, None).sealed, WallTime::from_millis(5));
        revoked.revoke();
        let mut rotated_twice = rotated.clone();
        rotated_twice.rotate(secret(3, None).sealed, WallTime::from_millis(5));
        for (earlier, later) in [
            (&first, &rotated),
            (&rotated, &rotated_twice),
            (&first, &revoked),
            // Revocation wins despite its lower revision.
            (&rotated_twice, &revoked),
        ] {
            assert!(later.may_replace(earlier) && !earlier.may_replace(later));
            assert!(later.may_replace(later));
            // The same two versions, written concurrently in two regions.
            let merged = AccessKeyRecord::merge_versions([earlier.clone(), later.clone()]).unwrap();
            assert!(merged.may_replace(earlier) && merged.may_replace(later));
        }
    }

    #[test]
    fn rotation_keeps_previous_secret_until_expiry() {
        let mut key = key(Grant::for_role(Role::Reader), vec![secret(1, None)]);
        key.rotate(secret(2, None).sealed, WallTime::from_millis(5));
        assert_eq!(key.secrets, [secret(2, None), secret(1, Some(5))]);
        key.rotate(secret(3, None).sealed, WallTime::from_millis(9));
        assert_eq!(key.secrets, [secret(3, None), secret(2, Some(9))]);
    }

    #[test]
    fn key_ids_parse_only_in_canonical_form() {
        let id = AccessKeyId::new(u128::MAX / 255);
        assert_eq!(id.to_string(), "01010101010101010101");
        assert_eq!(AccessKeyId::parse(&id.to_string()), Some(id));
        for bad in [
            "",
            "0101",
            "0101010101010101010A",
            "+1010101010101010101",
            "0101010101010101010é",
        ] {
            assert_eq!(AccessKeyId::parse(bad), None, "{bad}");
        }
    }
}
