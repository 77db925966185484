//! The table of S3 operations, with the permission that each requires and the data that it reveals.

use atoll_core::model::security::policy::Permission;

use crate::reveals::Reveals;
use crate::s3::operations::HANDLED;

/// An operation that is served on the S3 port.
pub struct S3Operation {
    pub name: &'static str,
    /// The method and URI template. Only tests use it, because s3s routes the requests.
    #[cfg_attr(not(test), allow(dead_code, reason = "tests generate their requests from it"))]
    pub request: &'static str,
    /// `None` if the operation does not address a bucket.
    pub permission: Option<Permission>,
    pub reveals: Reveals,
}

/// Operations that have no method in `operations`.
const OTHERS: &[S3Operation] = &[
    S3Operation {
        name: "PostObject",
        request: "POST /{bucket}",
        permission: Some(Permission::PutObject),
        reveals: Reveals::Settings,
    },
    S3Operation {
        name: "AssumeRole",
        request: "POST /?Action=AssumeRole",
        permission: None,
        reveals: Reveals::Nothing,
    },
    S3Operation {
        name: "AssumeRoleWithWebIdentity",
        request: "POST /?Action=AssumeRoleWithWebIdentity",
        permission: None,
        reveals: Reveals::Nothing,
    },
];

/// Iterates over all operations.
pub fn all() -> impl Iterator<Item = &'static S3Operation> {
    HANDLED.iter().chain(OTHERS)
}
