//! A cluster with authentication, S3 ports and two tenants, and a raw client for both APIs.

use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use data_encoding::HEXLOWER;
use futures_util::future::join_all;
use ring::{digest, hmac};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use crate::harness::{Cluster, DEADLINE, atoll, check, free_port, wait_until};

/// An access key.
#[derive(Clone)]
pub(crate) struct Key {
    pub(crate) id: String,
    pub(crate) secret: String,
}

/// Returns the current time in SigV4 format and the matching credential scope.
pub(crate) fn signing_scope() -> (String, String) {
    let now = humantime::format_rfc3339_seconds(SystemTime::now());
    let now = now.to_string().replace(['-', ':'], "");
    let scope = format!("{}/us-east-1/s3/aws4_request", &now[..8]);
    (now, scope)
}

impl Key {
    /// Returns the `Authorization` header line for the record API.
    pub(crate) fn bearer(&self) -> String {
        format!("Authorization: Bearer {}.{}\r\n", self.id, self.secret)
    }

    fn sign(&self, scope: &str, text: &str) -> String {
        let mac = |key: Vec<u8>, text: &str| {
            let key = hmac::Key::new(hmac::HMAC_SHA256, &key);
            hmac::sign(&key, text.as_bytes()).as_ref().to_vec()
        };
        let key = scope.split('/').fold(format!("AWS4{}", self.secret).into(), mac);
        HEXLOWER.encode(&mac(key, text))
    }

    /// Presigns `target`, which is a method and a path with at most one `name=value` parameter.
    pub(crate) fn presign(&self, target: &str) -> String {
        self.presign_with_headers(target, &[])
    }

    /// Presigns `target` and `x-amz-*` headers, which must be sorted and have lowercase names.
    pub(crate) fn presign_with_headers(&self, target: &str, headers: &[(&str, &str)]) -> String {
        let names: String = headers.iter().flat_map(|&(name, _)| [";", name]).collect();
        let lines: String = headers
            .iter()
            .flat_map(|&(name, value)| [name, ":", value, "\n"])
            .collect();
        let encoded_names = names.replace(';', "%3B");
        let (method, address) = target.split_once(' ').unwrap();
        let (path, parameter) = address.split_once('?').unwrap_or((address, ""));
        let (now, scope) = signing_scope();
        let credential = format!("{}/{scope}", self.id).replace('/', "%2F");
        let query = format!(
            "X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={credential}&X-Amz-Date={now}\
             &X-Amz-Expires=3600&X-Amz-SignedHeaders=host{encoded_names}&{parameter}"
        );
        let query = query.trim_end_matches('&');
        let canonical =
            format!("{method}\n{path}\n{query}\nhost:localhost\n{lines}\nhost{names}\nUNSIGNED-PAYLOAD");
        let hash = HEXLOWER.encode(digest::digest(&digest::SHA256, canonical.as_bytes()).as_ref());
        let signature = self.sign(&scope, &format!("AWS4-HMAC-SHA256\n{now}\n{scope}\n{hash}"));
        format!("{method} {path}?{query}&X-Amz-Signature={signature}")
    }

    /// Returns a signed POST form up to the first byte of the file. The boundary is `x`.
    pub(crate) fn form_fields(&self, bucket: &str) -> String {
        let (now, scope) = signing_scope();
        let credential = format!("{}/{scope}", self.id);
        let mut fields = vec![
            ("key", "form"),
            ("x-amz-algorithm", "AWS4-HMAC-SHA256"),
            ("x-amz-credential", credential.as_str()),
            ("x-amz-date", now.as_str()),
        ];
        let conditions: Vec<_> = fields
            .iter()
            .copied()
            .chain([("bucket", bucket)])
            .map(|(name, value)| json!({ name: value }))
            .collect();
        let policy = json!({"expiration": "2100-01-01T00:00:00Z", "conditions": conditions});
        let policy = STANDARD.encode(policy.to_string());
        let signature = self.sign(&scope, &policy);
        fields.extend([("policy", policy.as_str()), ("x-amz-signature", &signature)]);
        form_fields(&fields)
    }
}

/// Returns a POST form up to the first byte of the file. The boundary is `x`.
pub(crate) fn form_fields(fields: &[(&str, &str)]) -> String {
    let part = "--x\r\nContent-Disposition: form-data; name=";
    let fields = fields
        .iter()
        .map(|(name, value)| format!("{part}\"{name}\"\r\n\r\n{value}\r\n"));
    let file = format!("{part}\"file\"; filename=\"a\"\r\n\r\n");
    fields.chain([file]).collect()
}

/// Returns a request head. Each line in `headers` ends with CRLF.
pub(crate) fn head(target: &str, headers: &str, body_bytes: usize) -> String {
    format!("{target} HTTP/1.1\r\nHost: localhost\r\n{headers}Content-Length: {body_bytes}\r\n\r\n")
}

/// Opens a connection whose small receive buffer keeps unread responses on the server.
pub(crate) async fn connect(port: u16) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(64 * 1024).unwrap();
    socket.connect(([127, 0, 0, 1], port).into()).await.unwrap()
}

/// Sends one request and returns the status and the raw response. Status 0 means no response.
pub(crate) async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    target: &str,
    headers: &str,
    body: &[u8],
) -> (u16, String) {
    let head = head(target, &format!("{headers}Connection: close\r\n"), body.len());
    let mut response = Vec::new();
    let exchanging = async {
        // A server that rejects the request may close the connection before it reads the body.
        let _ = stream.write_all(&[head.as_bytes(), body].concat()).await;
        let _ = stream.flush().await;
        let _ = stream.read_to_end(&mut response).await;
    };
    let finished = timeout(DEADLINE, exchanging).await;
    assert!(finished.is_ok(), "no complete response to {target}");
    let response = String::from_utf8_lossy(&response).into_owned();
    let status = response.get(9..12).and_then(|status| status.parse().ok());
    (status.unwrap_or(0), response)
}

/// Sends one request on a new connection, checks the status and returns the response body.
pub(crate) async fn expect(status: u16, port: u16, target: &str, headers: &str, body: &[u8]) -> String {
    let (found, response) = exchange(connect(port).await, target, headers, body).await;
    assert_eq!(found, status, "{target:.60}: {response:.600}");
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}

/// A cluster in which the tenants `attacker` and `victim` each own a bucket of the same name.
pub(crate) struct Tenants {
    pub(crate) cluster: Cluster,
    /// The record API port of the first node.
    pub(crate) http: u16,
    /// The S3 port of the first node.
    pub(crate) s3: u16,
    pub(crate) attacker: Key,
    pub(crate) victim: Key,
}

impl Tenants {
    /// Starts regions of `nodes` nodes each. `tables` is appended to the configuration.
    pub(crate) async fn start(regions: usize, nodes: usize, tables: &str) -> Self {
        let files = getrlimit(Resource::Nofile);
        let current = files.maximum;
        setrlimit(Resource::Nofile, Rlimit { current, ..files }).unwrap();
        let tables = format!("{tables}\n[objects]\nglobal_names = true\n");
        let cluster = Cluster::builder().regions(regions).nodes(nodes);
        let cluster = cluster.tables(&tables).prepare().await;
        let directory = cluster.dir().join("certs");
        atoll(&["key", "init", "--dir", directory.to_str().unwrap()]).expect(0);
        let auth_key = directory.join("auth.key");
        let http = cluster.us().port;
        let s3 = free_port();
        let quic = format!("quic = \"127.0.0.1:{http}\"\n");
        for node in cluster.nodes() {
            std::fs::copy(&auth_key, node.certificates().join("auth.key")).unwrap();
            node.edit_config(|text| text.replace(&quic, &format!("{quic}s3 = \"127.0.0.1:{s3}\"\n")));
        }
        join_all(cluster.nodes().iter().map(|node| node.start())).await;
        let url = cluster.us().url();
        let auth_key = auth_key.to_str().unwrap();
        let create = async |name: &str, more: &[&str]| {
            let command = ["key", "create", name, "--role", "admin", "--endpoint", &url];
            let command = [&command, more, &["--auth-key", auth_key]].concat();
            let output = wait_until("a key is created", async || {
                let result = atoll(&command);
                let key = result.stdout.lines().find_map(|line| line.strip_prefix("key "));
                key.map(|key| key.trim().to_owned()).ok_or("no key was printed")
            });
            let output = output.await;
            let (id, secret) = output.split_once('.').unwrap();
            let id = id.to_owned();
            let secret = secret.to_owned();
            Key { id, secret }
        };
        let admin = create("admin", &[]).await;
        let attacker = create("attacker", &["--tenant", "attacker"]).await;
        let victim = create("victim", &["--tenant", "victim"]).await;
        for node in cluster.nodes() {
            node.set_access_key(&format!("{}.{}", admin.id, admin.secret));
            wait_until("the keys are replicated", async || {
                let stream = connect(node.port).await;
                let (status, response) = exchange(stream, "GET /v1/data", &victim.bearer(), b"").await;
                check(status == 200, response)
            })
            .await;
        }
        cluster.linked().await;
        expect(200, s3, &attacker.presign("PUT /attacker"), "", b"").await;
        expect(200, s3, &victim.presign("PUT /victim"), "", b"").await;
        Self {
            cluster,
            http,
            s3,
            attacker,
            victim,
        }
    }

    /// Sets the policy of the attacker's bucket.
    pub(crate) async fn set_bucket_policy(&self, statements: Value) {
        let policy = json!({"Version": "2012-10-17", "Statement": statements}).to_string();
        let target = self.attacker.presign("PUT /attacker?policy=");
        expect(204, self.s3, &target, "", policy.as_bytes()).await;
    }

    /// Creates a writer key with a policy in the attacker's tenant.
    pub(crate) async fn key_with_policy(&self, statements: Value) -> Key {
        let body = json!({"policy": {"Version": "2012-10-17", "Statement": statements}}).to_string();
        let target = "POST /v1/cluster/keys?name=limited&role=writer";
        let created = expect(201, self.http, target, &self.attacker.bearer(), body.as_bytes()).await;
        let created: Value = serde_json::from_str(&created).unwrap();
        let field = |name: &str| created[name].as_str().unwrap().to_owned();
        Key {
            id: field("id"),
            secret: field("secret"),
        }
    }
}
