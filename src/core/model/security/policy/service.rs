//! Authorization of the service principal that delivers S3 server access logs.

use std::cell::Cell;

use crate::model::ids::Namespace;
use crate::model::limits;
use crate::model::security::access::Principal;
use crate::model::security::policy::{
    ConditionKey, Decision, Permission, Policy, PolicyInput, RequestContext,
};
use crate::model::time::WallTime;

/// The service principal that delivers access logs. Other service principals never match.
pub const LOG_SERVICE: &str = "logging.s3.amazonaws.com";

impl Policy {
    /// Returns whether this policy of the bucket `target` accepts the access logs of `source` under
    /// `prefix`. Only a statement that names [`LOG_SERVICE`] can allow the delivery.
    #[must_use]
    pub fn allows_log_delivery(
        &self,
        source: &Namespace,
        owner: &str,
        target: &Namespace,
        prefix: &str,
        now: WallTime,
    ) -> bool {
        let arn = |bucket: &Namespace| format!("arn:aws:s3:::{}", bucket.unqualified_name());
        let context = RequestContext {
            permission: Some(Permission::PutObject),
            values: vec![
                (ConditionKey::SourceArn, arn(source)),
                (ConditionKey::SourceAccount, owner.to_owned()),
                (ConditionKey::SecureTransport, true.to_string()),
            ],
        };
        let input = PolicyInput {
            principal: Principal::Store,
            is_log_service: true,
            username: None,
            tenant: None,
            permission: Permission::PutObject,
            resource: format!("{}/{prefix}", arn(target)),
            context: &context,
            epoch_seconds: (now.as_millis() / 1000).to_string(),
            steps: &Cell::new(limits::POLICY_STEPS_MAX),
        };
        self.evaluate(&input) == Decision::Allow
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delivery_needs_a_named_grant_and_obeys_wildcard_denials() {
        let statement = |effect: &str, principal: &str, source: &str| {
            format!(
                r#"{{"Effect": "{effect}", "Principal": {principal}, "Action": "s3:PutObject",
                    "Resource": "arn:aws:s3:::logs/a/*",
                    "Condition": {{"ArnLike": {{"aws:SourceArn": "arn:aws:s3:::{source}"}}}}}}"#
            )
        };
        let service = format!(r#"{{"Service": "{LOG_SERVICE}"}}"#);
        let allow = statement("Allow", &service, "pho*");
        let photos: Namespace = "photos".parse().unwrap();
        let logs: Namespace = "logs".parse().unwrap();
        for (statements, expected) in [
            (allow.clone(), true),
            (statement("Allow", &service, "music"), false),
            (statement("Allow", r#""*""#, "*"), false),
            (statement("Allow", r#"{"Service": "other"}"#, "*"), false),
            (format!("{allow}, {}", statement("Deny", r#""*""#, "*")), false),
        ] {
            let policy = Policy::for_bucket(&format!(r#"{{"Statement": [{statements}]}}"#), &logs).unwrap();
            let allows =
                |prefix| policy.allows_log_delivery(&photos, "ada", &logs, prefix, WallTime::default());
            assert_eq!((allows("a/"), allows("b/")), (expected, false), "{statements}");
        }
    }
}
