"""Parses every type of S3 event with the typed model of Powertools for AWS Lambda."""

import httpx
import servers
from aws_lambda_powertools.utilities.parser.models import S3Model
from cluster import until
from harness import MIB, case, check, cli_json, table
from workload import put_object

EVENTS = {
    "ObjectCreated": ("Put", "Post", "Copy", "CompleteMultipartUpload"),
    "ObjectRemoved": ("Delete", "DeleteMarkerCreated"),
    "ObjectTagging": ("Put", "Delete"),
    "ObjectAcl": ("Put",),
    "ObjectRestore": ("Post", "Completed"),
    "LifecycleExpiration": ("Delete", "DeleteMarkerCreated"),
}
NAMES = {f"{group}:{name}" for group in EVENTS for name in EVENTS[group]} | {"LifecycleTransition"}
BUCKET = {"Bucket": "photos"}


def update(s3, key):
    """Creates a version and changes its attributes. Returns the version ID."""
    created = s3.put_object(**BUCKET, Key=key, Body=b"hello", StorageClass="GLACIER")
    s3.put_object_tagging(**BUCKET, Key=key, Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    s3.delete_object_tagging(**BUCKET, Key=key)
    s3.put_object_acl(**BUCKET, Key=key, ACL="public-read")
    s3.restore_object(**BUCKET, Key=key, RestoreRequest={"Days": 1000})
    return created["VersionId"]


@case
def s3_events(sandbox):
    def prepare(cluster):
        cluster.objects += ", acls = true, lifecycle_day_ms = 1000, lifecycle_interval_ms = 1000"

    webhook = servers.Webhook(sandbox)
    sink = table("sink", name="webhook", url=webhook.url, secret_file=sandbox.file("secret", webhook.secret))
    cluster = sandbox.cluster("events", sink, partitions=2, prepare=prepare)
    cluster.create_bucket("photos", versions=True)
    (node,) = cluster.nodes
    s3 = node.s3
    arn = cli_json(node, "sink", "list")["sinks"][0]["arn"]
    rule = {"QueueArn": arn, "Events": [f"s3:{name}" for name in NAMES]}
    s3.put_bucket_notification_configuration(**BUCKET, NotificationConfiguration={"QueueConfigurations": [rule]})

    # After a restart, these events are rendered when their version no longer exists.
    webhook.stop()
    s3.delete_object(**BUCKET, Key="deleted", VersionId=update(s3, "deleted"))
    node.kill()
    webhook.start()
    cluster.start_nodes()

    update(s3, "kept")
    put_object(node, "photos", "large", 6 * MIB)
    form = s3.generate_presigned_post("photos", "form")
    httpx.post(form["url"], data=form["fields"], files={"file": b""}, timeout=60).raise_for_status()
    s3.copy_object(**BUCKET, Key="expiring", CopySource="photos/form")
    s3.delete_object(**BUCKET, Key="form")
    rules = [
        {"Prefix": "expiring", "Expiration": {"Days": 1}, "NoncurrentVersionExpiration": {"NoncurrentDays": 1}},
        {"Prefix": "large", "Transitions": [{"Days": 1, "StorageClass": "STANDARD_IA"}]},
    ]
    rules = [rule | {"Status": "Enabled"} for rule in rules]
    s3.put_bucket_lifecycle_configuration(**BUCKET, LifecycleConfiguration={"Rules": rules})

    def is_complete():
        if missing := NAMES - {message["Records"][0]["eventName"] for message in webhook.messages()}:
            raise ValueError(f"missing events: {missing}")
        return True

    until("every type of event has arrived", is_complete)
    records = [S3Model.model_validate(message).Records[0] for message in webhook.messages()]
    found = {(record.eventName, record.s3.object.key): record for record in records}
    transition = found["LifecycleTransition", "large"].lifecycleEventData.transitionEventData
    check(transition.destinationStorageClass == "STANDARD_IA", f"unexpected transition: {transition}")
    restore = found["ObjectRestore:Completed", "kept"].glacierEventData.restoreEventData
    check(restore.lifecycleRestoreStorageClass == "GLACIER", f"unexpected restore: {restore}")
    check(found["ObjectTagging:Put", "kept"].s3.object.size == 5, "a tagging event has the wrong size")
    check(("ObjectTagging:Put", "deleted") in found, "the event of a deleted version is missing")
    return f"parsed {len(records)} events of all {len(NAMES)} types"
