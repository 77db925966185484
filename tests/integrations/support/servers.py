"""External servers. Each sink has a `url`, and the methods `stop`, `start` and `messages`."""

import asyncio
import base64
import http.server
import json
import os
import signal
import socket
import subprocess
import sys
import threading

import confluent_kafka
import nats
import standardwebhooks
from cluster import TIMEOUT_SECONDS, client, until
from harness import check


def reserve_port(sandbox):
    """Returns an OS-assigned port. An idle socket reserves the port while its server is down."""
    holder = sandbox.enter_context(socket.socket())
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    return holder.getsockname()[1]


def minio(sandbox):
    """Starts MinIO and returns the fields of a `[[backup]]` table that targets it."""
    address = f"127.0.0.1:{reserve_port(sandbox)}"
    user, password = os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
    env = dict(os.environ, MINIO_ROOT_USER=user, MINIO_ROOT_PASSWORD=password, MINIO_BROWSER="off", MINIO_UPDATE="off")
    sandbox.spawn("minio", "server", "--address", address, sandbox.directory / "minio", env=env | {"HOME": sandbox.directory})
    s3 = client(f"http://{address}", attempts=1)
    until("MinIO is ready", lambda: s3.create_bucket(Bucket="backups"))
    return {
        "target": "s3://backups/atoll",
        "s3_endpoint": f"http://{address}",
        "s3_region": "us-east-1",
        "s3_credentials_file": sandbox.file("minio.credentials", f"{user}:{password}"),
    }


class Webhook:
    """Verifies signatures, and rejects the messages that contain `rejected_text`."""

    def __init__(self, sandbox):
        self.port = reserve_port(sandbox)
        self.url = f"http://127.0.0.1:{self.port}/events"
        self.secret = "whsec_" + base64.b64encode(os.urandom(24)).decode()
        self.received, self.errors, self.rejected_text = [], [], None
        self.start()
        sandbox.callback(self.stop)

    def receive(self, body, headers):
        try:
            standardwebhooks.Webhook(self.secret).verify(body, headers)
        except (standardwebhooks.WebhookVerificationError, ValueError) as error:
            self.errors.append(error)
            return 401
        if self.rejected_text and self.rejected_text in body:
            return 422
        self.received.append(json.loads(body))
        return 204

    def start(self):
        receive = self.receive

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                body = self.rfile.read(int(self.headers["Content-Length"])).decode()
                self.send_response_only(receive(body, dict(self.headers)))
                self.end_headers()

        self.server = http.server.ThreadingHTTPServer(("127.0.0.1", self.port), Handler)
        self.server.socket.listen(128)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def stop(self):
        self.server.shutdown()
        self.server.server_close()

    def messages(self):
        check(not self.errors, f"the webhook received invalid signatures: {self.errors[:3]}")
        return list(self.received)


class Nats:
    def __init__(self, sandbox):
        self.sandbox, self.port, self.received = sandbox, reserve_port(sandbox), []
        self.url = f"nats://127.0.0.1:{self.port}/events"
        self.start()
        self.with_jetstream(lambda jetstream: jetstream.add_stream(name="events", subjects=["events"]))

    def with_jetstream(self, operation):
        async def run():
            async with await nats.connect(f"nats://127.0.0.1:{self.port}") as connection:
                await operation(connection.jetstream(timeout=TIMEOUT_SECONDS))

        asyncio.run(run())

    def start(self):
        self.process = self.sandbox.spawn("nats-server", "-js", "-a", "127.0.0.1", "-p", self.port, "-sd", self.sandbox.directory)
        until("NATS is ready", lambda: socket.create_connection(("127.0.0.1", self.port))).close()

    def stop(self):
        self.process.send_signal(signal.SIGINT)
        self.process.wait(TIMEOUT_SECONDS)

    def messages(self):
        async def read(jetstream):
            for index in range(len(self.received), (await jetstream.stream_info("events")).state.last_seq):
                self.received.append(json.loads((await jetstream.get_msg("events", index + 1)).data))

        self.with_jetstream(read)
        return self.received


class Kafka:
    """librdkafka's mock cluster. It cannot restart on the same port, so `stop` freezes it."""

    # The metadata request creates the topic.
    BROKER = """
import confluent_kafka, signal
owner = confluent_kafka.Producer({"test.mock.num.brokers": 1})
print(owner.list_topics("events", timeout=120).brokers[1].port, flush=True)
signal.pause()
"""

    def __init__(self, sandbox):
        self.process = sandbox.spawn(sys.executable, "-c", self.BROKER, stdout=subprocess.PIPE)
        address = f"127.0.0.1:{int(self.process.stdout.readline())}"
        self.url, self.received = f"kafka://{address}/events", []
        self.consumer = confluent_kafka.Consumer(
            {"bootstrap.servers": address, "group.id": "test", "enable.auto.commit": False, "check.crcs": True, "log_level": 0}
        )
        sandbox.callback(self.consumer.close)
        sandbox.callback(self.start)
        partitions = self.consumer.list_topics(timeout=TIMEOUT_SECONDS).topics["events"].partitions
        self.consumer.assign([confluent_kafka.TopicPartition("events", number, 0) for number in partitions])

    def start(self):
        self.process.send_signal(signal.SIGCONT)

    def stop(self):
        self.process.send_signal(signal.SIGSTOP)

    def messages(self):
        self.received += [json.loads(message.value()) for message in self.consumer.consume(1000, 0.5) if not message.error()]
        return self.received
