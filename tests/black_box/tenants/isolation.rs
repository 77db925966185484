//! Resource isolation: anonymous clients and one tenant cannot keep another tenant from working.
//!
//! All clients connect from 127.0.0.1, so per-address limits do not separate them.

use std::time::{SystemTime, UNIX_EPOCH};

use atoll_core::format::TokenCodec;
use atoll_core::model::causality::SessionToken;
use atoll_core::model::time::Hlc;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::harness::DEADLINE;
use crate::harness::tenants::{Tenants, connect, exchange, expect, form_fields, head, signing_scope};

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;
const FORM: &str = "Content-Type: multipart/form-data; boundary=x\r\n";

/// Opens `count` connections and sends `start` and `filler_bytes` more bytes on each. Never reads.
async fn stall(port: u16, count: usize, start: &str, filler_bytes: usize) -> Vec<TcpStream> {
    let mut request = start.as_bytes().to_vec();
    request.resize(request.len() + filler_bytes, b'a');
    let mut streams = Vec::new();
    for _ in 0..count {
        streams.push(connect(port).await);
    }
    // A write fails if the node has already rejected the request.
    let writes = streams.iter_mut().map(|stream| stream.write_all(&request));
    timeout(DEADLINE, join_all(writes)).await.unwrap();
    streams
}

impl Tenants {
    /// Checks every kind of read and write as the victim, without retries.
    async fn assert_victim_is_served(&self) {
        let bearer = self.victim.bearer();
        let value = "v".repeat(MIB);
        let record = async |status, target: &str, body: &str| {
            let headers = format!("{bearer}Atoll-Timeout-Ms: 50000\r\n");
            expect(status, self.http, target, &headers, body.as_bytes()).await
        };
        for value in ["small", &value] {
            record(204, "PUT /v1/data/shop/registers/k", value).await;
            assert!(record(200, "GET /v1/data/shop/registers/k", "").await == value);
        }
        record(200, "GET /v1/data/shop/registers", "").await;
        let object = async |target: &str, body: &str| {
            expect(200, self.s3, &self.victim.presign(target), "", body.as_bytes()).await
        };
        for value in ["small", &value.repeat(3)] {
            object("PUT /victim/k", value).await;
            assert!(object("GET /victim/k", "").await == value);
        }
        object("GET /victim?list-type=2", "").await;
        let delete = "<Delete><Object><Key>k</Key></Object></Delete>";
        assert!(object("POST /victim?delete=", delete).await.contains("<Deleted>"));
        let form = format!("{}{value}\r\n--x--\r\n", self.victim.form_fields("victim"));
        expect(204, self.s3, "POST /victim", FORM, form.as_bytes()).await;
        assert!(object("GET /victim/form", "").await == value);
        expect(200, self.http, "GET /health/ready", "", b"").await;
    }

    /// Makes the attacker's bucket public and stores an object that no socket buffer can hold.
    async fn publish_large_object(&self) {
        let resources = ["arn:aws:s3:::attacker", "arn:aws:s3:::attacker/*"];
        let public = json!({"Effect": "Allow", "Principal": "*", "Action": "s3:*", "Resource": resources});
        self.set_bucket_policy(public).await;
        expect(200, self.s3, "PUT /attacker/large", "", &vec![b'x'; 12 * MIB]).await;
    }

    async fn stall_anonymous_deletes(&self) -> Vec<TcpStream> {
        let start = head("POST /victim?delete", "", 4 * MIB);
        let mut held = Vec::new();
        // Small batches fill the budget gradually, and small bodies then take the rest of it.
        for (batches, count, bytes) in [(50, 4, MIB), (10, 20, 64 * KIB)] {
            for _ in 0..batches {
                held.extend(stall(self.s3, count, &start, bytes).await);
                exchange(connect(self.s3).await, "GET /", "", b"").await;
            }
        }
        held
    }

    async fn stall_forms(&self) -> Vec<TcpStream> {
        let start = head("POST /attacker", FORM, 32 * MIB - KIB);
        let mut held = stall(self.s3, 2, &start, 0).await;
        let anonymous = form_fields(&[("key", "k")]);
        for fields in [anonymous, self.attacker.form_fields("attacker")] {
            held.extend(stall(self.s3, 8, &format!("{start}{fields}"), 10 * MIB).await);
        }
        held
    }

    async fn stall_uploads(&self, target: &str, count: usize) -> Vec<TcpStream> {
        stall(self.s3, count, &head(target, "", 100 * MIB), 32 * KIB).await
    }

    /// Returns headers that make a request wait a minute for a write that does not exist.
    fn unsatisfiable_session(&self, region: &str) -> String {
        let seconds = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let token = SessionToken::from_iter([(region.parse().unwrap(), Hlc((seconds + 3600) << 32))]);
        let codec = TokenCodec::new(self.cluster.name.parse().unwrap());
        let bearer = self.attacker.bearer();
        let token = URL_SAFE_NO_PAD.encode(codec.encode(&token));
        format!("{bearer}Atoll-Session: {token}\r\nAtoll-Timeout-Ms: 60000\r\n")
    }

    fn peak_memory_mib(&self) -> u64 {
        self.cluster.us().peak_memory_bytes() >> 20
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_anonymous_deletes_do_not_block_writes() {
    let tenants = Tenants::start(1, 1, "").await;
    let _held = tenants.stall_anonymous_deletes().await;
    tenants.assert_victim_is_served().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_forms_do_not_block_other_forms() {
    let tenants = Tenants::start(1, 1, "").await;
    let _held = tenants.stall_forms().await;
    tenants.assert_victim_is_served().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_anonymous_form_of_the_maximum_size_is_accepted() {
    let tenants = Tenants::start(1, 1, "").await;
    tenants.publish_large_object().await;
    let fields = form_fields(&[("key", "k")]);
    let file = "x".repeat(32 * MIB);
    let form = format!("{fields}{file}\r\n--x--\r\n");
    expect(204, tenants.s3, "POST /attacker", FORM, form.as_bytes()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_presigned_uploads_do_not_block_other_tenants() {
    let tenants = Tenants::start(1, 1, "").await;
    let target = tenants.attacker.presign("PUT /attacker/k");
    let _held = tenants.stall_uploads(&target, 300).await;
    tenants.assert_victim_is_served().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_connections_do_not_lock_out_a_tenant_at_the_same_address() {
    let tenants = Tenants::start(1, 1, "[http]\nmax_connections = 32\ndrain_ms = 0").await;
    let waiting = tenants.unsatisfiable_session("us-east");
    let waiting = head("GET /v1/data/shop/registers/k", &waiting, 0);
    let upload = head(&tenants.attacker.presign("PUT /attacker/k"), "", MIB);
    for (http, s3) in [("", ""), ("GET /", "GET /"), (waiting.as_str(), upload.as_str())] {
        let _held = (
            stall(tenants.http, 100, http, 0).await,
            stall(tenants.s3, 100, s3, 0).await,
        );
        tenants.assert_victim_is_served().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_large_heads_use_bounded_memory() {
    let tenants = Tenants::start(1, 1, "").await;
    tenants.assert_victim_is_served().await;
    let before = tenants.peak_memory_mib();
    let mut held = Vec::new();
    for _ in 0..30 {
        held.push(stall(tenants.http, 100, "GET / HTTP/1.1\r\nFiller: ", 120 * KIB).await);
        expect(200, tenants.http, "GET /health/live", "", b"").await;
    }
    tenants.assert_victim_is_served().await;
    let growth = tenants.peak_memory_mib() - before;
    assert!(growth < 200, "{growth} MiB");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_forwarded_requests_do_not_block_other_tenants() {
    let tenants = Tenants::start(2, 1, "").await;
    let strong = "Atoll-Consistency: strong\r\n";
    for key in [&tenants.attacker, &tenants.victim] {
        let home = br#"{"home_region": "eu-west"}"#;
        expect(200, tenants.http, "PUT /v1/data/far", &key.bearer(), home).await;
    }
    let headers = format!("{}{strong}", tenants.unsatisfiable_session("eu-west"));
    let waiting = head("GET /v1/data/far/registers/k", &headers, 0);
    let _held = stall(tenants.http, 700, &waiting, 0).await;
    let headers = format!("{}{strong}Atoll-Timeout-Ms: 30000\r\n", tenants.victim.bearer());
    for _ in 0..20 {
        expect(204, tenants.http, "PUT /v1/data/far/registers/k", &headers, b"v").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_tenant_is_served_during_a_burst_of_listings_in_a_region_of_three_nodes() {
    let tenants = Tenants::start(1, 3, "").await;
    let listing = head("GET /v1/data/shop/registers", &tenants.attacker.bearer(), 0);
    let _held = stall(tenants.http, 1500, &listing.repeat(3), 0).await;
    tenants.assert_victim_is_served().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_expand_before_authentication_are_rejected() {
    let tenants = Tenants::start(1, 1, "").await;
    let id = &tenants.victim.id;
    let (now, scope) = signing_scope();
    let repeated = format!("{}host", "a;".repeat(6000));
    let signature = "0".repeat(64);
    let large = format!("a: {}\r\n", "a".repeat(20 * KIB));
    let signed = |scope: &str| {
        format!(
            "{large}x-amz-date: {now}\r\nx-amz-content-sha256: UNSIGNED-PAYLOAD\r\n\
             Authorization: AWS4-HMAC-SHA256 Credential={id}/{scope}, \
             SignedHeaders={repeated};x-amz-date, Signature={signature}\r\n"
        )
    };
    // The second scope hides a harmless list of signed headers in front of the real one.
    let decoy = scope.replace("us-east-1", "SignedHeaders=host;x-amz-date,");
    let plain = "GET /victim/k";
    let presigned = tenants.victim.presign(plain);
    let presigned = presigned.replace("=host", &format!("={}", repeated.replace(';', "%3B")));
    let parameters = format!("{plain}?{}", "a&".repeat(30_000));
    let before = tenants.peak_memory_mib();
    for (target, headers) in [
        (plain, signed(&scope)),
        (plain, signed(&decoy)),
        (&presigned, large.clone()),
        (&parameters, String::new()),
    ] {
        expect(400, tenants.s3, target, &headers, b"").await;
    }
    let preflight = format!(
        "Origin: http://a\r\nAccess-Control-Request-Method: GET\r\n\
         Access-Control-Request-Headers: {}\r\n",
        "a,".repeat(30_000)
    );
    expect(400, tenants.s3, "OPTIONS /victim/k", &preflight, b"").await;
    let growth = tenants.peak_memory_mib() - before;
    assert!(growth < 64, "{growth} MiB");
}

/// Returns statements that allow everything, and cost about a tenth of a request's policy budget
/// for each resource whose name is a long run of the letter `a`.
fn expensive_statements(prefix: &str, long_run: usize) -> Value {
    let patterns = vec![format!("{prefix}*{}b", "a".repeat(long_run / 2)); 4_000_000 / long_run.pow(2)];
    json!([
        {"Effect": "Allow", "Action": "*", "Resource": "*"},
        {"Effect": "Deny", "Action": "*", "Resource": patterns},
    ])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_multi_object_delete_has_one_policy_budget() {
    let tenants = Tenants::start(1, 1, "").await;
    let statements = expensive_statements("arn:aws:s3:::attacker/", 1000);
    let key = tenants.key_with_policy(statements).await;
    let object = format!("<Object><Key>{}</Key></Object>", "a".repeat(1000));
    let delete = format!("<Delete>{}</Delete>", object.repeat(30));
    let target = key.presign("POST /attacker?delete=");
    let result = expect(200, tenants.s3, &target, "", delete.as_bytes()).await;
    let deleted = result.matches("<Deleted>").count();
    assert!((1..=10).contains(&deleted), "{deleted} objects were deleted");
    assert_eq!(result.matches("<Error>").count(), 30 - deleted);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_tenant_is_served_while_every_pool_is_held() {
    let tenants = Tenants::start(1, 1, "[http]\nmax_connections = 1500\ndrain_ms = 0").await;
    let http = tenants.http;
    let s3 = tenants.s3;
    let attacker = &tenants.attacker;
    tenants.publish_large_object().await;
    let field = format!("\"{}\"", "x".repeat(1_000_000));
    for number in 0..8 {
        let target = format!("PUT /v1/data/shop/maps/large/{number}");
        expect(204, http, &target, &attacker.bearer(), field.as_bytes()).await;
    }
    tenants.assert_victim_is_served().await;
    let before = tenants.peak_memory_mib();

    let mut held = Vec::new();
    for download in ["GET /attacker/large", &attacker.presign("GET /attacker/large")] {
        held.push(stall(s3, 180, &head(download, "", 0), 0).await);
    }
    for upload in ["PUT /attacker/k", &attacker.presign("PUT /attacker/k")] {
        held.push(tenants.stall_uploads(upload, 150).await);
    }
    held.push(tenants.stall_forms().await);
    held.push(tenants.stall_anonymous_deletes().await);
    let put = head("PUT /v1/data/shop/registers/k", &attacker.bearer(), MIB);
    held.push(stall(http, 100, &put, MIB - 1).await);
    let listing = head("GET /v1/data/shop/maps/large", &attacker.bearer(), 0);
    held.push(stall(http, 40, &listing, 0).await);
    let waiting = tenants.unsatisfiable_session("us-east");
    let waiting = head("GET /v1/data/shop/registers/k", &waiting, 0);
    held.push(stall(http, 500, &waiting, 0).await);
    held.push(stall(http, 20, &head("GET /openapi.json", "", 0).repeat(100), 0).await);
    for (port, count) in [(http, 1000), (s3, 800)] {
        for _ in 0..count / 100 {
            held.push(stall(port, 100, "GET / HTTP/1.1\r\nFiller: ", KIB).await);
            // Lets the node accept the batch before the listen backlog overflows.
            exchange(connect(port).await, "GET /health/live", "", b"").await;
        }
    }

    for _ in 0..3 {
        tenants.assert_victim_is_served().await;
    }
    let growth = tenants.peak_memory_mib() - before;
    assert!(growth < 768, "{growth} MiB");
}
