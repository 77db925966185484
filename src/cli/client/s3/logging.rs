//! The requests that configure server access logging.

use std::fmt;

use hyper::Method;
use quick_xml::escape::escape;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{ClientError, Request, RequestPath, S3Client};

/// The logging configuration of a bucket.
#[derive(Debug, Serialize)]
pub(crate) struct Logging {
    pub(crate) target: String,
    pub(crate) prefix: String,
    /// `EventTime` or `DeliveryTime`, if keys are partitioned.
    pub(crate) partition_by: Option<String>,
}

impl fmt::Display for Logging {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.target, self.prefix)?;
        let mut date = self.partition_by.iter();
        date.try_for_each(|date| write!(f, " (partitioned by {date})"))
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Status {
    logging_enabled: Option<Enabled>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Enabled {
    target_bucket: String,
    target_prefix: String,
    target_object_key_format: Option<KeyFormat>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct KeyFormat {
    partitioned_prefix: Option<Partitioned>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Partitioned {
    partition_date_source: Option<String>,
}

impl S3Client {
    /// Returns the logging configuration of a bucket, or `None` if logging is disabled.
    pub(crate) async fn logging(&self, bucket: &str) -> Result<Option<Logging>, ClientError> {
        let request = Request::get(RequestPath::for_object(bucket, "").query("logging", ""));
        let operation = || format!("get the logging configuration of {bucket}");
        let status: Status = self.request_xml(request, &operation).await?;
        Ok(status.logging_enabled.map(|enabled| Logging {
            target: enabled.target_bucket,
            prefix: enabled.target_prefix,
            partition_by: enabled
                .target_object_key_format
                .and_then(|format| format.partitioned_prefix?.partition_date_source),
        }))
    }

    pub(crate) async fn set_logging(
        &self,
        bucket: &str,
        logging: Option<&Logging>,
    ) -> Result<(), ClientError> {
        let element = |name: &str, content: &str| format!("<{name}>{content}</{name}>");
        let enabled = logging.map(|logging| {
            let format = logging.partition_by.as_ref().map(|date| {
                let partitioned = element("PartitionedPrefix", &element("PartitionDateSource", date));
                element("TargetObjectKeyFormat", &partitioned)
            });
            let children = [
                element("TargetBucket", &escape(&logging.target)),
                element("TargetPrefix", &escape(&logging.prefix)),
                format.unwrap_or_default(),
            ];
            element("LoggingEnabled", &children.concat())
        });
        let path = RequestPath::for_object(bucket, "").query("logging", "");
        let mut request = Request::new(Method::PUT, path);
        request.body = element("BucketLoggingStatus", &enabled.unwrap_or_default()).into();
        let operation = || format!("set the logging configuration of {bucket}");
        self.send(request, &operation).await.map(drop)
    }

    /// Returns the policy of a bucket, or `None` if the bucket has no policy.
    pub(crate) async fn policy(&self, bucket: &str) -> Result<Option<Value>, ClientError> {
        let request = Request::get(RequestPath::for_object(bucket, "").query("policy", ""));
        let operation = || format!("get the policy of {bucket}");
        let response = match self.send(request, &operation).await {
            Err(ClientError::Rejected { problem, .. }) if problem.status == 404 => return Ok(None),
            result => result?,
        };
        serde_json::from_slice(&response.body)
            .map_err(|error| self.client.invalid_response(error.to_string(), &operation))
    }

    /// Replaces the policy of a bucket, or deletes it if `policy` is `None`.
    pub(crate) async fn set_policy(&self, bucket: &str, policy: Option<&Value>) -> Result<(), ClientError> {
        let path = RequestPath::for_object(bucket, "").query("policy", "");
        let mut request = Request::new(policy.map_or(Method::DELETE, |_| Method::PUT), path);
        request.body = policy.map(Value::to_string).unwrap_or_default().into();
        let operation = || format!("set the policy of {bucket}");
        self.send(request, &operation).await.map(drop)
    }
}
