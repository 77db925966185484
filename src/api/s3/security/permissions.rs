//! Maps S3 operations to policy permissions and condition values.

use std::borrow::Cow;

use atoll_core::model::ids::Namespace;
use atoll_core::model::objects::CLASS_HEADER;
use atoll_core::model::objects::object::{CANNED_ACL, ObjectVersion};
use atoll_core::model::security::policy::{ConditionKey, Permission, RequestContext};
use atoll_core::model::time::WallTime;
use axum::http::HeaderMap;
use axum::http::request::Parts;
use s3s::dto::CopySource;
use serde::Deserialize as _;
use serde::de::IntoDeserializer as _;
use serde::de::value::{Error, StrDeserializer};

use crate::access;
use crate::s3::objects::{encryption, lock};
use crate::s3::protocol::headers::{self, header_text};
use crate::s3::security::guard;
use crate::s3::table;

/// The operation, bucket and key of a request to authorize.
#[derive(Clone)]
pub(in crate::s3) struct RequestedOperation {
    pub(in crate::s3) operation: String,
    pub(in crate::s3) bucket: Option<String>,
    pub(in crate::s3) key: Option<String>,
}

/// An operation to authorize, with its target and attributes.
#[derive(Clone, Copy)]
pub(in crate::s3) struct AccessAttempt<'a> {
    pub(in crate::s3) operation: &'a str,
    pub(in crate::s3) bucket: &'a Namespace,
    pub(in crate::s3) key: Option<&'a str>,
    /// The requested version ID.
    pub(in crate::s3) version: Option<&'a str>,
    /// Tags that the operation sets on the object.
    pub(in crate::s3) tags: &'a [(String, String)],
    /// Headers derived from form fields, used instead of the request headers.
    pub(in crate::s3) headers: Option<&'a HeaderMap>,
    /// ID of the multipart upload that the operation writes to.
    pub(in crate::s3) upload: Option<&'a str>,
    /// Condition values of the lock that the request's document sets.
    pub(in crate::s3) lock: &'a [(ConditionKey, String)],
}

/// Parses a permission name.
fn parse_permission(name: &str) -> Option<Permission> {
    let name: StrDeserializer<'_, Error> = name.into_deserializer();
    Permission::deserialize(name).ok()
}

/// Returns the permission that an operation requires.
pub(in crate::s3) fn permission(operation: &str, has_version_id: bool) -> Permission {
    if has_version_id {
        version_permission(operation)
    } else {
        base_permission(operation)
    }
}

/// Returns whether an operation can address a specific object version.
pub(in crate::s3) fn supports_versions(operation: &str) -> bool {
    version_permission(operation) != base_permission(operation)
}

/// Returns the permission that an operation requires with a version ID.
fn version_permission(operation: &str) -> Permission {
    let base = base_permission(operation);
    let name = base.to_string().replace("Object", "ObjectVersion");
    parse_permission(name.trim_start_matches("s3:")).unwrap_or(base)
}

/// Returns the permission that an operation requires without a version ID.
pub(in crate::s3) fn base_permission(operation: &str) -> Permission {
    let declared = table::all().find(|declared| declared.name == operation);
    match declared.and_then(|declared| declared.permission) {
        Some(permission) => permission,
        // Unimplemented operations have no permission of their own. Fall back to a permission on
        // bucket settings, so callers that have it get `NotImplemented` instead of `AccessDenied`.
        None if ["Get", "Head", "List"]
            .iter()
            .any(|verb| operation.starts_with(verb)) =>
        {
            Permission::GetBucketVersioning
        }
        None => Permission::PutBucketVersioning,
    }
}

/// Returns the copy source normalized to `BUCKET/KEY`. This prevents a client from bypassing a
/// policy condition by spelling the source differently.
fn normalized_copy_source(headers: &HeaderMap) -> Option<String> {
    let raw = headers.get("x-amz-copy-source")?;
    Some(match headers::copy_source(headers) {
        Some(CopySource::Bucket { bucket, key, .. }) => format!("{bucket}/{key}"),
        // The copy fails later, because the source is invalid.
        _ => String::from_utf8_lossy(raw.as_bytes()).into_owned(),
    })
}

impl<'a> AccessAttempt<'a> {
    pub(in crate::s3) fn new(operation: &'a str, bucket: &'a Namespace, key: Option<&'a str>) -> Self {
        Self {
            operation,
            bucket,
            key,
            version: None,
            tags: &[],
            headers: None,
            upload: None,
            lock: &[],
        }
    }

    pub(in crate::s3) fn permission(&self) -> Permission {
        permission(self.operation, self.version.is_some())
    }

    /// Returns whether the request's headers set the attributes of a new object.
    pub(in crate::s3) fn describes_new_object(&self) -> bool {
        matches!(
            self.operation,
            "PutObject" | "PostObject" | "CopyObject" | "CreateMultipartUpload"
        )
    }

    /// Collects the request's values for evaluating policy conditions.
    ///
    /// A header or parameter is included only if the operation uses it. Otherwise a client could
    /// satisfy a condition by sending a value that has no effect (decision 0051).
    pub(in crate::s3) fn context(&self, head: &Parts) -> RequestContext {
        use ConditionKey::{Acl, Delimiter, MaxKeys, MetadataDirective, Prefix, StorageClass};
        let used: &[ConditionKey] = match self.operation {
            "ListObjects" | "ListObjectsV2" | "ListObjectVersions" => &[Prefix, Delimiter, MaxKeys],
            "ListMultipartUploads" => &[Prefix, Delimiter],
            "PutObject" | "PostObject" | "CreateMultipartUpload" => &[Acl, StorageClass],
            "PutObjectAcl" | "CreateBucket" | "PutBucketAcl" => &[Acl],
            "CopyObject" => &[Acl, StorageClass, ConditionKey::CopySource, MetadataDirective],
            "UploadPartCopy" => &[ConditionKey::CopySource],
            _ => &[],
        };
        let headers = self.headers.unwrap_or(&head.headers);
        let parameter = |name| guard::parameter(head, name).map(Cow::into_owned);
        let header = |name: &str| {
            header_text(headers, name)
                .filter(|value| !value.is_empty())
                .map(str::to_owned)
        };
        let values = used.iter().filter_map(|key| {
            let value = match key {
                Prefix => parameter("prefix"),
                Delimiter => parameter("delimiter"),
                MaxKeys => parameter("max-keys"),
                Acl => header("x-amz-acl"),
                StorageClass => header(CLASS_HEADER),
                MetadataDirective => header("x-amz-metadata-directive"),
                ConditionKey::CopySource => normalized_copy_source(headers),
                _ => None,
            };
            Some((key.clone(), value?))
        });
        let version = self.version.map(|id| (ConditionKey::VersionId, id.to_owned()));
        let mut context = access::policy_context(&head.headers, &head.extensions);
        context.permission = Some(self.permission());
        context.values.extend(
            values
                .chain(version)
                .chain(tag_values(self.tags))
                .chain(self.lock.iter().cloned()),
        );
        if self.describes_new_object() {
            let requested = encryption::policy_headers(headers);
            context.values.extend(encryption::condition_values(&requested));
        }
        context
    }
}

fn tag_values(tags: &[(String, String)]) -> impl Iterator<Item = (ConditionKey, String)> {
    tags.iter().flat_map(|(name, value)| {
        [
            (ConditionKey::RequestObjectTagKeys, name.clone()),
            (ConditionKey::RequestObjectTag(name.clone()), value.clone()),
        ]
    })
}

/// Replaces the tags, canned ACL, encryption, lock and class in a policy context with those
/// specified when the multipart upload was created.
pub(in crate::s3) fn set_upload_values(context: &mut RequestContext, upload: &ObjectVersion, now: WallTime) {
    context.values.retain(|(key, _)| !key.describes_new_object());
    let acl = upload
        .headers
        .iter()
        .filter(|(name, _)| name == CANNED_ACL)
        .map(|(_, canned)| (ConditionKey::Acl, canned.clone()));
    context.values.extend(acl.chain(tag_values(&upload.tags)));
    context
        .values
        .extend(encryption::condition_values(&upload.headers));
    context.values.extend(lock::condition_values(upload.lock(), now));
    context
        .values
        .push((ConditionKey::StorageClass, upload.storage().class.to_string()));
}

#[cfg(test)]
mod tests {
    use atoll_core::model::security::Role;
    use axum::http::Request;

    use super::*;

    #[test]
    fn operations_map_to_aws_permissions() {
        for (operation, has_version_id, expected) in [
            ("GetObject", false, "s3:GetObject"),
            ("HeadObject", true, "s3:GetObjectVersion"),
            ("GetObjectTagging", true, "s3:GetObjectVersionTagging"),
            ("DeleteObjects", true, "s3:DeleteObjectVersion"),
            ("UploadPart", false, "s3:PutObject"),
            ("ListObjectsV2", false, "s3:ListBucket"),
            ("DeleteBucketCors", false, "s3:PutBucketCORS"),
            ("GetPublicAccessBlock", false, "s3:GetBucketPublicAccessBlock"),
            (
                "DeleteBucketOwnershipControls",
                false,
                "s3:PutBucketOwnershipControls",
            ),
            ("GetBucketPolicyStatus", false, "s3:GetBucketPolicyStatus"),
        ] {
            let found = permission(operation, has_version_id).to_string();
            assert_eq!(found, expected, "{operation}");
        }
    }

    #[test]
    fn unknown_write_operations_require_admin() {
        for (operation, role) in [
            ("GetObject", Role::Reader),
            ("HeadBucket", Role::Reader),
            ("ListParts", Role::Reader),
            ("GetBucketInventoryConfiguration", Role::Reader),
            ("UploadPartCopy", Role::Writer),
            ("AbortMultipartUpload", Role::Writer),
            ("GetBucketPolicy", Role::Admin),
            ("CreateBucket", Role::Admin),
            ("PutBucketLifecycleConfiguration", Role::Admin),
            ("PutPublicAccessBlock", Role::Admin),
            ("RenameObject", Role::Admin),
        ] {
            assert_eq!(base_permission(operation).role(), role, "{operation}");
        }
    }

    #[test]
    fn condition_values_come_from_request() {
        let request = Request::builder().uri("/photos?prefix=a%2Fb&max-keys=7");
        let request = request.header("x-amz-acl", "private");
        let request = request.header("x-amz-copy-source", "/music/%61+b%2B?versionId=null");
        let (head, ()) = request.body(()).unwrap().into_parts();
        let bucket = "photos".parse().unwrap();
        let tags = [("colour".to_owned(), "blue".to_owned())];
        let attempt = AccessAttempt {
            version: Some("null"),
            tags: &tags,
            ..AccessAttempt::new("CopyObject", &bucket, Some("k"))
        };
        let mut context = attempt.context(&head);
        assert_eq!(context.permission, Some(Permission::PutObject));
        let listing = AccessAttempt::new("ListObjects", &bucket, None);
        context.values.extend(listing.context(&head).values);
        for (key, value) in [
            (ConditionKey::Prefix, "a/b"),
            (ConditionKey::MaxKeys, "7"),
            (ConditionKey::Acl, "private"),
            (ConditionKey::CopySource, "music/a b+"),
            (ConditionKey::VersionId, "null"),
            (ConditionKey::RequestObjectTagKeys, "colour"),
            (ConditionKey::RequestObjectTag("colour".to_owned()), "blue"),
        ] {
            let value = (key, value.to_owned());
            assert!(context.values.contains(&value), "{value:?}: {context:?}");
        }
    }
}
