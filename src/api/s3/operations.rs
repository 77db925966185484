//! Routes the supported S3 operations to their handlers. s3s returns `NotImplemented` for all other
//! operations.

use std::sync::Arc;

use async_trait::async_trait;
use s3s::dto;
use s3s::{S3, S3ErrorCode, S3Request, S3Response, S3Result};

use crate::api::s3::call::Call;
use crate::api::s3::documents::{self, Document};
use crate::api::s3::errors::error;
use crate::api::s3::{
    acl, attributes, buckets, completing, copy, listing, multipart, multipart_listing, objects, reading, tags,
};

type Asked<T> = S3Request<T>;
type Told<T> = S3Result<S3Response<T>>;

/// The s3s `S3` implementation for one request.
pub(super) struct Operations(pub(super) Arc<Call>);

#[async_trait]
impl S3 for Operations {
    async fn create_bucket(&self, request: Asked<dto::CreateBucketInput>) -> Told<dto::CreateBucketOutput> {
        buckets::create(&self.0, request.input).await
    }

    async fn delete_bucket(&self, _: Asked<dto::DeleteBucketInput>) -> Told<dto::DeleteBucketOutput> {
        buckets::delete(&self.0).await
    }

    async fn head_bucket(&self, _: Asked<dto::HeadBucketInput>) -> Told<dto::HeadBucketOutput> {
        buckets::head(&self.0).await
    }

    async fn list_buckets(&self, request: Asked<dto::ListBucketsInput>) -> Told<dto::ListBucketsOutput> {
        buckets::list(&self.0, request.input).await
    }

    async fn get_bucket_location(
        &self,
        _: Asked<dto::GetBucketLocationInput>,
    ) -> Told<dto::GetBucketLocationOutput> {
        buckets::location(&self.0).await
    }

    async fn get_bucket_versioning(
        &self,
        _: Asked<dto::GetBucketVersioningInput>,
    ) -> Told<dto::GetBucketVersioningOutput> {
        buckets::versioning(&self.0).await
    }

    async fn put_bucket_versioning(
        &self,
        request: Asked<dto::PutBucketVersioningInput>,
    ) -> Told<dto::PutBucketVersioningOutput> {
        buckets::set_versioning(&self.0, request.input).await
    }

    async fn get_bucket_cors(&self, _: Asked<dto::GetBucketCorsInput>) -> Told<dto::GetBucketCorsOutput> {
        documents::cors(&self.0).await
    }

    async fn put_bucket_cors(
        &self,
        request: Asked<dto::PutBucketCorsInput>,
    ) -> Told<dto::PutBucketCorsOutput> {
        documents::set_cors(&self.0, request.input.cors_configuration).await
    }

    async fn delete_bucket_cors(
        &self,
        _: Asked<dto::DeleteBucketCorsInput>,
    ) -> Told<dto::DeleteBucketCorsOutput> {
        self.0.remove(Document::Cors).await
    }

    async fn get_bucket_lifecycle_configuration(
        &self,
        _: Asked<dto::GetBucketLifecycleConfigurationInput>,
    ) -> Told<dto::GetBucketLifecycleConfigurationOutput> {
        documents::lifecycle(&self.0).await
    }

    async fn put_bucket_lifecycle_configuration(
        &self,
        request: Asked<dto::PutBucketLifecycleConfigurationInput>,
    ) -> Told<dto::PutBucketLifecycleConfigurationOutput> {
        documents::set_lifecycle(&self.0, request.input).await
    }

    async fn delete_bucket_lifecycle(
        &self,
        _: Asked<dto::DeleteBucketLifecycleInput>,
    ) -> Told<dto::DeleteBucketLifecycleOutput> {
        self.0.remove(Document::Lifecycle).await
    }

    async fn get_bucket_tagging(
        &self,
        _: Asked<dto::GetBucketTaggingInput>,
    ) -> Told<dto::GetBucketTaggingOutput> {
        documents::tagging(&self.0).await
    }

    async fn put_bucket_tagging(
        &self,
        request: Asked<dto::PutBucketTaggingInput>,
    ) -> Told<dto::PutBucketTaggingOutput> {
        documents::set_tagging(&self.0, request.input.tagging).await
    }

    async fn delete_bucket_tagging(
        &self,
        _: Asked<dto::DeleteBucketTaggingInput>,
    ) -> Told<dto::DeleteBucketTaggingOutput> {
        self.0.remove(Document::Tags).await
    }

    async fn get_bucket_policy(
        &self,
        _: Asked<dto::GetBucketPolicyInput>,
    ) -> Told<dto::GetBucketPolicyOutput> {
        documents::bucket_policy(&self.0).await
    }

    async fn put_bucket_policy(
        &self,
        request: Asked<dto::PutBucketPolicyInput>,
    ) -> Told<dto::PutBucketPolicyOutput> {
        documents::set_policy(&self.0, request.input.policy).await
    }

    async fn delete_bucket_policy(
        &self,
        _: Asked<dto::DeleteBucketPolicyInput>,
    ) -> Told<dto::DeleteBucketPolicyOutput> {
        self.0.remove(Document::Policy).await
    }

    async fn get_bucket_policy_status(
        &self,
        _: Asked<dto::GetBucketPolicyStatusInput>,
    ) -> Told<dto::GetBucketPolicyStatusOutput> {
        documents::policy_status(&self.0).await
    }

    async fn get_bucket_ownership_controls(
        &self,
        _: Asked<dto::GetBucketOwnershipControlsInput>,
    ) -> Told<dto::GetBucketOwnershipControlsOutput> {
        acl::ownership(&self.0).await
    }

    async fn put_bucket_ownership_controls(
        &self,
        request: Asked<dto::PutBucketOwnershipControlsInput>,
    ) -> Told<dto::PutBucketOwnershipControlsOutput> {
        acl::set_ownership(&self.0, &request.input.ownership_controls).await
    }

    async fn delete_bucket_ownership_controls(
        &self,
        _: Asked<dto::DeleteBucketOwnershipControlsInput>,
    ) -> Told<dto::DeleteBucketOwnershipControlsOutput> {
        self.0.remove(Document::Ownership).await
    }

    async fn get_public_access_block(
        &self,
        _: Asked<dto::GetPublicAccessBlockInput>,
    ) -> Told<dto::GetPublicAccessBlockOutput> {
        acl::block(&self.0).await
    }

    async fn put_public_access_block(
        &self,
        request: Asked<dto::PutPublicAccessBlockInput>,
    ) -> Told<dto::PutPublicAccessBlockOutput> {
        acl::set_block(&self.0, &request.input.public_access_block_configuration).await
    }

    async fn delete_public_access_block(
        &self,
        _: Asked<dto::DeletePublicAccessBlockInput>,
    ) -> Told<dto::DeletePublicAccessBlockOutput> {
        self.0.remove(Document::PublicAccessBlock).await
    }

    async fn get_bucket_acl(&self, _: Asked<dto::GetBucketAclInput>) -> Told<dto::GetBucketAclOutput> {
        acl::get(&self.0).await
    }

    async fn put_bucket_acl(&self, request: Asked<dto::PutBucketAclInput>) -> Told<dto::PutBucketAclOutput> {
        acl::set(&self.0, request.input.access_control_policy).await
    }

    async fn get_object_acl(&self, request: Asked<dto::GetObjectAclInput>) -> Told<dto::GetObjectAclOutput> {
        acl::get_of_object(&self.0, request.input).await
    }

    async fn put_object_acl(&self, request: Asked<dto::PutObjectAclInput>) -> Told<dto::PutObjectAclOutput> {
        acl::set_of_object(&self.0, request.input).await
    }

    async fn get_bucket_encryption(
        &self,
        _: Asked<dto::GetBucketEncryptionInput>,
    ) -> Told<dto::GetBucketEncryptionOutput> {
        Err(documents::no_encryption())
    }

    async fn get_bucket_website(
        &self,
        _: Asked<dto::GetBucketWebsiteInput>,
    ) -> Told<dto::GetBucketWebsiteOutput> {
        Err(error(
            S3ErrorCode::NoSuchWebsiteConfiguration,
            "the bucket has no website configuration",
        ))
    }

    async fn get_bucket_replication(
        &self,
        _: Asked<dto::GetBucketReplicationInput>,
    ) -> Told<dto::GetBucketReplicationOutput> {
        Err(error(
            S3ErrorCode::ReplicationConfigurationNotFoundError,
            "the bucket has no replication configuration: all buckets are replicated to all regions",
        ))
    }

    async fn get_object_lock_configuration(
        &self,
        _: Asked<dto::GetObjectLockConfigurationInput>,
    ) -> Told<dto::GetObjectLockConfigurationOutput> {
        Err(error(
            S3ErrorCode::ObjectLockConfigurationNotFoundError,
            "object lock is not supported",
        ))
    }

    async fn put_object(&self, request: Asked<dto::PutObjectInput>) -> Told<dto::PutObjectOutput> {
        objects::put(&self.0, request).await
    }

    async fn get_object(&self, request: Asked<dto::GetObjectInput>) -> Told<dto::GetObjectOutput> {
        reading::get(&self.0, request.input).await
    }

    async fn head_object(&self, request: Asked<dto::HeadObjectInput>) -> Told<dto::HeadObjectOutput> {
        reading::head(&self.0, request.input).await
    }

    async fn get_object_attributes(
        &self,
        request: Asked<dto::GetObjectAttributesInput>,
    ) -> Told<dto::GetObjectAttributesOutput> {
        attributes::get(&self.0, request.input).await
    }

    async fn delete_object(&self, request: Asked<dto::DeleteObjectInput>) -> Told<dto::DeleteObjectOutput> {
        objects::delete(&self.0, request.input).await
    }

    async fn delete_objects(
        &self,
        request: Asked<dto::DeleteObjectsInput>,
    ) -> Told<dto::DeleteObjectsOutput> {
        objects::delete_many(&self.0, request.input).await
    }

    async fn copy_object(&self, request: Asked<dto::CopyObjectInput>) -> Told<dto::CopyObjectOutput> {
        copy::copy(&self.0, request).await
    }

    async fn list_objects(&self, request: Asked<dto::ListObjectsInput>) -> Told<dto::ListObjectsOutput> {
        listing::v1(&self.0, request.input).await
    }

    async fn list_objects_v2(
        &self,
        request: Asked<dto::ListObjectsV2Input>,
    ) -> Told<dto::ListObjectsV2Output> {
        listing::v2(&self.0, request.input).await
    }

    async fn list_object_versions(
        &self,
        request: Asked<dto::ListObjectVersionsInput>,
    ) -> Told<dto::ListObjectVersionsOutput> {
        listing::versions(&self.0, request.input).await
    }

    async fn get_object_tagging(
        &self,
        request: Asked<dto::GetObjectTaggingInput>,
    ) -> Told<dto::GetObjectTaggingOutput> {
        tags::get(&self.0, request.input).await
    }

    async fn put_object_tagging(
        &self,
        request: Asked<dto::PutObjectTaggingInput>,
    ) -> Told<dto::PutObjectTaggingOutput> {
        tags::put(&self.0, request.input).await
    }

    async fn delete_object_tagging(
        &self,
        request: Asked<dto::DeleteObjectTaggingInput>,
    ) -> Told<dto::DeleteObjectTaggingOutput> {
        tags::delete(&self.0, request.input).await
    }

    async fn create_multipart_upload(
        &self,
        request: Asked<dto::CreateMultipartUploadInput>,
    ) -> Told<dto::CreateMultipartUploadOutput> {
        multipart::create(&self.0, request).await
    }

    async fn upload_part(&self, request: Asked<dto::UploadPartInput>) -> Told<dto::UploadPartOutput> {
        multipart::upload(&self.0, request).await
    }

    async fn upload_part_copy(
        &self,
        request: Asked<dto::UploadPartCopyInput>,
    ) -> Told<dto::UploadPartCopyOutput> {
        multipart::upload_copy(&self.0, request).await
    }

    async fn complete_multipart_upload(
        &self,
        request: Asked<dto::CompleteMultipartUploadInput>,
    ) -> Told<dto::CompleteMultipartUploadOutput> {
        completing::complete(&self.0, request.input).await
    }

    async fn abort_multipart_upload(
        &self,
        request: Asked<dto::AbortMultipartUploadInput>,
    ) -> Told<dto::AbortMultipartUploadOutput> {
        multipart::abort(&self.0, request.input).await
    }

    async fn list_parts(&self, request: Asked<dto::ListPartsInput>) -> Told<dto::ListPartsOutput> {
        multipart_listing::parts(&self.0, request.input).await
    }

    async fn list_multipart_uploads(
        &self,
        request: Asked<dto::ListMultipartUploadsInput>,
    ) -> Told<dto::ListMultipartUploadsOutput> {
        multipart_listing::uploads(&self.0, request.input).await
    }
}
