//! The messages that sinks receive: AWS's S3 event JSON, and the events of change feeds.

use atoll_core::model::cluster::placement::PlacementId;
use atoll_core::model::objects::import::client_version_id;
use atoll_core::model::objects::object::NULL_VERSION;
use atoll_core::model::objects::{EventType, Notification};
use atoll_core::model::services::{ChangeId, Event, Value};
use atoll_runtime::env::format_wall_time;
use bytes::Bytes;
use serde_json::json;

use crate::cdc::feed::ChangeJson;
use crate::cdc::sink::delivery_ids::DeliveryIds;

/// One event, rendered for delivery.
#[derive(Debug)]
pub struct SinkMessage {
    /// The same in every attempt and every region, so that receivers can discard duplicates.
    pub id: String,
    pub body: Bytes,
    /// The change that the message reports.
    pub(super) event: Event,
    pub(super) is_notification: bool,
}

impl SinkMessage {
    pub(super) fn for_change(id: String, event: Event, placement: Option<PlacementId>) -> Option<Self> {
        let body = serde_json::to_vec(&ChangeJson::new(
            &event,
            event.row.record.namespace.plain_name(),
            placement,
        ))
        .ok()?;
        Some(Self {
            id,
            body: body.into(),
            event,
            is_notification: false,
        })
    }

    /// Renders the notification that has the given index in its commit.
    pub(super) fn for_notification(
        (index, notification, event): (usize, Notification, Event),
        ids: DeliveryIds,
    ) -> Option<Self> {
        let change = event.change?;
        let id = change.event_id(ids.placement);
        let body = json!({ "Records": [s3_record(&notification, &event, change, &id)] });
        Some(Self {
            id: format!("{}:{index}", ids.of(change)),
            body: body.to_string().into(),
            event,
            is_notification: true,
        })
    }

    /// Returns the key whose messages are delivered in order.
    pub fn key(&self) -> String {
        let record = &self.event.row.record;
        format!("{}/{}", record.namespace.plain_name(), record.key)
    }
}

fn s3_record(
    notification: &Notification,
    Event { row, value, .. }: &Event,
    change: ChangeId,
    event_id: &str,
) -> serde_json::Value {
    let namespace = row.record.namespace.without_generation();
    let cause = &notification.cause;
    let bucket = namespace.unqualified_name();
    let name = <&str>::from(notification.event);
    // AWS encodes the key like a form value, but keeps its slashes.
    let key: String = form_urlencoded::byte_serialize(row.record.key.as_str().as_bytes()).collect();
    let mut object = json!({"key": key.replace("%2F", "/"), "sequencer": format!("{:016X}", change.hlc.0)});
    if let Some(id) = row.sub_key.as_ref().filter(|id| id.as_str() != NULL_VERSION) {
        object["versionId"] = json!(client_version_id(id));
    }
    if let Some(Value::Object(view)) = value
        && !view.version.is_delete_marker
    {
        object["size"] = json!(view.version.size);
        object["eTag"] = json!(view.version.etag);
    } else if !name.contains(":Delete") {
        // The updated version has been deleted since. Typed parsers still require both fields.
        object["size"] = json!(0);
        object["eTag"] = json!("");
    }
    let is_basic = name.starts_with("ObjectCreated") || name.starts_with("ObjectRemoved");
    let mut record = json!({
        "eventVersion": if is_basic { "2.1" } else { "2.3" },
        "eventSource": "aws:s3",
        "awsRegion": change.dot.replica.region,
        "eventTime": format_wall_time(change.hlc.wall()),
        "eventName": name,
        "userIdentity": {"principalId": or_service(&cause.principal)},
        "requestParameters": {"sourceIPAddress": or_service(&cause.source_ip)},
        "responseElements": {"x-amz-request-id": cause.request_id, "x-amz-id-2": event_id},
        "s3": {
            "s3SchemaVersion": "1.0",
            "configurationId": notification.rule_id,
            "bucket": {
                "name": bucket,
                "ownerIdentity": {"principalId": notification.bucket_owner},
                "arn": format!("arn:aws:s3:::{bucket}"),
            },
            "object": object,
        },
    });
    if let Some(Value::Object(view)) = value {
        let storage = view.version.storage();
        let class = storage.class.to_string();
        match (notification.event, storage.restored_until) {
            (EventType::Transition, _) => {
                record["lifecycleEventData"] =
                    json!({"transitionEventData": {"destinationStorageClass": class}});
            }
            (EventType::RestoreCompleted, Some(until)) => {
                record["glacierEventData"] = json!({"restoreEventData": {
                    "lifecycleRestorationExpiryTime": format_wall_time(until),
                    "lifecycleRestoreStorageClass": class,
                }});
            }
            _ => {}
        }
    }
    record
}

/// Substitutes the name that AWS uses if no client caused an event. Typed parsers accept only this
/// name or an IP address as the source.
fn or_service(client: &str) -> &str {
    if client.is_empty() {
        "s3.amazonaws.com"
    } else {
        client
    }
}
