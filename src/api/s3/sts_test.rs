//! Tests of temporary credentials. Most reproduce bugs found in MinIO, Ceph or SeaweedFS.

use std::time::{Duration, SystemTime};

use percent_encoding::utf8_percent_encode;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use crate::api::access_test::{Guarded, id_of};
use crate::api::audit_test;
use crate::api::s3::buckets_test::guarded_buckets;
use crate::api::s3::client_test::{
    HOST, UNSIGNED, presigned, refused, scope_of, send, send_signed, signature, texts,
};
use crate::api::s3::guard::TOKEN_HEADER;
use crate::api::s3::listing::PLAIN;
use crate::api::s3::signatures_test::signed_form;
use crate::api::test_client::{Answer, Headers, TestServer};
use crate::config::options::AuditOptions;
use crate::model::access::Role;
use crate::model::limits;
use crate::node::Assembly;
use crate::wire::hex;

const ASSUME: &str = "Action=AssumeRole&Version=2011-06-15&RoleArn=any";
const STRANGER: &str = "anonymous.anonymous";

fn hash(text: &str) -> String {
    hex::encode(digest(&SHA256, text.as_bytes()).as_ref())
}

/// Sends an STS request that, like those from SDKs, omits the signed payload hash.
///
/// `headers` must be in order and must sort after `x-amz-date`.
async fn ask_sts(
    node: &Assembly,
    key: &str,
    query: &str,
    headers: Headers<'_>,
    [signed, sent]: [&str; 2],
) -> Answer {
    let (id, secret) = key.split_once('.').unwrap();
    let (now, scope) = scope_of(SystemTime::now());
    let scope = scope.replace("/s3/", "/sts/");
    let mut headers = [&[("x-amz-date", now.as_str())][..], headers].concat();
    let names: String = headers.iter().flat_map(|(name, _)| [";", *name]).collect();
    let lines: String = headers
        .iter()
        .flat_map(|(name, value)| [*name, ":", *value, "\n"])
        .collect();
    let request = format!(
        "POST\n/\n{query}\nhost:{HOST}\n{lines}\nhost{names}\n{}",
        hash(signed)
    );
    let signature = signature(secret, (&now, &scope), &request);
    let shown =
        format!("AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders=host{names}, Signature={signature}");
    headers.push(("authorization", &shown));
    headers.push(("content-type", "application/x-www-form-urlencoded"));
    send(node, &format!("POST /?{query}"), &headers, sent.to_owned()).await
}

/// Calls `AssumeRole` with the additional form parameters in `more`.
async fn assume(node: &Assembly, key: &str, more: &str) -> Answer {
    let body = format!("{ASSUME}&{more}");
    ask_sts(node, key, "", &[], [&body, &body]).await
}

fn policy_parameter(text: &str) -> String {
    format!("Policy={}", utf8_percent_encode(text, PLAIN))
}

/// Returns a `Policy` parameter that allows one action on one resource.
fn allowing(action: &str, resource: &str) -> String {
    let statement =
        json!({"Effect": "Allow", "Action": action, "Resource": format!("arn:aws:s3:::{resource}")});
    policy_parameter(&json!({"Statement": statement}).to_string())
}

async fn ask(node: &Assembly, key: &str, target: &str, body: &str) -> Answer {
    let key = key.split_once('.').unwrap();
    send_signed(node, key, target, &[], (UNSIGNED, body.to_owned())).await
}

struct Temporary {
    /// Credentials in the form `ID.SECRET`.
    key: String,
    token: String,
}

impl Temporary {
    async fn new(node: &Assembly, key: &str, more: &str) -> Self {
        Self::of(&assume(node, key, more).await.expect(200))
    }

    fn of(answer: &Answer) -> Self {
        let [id, secret, token] =
            ["AccessKeyId", "SecretAccessKey", "SessionToken"].map(|name| texts(answer, name)[0]);
        Self {
            key: format!("{id}.{secret}"),
            token: token.to_owned(),
        }
    }

    async fn send(&self, node: &Assembly, target: &str, headers: Headers<'_>, body: &str) -> Answer {
        let headers = [headers, &[(TOKEN_HEADER, self.token.as_str())]].concat();
        let key = self.key.split_once('.').unwrap();
        send_signed(node, key, target, &headers, (UNSIGNED, body.to_owned())).await
    }

    async fn call(&self, node: &Assembly, target: &str) -> Answer {
        self.send(node, target, &[], "").await
    }
}

#[track_caller]
fn denied(answer: &Answer) {
    refused(answer, 403, "AccessDenied");
}

#[tokio::test(start_paused = true)]
async fn a_temporary_key_signs_headers_addresses_and_forms_until_it_expires() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let node = &guarded.server.node;
    let more = format!("DurationSeconds=900&{}", allowing("s3:*", "photos/up/a*"));
    let temporary = Temporary::new(node, &admin, &more).await;
    let (key, token) = (temporary.key.split_once('.').unwrap(), temporary.token.as_str());
    let now = SystemTime::now();
    let put = async |name: &str| {
        let target = format!("PUT /photos/{name}");
        // The presigned URL and the form both expire later than the credentials.
        let address = presigned(
            key,
            &format!("{target}?X-Amz-Security-Token={token}"),
            now,
            86_400,
        );
        let times = [now, now + Duration::from_secs(86_400)];
        let form = signed_form(key, times, &[("key", name), (TOKEN_HEADER, token)]);
        let is_form = [("content-type", "multipart/form-data; boundary=x")];
        [
            temporary.call(node, &target).await,
            send(node, &address, &[], "").await,
            send(node, "POST /photos", &is_form, form).await,
        ]
    };
    tokio::time::advance(Duration::from_secs(890)).await;
    for answer in put("up/a").await {
        assert!(answer.status.is_success(), "{answer:?}");
    }
    put("up/b").await.iter().for_each(denied);
    tokio::time::advance(Duration::from_secs(10)).await;
    for answer in put("up/a").await {
        refused(&answer, 400, "ExpiredToken");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_knows_a_temporary_key_that_nobody_has_told_it_of() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let other = guarded.restarted().await;
    let temporary = Temporary::new(&guarded.server.node, &admin, &allowing("s3:ListBucket", "photos")).await;
    temporary
        .call(&other.server.node, "GET /photos")
        .await
        .expect(200);
    denied(&temporary.call(&other.server.node, "PUT /photos/k").await);
    let foreign = Guarded::start(None).await;
    refused(
        &temporary.call(&foreign.server.node, "GET /").await,
        400,
        "InvalidToken",
    );
}

#[tokio::test(start_paused = true)]
async fn a_temporary_key_may_do_no_more_than_its_parent_may_now() {
    let (guarded, _) = guarded_buckets(&["photos", "music"]).await;
    let node = &guarded.server.node;
    let reader = guarded.key("role=reader&namespaces=photos").await;
    let plain = Temporary::new(node, &reader, "").await;
    let greedy = Temporary::new(node, &reader, &allowing("s3:*", "*")).await;
    for temporary in [&plain, &greedy] {
        temporary.call(node, "GET /photos").await.expect(200);
        for target in ["PUT /photos/k", "GET /music", "PUT /new"] {
            denied(&temporary.call(node, target).await);
        }
    }
    let target = format!("POST /v1/cluster/keys/{}/policy", id_of(&reader));
    let nothing = r#"{"policy": {"Statement": {"Effect": "Deny", "Action": "*", "Resource": "*"}}}"#;
    guarded
        .send_body(&guarded.login, &target, &[], nothing)
        .await
        .expect(200);
    for temporary in [&plain, &greedy] {
        denied(&temporary.call(node, "GET /photos").await);
    }
}

#[tokio::test(start_paused = true)]
async fn no_bucket_gives_what_the_policy_of_a_temporary_key_leaves_out() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let node = &guarded.server.node;
    let reader = guarded.key("role=reader").await;
    let policy = json!({"Statement": {
        "Effect": "Allow", "Principal": {"AWS": format!("arn:aws:iam:::user/{}", id_of(&reader))},
        "Action": "s3:PutObject", "Resource": "arn:aws:s3:::photos/*",
    }});
    let set = ask(node, &admin, "PUT /photos?policy=", &policy.to_string()).await;
    assert!(set.status.is_success(), "{set:?}");
    let temporary = Temporary::new(node, &reader, &allowing("s3:PutObject", "photos/a")).await;
    temporary.call(node, "PUT /photos/a").await.expect(200);
    denied(&temporary.call(node, "PUT /photos/b").await);
}

#[tokio::test(start_paused = true)]
async fn its_policy_holds_for_all_that_a_request_does() {
    let (guarded, admin) = guarded_buckets(&["photos", "music"]).await;
    let node = &guarded.server.node;
    for target in ["PUT /photos/mine/k", "PUT /photos/secret"] {
        ask(node, &admin, target, "hello").await.expect(200);
    }
    let temporary = Temporary::new(node, &admin, &allowing("s3:*Object", "photos/mine/*")).await;
    for (header, status) in [
        (("x-amz-copy-source", "/photos/mine/k"), 200),
        (("x-amz-copy-source", "/photos/secret"), 403),
        (("x-amz-tagging", "a=b"), 403),
    ] {
        temporary
            .send(node, "PUT /photos/mine/copy", &[header], "")
            .await
            .expect(status);
    }
    // Only clients with list permission may learn that an object is missing.
    for target in [
        "PUT /new",
        "PUT /photos?policy=",
        "GET /photos",
        "GET /photos/none",
    ] {
        denied(&temporary.call(node, target).await);
    }
    // These requests are normalized and passed to the S3 library a second time.
    let odd_date = [("expires", "never")];
    denied(&temporary.send(node, "PUT /photos/secret", &odd_date, "").await);
    temporary
        .send(node, "PUT /photos/mine/k", &odd_date, "")
        .await
        .expect(200);
    let both =
        "<Delete><Object><Key>mine/k</Key></Object><Object><Key><![CDATA[secret]]></Key></Object></Delete>";
    let deleted = temporary.send(node, "POST /photos?delete=", &[], both).await;
    refused(&deleted, 200, "AccessDenied");
    ask(node, &admin, "GET /photos/mine/k", "").await.expect(404);
    ask(node, &admin, "GET /photos/secret", "").await.expect(200);
    assert!(texts(&temporary.call(node, "GET /").await.expect(200), "Name").is_empty());
    let lister = Temporary::new(node, &admin, &allowing("s3:ListAllMyBuckets", "music")).await;
    assert_eq!(texts(&lister.call(node, "GET /").await, "Name"), ["music"]);
}

#[tokio::test(start_paused = true)]
async fn its_policy_sees_the_tags_of_an_object() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let (node, key) = (&guarded.server.node, admin.split_once('.').unwrap());
    let policy = json!({"Statement": {
        "Effect": "Allow", "Action": "s3:DeleteObject", "Resource": "*",
        "Condition": {"StringNotEquals": {"s3:ExistingObjectTag/keep": "yes"}},
    }});
    let temporary = Temporary::new(node, &admin, &policy_parameter(&policy.to_string())).await;
    for (tags, status) in [("keep=yes", 403), ("keep=no", 204)] {
        let put = send_signed(
            node,
            key,
            "PUT /photos/k",
            &[("x-amz-tagging", tags)],
            (UNSIGNED, ""),
        )
        .await;
        put.expect(200);
        temporary.call(node, "DELETE /photos/k").await.expect(status);
    }
}

#[tokio::test(start_paused = true)]
async fn a_temporary_key_ends_with_the_secret_that_it_was_made_with() {
    let guarded = Guarded::start(None).await;
    let (node, old) = (&guarded.server.node, guarded.key("role=reader").await);
    let path = format!("POST /v1/cluster/keys/{}", id_of(&old));
    let before = Temporary::new(node, &old, "").await;
    let new = guarded
        .secret(&format!("{path}/rotate?overlap_seconds=60"), 200)
        .await;
    // A stolen old secret must not yield credentials that outlive the rotation.
    let meanwhile = Temporary::new(node, &old, "").await;
    let after = Temporary::new(node, &new, "").await;
    for temporary in [&before, &meanwhile, &after] {
        temporary.call(node, "GET /").await.expect(200);
    }
    tokio::time::advance(Duration::from_secs(60)).await;
    for temporary in [&before, &meanwhile] {
        refused(&temporary.call(node, "GET /").await, 400, "InvalidToken");
    }
    after.call(node, "GET /").await.expect(200);
    guarded
        .send(&guarded.login, &format!("{path}/revoke"))
        .await
        .expect(200);
    refused(&after.call(node, "GET /").await, 400, "InvalidToken");
    refused(&assume(node, &new, "").await, 403, "InvalidAccessKeyId");
}

#[tokio::test(start_paused = true)]
async fn a_token_counts_with_its_own_id_and_secret_alone() {
    let (guarded, admin) = guarded_buckets(&[]).await;
    let node = &guarded.server.node;
    let weak = Temporary::new(node, &admin, &allowing("s3:GetObject", "*")).await;
    let strong = Temporary::new(node, &admin, "").await;
    let (id, _) = strong.key.split_once('.').unwrap();
    let [weak_secret, parent_secret] = [&weak.key, &admin].map(|key| key.split_once('.').unwrap().1);
    let (invalid, misfit) = ((400, "InvalidToken"), (403, "SignatureDoesNotMatch"));
    for (key, token, (status, code)) in [
        (weak.key.clone(), strong.token.as_str(), invalid),
        (weak.key.clone(), "", invalid),
        (weak.key.clone(), &weak.token[1..], invalid),
        (admin.clone(), weak.token.as_str(), invalid),
        (format!("{id}.{weak_secret}"), strong.token.as_str(), misfit),
        (format!("{id}.{parent_secret}"), strong.token.as_str(), misfit),
    ] {
        let token = token.to_owned();
        refused(&Temporary { key, token }.call(node, "GET /").await, status, code);
    }
    refused(&ask(node, &weak.key, "GET /", "").await, 400, "InvalidToken");
    denied(&send(node, "GET /", &[(TOKEN_HEADER, strong.token.as_str())], "").await);
}

#[tokio::test(start_paused = true)]
async fn a_temporary_key_makes_no_keys() {
    let (guarded, admin) = guarded_buckets(&[]).await;
    let node = &guarded.server.node;
    let temporary = Temporary::new(node, &admin, "").await;
    let token = [(TOKEN_HEADER, temporary.token.as_str())];
    denied(&ask_sts(node, &temporary.key, "", &token, [ASSUME; 2]).await);
    let target = "POST /v1/cluster/keys?name=mine&role=admin";
    guarded
        .send_body(&temporary.key, target, &token, "{}")
        .await
        .expect(401);
}

#[tokio::test(start_paused = true)]
async fn nobody_on_the_way_takes_the_policy_out_of_a_request() {
    let guarded = Guarded::start(Some(Role::Admin)).await;
    let (node, admin) = (&guarded.server.node, guarded.key("role=admin").await);
    let policy = allowing("s3:GetObject", "*");
    let signed = format!("{ASSUME}&{policy}");
    let changed = ask_sts(node, &admin, "", &[], [&signed, ASSUME]).await;
    refused(&changed, 403, "SignatureDoesNotMatch");
    let key = admin.split_once('.').unwrap();
    // The last hash is correct, but the request is signed for S3 instead of STS.
    for hash in [UNSIGNED, hash(&signed).as_str(), hash(ASSUME).as_str()] {
        let answer = send_signed(node, key, "POST /", &[], (hash, ASSUME)).await;
        denied(&answer);
    }
    let unsigned_body = [("x-amz-content-sha256", UNSIGNED)];
    denied(&ask_sts(node, &admin, "", &unsigned_body, [ASSUME; 2]).await);
    denied(
        &send(
            node,
            &presigned(key, "POST /", SystemTime::now(), 60),
            &[],
            ASSUME,
        )
        .await,
    );
    denied(&send(node, "POST /", &[], ASSUME).await);
    let in_query = Temporary::of(&ask_sts(node, &admin, &policy, &[], [ASSUME; 2]).await.expect(200));
    denied(&in_query.call(node, "PUT /photos").await);
}

#[tokio::test(start_paused = true)]
async fn what_is_not_understood_makes_no_key() {
    let (guarded, admin) = guarded_buckets(&[]).await;
    let node = &guarded.server.node;
    let padded = |bytes: usize| {
        let policy = r#"{"Statement": {"Effect": "Allow", "Action": "*", "Resource": "*"}}"#;
        policy_parameter(&format!("{policy:bytes$}"))
    };
    let most = limits::TEMPORARY_KEY_POLICY_BYTES_MAX;
    for (more, code) in [
        ("DurationSeconds=899", "ValidationError"),
        ("DurationSeconds=43201", "ValidationError"),
        ("DurationSeconds=-1", "ValidationError"),
        ("RoleSessionName=a%0Ab", "ValidationError"),
        ("PolicyArns.member.1.arn=readonly", "ValidationError"),
        ("policy=%7B%7D", "ValidationError"),
        (format!("{0}&{0}", padded(0)).as_str(), "ValidationError"),
        ("Policy=", "MalformedPolicyDocument"),
        ("Policy=%7B%7D", "MalformedPolicyDocument"),
        (allowing("s3:Misspelt", "*").as_str(), "MalformedPolicyDocument"),
        (padded(most + 1).as_str(), "PackedPolicyTooLarge"),
        (padded(10 * most).as_str(), "PackedPolicyTooLarge"),
    ] {
        let answer = assume(node, &admin, more).await;
        refused(&answer, 400, code);
        assert!(
            answer.body.ends_with(b"</RequestId></ErrorResponse>"),
            "{answer:?}"
        );
    }
    let other = ask_sts(node, &admin, "", &[], ["Action=GetSessionToken"; 2]).await;
    refused(&other, 400, "InvalidAction");
    let largest = format!("DurationSeconds=43200&PolicyArns=&{}", padded(most));
    Temporary::new(node, &admin, &largest)
        .await
        .call(node, "GET /")
        .await
        .expect(200);
}

#[tokio::test(start_paused = true)]
async fn temporary_keys_share_the_tenant_and_the_limit_of_their_parent() {
    let (guarded, _) = guarded_buckets(&["photos"]).await;
    let node = &guarded.server.node;
    let parent = guarded.key("role=reader&tenant=acme&rate=1&burst=4").await;
    let one = Temporary::new(node, &parent, &allowing("s3:*", "photos")).await;
    let other = Temporary::new(node, &parent, "").await;
    for temporary in [&one, &other] {
        refused(&temporary.call(node, "GET /photos").await, 404, "NoSuchBucket");
    }
    refused(&one.call(node, "GET /").await, 503, "SlowDown");
    refused(&assume(node, &parent, "").await, 503, "SlowDown");
}

#[tokio::test(start_paused = true)]
async fn where_nobody_logs_in_policies_can_be_tried_out() {
    let server = TestServer::start().await;
    let node = &server.node;
    let temporary = Temporary::new(node, STRANGER, &allowing("s3:ListBucket", "photos")).await;
    refused(&temporary.call(node, "GET /photos").await, 404, "NoSuchBucket");
    denied(&temporary.call(node, "PUT /photos").await);
    let guarded = Guarded::start(Some(Role::Admin)).await;
    let node = &guarded.server.node;
    refused(&temporary.call(node, "GET /photos").await, 400, "InvalidToken");
    refused(&assume(node, STRANGER, "").await, 403, "InvalidAccessKeyId");
}

#[tokio::test]
async fn the_audit_log_names_parent_and_session_and_has_no_token() {
    let data = tempfile::tempdir().unwrap();
    let (ports, log) = audit_test::ports(data.path());
    let guarded = Guarded::start_on(None, ports).await;
    let (node, admin) = (&guarded.server.node, guarded.key("role=admin").await);
    let options = AuditOptions {
        data: true,
        ..AuditOptions::default()
    };
    log.configure(&options, None);
    let temporary = Temporary::new(node, &admin, "RoleSessionName=job-7").await;
    let key = temporary.key.split_once('.').unwrap();
    let target = format!("GET /?X-Amz-Security-Token={}", temporary.token);
    send(node, &presigned(key, &target, SystemTime::now(), 60), &[], "")
        .await
        .expect(200);

    let text = audit_test::text(data.path(), &log).await;
    assert!(
        !text.contains(&temporary.token) && !text.contains(key.1),
        "{text}"
    );
    let lines = text
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let told: Vec<Value> = lines
        .filter(|line| line["who"] == id_of(&admin).to_string())
        .map(|line| json!([line["session"], line["action"], line["resource"], line["outcome"]]))
        .collect();
    let expected = [
        json!([null, "sts.AssumeRole", "job-7", "200"]),
        json!(["job-7", "s3.ListBuckets", "", "200"]),
    ];
    assert_eq!(told, expected);
}

#[tokio::test]
async fn every_kind_of_failed_s3_authentication_is_audited() {
    let data = tempfile::tempdir().unwrap();
    let (ports, log) = audit_test::ports(data.path());
    let guarded = Guarded::start_on(None, ports).await;
    let (node, now) = (&guarded.server.node, SystemTime::now());
    let expect_logged = async |answer: Answer, field: &str, key: &str| {
        let (id, secret) = key.split_once('.').unwrap();
        let lines = audit_test::lines(data.path(), &log).await;
        let is_it = |line: &&Value| line["request"] == answer.header("x-amz-request-id");
        let line = lines.iter().find(is_it).unwrap_or_else(|| panic!("{answer:?}"));
        assert_eq!(
            (&line[field], &line["outcome"]),
            (&json!(id), &json!(answer.status.as_str()))
        );
        assert_eq!(line["error"], texts(&answer, "Code")[0]);
        assert!(!line.to_string().contains(secret), "{line}");
    };
    let key = guarded.key("role=reader").await;
    let wrong = format!("{}.wrong-secret", id_of(&key));
    let parts = wrong.split_once('.').unwrap();
    let form = signed_form(parts, [now, now + Duration::from_secs(60)], &[("key", "up/a")]);
    let as_form = [("content-type", "multipart/form-data; boundary=x")];
    let version_2 = format!("AWS {}:wrong-secret", parts.0);
    let expired = presigned(parts, "GET /photos/a", now - Duration::from_secs(120), 60);
    for answer in [
        ask(node, &wrong, "GET /photos/a", "").await,
        send(node, &presigned(parts, "GET /photos/a", now, 60), &[], "").await,
        send(node, &expired, &[], "").await,
        send(node, "POST /photos", &as_form, form).await,
        send(node, "GET /photos/a", &[("authorization", &version_2)], "").await,
        assume(node, &wrong, "").await,
    ] {
        expect_logged(answer, "claimed_key", &wrong).await;
    }
    let unknown = "AKIAUNKNOWN.wrong-secret";
    expect_logged(ask(node, unknown, "GET /", "").await, "claimed_key", unknown).await;
    expect_logged(ask(node, &key, "PUT /photos/a", "").await, "who", &key).await;
    expect_logged(
        send(node, "GET /photos/a", &[], "").await,
        "who",
        "stranger.wrong-secret",
    )
    .await;

    let temporary = Temporary::new(node, &key, "RoleSessionName=job-7").await;
    let delete = "<Delete><Object><Key>a</Key></Object></Delete>";
    ask(node, &key, "POST /photos?delete=", delete).await.expect(200);
    let text = audit_test::text(data.path(), &log).await;
    assert!(
        text.contains("job-7") && text.contains("s3.DeleteObjects"),
        "{text}"
    );

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(2 * 3600)).await;
    tokio::time::resume();
    let answer = temporary.call(node, "GET /").await;
    refused(&answer, 400, "ExpiredToken");
    expect_logged(answer, "claimed_key", &temporary.key).await;
}

#[tokio::test(start_paused = true)]
async fn conditions_on_the_content_of_an_object_require_permission_to_read_it() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let node = &guarded.server.node;
    let stored = ask(node, &admin, "PUT /photos/pin", "1234").await.expect(200);
    let actions = ["s3:PutObject", "s3:DeleteObject"];
    let writer = crate::api::disclosure_test::key_allowing(&guarded, "writer", &actions).await;
    let key = writer.split_once('.').unwrap();
    let conditional = async |target: &str, header: (&str, &str)| {
        send_signed(node, key, target, &[header], (UNSIGNED, "")).await
    };
    for guess in [stored.header("etag"), "\"0123\""] {
        denied(&conditional("PUT /photos/pin", ("if-match", guess)).await);
        denied(&conditional("PUT /photos/pin", ("if-none-match", guess)).await);
        denied(&conditional("DELETE /photos/pin", ("if-match", guess)).await);
        let delete = format!("<Delete><Object><Key>pin</Key><ETag>{guess}</ETag></Object></Delete>");
        let deleted = ask(node, &writer, "POST /photos?delete=", &delete).await;
        assert_eq!(texts(&deleted, "Code"), ["AccessDenied"]);
    }
    let since = ("if-unmodified-since", "Sat, 01 Jan 2000 00:00:00 GMT");
    denied(&conditional("PUT /photos/pin", since).await);
    denied(&conditional("DELETE /photos/pin", ("x-amz-if-match-size", "3")).await);
    denied(&conditional("PUT /photos/copy", ("x-amz-copy-source", "photos/pin")).await);
    for name in ["pin", "missing"] {
        denied(&ask(node, &writer, &format!("GET /photos/{name}"), "").await);
    }
    conditional("PUT /photos/pin", ("if-none-match", "*"))
        .await
        .expect(412);
    conditional("PUT /photos/new", ("if-none-match", "*"))
        .await
        .expect(200);

    let session = Temporary::new(node, &admin, &allowing("s3:PutObject", "photos/*")).await;
    denied(
        &session
            .send(node, "PUT /photos/pin", &[("if-match", "\"0123\"")], "")
            .await,
    );
}
