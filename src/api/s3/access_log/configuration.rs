//! `PutBucketLogging` and `GetBucketLogging`, and the requirements for a target bucket.

use std::sync::Arc;

use atoll_core::model::ids::{Key, Namespace};
use atoll_core::model::objects::bucket::{Bucket, LOGGING};
use atoll_core::model::security::policy::{LOG_SERVICE, RequestContext};
use atoll_runtime::env::Clock as _;
use axum::http::StatusCode;
use s3s::dto::{
    BucketLoggingStatus, GetBucketLoggingOutput, LoggingEnabled, PartitionedPrefix, SimplePrefix,
    TargetObjectKeyFormat,
};
use s3s::{S3ErrorCode, S3Response};
use serde::{Deserialize, Serialize};

use crate::s3::protocol::errors::{
    S3Error, S3Result, custom_error, error, invalid_argument, malformed_xml, not_implemented,
};
use crate::s3::request::call::{Call, OpenBucket};
use crate::s3::state::S3Api;

/// Maximum length of a target prefix. Leaves room for the generated part of a key.
const PREFIX_BYTES_MAX: usize = 512;

/// The layout of the keys of log objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum KeyFormat {
    Simple,
    /// Partitioned by source bucket and by the date of delivery.
    DeliveryTime,
    /// Partitioned by source bucket and by the date of the requests.
    EventTime,
}

/// The logging configuration of a source bucket.
#[derive(Debug, Serialize, Deserialize)]
pub struct AccessLogConfig {
    pub(super) target: AccessLogTarget,
    /// `None` acts as [`KeyFormat::Simple`]. The two are distinct because Terraform compares the
    /// configuration that it reads back.
    pub(super) format: Option<KeyFormat>,
}

/// The location to which logs are delivered.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct AccessLogTarget {
    pub(super) bucket: Namespace,
    /// The bucket's owner when logging was enabled. Another owner of the name receives no logs.
    pub(super) owner: String,
    pub(super) prefix: String,
}

/// A logged bucket, as the target's policy identifies it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AccessLogSource {
    pub(super) bucket: Namespace,
    pub(super) owner: String,
}

impl AccessLogConfig {
    pub(super) fn of(bucket: &Bucket) -> Option<Self> {
        serde_json::from_str(bucket.documents.get(LOGGING)?).ok()
    }
}

impl AccessLogTarget {
    /// Returns the bucket's current settings, or `None` if the bucket can no longer receive logs.
    pub(super) fn settings(&self, api: &S3Api) -> Option<Arc<Bucket>> {
        let settings = api.namespaces.read(&self.bucket, |config| config.bucket.clone());
        settings.filter(|settings| settings.owner == self.owner && settings.default_retention().is_none())
    }

    /// Returns whether the bucket's policy accepts the logs of `source`.
    pub(super) fn accepts(&self, api: &S3Api, source: &AccessLogSource) -> bool {
        api.namespaces.policy(&self.bucket).is_some_and(|policy| {
            policy.allows_log_delivery(
                &source.bucket,
                &source.owner,
                &self.bucket,
                &self.prefix,
                api.clock.now(),
            )
        })
    }
}

pub(in crate::s3) async fn get(call: &Call) -> S3Result<S3Response<GetBucketLoggingOutput>> {
    let partitioned = |date: &str| TargetObjectKeyFormat {
        partitioned_prefix: Some(PartitionedPrefix {
            partition_date_source: Some(date.to_owned().into()),
        }),
        simple_prefix: None,
    };
    let bucket = call.bucket().await?;
    let logging_enabled = AccessLogConfig::of(&bucket.settings).map(|logging| LoggingEnabled {
        target_bucket: logging.target.bucket.unqualified_name().to_owned(),
        target_prefix: logging.target.prefix,
        target_grants: None,
        target_object_key_format: logging.format.map(|format| match format {
            KeyFormat::Simple => TargetObjectKeyFormat {
                partitioned_prefix: None,
                simple_prefix: Some(SimplePrefix {}),
            },
            KeyFormat::DeliveryTime => partitioned("DeliveryTime"),
            KeyFormat::EventTime => partitioned("EventTime"),
        }),
    });
    Ok(S3Response::new(GetBucketLoggingOutput { logging_enabled }))
}

pub(in crate::s3) async fn set<T: Default>(
    call: &Call,
    status: BucketLoggingStatus,
) -> S3Result<S3Response<T>> {
    let bucket = call.bucket().await?;
    let mut text = None;
    if let Some(requested) = status.logging_enabled {
        if requested.target_grants.is_some_and(|grants| !grants.is_empty()) {
            let detail = "TargetGrants is not supported: share the logs with the target bucket's policy";
            return Err(not_implemented(detail));
        }
        let logging = AccessLogConfig {
            format: requested.target_object_key_format.map(key_format).transpose()?,
            target: target(call, &bucket, &requested.target_bucket, requested.target_prefix).await?,
        };
        text = Some(serde_json::to_string(&logging).expect("the configuration has only string keys"));
    }
    call.set_documents(&bucket, [(LOGGING.to_owned(), text)].into())
        .await?;
    Ok(S3Response::new(T::default()))
}

fn key_format(format: TargetObjectKeyFormat) -> S3Result<KeyFormat> {
    let Some(partitioned) = format.partitioned_prefix else {
        return Ok(KeyFormat::Simple);
    };
    let date = partitioned.partition_date_source;
    match date.as_ref().map(|date| date.as_str()) {
        _ if format.simple_prefix.is_some() => {
            Err(malformed_xml("specify either SimplePrefix or PartitionedPrefix"))
        }
        Some("DeliveryTime") => Ok(KeyFormat::DeliveryTime),
        None | Some("EventTime") => Ok(KeyFormat::EventTime),
        Some(_) => Err(malformed_xml(
            "PartitionDateSource must be EventTime or DeliveryTime",
        )),
    }
}

fn invalid_target(detail: String) -> S3Error {
    custom_error("InvalidTargetBucketForLogging", StatusCode::BAD_REQUEST, detail)
}

/// Checks that the bucket `name` can receive the logs of `source`.
async fn target(call: &Call, source: &OpenBucket, name: &str, prefix: String) -> S3Result<AccessLogTarget> {
    if prefix.len() > PREFIX_BYTES_MAX || Key::new(&format!("{prefix}0")).is_err() {
        return Err(invalid_argument(format!(
            "TargetPrefix must be the start of a valid key, with at most {PREFIX_BYTES_MAX} bytes"
        )));
    }
    let missing = || {
        invalid_target(format!(
            "the target bucket {name:?} does not exist in the source bucket's tenant: create it first"
        ))
    };
    let bucket = Namespace::bucket(source.name.tenant(), name).map_err(|_| missing())?;
    let scope = &call.api.scope;
    if scope.binding(&bucket).location() != scope.name() {
        // S3 spells the error code this way.
        return Err(custom_error(
            "CrossLocationLoggingProhibitted",
            StatusCode::FORBIDDEN,
            format!(
                "{name} is not a bucket in the source bucket's placement: use a target in that placement"
            ),
        ));
    }
    let settings = match call.open(bucket.clone(), RequestContext::default()).await {
        Err(error) if *error.code() == S3ErrorCode::NoSuchBucket => return Err(missing()),
        opened => opened?.settings,
    };
    if settings.default_retention().is_some() {
        return Err(invalid_target(format!(
            "the target bucket {name} has a default retention period: remove it or use another bucket"
        )));
    }
    let target = AccessLogTarget {
        bucket,
        owner: settings.owner.clone(),
        prefix,
    };
    let source = AccessLogSource {
        bucket: source.name.clone(),
        owner: source.settings.owner.clone(),
    };
    if !target.accepts(&call.api, &source) {
        let detail = format!(
            "the policy of the target bucket does not allow log delivery: allow s3:PutObject on \
             arn:aws:s3:::{name}/{}* for the service principal {LOG_SERVICE}",
            target.prefix
        );
        return Err(error(S3ErrorCode::AccessDenied, detail));
    }
    Ok(target)
}
