//! S3 access control lists (ACLs) for buckets and objects. ACLs grant access in addition to roles
//! and policies, and never deny it.

use serde::{Deserialize, Serialize};

use crate::model::access::{AccessKeyId, Principal};
use crate::model::bucket::{self, Bucket};
use crate::model::policy::{Asker, ConditionKey, Permission};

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
    /// The bucket owner. This grant is informational, because the owner's access keys determine its
    /// permissions.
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
    pub fn read(text: Option<&str>) -> Self {
        let read = text.and_then(|text| serde_json::from_str(text).ok());
        read.unwrap_or_default()
    }

    /// Serializes the ACL for storage.
    #[must_use]
    pub fn text(&self) -> String {
        serde_json::to_string(self).expect("an ACL contains only strings and numbers")
    }

    /// Returns whether the ACL grants access to all clients or to all authenticated clients.
    #[must_use]
    pub fn is_public(&self) -> bool {
        let mut grants = self.grants.iter();
        grants.any(|(_, grantee)| matches!(grantee, Grantee::Everybody | Grantee::KeyHolders))
    }

    fn allows(&self, principal: Principal, wanted: AclRight, ignores_public: bool) -> bool {
        let is_meant = |grantee: &Grantee| match grantee {
            Grantee::Everybody => !ignores_public,
            Grantee::KeyHolders => !ignores_public && matches!(principal, Principal::Key(_)),
            Grantee::BucketOwner => false,
            Grantee::Key(id) => principal == Principal::Key(*id),
        };
        self.grants.iter().any(|(right, grantee)| {
            (*right == wanted || *right == AclRight::FullControl) && is_meant(grantee)
        })
    }
}

/// The resource whose ACL can grant a permission.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ListOf {
    Bucket,
    Object,
}

/// Returns the ACL and right that grant `permission`, or `None` if ACLs cannot grant it.
fn needed(permission: Permission) -> Option<(ListOf, AclRight)> {
    Some(match permission {
        Permission::ListBucket | Permission::ListBucketVersions | Permission::ListBucketMultipartUploads => {
            (ListOf::Bucket, AclRight::Read)
        }
        // Deleting specific versions is reserved for the bucket owner.
        Permission::PutObject
        | Permission::DeleteObject
        | Permission::ListMultipartUploadParts
        | Permission::AbortMultipartUpload => (ListOf::Bucket, AclRight::Write),
        Permission::GetBucketAcl => (ListOf::Bucket, AclRight::ReadAcl),
        Permission::PutBucketAcl => (ListOf::Bucket, AclRight::WriteAcl),
        Permission::GetObject | Permission::GetObjectVersion => (ListOf::Object, AclRight::Read),
        Permission::GetObjectAcl | Permission::GetObjectVersionAcl => (ListOf::Object, AclRight::ReadAcl),
        Permission::PutObjectAcl | Permission::PutObjectVersionAcl => (ListOf::Object, AclRight::WriteAcl),
        _ => return None,
    })
}

impl Permission {
    /// Returns whether an object's ACL can grant this permission, in which case the ACL must be
    /// read before authorization.
    #[must_use]
    pub fn is_given_by_objects(self) -> bool {
        needed(self).is_some_and(|(list_of, _)| list_of == ListOf::Object)
    }
}

impl Asker<'_> {
    /// Returns whether an ACL grants `permission` to the requester. An object's ACL is passed in
    /// the request context, like its tags.
    pub(super) fn is_listed(&self, permission: Permission, bucket: &Bucket) -> bool {
        let permission = match (permission, self.context.permission) {
            // Write access through the bucket ACL includes setting the object's ACL and tags during
            // the upload.
            (Permission::PutObjectAcl | Permission::PutObjectTagging, Some(Permission::PutObject)) => {
                Permission::PutObject
            }
            _ => permission,
        };
        let Some((list_of, right)) = needed(permission).filter(|_| bucket.takes_acls()) else {
            return false;
        };
        let mut values = self.context.values.iter();
        let text = match list_of {
            ListOf::Bucket => bucket.documents.get(bucket::ACL),
            ListOf::Object => values
                .find(|(key, _)| *key == ConditionKey::ObjectAcl)
                .map(|(_, text)| text),
        };
        let ignores_public = bucket.has_block(bucket::IGNORE_PUBLIC_ACLS);
        Acl::read(text.map(String::as_str)).allows(self.principal, right, ignores_public)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::model::hlc::WallTime;
    use crate::model::limits;
    use crate::model::policy::{Asked, Policy, RequestContext};

    fn key(number: u128) -> AccessKeyId {
        AccessKeyId::new(number << 48)
    }

    fn list(right: AclRight, grantee: Grantee) -> String {
        let acl = Acl {
            owner: None,
            grants: vec![(right, grantee)],
        };
        assert_eq!(Acl::read(Some(&acl.text())), acl);
        acl.text()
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
    fn who_writes_by_a_list_says_what_is_said_of_his_object() {
        let writable = list(AclRight::Write, Grantee::Everybody);
        let writable = bucket(&[(bucket::ACL, &writable)]);
        let photos = "photos".parse().unwrap();
        for (permission, asked_for, expected) in [
            (Permission::PutObjectAcl, Permission::PutObject, true),
            (Permission::PutObjectTagging, Permission::PutObject, true),
            (Permission::GetObject, Permission::PutObject, false),
            (Permission::PutObjectAcl, Permission::PutObjectAcl, false),
        ] {
            let context = RequestContext {
                permission: Some(asked_for),
                values: Vec::new(),
            };
            let asker = Asker {
                principal: Principal::Stranger,
                grant: None,
                context: &context,
                now: WallTime::default(),
                steps: Cell::new(limits::POLICY_STEPS_MAX),
            };
            let asked = Asked::of(permission, &photos, Some("a"));
            assert_eq!(asker.may_use(&asked, &writable, None), expected, "{permission}");
            assert!(!asker.may_use(&asked, &writable, Some(&Policy::closed())));
        }
    }

    /// Returns whether `principal` has `permission` on an object with the given ACL.
    fn may(
        principal: Principal,
        permission: Permission,
        (bucket, policy): (&Bucket, Option<&Policy>),
        of_object: &str,
    ) -> bool {
        let context = RequestContext {
            permission: None,
            values: vec![(ConditionKey::ObjectAcl, of_object.to_owned())],
        };
        let asker = Asker {
            principal,
            grant: None,
            context: &context,
            now: WallTime::default(),
            steps: Cell::new(limits::POLICY_STEPS_MAX),
        };
        let photos = "photos".parse().unwrap();
        asker.may_use(&Asked::of(permission, &photos, Some("a")), bucket, policy)
    }

    #[test]
    fn a_list_lets_in_whom_it_names_to_do_what_it_says() {
        use AclRight::{FullControl, Read};
        use Grantee::{Everybody, Key, KeyHolders};
        use Permission::{DeleteBucket, GetObject, PutObject, PutObjectAcl};
        let (strangers, ada) = (Principal::Stranger, key(1));
        let [of_ada, of_bob] = [ada, key(2)].map(Principal::Key);
        for (right, grantee, principal, permission, expected) in [
            (Read, Everybody, strangers, GetObject, true),
            (Read, KeyHolders, strangers, GetObject, false),
            (Read, KeyHolders, of_bob, GetObject, true),
            (Read, Key(ada), of_bob, GetObject, false),
            (Read, Key(ada), of_ada, GetObject, true),
            (Read, Key(ada), of_ada, PutObjectAcl, false),
            (FullControl, Key(ada), of_ada, PutObjectAcl, true),
            (FullControl, Everybody, of_ada, PutObject, false),
            (FullControl, Everybody, of_ada, DeleteBucket, false),
        ] {
            let list = list(right, grantee);
            let found = may(principal, permission, (&bucket(&[]), None), &list);
            assert_eq!(found, expected, "{list} {principal:?} {permission}");
        }
        let shared = list(AclRight::Write, Key(ada));
        let shared = bucket(&[(bucket::ACL, &shared)]);
        for (permission, expected) in [
            (PutObject, true),
            (Permission::DeleteObjectVersion, false),
            (GetObject, false),
            (Permission::ListBucket, false),
        ] {
            assert_eq!(
                may(of_ada, permission, (&shared, None), "new"),
                expected,
                "{permission}"
            );
        }
    }

    #[test]
    fn lists_count_only_where_nothing_speaks_against_them() {
        let public = list(AclRight::Read, Grantee::Everybody);
        let may = |bucket: &Bucket, policy: Option<&Policy>| {
            may(
                Principal::Stranger,
                Permission::GetObject,
                (bucket, policy),
                &public,
            )
        };
        assert!(may(&bucket(&[]), None));
        assert!(!may(&bucket(&[]), Some(&Policy::closed())));
        for document in [
            (bucket::OWNERSHIP, bucket::BUCKET_OWNER_ENFORCED),
            (bucket::PUBLIC_ACCESS_BLOCK, "BlockPublicAcls IgnorePublicAcls"),
        ] {
            assert!(!may(&bucket(&[document]), None), "{document:?}");
        }
    }
}
