"""Delivers S3 event notifications to a webhook, NATS JetStream and Kafka."""

import time
from functools import partial
from urllib.parse import unquote_plus

import servers
from cluster import REGIONS, until
from harness import MIB, case, check, cli, cli_json, note, table
from workload import put_object


def write_objects(node, name):
    """Writes objects inside and outside the filter. Returns the expected events."""
    key, copy = f"in/{node.name}/{name} ü+.jpg", f"in/{node.name}/{name}-copy.jpg"
    for written in (f"out/{name}.jpg", f"in/{name}.txt", key):
        put_object(node, "photos", written, 1000)
    node.s3.copy_object(Bucket="photos", Key=copy, CopySource={"Bucket": "photos", "Key": key})
    node.s3.delete_object(Bucket="photos", Key=key)
    return {
        (node.region, "ObjectCreated:Put", key, 1000),
        (node.region, "ObjectCreated:Copy", copy, 1000),
        (node.region, "ObjectRemoved:Delete", key, None),
    }


def event_of(message):
    (record,) = message["Records"]
    check(record["eventSource"] == "aws:s3" and record["s3"]["bucket"]["name"] == "photos", f"invalid event: {record}")
    found = record["s3"]["object"]
    return record["awsRegion"], record["eventName"], unquote_plus(found["key"]), found.get("size")


def wait_for_events(sinks, expected):
    def is_complete(sink):
        received = set(map(event_of, sink.messages()))
        check(received <= expected, f"{sink.url} received unexpected events: {received - expected}")
        if missing := expected - received:
            raise ValueError(f"{len(missing)} events are missing, including {min(missing)}")
        return True

    for name, sink in sinks.items():
        until(f"{name} has received {len(expected)} events", partial(is_complete, sink))


@case
def notifications(sandbox):
    webhook, outage = servers.Webhook(sandbox), sandbox.options.outage
    sinks = {"webhook": webhook, "nats": servers.Nats(sandbox), "kafka": servers.Kafka(sandbox)}
    tables = table("sink", name="webhook", url=webhook.url, secret_file=sandbox.file("webhook.secret", webhook.secret), max_attempts=2)
    tables += "".join(table("sink", name=name, url=sinks[name].url) for name in ("nats", "kafka"))
    cluster = sandbox.cluster("production", tables, regions=REGIONS)
    cluster.create_bucket("photos")
    first, second, _ = cluster.nodes
    rule = {
        "Events": ["s3:ObjectCreated:*", "s3:ObjectRemoved:*"],
        "Filter": {"Key": {"FilterRules": [{"Name": "Prefix", "Value": "in/"}, {"Name": "Suffix", "Value": ".jpg"}]}},
    }
    rules = [{"Id": sink["name"], "QueueArn": sink["arn"], **rule} for sink in cli_json(first, "sink", "list")["sinks"]]
    first.s3.put_bucket_notification_configuration(Bucket="photos", NotificationConfiguration={"QueueConfigurations": rules})
    put_object(first, "photos", "in/large.jpg", 6 * MIB)
    expected = {(first.region, "ObjectCreated:CompleteMultipartUpload", "in/large.jpg", 6 * MIB)}
    for node in cluster.nodes:
        get = partial(node.s3.get_bucket_notification_configuration, Bucket="photos")
        found = until(f"{node.name} has the rules", lambda get=get: get().get("QueueConfigurations"))
        check(found == rules, f"{node.name} returned different rules: {found}")
        expected |= write_objects(node, "before")
    wait_for_events(sinks, expected)

    note(f"stopping all sinks for {outage} s")
    for sink in sinks.values():
        sink.stop()
    started, rounds = time.monotonic(), 20
    for number in range(1, rounds + 1):
        for node in cluster.nodes:
            expected |= write_objects(node, f"outage-{number}")
        if number == rounds // 2:
            # Undelivered events must survive a crash.
            second.kill()
            cluster.start_node(second)
            until(f"{second.name} has restarted", second.is_connected)
        time.sleep(max(0, started + outage * number / rounds - time.monotonic()))
    for sink in sinks.values():
        sink.start()
    wait_for_events(sinks, expected)

    def dead_letters(sink="webhook"):
        return cli_json(first, "sink", "dead-letters", sink)["dead_letters"]

    for name in sinks:
        check(not (letters := dead_letters(name)), f"the outage of {name} created dead letters: {letters[:3]}")

    note("rejecting and replaying events")
    webhook.rejected_text = "poison"
    rejected = write_objects(first, "poison") | write_objects(second, "poison")
    expected |= write_objects(first, "after")
    wait_for_events({"webhook": webhook}, expected)
    until(f"there are {len(rejected)} dead letters", lambda: len(dead_letters()) >= len(rejected))
    check("422" in cli(first, "sink", "replay", "webhook", fails=True), "a rejected replay does not report the status")
    letters = dead_letters()
    check({event_of(letter["notification"]) for letter in letters} == rejected, f"unexpected dead letters: {letters}")
    webhook.rejected_text = None
    cli(first, "sink", "replay", "webhook")
    wait_for_events(sinks, expected | rejected)
    until("the dead-letter queue is empty", lambda: not dead_letters())
    return f"three sinks received {len(expected | rejected)} events despite a {outage} s outage; {len(rejected)} were replayed"
