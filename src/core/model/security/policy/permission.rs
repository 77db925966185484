//! The actions that policies allow and deny. S3 actions use their AWS names, and Atoll-specific
//! actions start with `atoll:`.

use std::cell::Cell;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::model::security::access::Role;
use crate::model::security::policy::pattern::{Pattern, PatternSyntax, lower_case};

macro_rules! permissions {
    ($($service:literal $role:ident: $($name:ident)*;)*) => {
        /// A policy action. Variant order is part of the wire format, so only append new variants.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
        pub enum Permission {
            $($($name,)*)*
        }

        /// Every permission with its name and required role.
        const ALL: &[(Permission, &str, Role)] = &[
            $($((Permission::$name, concat!($service, stringify!($name)), Role::$role),)*)*
        ];
    };
}

permissions! {
    "s3:" Reader:
        GetObject GetObjectVersion GetObjectAttributes GetObjectVersionAttributes GetObjectAcl GetObjectVersionAcl
        GetObjectTagging GetObjectVersionTagging ListAllMyBuckets ListBucket ListBucketVersions
        ListBucketMultipartUploads ListMultipartUploadParts GetBucketLocation GetBucketAcl GetBucketVersioning
        GetBucketTagging GetBucketCORS GetBucketOwnershipControls GetBucketPolicyStatus GetLifecycleConfiguration;
    "s3:" Writer:
        PutObject PutObjectAcl PutObjectVersionAcl PutObjectTagging PutObjectVersionTagging DeleteObject
        DeleteObjectVersion DeleteObjectTagging DeleteObjectVersionTagging AbortMultipartUpload;
    "s3:" Admin:
        CreateBucket DeleteBucket PutBucketAcl PutBucketVersioning PutBucketTagging PutBucketCORS
        PutBucketOwnershipControls PutLifecycleConfiguration GetBucketPolicy PutBucketPolicy DeleteBucketPolicy;
    "atoll:" Reader: GetRecord ListRecords GetNamespace;
    "atoll:" Writer: PutRecord DeleteRecord;
    "atoll:" Admin: ConfigureNamespace GetCluster ChangeCluster;
    "s3:" Reader: GetBucketPublicAccessBlock;
    "s3:" Admin: PutBucketPublicAccessBlock;
    "atoll:" Admin: DropNamespace;
    "atoll:" Writer: ManageConsumer;
    "s3:" Reader: GetBucketNotification;
    "s3:" Admin: PutBucketNotification;
    "s3:" Reader: GetBucketLogging;
    "s3:" Admin: PutBucketLogging;
    "s3:" Reader: GetEncryptionConfiguration;
    "s3:" Admin: PutEncryptionConfiguration;
    "s3:" Reader: GetBucketObjectLockConfiguration GetObjectRetention GetObjectLegalHold;
    "s3:" Writer: PutObjectRetention;
    "s3:" Admin: PutBucketObjectLockConfiguration PutObjectLegalHold BypassGovernanceRetention;
    "s3:" Writer: RestoreObject;
    "s3:" Reader: GetBucketWebsite;
    "s3:" Admin: PutBucketWebsite DeleteBucketWebsite;
}

/// S3 actions that Atoll does not implement. They are accepted because policies written for AWS may
/// contain them.
const UNSUPPORTED_S3_ACTIONS: &str = "GetAccelerateConfiguration GetAnalyticsConfiguration \
    GetBucketRequestPayment \
    GetIntelligentTieringConfiguration GetInventoryConfiguration GetMetricsConfiguration \
    GetObjectTorrent GetObjectVersionForReplication GetObjectVersionTorrent \
    GetReplicationConfiguration ObjectOwnerOverrideToBucketOwner PutAccelerateConfiguration PutAnalyticsConfiguration \
    PutBucketRequestPayment \
    PutIntelligentTieringConfiguration PutInventoryConfiguration \
    PutMetricsConfiguration PutReplicationConfiguration ReplicateDelete ReplicateObject \
    ReplicateTags";

impl Permission {
    /// Returns the permissions that an action name covers. The name may contain wildcards.
    #[must_use]
    pub fn matching(name: &str) -> Vec<Self> {
        let set = PermissionSet::from_names(&[name.to_owned()]).unwrap_or(PermissionSet(0));
        let all = ALL.iter().map(|(permission, ..)| *permission);
        all.filter(|permission| set.contains(*permission)).collect()
    }

    /// Returns the minimum role that has this permission in the absence of policies.
    #[must_use]
    pub fn role(self) -> Role {
        let (_, _, role) = ALL[self as usize];
        role
    }

    /// Returns whether this is an S3 action, to which bucket policies apply.
    #[must_use]
    pub fn is_s3(self) -> bool {
        let (_, action, _) = ALL[self as usize];
        action.starts_with("s3:")
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (_, action, _) = ALL[*self as usize];
        f.write_str(action)
    }
}

/// A bitset of the permissions that a statement covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PermissionSet(u128);

const _: () = assert!(ALL.len() <= 128, "every permission needs a bit in PermissionSet");

impl PermissionSet {
    pub(super) const ALL: Self = Self(u128::MAX);

    /// Builds the set from case-insensitive action names, which may contain wildcards.
    ///
    /// # Errors
    /// Fails if a name matches no action. A misspelled name could otherwise allow an action that it
    /// was meant to deny.
    pub(super) fn from_names(names: &[String]) -> Result<Self, String> {
        let mut bits = 0;
        for name in names {
            let lowercase: String = lower_case(name.chars()).collect();
            let pattern = Pattern::new(&lowercase, PatternSyntax::Wildcards)?;
            // Action names are short, so no step budget is needed.
            let steps = Cell::new(u32::MAX);
            let is_match = |action: &str| pattern.matches(lower_case(action.chars()), None, &steps);
            let matched: u128 = ALL
                .iter()
                .enumerate()
                .filter(|(_, (_, action, _))| is_match(action))
                .map(|(index, _)| 1_u128 << index)
                .sum();
            let matches_unsupported = |action: &str| {
                let action = "s3:".chars().chain(action.chars());
                pattern.matches(lower_case(action), None, &steps)
            };
            if matched == 0 && !UNSUPPORTED_S3_ACTIONS.split_whitespace().any(matches_unsupported) {
                return Err(format!("unknown action {name:?}"));
            }
            bits |= matched;
        }
        Ok(Self(bits))
    }

    /// Returns the complement of this set.
    pub(super) fn inverted(self) -> Self {
        Self(!self.0)
    }

    pub(super) fn contains(self, permission: Permission) -> bool {
        self.0 & (1 << permission as u32) != 0
    }
}
