//! Requests that read and change Object Lock settings.

use atoll_core::model::objects::lock::{DefaultRetention, LockChange};
use atoll_runtime::env::format_wall_time;
use hyper::Method;
use serde::{Deserialize, Serialize};

use super::{ObjectName, S3Client};
use crate::client::{ClientError, Request, RequestPath};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Configuration {
    rule: Option<Rule>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Rule {
    default_retention: DefaultPeriod,
}

/// A bucket's default retention, as S3 reports it.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all(deserialize = "PascalCase"))]
pub(crate) struct DefaultPeriod {
    pub(crate) mode: String,
    pub(crate) days: Option<u16>,
    pub(crate) years: Option<u16>,
}

impl S3Client {
    /// Returns whether a bucket has Object Lock, and its default retention.
    pub(crate) async fn object_lock(
        &self,
        bucket: &str,
    ) -> Result<(bool, Option<DefaultPeriod>), ClientError> {
        let request = Request::get(RequestPath::for_object(bucket, "").query("object-lock", ""));
        let operation = || format!("get the Object Lock configuration of {bucket}");
        match self.request_xml::<Configuration>(request, &operation).await {
            Ok(found) => Ok((true, found.rule.map(|rule| rule.default_retention))),
            Err(ClientError::Rejected { problem, .. })
                if problem.code == "ObjectLockConfigurationNotFoundError" =>
            {
                Ok((false, None))
            }
            Err(error) => Err(error),
        }
    }

    /// Enables Object Lock on a versioned bucket, and replaces its default retention.
    pub(crate) async fn set_object_lock(
        &self,
        bucket: &str,
        default: Option<DefaultRetention>,
    ) -> Result<(), ClientError> {
        let rule = default.map_or_else(String::new, |default| {
            let unit = if default.is_in_years { "Years" } else { "Days" };
            let mode = default.mode.name();
let count = default.count;
            format!("<Rule><DefaultRetention><Mode>{mode}</Mode><{unit}>{count}</{unit}></DefaultRetention></Rule>")
        });
        let path = RequestPath::for_object(bucket, "").query("object-lock", "");
        let mut request = Request::new(Method::PUT, path);
        request.body = format!(
            "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>{rule}</ObjectLockConfiguration>"
        )
        .into();
        self.send(request, &|| format!("configure Object Lock on {bucket}"))
            .await?;
        Ok(())
    }

    /// Changes the lock of a version, or of the current version if `version` is `None`.
    pub(crate) async fn change_lock(
        &self,
        object: &ObjectName,
        version: Option<&str>,
        change: LockChange,
    ) -> Result<(), ClientError> {
        let (resource, body, bypasses) = match change {
            LockChange::LegalHold(is_on) => {
                let status = if is_on { "ON" } else { "OFF" };
                (
                    "legal-hold",
                    format!("<LegalHold><Status>{status}</Status></LegalHold>"),
                    false,
                )
            }
            LockChange::Retention {
                retention,
                bypasses_governance,
            } => {
                let content = retention.map_or_else(String::new, |retention| {
                    let mode = retention.mode.name();
                    let until = format_wall_time(retention.until);
                    format!("<Mode>{mode}</Mode><RetainUntilDate>{until}</RetainUntilDate>")
                });
                (
                    "retention",
                    format!("<Retention>{content}</Retention>"),
                    bypasses_governance,
                )
            }
        };
        let path = object
            .path()
            .query(resource, "")
            .query_optional("versionId", version);
        let mut request = Request::new(Method::PUT, path);
        request.set_header("x-amz-bypass-governance-retention", bypasses.then_some("true"))?;
        request.body = body.into();
        self.send(request, &|| format!("change the lock of {object}"))
            .await?;
        Ok(())
    }
}
