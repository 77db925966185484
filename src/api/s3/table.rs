//! The table of S3 operations, with the permission that each requires and the data that it reveals.

use crate::api::reveals::Reveals;
use crate::api::s3::operations::HANDLED;
use crate::model::policy::Permission;

/// An operation that is served on the S3 port.
pub(crate) struct S3Operation {
    pub(crate) name: &'static str,
    /// The method and URI template. Only tests use it, because s3s routes the requests.
    #[cfg_attr(not(test), allow(dead_code, reason = "tests generate their requests from it"))]
    pub(crate) request: &'static str,
    /// `None` if the operation does not address a bucket.
    pub(crate) permission: Option<Permission>,
    pub(crate) reveals: Reveals,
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
pub(crate) fn all() -> impl Iterator<Item = &'static S3Operation> {
    HANDLED.iter().chain(OTHERS)
}
