//! Access control lists of S3: whom a bucket and its objects let in, besides roles and policies. They allow, and deny nothing.

use serde::{Deserialize, Serialize};

use crate::model::access::{AccessKeyId, Principal};
use crate::model::bucket::{self, Bucket};
use crate::model::policy::{Asker, ConditionKey, Permission};

/// What a list gives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AclRight {
    Read,
    Write,
    ReadAcl,
    WriteAcl,
    FullControl,
}

impl AclRight {
    /// All, in the order in which S3 has them.
    pub const ALL: [Self; 5] = [
        Self::Read,
        Self::Write,
        Self::ReadAcl,
        Self::WriteAcl,
        Self::FullControl,
    ];

    /// As S3 calls it.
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

/// Whom a list means. Those of S3 have them in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Grantee {
    /// Also who shows no key.
    Everybody,
    /// Who shows one, of whatever tenant.
    KeyHolders,
    /// It is only said: what they may do, their keys say.
    BucketOwner,
    Key(AccessKeyId),
}

/// The list of a bucket or of an object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acl {
    /// The key whose object it is; none where that is the bucket's owner.
    pub owner: Option<AccessKeyId>,
    pub grants: Vec<(AclRight, Grantee)>,
}

impl Default for Acl {
    /// Lets nobody in.
    fn default() -> Self {
        Self {
            owner: None,
            grants: vec![(AclRight::FullControl, Grantee::BucketOwner)],
        }
    }
}

impl Acl {
    /// Reads one as it is stored. One that this version cannot read lets nobody in, as where there is none.
    #[must_use]
    pub fn read(text: Option<&str>) -> Self {
        let read = text.and_then(|text| serde_json::from_str(text).ok());
        read.unwrap_or_default()
    }

    /// As it is stored.
    #[must_use]
    pub fn text(&self) -> String {
        serde_json::to_string(self).expect("an ACL contains only strings and numbers")
    }

    /// Whether it lets in more than single keys.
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

/// Whose list gives a permission.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ListOf {
    Bucket,
    Object,
}

/// The list that gives a permission, and the right that it takes there; none of what no list gives.
fn needed(permission: Permission) -> Option<(ListOf, AclRight)> {
    Some(match permission {
        Permission::ListBucket | Permission::ListBucketVersions | Permission::ListBucketMultipartUploads => {
            (ListOf::Bucket, AclRight::Read)
        }
        // Old versions are for those whose bucket it is.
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
    /// Whether the list of an object can give it, which has to be read first.
    #[must_use]
    pub fn is_given_by_objects(self) -> bool {
        needed(self).is_some_and(|(list_of, _)| list_of == ListOf::Object)
    }
}

impl Asker<'_> {
    /// Whether a list lets them do it. That of an object comes with the request, as its tags do.
    pub(super) fn is_listed(&self, permission: Permission, bucket: &Bucket) -> bool {
        let permission = match (permission, self.context.permission) {
            // Who may write by the list of the bucket says what is said of his object when he writes it.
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

    /// Whether somebody may do something with an object that has a list.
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
