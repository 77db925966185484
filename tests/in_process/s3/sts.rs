//! Tests of temporary credentials. Most reproduce bugs found in MinIO, Ceph or SeaweedFS.

use std::time::{Duration, SystemTime};

use atoll_api::internals::{NAME_ENCODE_SET, TOKEN_HEADER};
use atoll_core::config::AuditOptions;
use atoll_core::model::limits;
use atoll_core::model::security::Role;
use atoll_node::NodeCore;
use data_encoding::HEXLOWER;
use percent_encoding::utf8_percent_encode;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use crate::api::access::{AuthServer, id_of};
use crate::api::audit;
use crate::harness::api_client::{Headers, TestResponse, TestServer};
use crate::harness::s3_client::{
    HOST, UNSIGNED, assert_s3_error, presigned, send, send_signed, signature, texts, timestamp_and_scope,
};
use crate::s3::buckets::guarded_buckets;
use crate::s3::signatures::signed_form;

const ASSUME: &str = "Action=AssumeRole&Version=2011-06-15&RoleArn=any";
const ANONYMOUS_KEY: &str = "anonymous.anonymous";

fn hash(text: &str) -> String {
    HEXLOWER.encode(digest(&SHA256, text.as_bytes()).as_ref())
}

/// Sends an STS request that, like those from SDKs, omits the signed payload hash.
///
/// `headers` must be in order and must sort after `x-amz-date`.
async fn send_sts(
    node: &NodeCore,
    key: &str,
    query: &str,
    headers: Headers<'_>,
    [signed, sent]: [&str; 2],
) -> TestResponse {
    let (id, secret) = key.split_once('.').unwrap();
    let (now, scope) = timestamp_and_scope(SystemTime::now());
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
    let authorization =
        format!("AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders=host{names}, Signature={signature}");
    headers.push(("authorization", &authorization));
    headers.push(("content-type", "application/x-www-form-urlencoded"));
    send(node, &format!("POST /?{query}"), &headers, sent.to_owned()).await
}

/// Calls `AssumeRole` with the additional form parameters in `parameters`.
async fn assume(node: &NodeCore, key: &str, parameters: &str) -> TestResponse {
    let body = format!("{ASSUME}&{parameters}");
    send_sts(node, key, "", &[], [&body, &body]).await
}

fn policy_parameter(text: &str) -> String {
    format!("Policy={}", utf8_percent_encode(text, NAME_ENCODE_SET))
}

/// Returns a `Policy` parameter that allows one action on one resource.
fn policy_allowing(action: &str, resource: &str) -> String {
    let statement =
        json!({"Effect": "Allow", "Action": action, "Resource": format!("arn:aws:s3:::{resource}")});
    policy_parameter(&json!({"Statement": statement}).to_string())
}

async fn send_s3(node: &NodeCore, key: &str, target: &str, body: &str) -> TestResponse {
    let key = key.split_once('.').unwrap();
    send_signed(node, key, target, &[], (UNSIGNED, body.to_owned())).await
}

pub(crate) struct TestCredentials {
    /// Credentials in the form `ID.SECRET`.
    key: String,
    token: String,
}

impl TestCredentials {
    pub(crate) async fn new(node: &NodeCore, key: &str, parameters: &str) -> Self {
        Self::from_response(&assume(node, key, parameters).await.expect(200))
    }

    fn from_response(response: &TestResponse) -> Self {
        let [id, secret, token] =
            ["AccessKeyId", "SecretAccessKey", "SessionToken"].map(|name| texts(response, name)[0]);
        Self {
            key: format!("{id}.{secret}"),
            token: token.to_owned(),
        }
    }

    async fn send(&self, node: &NodeCore, target: &str, headers: Headers<'_>, body: &str) -> TestResponse {
        let headers = [headers, &[(TOKEN_HEADER, self.token.as_str())]].concat();
        let key = self.key.split_once('.').unwrap();
        send_signed(node, key, target, &headers, (UNSIGNED, body.to_owned())).await
    }

    pub(crate) async fn call(&self, node: &NodeCore, target: &str) -> TestResponse {
        self.send(node, target, &[], "").await
    }
}

#[track_caller]
fn assert_denied(response: &TestResponse) {
    assert_s3_error(response, 403, "AccessDenied");
}

#[tokio::test(start_paused = true)]
async fn credentials_sign_headers_urls_and_forms_until_expiry() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let node = &guarded.server.node;
    let parameters = format!("DurationSeconds=900&{}", policy_allowing("s3:*", "photos/up/a*"));
    let temporary = TestCredentials::new(node, &admin, &parameters).await;
    let key = temporary.key.split_once('.').unwrap();
    let token = temporary.token.as_str();
    let now = SystemTime::now();
    let put = async |name: &str| {
        let target = format!("PUT /photos/{name}");
        // The presigned URL and the form both expire later than the credentials.
        let url = presigned(
            key,
            &format!("{target}?X-Amz-Security-Token={token}"),
            now,
            86_400,
        );
        let times = [now, now + Duration::from_secs(86_400)];
        let form = signed_form(key, times, &[("key", name), (TOKEN_HEADER, token)]);
        let form_headers = [("content-type", "multipart/form-data; boundary=x")];
        [
            temporary.call(node, &target).await,
            send(node, &url, &[], "").await,
            send(node, "POST /photos", &form_headers, form).await,
        ]
    };
    tokio::time::advance(Duration::from_secs(890)).await;
    for response in put("up/a").await {
        assert!(response.status.is_success(), "{response:?}");
    }
    put("up/b").await.iter().for_each(assert_denied);
    tokio::time::advance(Duration::from_secs(10)).await;
    for response in put("up/a").await {
        assert_s3_error(&response, 400, "ExpiredToken");
    }
}

#[tokio::test(start_paused = true)]
async fn credentials_are_verified_without_replication() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let other = guarded.restarted().await;
    let temporary = TestCredentials::new(
        &guarded.server.node,
        &admin,
        &policy_allowing("s3:ListBucket", "photos"),
    )
    .await;
    temporary
        .call(&other.server.node, "GET /photos")
        .await
        .expect(200);
    assert_denied(&temporary.call(&other.server.node, "PUT /photos/k").await);
    let foreign = AuthServer::start(None).await;
    assert_s3_error(
        &temporary.call(&foreign.server.node, "GET /").await,
        400,
        "InvalidToken",
    );
}

#[tokio::test(start_paused = true)]
async fn credentials_are_limited_to_current_parent_permissions() {
    let (guarded, _) = guarded_buckets(&["photos", "music"]).await;
    let node = &guarded.server.node;
    let reader = guarded.key("role=reader&namespaces=photos").await;
    let plain = TestCredentials::new(node, &reader, "").await;
    let greedy = TestCredentials::new(node, &reader, &policy_allowing("s3:*", "*")).await;
    for temporary in [&plain, &greedy] {
        temporary.call(node, "GET /photos").await.expect(200);
        for target in ["PUT /photos/k", "GET /music", "PUT /new"] {
            assert_denied(&temporary.call(node, target).await);
        }
    }
    let target = format!("POST /v1/cluster/keys/{}/policy", id_of(&reader));
    let deny_all = r#"{"policy": {"Statement": {"Effect": "Deny", "Action": "*", "Resource": "*"}}}"#;
    guarded
        .send_body(&guarded.login, &target, &[], deny_all)
        .await
        .expect(200);
    for temporary in [&plain, &greedy] {
        assert_denied(&temporary.call(node, "GET /photos").await);
    }
}

#[tokio::test(start_paused = true)]
async fn bucket_policy_cannot_widen_the_session_policy() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let node = &guarded.server.node;
    let reader = guarded.key("role=reader").await;
    let policy = json!({"Statement": {
        "Effect": "Allow", "Principal": {"AWS": format!("arn:aws:iam:::user/{}", id_of(&reader))},
        "Action": "s3:PutObject", "Resource": "arn:aws:s3:::photos/*",
    }});
    let set = send_s3(node, &admin, "PUT /photos?policy=", &policy.to_string()).await;
    assert!(set.status.is_success(), "{set:?}");
    let temporary = TestCredentials::new(node, &reader, &policy_allowing("s3:PutObject", "photos/a")).await;
    temporary.call(node, "PUT /photos/a").await.expect(200);
    assert_denied(&temporary.call(node, "PUT /photos/b").await);
}

#[tokio::test(start_paused = true)]
async fn session_policy_covers_every_action_of_a_request() {
    let (guarded, admin) = guarded_buckets(&["photos", "music"]).await;
    let node = &guarded.server.node;
    for target in ["PUT /photos/mine/k", "PUT /photos/secret"] {
        send_s3(node, &admin, target, "hello").await.expect(200);
    }
    let temporary = TestCredentials::new(node, &admin, &policy_allowing("s3:*Object", "photos/mine/*")).await;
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
        assert_denied(&temporary.call(node, target).await);
    }
    // These requests are normalized and passed to the S3 library a second time.
    let odd_date = [("expires", "never")];
    assert_denied(&temporary.send(node, "PUT /photos/secret", &odd_date, "").await);
    temporary
        .send(node, "PUT /photos/mine/k", &odd_date, "")
        .await
        .expect(200);
    let both =
        "<Delete><Object><Key>mine/k</Key></Object><Object><Key><![CDATA[secret]]></Key></Object></Delete>";
    let deleted = temporary.send(node, "POST /photos?delete=", &[], both).await;
    assert_s3_error(&deleted, 200, "AccessDenied");
    send_s3(node, &admin, "GET /photos/mine/k", "").await.expect(404);
    send_s3(node, &admin, "GET /photos/secret", "").await.expect(200);
    assert!(texts(&temporary.call(node, "GET /").await.expect(200), "Name").is_empty());
    let lister = TestCredentials::new(node, &admin, &policy_allowing("s3:ListAllMyBuckets", "music")).await;
    assert_eq!(texts(&lister.call(node, "GET /").await, "Name"), ["music"]);
}

#[tokio::test(start_paused = true)]
async fn session_policy_evaluates_object_tags() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let node = &guarded.server.node;
    let key = admin.split_once('.').unwrap();
    let policy = json!({"Statement": {
        "Effect": "Allow", "Action": "s3:DeleteObject", "Resource": "*",
        "Condition": {"StringNotEquals": {"s3:ExistingObjectTag/keep": "yes"}},
    }});
    let temporary = TestCredentials::new(node, &admin, &policy_parameter(&policy.to_string())).await;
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
async fn credentials_expire_with_the_parent_secret() {
    let guarded = AuthServer::start(None).await;
    let node = &guarded.server.node;
    let old = guarded.key("role=reader").await;
    let path = format!("POST /v1/cluster/keys/{}", id_of(&old));
    let before = TestCredentials::new(node, &old, "").await;
    let new = guarded
        .secret(&format!("{path}/rotate?overlap_seconds=60"), 200)
        .await;
    // A stolen old secret must not yield credentials that outlive the rotation.
    let meanwhile = TestCredentials::new(node, &old, "").await;
    let after = TestCredentials::new(node, &new, "").await;
    for temporary in [&before, &meanwhile, &after] {
        temporary.call(node, "GET /").await.expect(200);
    }
    tokio::time::advance(Duration::from_secs(60)).await;
    for temporary in [&before, &meanwhile] {
        assert_s3_error(&temporary.call(node, "GET /").await, 400, "InvalidToken");
    }
    after.call(node, "GET /").await.expect(200);
    guarded
        .send(&guarded.login, &format!("{path}/revoke"))
        .await
        .expect(200);
    assert_s3_error(&after.call(node, "GET /").await, 400, "InvalidToken");
    assert_s3_error(&assume(node, &new, "").await, 403, "InvalidAccessKeyId");
}

#[tokio::test(start_paused = true)]
async fn token_is_bound_to_its_id_and_secret() {
    let (guarded, admin) = guarded_buckets(&[]).await;
    let node = &guarded.server.node;
    let weak = TestCredentials::new(node, &admin, &policy_allowing("s3:GetObject", "*")).await;
    let strong = TestCredentials::new(node, &admin, "").await;
    let (id, _) = strong.key.split_once('.').unwrap();
    let [weak_secret, parent_secret] = [&weak.key, &admin].map(|key| key.split_once('.').unwrap().1);
    let invalid = (400, "InvalidToken");
    let mismatch = (403, "SignatureDoesNotMatch");
    for (key, token, (status, code)) in [
        (weak.key.clone(), strong.token.as_str(), invalid),
        (weak.key.clone(), "", invalid),
        (weak.key.clone(), &weak.token[1..], invalid),
        (admin.clone(), weak.token.as_str(), invalid),
        (format!("{id}.{weak_secret}"), strong.token.as_str(), mismatch),
        (format!("{id}.{parent_secret}"), strong.token.as_str(), mismatch),
    ] {
        let token = token.to_owned();
        assert_s3_error(
            &TestCredentials { key, token }.call(node, "GET /").await,
            status,
            code,
        );
    }
    assert_s3_error(&send_s3(node, &weak.key, "GET /", "").await, 400, "InvalidToken");
    assert_denied(&send(node, "GET /", &[(TOKEN_HEADER, strong.token.as_str())], "").await);
}

#[tokio::test(start_paused = true)]
async fn temporary_credentials_cannot_create_keys() {
    let (guarded, admin) = guarded_buckets(&[]).await;
    let node = &guarded.server.node;
    let temporary = TestCredentials::new(node, &admin, "").await;
    let token = [(TOKEN_HEADER, temporary.token.as_str())];
    assert_denied(&send_sts(node, &temporary.key, "", &token, [ASSUME; 2]).await);
    let target = "POST /v1/cluster/keys?name=mine&role=admin";
    guarded
        .send_body(&temporary.key, target, &token, "{}")
        .await
        .expect(401);
}

#[tokio::test(start_paused = true)]
async fn session_policy_cannot_be_stripped_in_transit() {
    let guarded = AuthServer::start(Some(Role::Admin)).await;
    let node = &guarded.server.node;
    let admin = guarded.key("role=admin").await;
    let policy = policy_allowing("s3:GetObject", "*");
    let signed = format!("{ASSUME}&{policy}");
    let changed = send_sts(node, &admin, "", &[], [&signed, ASSUME]).await;
    assert_s3_error(&changed, 403, "SignatureDoesNotMatch");
    let key = admin.split_once('.').unwrap();
    // The last hash is correct, but the request is signed for S3 instead of STS.
    for hash in [UNSIGNED, hash(&signed).as_str(), hash(ASSUME).as_str()] {
        let response = send_signed(node, key, "POST /", &[], (hash, ASSUME)).await;
        assert_denied(&response);
    }
    let unsigned_body = [("x-amz-content-sha256", UNSIGNED)];
    assert_denied(&send_sts(node, &admin, "", &unsigned_body, [ASSUME; 2]).await);
    assert_denied(
        &send(
            node,
            &presigned(key, "POST /", SystemTime::now(), 60),
            &[],
            ASSUME,
        )
        .await,
    );
    assert_denied(&send(node, "POST /", &[], ASSUME).await);
    let in_query = TestCredentials::from_response(
        &send_sts(node, &admin, &policy, &[], [ASSUME; 2])
            .await
            .expect(200),
    );
    assert_denied(&in_query.call(node, "PUT /photos").await);
}

#[tokio::test(start_paused = true)]
async fn invalid_parameters_are_rejected() {
    let (guarded, admin) = guarded_buckets(&[]).await;
    let node = &guarded.server.node;
    let padded = |bytes: usize| {
        let policy = r#"{"Statement": {"Effect": "Allow", "Action": "*", "Resource": "*"}}"#;
        policy_parameter(&format!("{policy:bytes$}"))
    };
    let max_bytes = limits::SESSION_POLICY_BYTES_MAX;
    for (parameters, code) in [
        ("DurationSeconds=899", "ValidationError"),
        ("DurationSeconds=43201", "ValidationError"),
        ("DurationSeconds=-1", "ValidationError"),
        ("RoleSessionName=a%0Ab", "ValidationError"),
        ("PolicyArns.member.1.arn=readonly", "ValidationError"),
        ("policy=%7B%7D", "ValidationError"),
        (format!("{0}&{0}", padded(0)).as_str(), "ValidationError"),
        ("Policy=", "MalformedPolicyDocument"),
        ("Policy=%7B%7D", "MalformedPolicyDocument"),
        (
            policy_allowing("s3:Misspelt", "*").as_str(),
            "MalformedPolicyDocument",
        ),
        (padded(max_bytes + 1).as_str(), "PackedPolicyTooLarge"),
        (padded(10 * max_bytes).as_str(), "PackedPolicyTooLarge"),
    ] {
        let response = assume(node, &admin, parameters).await;
        assert_s3_error(&response, 400, code);
        assert!(
            response.body.ends_with(b"</RequestId></ErrorResponse>"),
            "{response:?}"
        );
    }
    let other = send_sts(node, &admin, "", &[], ["Action=GetSessionToken"; 2]).await;
    assert_s3_error(&other, 400, "InvalidAction");
    let largest = format!("DurationSeconds=43200&PolicyArns=&{}", padded(max_bytes));
    TestCredentials::new(node, &admin, &largest)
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
    let one = TestCredentials::new(node, &parent, &policy_allowing("s3:*", "photos")).await;
    let other = TestCredentials::new(node, &parent, "").await;
    for temporary in [&one, &other] {
        assert_s3_error(&temporary.call(node, "GET /photos").await, 404, "NoSuchBucket");
    }
    assert_s3_error(&one.call(node, "GET /").await, 503, "SlowDown");
    assert_s3_error(&assume(node, &parent, "").await, 503, "SlowDown");
}

#[tokio::test(start_paused = true)]
async fn session_policies_work_on_an_unauthenticated_node() {
    let server = TestServer::start().await;
    let node = &server.node;
    let temporary =
        TestCredentials::new(node, ANONYMOUS_KEY, &policy_allowing("s3:ListBucket", "photos")).await;
    assert_s3_error(&temporary.call(node, "GET /photos").await, 404, "NoSuchBucket");
    assert_denied(&temporary.call(node, "PUT /photos").await);
    let guarded = AuthServer::start(Some(Role::Admin)).await;
    let node = &guarded.server.node;
    assert_s3_error(&temporary.call(node, "GET /photos").await, 400, "InvalidToken");
    assert_s3_error(&assume(node, ANONYMOUS_KEY, "").await, 403, "InvalidAccessKeyId");
}

#[tokio::test]
async fn the_audit_log_names_parent_and_session_and_has_no_token() {
    let data = tempfile::tempdir().unwrap();
    let (ports, log) = audit::ports(data.path());
    let guarded = AuthServer::start_on(None, ports).await;
    let node = &guarded.server.node;
    let admin = guarded.key("role=admin").await;
    let options = AuditOptions {
        data: true,
        ..AuditOptions::default()
    };
    log.configure(&options, None);
    let temporary = TestCredentials::new(node, &admin, "RoleSessionName=job-7").await;
    let key = temporary.key.split_once('.').unwrap();
    let target = format!("GET /?X-Amz-Security-Token={}", temporary.token);
    send(node, &presigned(key, &target, SystemTime::now(), 60), &[], "")
        .await
        .expect(200);

    let text = audit::text(data.path(), &log).await;
    assert!(
        !text.contains(&temporary.token) && !text.contains(key.1),
        "{text}"
    );
    let lines = text
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let logged: Vec<Value> = lines
        .filter(|line| line["who"] == id_of(&admin).to_string())
        .map(|line| json!([line["session"], line["action"], line["resource"], line["outcome"]]))
        .collect();
    let expected = [
        json!([null, "sts.AssumeRole", "job-7", "200"]),
        json!(["job-7", "s3.ListBuckets", "", "200"]),
    ];
    assert_eq!(logged, expected);
}

#[tokio::test]
async fn every_kind_of_failed_s3_authentication_is_audited() {
    let data = tempfile::tempdir().unwrap();
    let (ports, log) = audit::ports(data.path());
    let guarded = AuthServer::start_on(None, ports).await;
    let node = &guarded.server.node;
    let now = SystemTime::now();
    let expect_logged = async |response: TestResponse, field: &str, key: &str| {
        let (id, secret) = key.split_once('.').unwrap();
        let lines = audit::lines(data.path(), &log).await;
        let matches_request = |line: &&Value| line["request"] == response.header("x-amz-request-id");
        let line = lines
            .iter()
            .find(matches_request)
            .unwrap_or_else(|| panic!("{response:?}"));
        assert_eq!(
            (&line[field], &line["outcome"]),
            (&json!(id), &json!(response.status.as_str()))
        );
        assert_eq!(line["error"], texts(&response, "Code")[0]);
        assert!(!line.to_string().contains(secret), "{line}");
    };
    let key = guarded.key("role=reader").await;
    let wrong = format!("{}.wrong-secret", id_of(&key));
    let parts = wrong.split_once('.').unwrap();
    let form = signed_form(parts, [now, now + Duration::from_secs(60)], &[("key", "up/a")]);
    let form_headers = [("content-type", "multipart/form-data; boundary=x")];
    let version_2 = format!("AWS {}:wrong-secret", parts.0);
    let expired = presigned(parts, "GET /photos/a", now - Duration::from_secs(120), 60);
    for response in [
        send_s3(node, &wrong, "GET /photos/a", "").await,
        send(node, &presigned(parts, "GET /photos/a", now, 60), &[], "").await,
        send(node, &expired, &[], "").await,
        send(node, "POST /photos", &form_headers, form).await,
        send(node, "GET /photos/a", &[("authorization", &version_2)], "").await,
        assume(node, &wrong, "").await,
    ] {
        expect_logged(response, "claimed_key", &wrong).await;
    }
    let unknown = "AKIAUNKNOWN.wrong-secret";
    expect_logged(send_s3(node, unknown, "GET /", "").await, "claimed_key", unknown).await;
    expect_logged(send_s3(node, &key, "PUT /photos/a", "").await, "who", &key).await;
    expect_logged(
        send(node, "GET /photos/a", &[], "").await,
        "who",
        "anonymous.wrong-secret",
    )
    .await;

    let temporary = TestCredentials::new(node, &key, "RoleSessionName=job-7").await;
    let delete = "<Delete><Object><Key>a</Key></Object></Delete>";
    send_s3(node, &key, "POST /photos?delete=", delete)
        .await
        .expect(200);
    let text = audit::text(data.path(), &log).await;
    assert!(
        text.contains("job-7") && text.contains("s3.DeleteObjects"),
        "{text}"
    );

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(2 * 3600)).await;
    tokio::time::resume();
    let response = temporary.call(node, "GET /").await;
    assert_s3_error(&response, 400, "ExpiredToken");
    expect_logged(response, "claimed_key", &temporary.key).await;
}

#[tokio::test(start_paused = true)]
async fn conditions_on_the_content_of_an_object_require_permission_to_read_it() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let node = &guarded.server.node;
    let stored = send_s3(node, &admin, "PUT /photos/pin", "1234").await.expect(200);
    let actions = ["s3:PutObject", "s3:DeleteObject"];
    let writer = crate::api::disclosure::key_allowing(&guarded, "writer", &actions).await;
    let key = writer.split_once('.').unwrap();
    let conditional = async |target: &str, header: (&str, &str)| {
        send_signed(node, key, target, &[header], (UNSIGNED, "")).await
    };
    for guess in [stored.header("etag"), "\"0123\""] {
        assert_denied(&conditional("PUT /photos/pin", ("if-match", guess)).await);
        assert_denied(&conditional("PUT /photos/pin", ("if-none-match", guess)).await);
        assert_denied(&conditional("DELETE /photos/pin", ("if-match", guess)).await);
        let delete = format!("<Delete><Object><Key>pin</Key><ETag>{guess}</ETag></Object></Delete>");
        let deleted = send_s3(node, &writer, "POST /photos?delete=", &delete).await;
        assert_eq!(texts(&deleted, "Code"), ["AccessDenied"]);
    }
    let since = ("if-unmodified-since", "Sat, 01 Jan 2000 00:00:00 GMT");
    assert_denied(&conditional("PUT /photos/pin", since).await);
    assert_denied(&conditional("DELETE /photos/pin", ("x-amz-if-match-size", "3")).await);
    assert_denied(&conditional("PUT /photos/copy", ("x-amz-copy-source", "photos/pin")).await);
    for name in ["pin", "missing"] {
        assert_denied(&send_s3(node, &writer, &format!("GET /photos/{name}"), "").await);
    }
    conditional("PUT /photos/pin", ("if-none-match", "*"))
        .await
        .expect(412);
    conditional("PUT /photos/new", ("if-none-match", "*"))
        .await
        .expect(200);

    let session = TestCredentials::new(node, &admin, &policy_allowing("s3:PutObject", "photos/*")).await;
    assert_denied(
        &session
            .send(node, "PUT /photos/pin", &[("if-match", "\"0123\"")], "")
            .await,
    );
}
