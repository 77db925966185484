# shellcheck shell=bash
configure us-east:1
start_cluster
block 'openssl rand'

# The receiver verifies signatures with the page's function. It rejects the keys that have a file in
# the directory `rejected`.
mkdir rejected
listing 'def is_authentic' >receiver.py
cat >>receiver.py <<'END'
import http.server, json, pathlib

class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        key = json.loads(body)["Records"][0]["s3"]["object"]["key"]
        secret = pathlib.Path("webhook.secret").read_text().strip()
        accepted = is_authentic(secret, self.headers, body) and not pathlib.Path("rejected", key).exists()
        if accepted:
            print(key, flush=True)
        self.send_response(204 if accepted else 422)
        self.end_headers()

http.server.HTTPServer(("127.0.0.1", 8000), Handler).serve_forever()
END
python3 receiver.py >received 2>receiver.log &

cp regions.toml without-sink.toml
cat >>regions.toml <<'END'
[[sink]]
name = "thumbnails"
url = "http://127.0.0.1:8000/"
secret_file = "webhook.secret"
END
atoll config reload
prints arn:atoll:sqs:::thumbnails atoll sink list

atoll bucket create photos
with_boto3() {
  python3 -c "import boto3
s3 = boto3.client('s3', 'us-east-1', endpoint_url='http://127.0.0.1:9101',
                  aws_access_key_id='anonymous', aws_secret_access_key='anonymous')
$1"
}
with_boto3 "$(listing put_bucket_notification_configuration)"

touch rejected/replayed.jpg rejected/discarded.jpg
for key in ignored.txt delivered.jpg replayed.jpg discarded.jpg; do
  echo image | atoll object put - "photos/$key"
done
eventually grep delivered.jpg received
eventually prints replayed.jpg step 'sink dead-letters'
eventually prints discarded.jpg step 'sink dead-letters'

# A replay removes only the dead letters that the sink accepts.
rm rejected/replayed.jpg
fails discarded.jpg step 'sink replay'
id=$(step 'sink dead-letters' | awk '/\.jpg/ { print $1 }')
step 'delete-dead-letters' "ID=>$id"
prints 'no dead letters' step 'sink dead-letters'
diff received <(printf '%s\n' delivered.jpg replayed.jpg)

# Removing the sink releases its log.
with_boto3 's3.put_bucket_notification_configuration(Bucket="photos", NotificationConfiguration={})'
cp without-sink.toml regions.toml
atoll config reload
prints sink/thumbnails/us-east atoll consumer list
atoll consumer delete sink/thumbnails/us-east
prints 'no consumers' atoll consumer list
