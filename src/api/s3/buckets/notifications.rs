//! Bucket notification configurations, and the events that S3 writes cause (decision 0075).

use std::net::IpAddr;

use atoll_core::model::ids::{Key, Namespace};
use atoll_core::model::limits;
use atoll_core::model::objects::bucket::{self, Bucket};
use atoll_core::model::objects::{Cause, EventType, Notification, NotificationRule, RuleKind};
use atoll_core::model::request::Operation;
use axum::http::Method;
use s3s::S3Response;
use s3s::dto::{
    Event, FilterRule, GetBucketNotificationConfigurationOutput, LambdaFunctionConfiguration,
    NotificationConfiguration, NotificationConfigurationFilter, QueueConfiguration, S3KeyFilter,
    TopicConfiguration,
};

use crate::s3::buckets::management::owner_of;
use crate::s3::protocol::errors::{S3Error, S3Result, invalid_argument};
use crate::s3::request::call::Call;

/// Maximum number of rules per bucket, as in AWS.
const RULES_MAX: usize = 100;
const ID_BYTES_MAX: usize = 255;
/// Maximum size of a bucket's rules, which are parsed for every write to the bucket.
const DOCUMENT_BYTES_MAX: usize = 32 * 1024;

/// The elements that the three kinds of rule have in common.
struct Element {
    kind: RuleKind,
    id: Option<String>,
    arn: String,
    events: Vec<Event>,
    filter: Option<NotificationConfigurationFilter>,
}

pub(in crate::s3) async fn get(
    call: &Call,
) -> S3Result<S3Response<GetBucketNotificationConfigurationOutput>> {
    let mut output = GetBucketNotificationConfigurationOutput::default();
    for rule in NotificationRule::all_of(&call.bucket().await?.settings) {
        let filters: Vec<_> = [("Prefix", rule.prefix), ("Suffix", rule.suffix)]
            .into_iter()
            .filter(|(_, value)| value.is_some())
            .map(|(name, value)| FilterRule {
                name: Some(name.to_owned().into()),
                value,
            })
            .collect();
        let filter = (!filters.is_empty()).then_some(NotificationConfigurationFilter {
            key: Some(S3KeyFilter {
                filter_rules: Some(filters),
            }),
        });
        let id = Some(rule.id);
        let events = rule.events.into_iter().map(Event::from).collect();
        match rule.kind {
            RuleKind::Queue => output
                .queue_configurations
                .get_or_insert_default()
                .push(QueueConfiguration {
                    events,
                    filter,
                    id,
                    queue_arn: rule.arn,
                }),
            RuleKind::Topic => output
                .topic_configurations
                .get_or_insert_default()
                .push(TopicConfiguration {
                    events,
                    filter,
                    id,
                    topic_arn: rule.arn,
                }),
            RuleKind::Function => output
                .lambda_function_configurations
                .get_or_insert_default()
                .push(LambdaFunctionConfiguration {
                    events,
                    filter,
                    id,
                    lambda_function_arn: rule.arn,
                }),
        }
    }
    Ok(S3Response::new(output))
}

pub(in crate::s3) async fn set<T: Default>(
    call: &Call,
    configuration: NotificationConfiguration,
) -> S3Result<S3Response<T>> {
    let bucket = call.bucket().await?;
    if configuration.event_bridge_configuration.is_some() {
        return Err(invalid_argument(
            "EventBridge is not supported: use a QueueConfiguration with the ARN of a sink",
        ));
    }
    let element = |kind, id, arn, events, filter| Element {
        kind,
        id,
        arn,
        events,
        filter,
    };
    let queues = configuration.queue_configurations.into_iter().flatten();
    let topics = configuration.topic_configurations.into_iter().flatten();
    let functions = configuration.lambda_function_configurations.into_iter().flatten();
    let elements = queues
        .map(|rule| element(RuleKind::Queue, rule.id, rule.queue_arn, rule.events, rule.filter))
        .chain(topics.map(|rule| element(RuleKind::Topic, rule.id, rule.topic_arn, rule.events, rule.filter)))
        .chain(functions.map(|rule| {
            element(
                RuleKind::Function,
                rule.id,
                rule.lambda_function_arn,
                rule.events,
                rule.filter,
            )
        }));
    let mut rules: Vec<NotificationRule> = Vec::new();
    for element in elements.take(RULES_MAX + 1) {
        let rule = call.parse_rule(&bucket.name, element)?;
        if rule.id.len() > ID_BYTES_MAX || rules.iter().any(|other| other.id == rule.id) {
            return Err(invalid_argument(format!(
                "each rule needs a unique ID of at most {ID_BYTES_MAX} bytes"
            )));
        }
        rules.push(rule);
    }
    let text = serde_json::to_string(&rules).expect("rules have only string keys");
    if rules.len() > RULES_MAX || text.len() > DOCUMENT_BYTES_MAX {
        return Err(invalid_argument(format!(
            "the notification configuration exceeds {RULES_MAX} rules or {DOCUMENT_BYTES_MAX} bytes"
        )));
    }
    let document = (
        bucket::NOTIFICATION.to_owned(),
        (!rules.is_empty()).then_some(text),
    );
    call.set_documents(&bucket, [document].into()).await?;
    Ok(S3Response::new(T::default()))
}

impl Call {
    fn parse_rule(
        &self,
        bucket: &Namespace,
        Element {
            kind,
            id,
            arn,
            events,
            filter,
        }: Element,
    ) -> Result<NotificationRule, S3Error> {
        // AWS has the name of the destination in the last field, and MinIO in the account field.
        let mut names = arn.rsplit(':').take(2).filter(|_| arn.starts_with("arn:"));
        let sinks = || self.api.settings.sinks.iter().filter(|sink| sink.accepts(bucket));
        let Some(sink) = names.find_map(|name| sinks().find(|sink| sink.name.as_str() == name)) else {
            let available: Vec<String> = sinks().map(|sink| sink.arn()).collect();
            return Err(invalid_argument(format!(
                "{arn:?} is not a sink that this bucket may use: the available sinks are {available:?}, \
                 and an administrator can add others to regions.toml"
            )));
        };
        let events: Vec<String> = events.into_iter().map(String::from).collect();
        if let Some(event) = events.iter().find(|event| !EventType::is_supported(event)) {
            return Err(invalid_argument(format!(
                "the event {event:?} is not supported for notifications"
            )));
        }
        let mut prefix = None;
        let mut suffix = None;
        for FilterRule { name, value } in filter
            .and_then(|filter| filter.key?.filter_rules)
            .unwrap_or_default()
        {
            let value = value.unwrap_or_default();
            match name.map(|name| name.as_str().to_ascii_lowercase()).as_deref() {
                _ if value.len() > limits::KEY_BYTES_MAX => {
                    return Err(invalid_argument("a filter value is longer than a key"));
                }
                Some("prefix") if prefix.is_none() => prefix = Some(value),
                Some("suffix") if suffix.is_none() => suffix = Some(value),
                _ => {
                    return Err(invalid_argument(
                        "a filter can have one prefix rule and one suffix rule",
                    ));
                }
            }
        }
        let id = id
            .filter(|id| !id.is_empty())
            .unwrap_or_else(|| format!("{:016x}", self.api.entropy.next_u64()));
        Ok(NotificationRule {
            id,
            kind,
            arn,
            sink: sink.name,
            events,
            prefix,
            suffix,
        })
    }

    /// Returns the notifications for an operation that this request performs on `key`.
    pub(in crate::s3) fn notifications(
        &self,
        bucket: &Bucket,
        key: &Key,
        operation: &Operation,
    ) -> Vec<Notification> {
        let head = &self.head;
        let event = match EventType::for_operation(operation) {
            Some(EventType::Put) if self.form.get().is_some() => EventType::Post,
            Some(EventType::Put) if head.method == Method::POST => EventType::CompleteMultipartUpload,
            Some(EventType::Put) if head.headers.contains_key("x-amz-copy-source") => EventType::Copy,
            Some(EventType::TaggingPut) if head.method == Method::DELETE => EventType::TaggingDelete,
            Some(event) => event,
            None => return Vec::new(),
        };
        let cause = || Cause {
            principal: owner_of(self.authorized().caller.principal),
            source_ip: self
                .head
                .extensions
                .get::<IpAddr>()
                .map(IpAddr::to_string)
                .unwrap_or_default(),
            request_id: self.id.clone(),
        };
        // A restore completes with the request that starts it.
        let completion = (event == EventType::RestorePost).then_some(EventType::RestoreCompleted);
        let events = [event].into_iter().chain(completion);
        events
            .flat_map(|event| Notification::matching(bucket, key, event, cause))
            .collect()
    }
}
