//! S3 access control lists (ACLs) for buckets and objects. ACLs grant access in addition to roles
//! and policies, and never deny it.

use serde::{Deserialize, Serialize};

use crate::model::objects::bucket::{self, Bucket};
use crate::model::security::access::{AccessKeyId, Principal};
use crate::model::security::policy::{ConditionKey, Permission, Requester};

/// A permission that an ACL can grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AclRight {
    Read,
    Write,
    ReadAcl,
    WriteAcl,
    FullControl,
}

impl AclRight {
    /// All rights, in S3's order.
    pub const ALL: [Self; 5] = [
        Self::Read,
        Self::Write,
        Self::ReadAcl,
        Self::WriteAcl,
        Self::FullControl,
    ];

    /// Returns the S3 name of the right.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "READ",
            Self::Write => "WRITE",
            Self::ReadAcl => "READ_ACP",
            Self::WriteAcl => "WRITE_ACP",
            Self::FullControl => "FULL_CONTROL",
        }
    }
}

/// The recipient of an ACL grant. Variants are in the order in which S3 lists grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Grantee {
    /// All clients, including anonymous clients.
    Everybody,
    /// Any client with an access key, from any tenant.
    KeyHolders,
    /// The bucket owner. A grant to the owner has no effect on authorization, because the owner's
    /// permissions come from its access keys.
    BucketOwner,
    Key(AccessKeyId),
}

/// The ACL of a bucket or an object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acl {
    /// The access key that owns the object, or `None` for the bucket owner.
    pub owner: Option<AccessKeyId>,
    pub grants: Vec<(AclRight, Grantee)>,
}

impl Default for Acl {
    /// Returns the private ACL, which grants no additional access.
    fn default() -> Self {
        Self {
            owner: None,
            grants: vec![(AclRight::FullControl, Grantee::BucketOwner)],
        }
    }
}

impl Acl {
    /// Parses a stored ACL. A missing or unparsable ACL is treated as private.
    #[must_use]
    pub fn from_stored(text: Option<&str>) -> Self {
        let parsed = text.and_then(|text| serde_json::from_str(text).ok());
        parsed.unwrap_or_default()
    }

    /// Serializes the ACL for storage.
    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("an ACL contains only strings and numbers")
    }

    /// Returns whether the ACL grants access to all clients or to all authenticated clients.
    #[must_use]
    pub fn is_public(&self) -> bool {
        self.grants
            .iter()
            .any(|(_, grantee)| matches!(grantee, Grantee::Everybody | Grantee::KeyHolders))
    }

    fn allows(&self, principal: Principal, required: AclRight, ignores_public: bool) -> bool {
        let matches_principal = |grantee: &Grantee| match grantee {
            Grantee::Everybody => !ignores_public,
            Grantee::KeyHolders => {
                !ignores_public && matches!(principal, Principal::Key(_) | Principal::User(_))
            }
            Grantee::BucketOwner => false,
            Grantee::Key(id) => principal == Principal::Key(*id),
        };
        self.grants.iter().any(|(right, grantee)| {
            (*right == required || *right == AclRight::FullControl) && matches_principal(grantee)
        })
    }
}

/// The resource whose ACL can grant a permission.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AclTarget {
    Bucket,
    Object,
}

/// Returns which ACL (bucket or object) can grant `permission`, and the right that it must contain.
/// Returns `None` if no ACL can grant the permission.
fn required_right(permission: Permission) -> Option<(AclTarget, AclRight)> {
    Some(match permission {
        Permission::ListBucket | Permission::ListBucketVersions | Permission::ListBucketMultipartUploads => {
            (AclTarget::Bucket, AclRight::Read)
        }
        // Deleting specific versions is reserved for the bucket owner.
        Permission::PutObject
        | Permission::DeleteObject
        | Permission::ListMultipartUploadParts
        | Permission::AbortMultipartUpload => (AclTarget::Bucket, AclRight::Write),
        Permission::GetBucketAcl => (AclTarget::Bucket, AclRight::ReadAcl),
        Permission::PutBucketAcl => (AclTarget::Bucket, AclRight::WriteAcl),
        Permission::GetObject | Permission::GetObjectVersion => (AclTarget::Object, AclRight::Read),
        Permission::GetObjectAcl | Permission::GetObjectVersionAcl => (AclTarget::Object, AclRight::ReadAcl),
        Permission::PutObjectAcl | Permission::PutObjectVersionAcl => (AclTarget::Object, AclRight::WriteAcl),
        _ => return None,
    })
}

impl Permission {
    /// Returns whether an object's ACL can grant this permission, in which case the ACL must be
    /// read before authorization.
    #[must_use]
    pub fn is_grantable_by_object_acl(self) -> bool {
        required_right(self).is_some_and(|(target, _)| target == AclTarget::Object)
    }
}

impl Requester<'_> {
    /// Returns whether an ACL grants `permission` to the requester. Object ACLs are read from the
    /// request context, which also carries the object's tags.
    pub(super) fn is_allowed_by_acl(&self, permission: Permission, bucket: &Bucket) -> bool {
        let permission = match (permission, self.context.permission) {
            // Write access through the bucket ACL includes setting the object's ACL and tags during
            // the upload.
            (Permission::PutObjectAcl | Permission::PutObjectTagging, Some(Permission::PutObject)) => {
                Permission::PutObject
            }
            _ => permission,
        };
        let Some((target, right)) = required_right(permission).filter(|_| bucket.acls_enabled()) else {
            return false;
        };
        let mut values = self.context.values.iter();
        let text = match target {
            AclTarget::Bucket => bucket.documents.get(bucket::ACL),
            AclTarget::Object => values
                .find(|(key, _)| *key == ConditionKey::ObjectAcl)
                .map(|(_, text)| text),
        };
        let ignores_public = bucket.has_public_access_block(bucket::IGNORE_PUBLIC_ACLS);
        Acl::from_stored(text.map(String::as_str)).allows(self.principal, right, ignores_public)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::model::limits;
    use crate::model::security::policy::{AccessRequest, Policy, RequestContext};
    use crate::model::time::WallTime;

    fn key(number: u128) -> AccessKeyId {
        AccessKeyId::new(number << 48)
    }

    fn acl_json(right: AclRight, grantee: Grantee) -> String {
        let acl = Acl {
            owner: None,
            grants: vec![(right, grantee)],
        };
        assert_eq!(Acl::from_stored(Some(&acl.to_json())), acl);
        acl.to_json()
    }

    fn bucket(documents: &[(&str, &str)]) -> Bucket {
        let documents = documents.iter();
        Bucket {
            documents: documents
                .map(|(name, text)| ((*name).to_owned(), (*text).to_owned()))
                .collect(),
            ..Bucket::default()
        }
    }

    #[test]
    fn write_grant_allows_acl_and_tags_on_upload() {
        let writable = acl_json(AclRight::Write, Grantee::Everybody);
        let writable = bucket(&[(bucket::ACL, &writable)]);
        let photos = "photos".parse().unwrap();
        for (permission, requested, expected) in [
            (Permission::PutObjectAcl, Permission::PutObject, true),
            (Permission::PutObjectTagging, Permission::PutObject, true),
            (Permission::GetObject, Permission::PutObject, false),
            (Permission::PutObjectAcl, Permission::PutObjectAcl, false),
        ] {
            let context = RequestContext {
                permission: Some(requested),
                values: Vec::new(),
            };
            let requester = Requester {
                principal: Principal::Anonymous,
                grant: None,
                context: &context,
                now: WallTime::default(),
                steps: Cell::new(limits::POLICY_STEPS_MAX),
            };
            let request = AccessRequest::for_namespace(permission, &photos, Some("a"));
            assert_eq!(
                requester.is_allowed_on_bucket(&request, &writable, None),
                expected,
                "{permission}"
            );
            assert!(!requester.is_allowed_on_bucket(&request, &writable, Some(&Policy::deny_all())));
        }
    }

    /// Returns whether `principal` has `permission` on an object with the given ACL.
    fn is_allowed(
        principal: Principal,
        permission: Permission,
        (bucket, policy): (&Bucket, Option<&Policy>),
        object_acl: &str,
    ) -> bool {
        let context = RequestContext {
            permission: None,
            values: vec![(ConditionKey::ObjectAcl, object_acl.to_owned())],
        };
        let requester = Requester {
            principal,
            grant: None,
            context: &context,
            now: WallTime::default(),
            steps: Cell::new(limits::POLICY_STEPS_MAX),
        };
        let photos = "photos".parse().unwrap();
        requester.is_allowed_on_bucket(
            &AccessRequest::for_namespace(permission, &photos, Some("a")),
            bucket,
            policy,
        )
    }

    #[test]
    fn acl_grants_only_listed_rights_to_listed_grantees() {
        use AclRight::{FullControl, Read};
        use Grantee::{Everybody, Key, KeyHolders};
        use Permission::{DeleteBucket, GetObject, PutObject, PutObjectAcl};
        let anonymous = Principal::Anonymous;
        let ada = key(1);
        let [ada_principal, bob_principal] = [ada, key(2)].map(Principal::Key);
        for (right, grantee, principal, permission, expected) in [
            (Read, Everybody, anonymous, GetObject, true),
            (Read, KeyHolders, anonymous, GetObject, false),
            (Read, KeyHolders, bob_principal, GetObject, true),
            (Read, Key(ada), bob_principal, GetObject, false),
            (Read, Key(ada), ada_principal, GetObject, true),
            (Read, Key(ada), ada_principal, PutObjectAcl, false),
            (FullControl, Key(ada), ada_principal, PutObjectAcl, true),
            (FullControl, Everybody, ada_principal, PutObject, false),
            (FullControl, Everybody, ada_principal, DeleteBucket, false),
        ] {
            let acl_json = acl_json(right, grantee);
            let found = is_allowed(principal, permission, (&bucket(&[]), None), &acl_json);
            assert_eq!(found, expected, "{acl_json} {principal:?} {permission}");
        }
        let shared = acl_json(AclRight::Write, Key(ada));
        let shared = bucket(&[(bucket::ACL, &shared)]);
        for (permission, expected) in [
            (PutObject, true),
            (Permission::DeleteObjectVersion, false),
            (GetObject, false),
            (Permission::ListBucket, false),
        ] {
            assert_eq!(
                is_allowed(ada_principal, permission, (&shared, None), "new"),
                expected,
                "{permission}"
            );
        }
    }

    #[test]
    fn policy_and_bucket_settings_override_acls() {
        let public = acl_json(AclRight::Read, Grantee::Everybody);
        let is_allowed = |bucket: &Bucket, policy: Option<&Policy>| {
            is_allowed(
                Principal::Anonymous,
                Permission::GetObject,
                (bucket, policy),
                &public,
            )
        };
        assert!(is_allowed(&bucket(&[]), None));
        assert!(!is_allowed(&bucket(&[]), Some(&Policy::deny_all())));
        for document in [
            (bucket::OWNERSHIP, bucket::BUCKET_OWNER_ENFORCED),
            (bucket::PUBLIC_ACCESS_BLOCK, "BlockPublicAcls IgnorePublicAcls"),
        ] {
            assert!(!is_allowed(&bucket(&[document]), None), "{document:?}");
        }
    }
}
