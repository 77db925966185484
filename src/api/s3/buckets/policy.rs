//! Bucket policy operations. Policy evaluation is in `core/model/security/policy`.

use atoll_core::model::objects::bucket;
use atoll_core::model::security::policy::Policy;
use axum::http::{HeaderMap, HeaderValue, header};
use s3s::dto::{GetBucketPolicyOutput, GetBucketPolicyStatusOutput, PolicyStatus};
use s3s::{S3ErrorCode, S3Response};

use crate::access;
use crate::credentials;
use crate::s3::buckets::documents::Document;
use crate::s3::protocol::errors::{S3Result, error};
use crate::s3::request::call::Call;
use crate::s3::security::acl;

pub(in crate::s3) async fn bucket_policy(call: &Call) -> S3Result<S3Response<GetBucketPolicyOutput>> {
    let policy = call.document(Document::Policy).await?;
    let mut headers = HeaderMap::new();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    let output = GetBucketPolicyOutput { policy: Some(policy) };
    Ok(S3Response::with_headers(output, headers))
}

pub(in crate::s3) async fn set_policy<T: Default>(call: &Call, policy: String) -> S3Result<S3Response<T>> {
    let bucket = call.bucket().await?;
    let parsed_policy = Policy::for_bucket(&policy, &bucket.name).map_err(|err| {
        let detail = format!("invalid bucket policy: {err}");
        error(S3ErrorCode::MalformedPolicy, detail)
    })?;
    // A misspelled ID would silently disable a denial.
    let names_unknown_key = || {
        parsed_policy
            .chosen_keys()
            .any(|id| call.api.access.name_of(id).is_none())
    };
    if names_unknown_key() {
        credentials::refresh_keys(&call.api.security).await?;
    }
    if names_unknown_key() {
        let detail = "invalid bucket policy: a principal is not an access key ID: see `atoll key list`";
        return Err(error(S3ErrorCode::MalformedPolicy, detail));
    }
    access::check_policy_level(&call.api.security, Some(&parsed_policy))?;
    if parsed_policy.is_public()
        && bucket
            .settings
            .has_public_access_block(bucket::BLOCK_PUBLIC_POLICY)
    {
        return Err(acl::blocked("policies"));
    }
    let generation = parsed_policy
        .tenants()
        .map(|tenant| call.api.namespaces.tenant_generation(tenant).0)
        .max()
        .filter(|latest| *latest > 0)
        .map(|latest| latest.to_string());
    let documents = [
        (bucket::POLICY.to_owned(), Some(policy)),
        (bucket::POLICY_GENERATION.to_owned(), generation),
    ];
    call.set_documents(&bucket, documents.into()).await?;
    Ok(S3Response::new(T::default()))
}

/// Reports whether the bucket's policy or ACL grants public access. A bucket with neither is
/// private.
pub(in crate::s3) async fn policy_status(call: &Call) -> S3Result<S3Response<GetBucketPolicyStatusOutput>> {
    let bucket = call.bucket().await?;
    let policy = call.api.namespaces.policy(&bucket.name);
    let is_public = policy.is_some_and(|policy| policy.is_public()) || acl::bucket_acl(&bucket).is_public();
    Ok(S3Response::new(GetBucketPolicyStatusOutput {
        policy_status: Some(PolicyStatus {
            is_public: Some(is_public),
        }),
    }))
}
