//! Routes the supported S3 operations to their handlers. s3s returns `NotImplemented` for all other
//! operations.

use std::sync::Arc;

use async_trait::async_trait;
use s3s::dto;
use s3s::{S3, S3ErrorCode, S3Request, S3Response, S3Result};

use crate::api::s3::access_log::configuration as logging;
use crate::api::s3::call::Call;
use crate::api::s3::documents::{self, Document};
use crate::api::s3::errors::error;
use crate::api::s3::notifications;
use crate::api::s3::retries::recover;
use crate::api::s3::storage_class;
use crate::api::s3::{
    acl, attributes, buckets, bulk_delete, completion, copy, encryption, listing, lock, multipart,
    multipart_listing, objects, policy, reading, tags,
};

type Req<T> = S3Request<T>;
type Resp<T> = S3Result<S3Response<T>>;

/// The s3s `S3` implementation for one request.
pub(super) struct Operations(pub(super) Arc<Call>);

#[async_trait]
impl S3 for Operations {
    async fn create_bucket(&self, request: Req<dto::CreateBucketInput>) -> Resp<dto::CreateBucketOutput> {
        buckets::create(&self.0, request.input).await
    }

    async fn delete_bucket(&self, _: Req<dto::DeleteBucketInput>) -> Resp<dto::DeleteBucketOutput> {
        buckets::delete(&self.0).await
    }

    async fn head_bucket(&self, _: Req<dto::HeadBucketInput>) -> Resp<dto::HeadBucketOutput> {
        buckets::head(&self.0).await
    }

    async fn list_buckets(&self, request: Req<dto::ListBucketsInput>) -> Resp<dto::ListBucketsOutput> {
        buckets::list(&self.0, request.input).await
    }

    async fn get_bucket_location(
        &self,
        _: Req<dto::GetBucketLocationInput>,
    ) -> Resp<dto::GetBucketLocationOutput> {
        buckets::location(&self.0).await
    }

    async fn get_bucket_versioning(
        &self,
        _: Req<dto::GetBucketVersioningInput>,
    ) -> Resp<dto::GetBucketVersioningOutput> {
        buckets::versioning(&self.0).await
    }

    async fn put_bucket_versioning(
        &self,
        request: Req<dto::PutBucketVersioningInput>,
    ) -> Resp<dto::PutBucketVersioningOutput> {
        buckets::set_versioning(&self.0, request.input).await
    }

    async fn get_bucket_logging(
        &self,
        _: Req<dto::GetBucketLoggingInput>,
    ) -> Resp<dto::GetBucketLoggingOutput> {
        logging::get(&self.0).await
    }

    async fn put_bucket_logging(
        &self,
        request: Req<dto::PutBucketLoggingInput>,
    ) -> Resp<dto::PutBucketLoggingOutput> {
        logging::set(&self.0, request.input.bucket_logging_status).await
    }

    async fn get_bucket_notification_configuration(
        &self,
        _: Req<dto::GetBucketNotificationConfigurationInput>,
    ) -> Resp<dto::GetBucketNotificationConfigurationOutput> {
        notifications::get(&self.0).await
    }

    async fn put_bucket_notification_configuration(
        &self,
        request: Req<dto::PutBucketNotificationConfigurationInput>,
    ) -> Resp<dto::PutBucketNotificationConfigurationOutput> {
        notifications::set(&self.0, request.input.notification_configuration).await
    }

    async fn get_bucket_cors(&self, _: Req<dto::GetBucketCorsInput>) -> Resp<dto::GetBucketCorsOutput> {
        documents::cors(&self.0).await
    }

    async fn put_bucket_cors(&self, request: Req<dto::PutBucketCorsInput>) -> Resp<dto::PutBucketCorsOutput> {
        documents::set_cors(&self.0, request.input.cors_configuration).await
    }

    async fn delete_bucket_cors(
        &self,
        _: Req<dto::DeleteBucketCorsInput>,
    ) -> Resp<dto::DeleteBucketCorsOutput> {
        self.0.remove(Document::Cors).await
    }

    async fn get_bucket_lifecycle_configuration(
        &self,
        _: Req<dto::GetBucketLifecycleConfigurationInput>,
    ) -> Resp<dto::GetBucketLifecycleConfigurationOutput> {
        documents::lifecycle(&self.0).await
    }

    async fn put_bucket_lifecycle_configuration(
        &self,
        request: Req<dto::PutBucketLifecycleConfigurationInput>,
    ) -> Resp<dto::PutBucketLifecycleConfigurationOutput> {
        documents::set_lifecycle(&self.0, request.input).await
    }

    async fn delete_bucket_lifecycle(
        &self,
        _: Req<dto::DeleteBucketLifecycleInput>,
    ) -> Resp<dto::DeleteBucketLifecycleOutput> {
        self.0.remove(Document::Lifecycle).await
    }

    async fn get_bucket_tagging(
        &self,
        _: Req<dto::GetBucketTaggingInput>,
    ) -> Resp<dto::GetBucketTaggingOutput> {
        documents::tagging(&self.0).await
    }

    async fn put_bucket_tagging(
        &self,
        request: Req<dto::PutBucketTaggingInput>,
    ) -> Resp<dto::PutBucketTaggingOutput> {
        documents::set_tagging(&self.0, request.input.tagging).await
    }

    async fn delete_bucket_tagging(
        &self,
        _: Req<dto::DeleteBucketTaggingInput>,
    ) -> Resp<dto::DeleteBucketTaggingOutput> {
        self.0.remove(Document::Tags).await
    }

    async fn get_bucket_policy(&self, _: Req<dto::GetBucketPolicyInput>) -> Resp<dto::GetBucketPolicyOutput> {
        policy::bucket_policy(&self.0).await
    }

    async fn put_bucket_policy(
        &self,
        request: Req<dto::PutBucketPolicyInput>,
    ) -> Resp<dto::PutBucketPolicyOutput> {
        policy::set_policy(&self.0, request.input.policy).await
    }

    async fn delete_bucket_policy(
        &self,
        _: Req<dto::DeleteBucketPolicyInput>,
    ) -> Resp<dto::DeleteBucketPolicyOutput> {
        self.0.remove(Document::Policy).await
    }

    async fn get_bucket_policy_status(
        &self,
        _: Req<dto::GetBucketPolicyStatusInput>,
    ) -> Resp<dto::GetBucketPolicyStatusOutput> {
        policy::policy_status(&self.0).await
    }

    async fn get_bucket_ownership_controls(
        &self,
        _: Req<dto::GetBucketOwnershipControlsInput>,
    ) -> Resp<dto::GetBucketOwnershipControlsOutput> {
        acl::ownership(&self.0).await
    }

    async fn put_bucket_ownership_controls(
        &self,
        request: Req<dto::PutBucketOwnershipControlsInput>,
    ) -> Resp<dto::PutBucketOwnershipControlsOutput> {
        acl::set_ownership(&self.0, &request.input.ownership_controls).await
    }

    async fn delete_bucket_ownership_controls(
        &self,
        _: Req<dto::DeleteBucketOwnershipControlsInput>,
    ) -> Resp<dto::DeleteBucketOwnershipControlsOutput> {
        self.0.remove(Document::Ownership).await
    }

    async fn get_public_access_block(
        &self,
        _: Req<dto::GetPublicAccessBlockInput>,
    ) -> Resp<dto::GetPublicAccessBlockOutput> {
        acl::public_access_block(&self.0).await
    }

    async fn put_public_access_block(
        &self,
        request: Req<dto::PutPublicAccessBlockInput>,
    ) -> Resp<dto::PutPublicAccessBlockOutput> {
        acl::set_public_access_block(&self.0, &request.input.public_access_block_configuration).await
    }

    async fn delete_public_access_block(
        &self,
        _: Req<dto::DeletePublicAccessBlockInput>,
    ) -> Resp<dto::DeletePublicAccessBlockOutput> {
        self.0.remove(Document::PublicAccessBlock).await
    }

    async fn get_bucket_acl(&self, _: Req<dto::GetBucketAclInput>) -> Resp<dto::GetBucketAclOutput> {
        acl::get(&self.0).await
    }

    async fn put_bucket_acl(&self, request: Req<dto::PutBucketAclInput>) -> Resp<dto::PutBucketAclOutput> {
        acl::set(&self.0, request.input.access_control_policy).await
    }

    async fn get_object_acl(&self, request: Req<dto::GetObjectAclInput>) -> Resp<dto::GetObjectAclOutput> {
        acl::get_object_acl(&self.0, request.input).await
    }

    async fn put_object_acl(&self, request: Req<dto::PutObjectAclInput>) -> Resp<dto::PutObjectAclOutput> {
        recover(&self.0, acl::set_object_acl(&self.0, request.input).await).await
    }

    async fn get_bucket_encryption(
        &self,
        _: Req<dto::GetBucketEncryptionInput>,
    ) -> Resp<dto::GetBucketEncryptionOutput> {
        encryption::bucket_default(&self.0).await
    }

    async fn put_bucket_encryption(
        &self,
        request: Req<dto::PutBucketEncryptionInput>,
    ) -> Resp<dto::PutBucketEncryptionOutput> {
        encryption::set_bucket_default(&self.0, &request.input.server_side_encryption_configuration).await
    }

    async fn delete_bucket_encryption(
        &self,
        _: Req<dto::DeleteBucketEncryptionInput>,
    ) -> Resp<dto::DeleteBucketEncryptionOutput> {
        self.0.remove(Document::Encryption).await
    }

    async fn get_bucket_website(
        &self,
        _: Req<dto::GetBucketWebsiteInput>,
    ) -> Resp<dto::GetBucketWebsiteOutput> {
        Err(error(
            S3ErrorCode::NoSuchWebsiteConfiguration,
            "the bucket has no website configuration",
        ))
    }

    async fn get_bucket_replication(
        &self,
        _: Req<dto::GetBucketReplicationInput>,
    ) -> Resp<dto::GetBucketReplicationOutput> {
        Err(error(
            S3ErrorCode::ReplicationConfigurationNotFoundError,
            "the bucket has no replication configuration: all buckets are replicated to all regions",
        ))
    }

    async fn get_object_lock_configuration(
        &self,
        _: Req<dto::GetObjectLockConfigurationInput>,
    ) -> Resp<dto::GetObjectLockConfigurationOutput> {
        lock::configuration(&self.0).await
    }

    async fn put_object_lock_configuration(
        &self,
        request: Req<dto::PutObjectLockConfigurationInput>,
    ) -> Resp<dto::PutObjectLockConfigurationOutput> {
        lock::set_configuration(&self.0, request.input.object_lock_configuration).await
    }

    async fn get_object_retention(
        &self,
        request: Req<dto::GetObjectRetentionInput>,
    ) -> Resp<dto::GetObjectRetentionOutput> {
        lock::retention(&self.0, request.input).await
    }

    async fn put_object_retention(
        &self,
        request: Req<dto::PutObjectRetentionInput>,
    ) -> Resp<dto::PutObjectRetentionOutput> {
        recover(&self.0, lock::set_retention(&self.0, request.input).await).await
    }

    async fn get_object_legal_hold(
        &self,
        request: Req<dto::GetObjectLegalHoldInput>,
    ) -> Resp<dto::GetObjectLegalHoldOutput> {
        lock::legal_hold(&self.0, request.input).await
    }

    async fn put_object_legal_hold(
        &self,
        request: Req<dto::PutObjectLegalHoldInput>,
    ) -> Resp<dto::PutObjectLegalHoldOutput> {
        recover(&self.0, lock::set_legal_hold(&self.0, request.input).await).await
    }

    async fn put_object(&self, request: Req<dto::PutObjectInput>) -> Resp<dto::PutObjectOutput> {
        recover(&self.0, objects::put(&self.0, request).await).await
    }

    async fn get_object(&self, request: Req<dto::GetObjectInput>) -> Resp<dto::GetObjectOutput> {
        reading::get(&self.0, request.input).await
    }

    async fn head_object(&self, request: Req<dto::HeadObjectInput>) -> Resp<dto::HeadObjectOutput> {
        reading::head(&self.0, request.input).await
    }

    async fn get_object_attributes(
        &self,
        request: Req<dto::GetObjectAttributesInput>,
    ) -> Resp<dto::GetObjectAttributesOutput> {
        attributes::get(&self.0, request.input).await
    }

    async fn delete_object(&self, request: Req<dto::DeleteObjectInput>) -> Resp<dto::DeleteObjectOutput> {
        objects::delete(&self.0, request.input).await
    }

    async fn delete_objects(&self, request: Req<dto::DeleteObjectsInput>) -> Resp<dto::DeleteObjectsOutput> {
        self.0.body.finish_parsing();
        bulk_delete::delete(&self.0, request.input).await
    }

    async fn copy_object(&self, request: Req<dto::CopyObjectInput>) -> Resp<dto::CopyObjectOutput> {
        recover(&self.0, copy::copy(&self.0, request).await).await
    }

    async fn list_objects(&self, request: Req<dto::ListObjectsInput>) -> Resp<dto::ListObjectsOutput> {
        listing::v1(&self.0, request.input).await
    }

    async fn list_objects_v2(&self, request: Req<dto::ListObjectsV2Input>) -> Resp<dto::ListObjectsV2Output> {
        listing::v2(&self.0, request.input).await
    }

    async fn list_object_versions(
        &self,
        request: Req<dto::ListObjectVersionsInput>,
    ) -> Resp<dto::ListObjectVersionsOutput> {
        listing::versions(&self.0, request.input).await
    }

    async fn get_object_tagging(
        &self,
        request: Req<dto::GetObjectTaggingInput>,
    ) -> Resp<dto::GetObjectTaggingOutput> {
        tags::get(&self.0, request.input).await
    }

    async fn restore_object(&self, request: Req<dto::RestoreObjectInput>) -> Resp<dto::RestoreObjectOutput> {
        recover(&self.0, storage_class::restore(&self.0, request.input).await).await
    }

    async fn put_object_tagging(
        &self,
        request: Req<dto::PutObjectTaggingInput>,
    ) -> Resp<dto::PutObjectTaggingOutput> {
        recover(&self.0, tags::put(&self.0, request.input).await).await
    }

    async fn delete_object_tagging(
        &self,
        request: Req<dto::DeleteObjectTaggingInput>,
    ) -> Resp<dto::DeleteObjectTaggingOutput> {
        recover(&self.0, tags::delete(&self.0, request.input).await).await
    }

    async fn create_multipart_upload(
        &self,
        request: Req<dto::CreateMultipartUploadInput>,
    ) -> Resp<dto::CreateMultipartUploadOutput> {
        recover(&self.0, multipart::create(&self.0, request).await).await
    }

    async fn upload_part(&self, request: Req<dto::UploadPartInput>) -> Resp<dto::UploadPartOutput> {
        recover(&self.0, multipart::upload(&self.0, request).await).await
    }

    async fn upload_part_copy(
        &self,
        request: Req<dto::UploadPartCopyInput>,
    ) -> Resp<dto::UploadPartCopyOutput> {
        recover(&self.0, multipart::upload_copy(&self.0, request).await).await
    }

    async fn complete_multipart_upload(
        &self,
        request: Req<dto::CompleteMultipartUploadInput>,
    ) -> Resp<dto::CompleteMultipartUploadOutput> {
        self.0.body.finish_parsing();
        recover(&self.0, completion::complete(&self.0, request.input).await).await
    }

    async fn abort_multipart_upload(
        &self,
        request: Req<dto::AbortMultipartUploadInput>,
    ) -> Resp<dto::AbortMultipartUploadOutput> {
        recover(&self.0, completion::abort(&self.0, request.input).await).await
    }

    async fn list_parts(&self, request: Req<dto::ListPartsInput>) -> Resp<dto::ListPartsOutput> {
        multipart_listing::parts(&self.0, request.input).await
    }

    async fn list_multipart_uploads(
        &self,
        request: Req<dto::ListMultipartUploadsInput>,
    ) -> Resp<dto::ListMultipartUploadsOutput> {
        multipart_listing::uploads(&self.0, request.input).await
    }
}
