//! Tests of the access that S3 ACLs grant and of the settings that override them.

use crate::harness::api_client::Headers;
use crate::harness::s3_client::{UNSIGNED, assert_s3_error, form, send, send_signed, texts};
use crate::s3::buckets::guarded_buckets;

/// Canned ACL that grants public read access.
const PUBLIC: Headers<'_> = &[("x-amz-acl", "public-read")];
const PRIVATE: Headers<'_> = &[("x-amz-acl", "private")];
/// Ownership controls that enable ACLs on a bucket.
const ENABLE_ACLS: &str =
    "<OwnershipControls><Rule><ObjectOwnership>ObjectWriter</ObjectOwnership></Rule></OwnershipControls>";

#[tokio::test(start_paused = true)]
async fn public_acls_grant_anonymous_access_once_enabled() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let node = &guarded.server.node;
    let key = admin.split_once('.').unwrap();
    let put = async |path: &str, headers: Headers<'_>, body: &str| {
        send_signed(
            node,
            key,
            &format!("PUT {path}"),
            headers,
            (UNSIGNED, body.to_owned()),
        )
        .await
    };
    let anonymous_get = async |path: &str| send(node, &format!("GET {path}"), &[], "").await;
    let rejection = put("/photos/a", PUBLIC, "").await;
    assert_s3_error(&rejection, 400, "AccessControlListNotSupported");
    put("/photos/a", PRIVATE, "").await.expect(200);
    let rejection = put("/music", PUBLIC, "").await;
    assert_s3_error(&rejection, 400, "InvalidBucketAclWithObjectOwnership");

    put("/photos?ownershipControls=", &[], ENABLE_ACLS)
        .await
        .expect(200);
    put("/photos/a", PUBLIC, "").await.expect(200);
    let copied = [("x-amz-copy-source", "/photos/a")];
    put("/photos/b", &copied, "").await.expect(200);
    let got = anonymous_get("/photos/a").await.expect(200);
    assert_eq!(
        got.header("x-amz-acl"),
        "",
        "the ACL must not be disclosed to readers"
    );
    assert_s3_error(&anonymous_get("/photos/b").await, 403, "AccessDenied");
    put("/photos/b?acl=", PUBLIC, "").await.expect(200);
    anonymous_get("/photos/b").await.expect(200);
    put("/photos/b?acl=", PRIVATE, "").await.expect(200);
    assert_s3_error(&anonymous_get("/photos/b").await, 403, "AccessDenied");

    for path in ["/photos", "/photos/missing"] {
        assert_s3_error(&anonymous_get(path).await, 403, "AccessDenied");
    }
    put("/photos?acl=", PUBLIC, "").await.expect(200);
    anonymous_get("/photos").await.expect(200);
    assert_s3_error(&anonymous_get("/photos/missing").await, 404, "NoSuchKey");

    for (name, status) in [("BlockPublicAcls", 200), ("IgnorePublicAcls", 403)] {
        let block =
            format!("<PublicAccessBlockConfiguration><{name}>true</{name}></PublicAccessBlockConfiguration>");
        put("/photos?publicAccessBlock=", &[], &block).await.expect(200);
        assert_eq!(anonymous_get("/photos/a").await.status, status, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn writer_authorized_by_acl_owns_the_object() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let node = &guarded.server.node;
    let admin = admin.split_once('.').unwrap();
    let reader = guarded.key("role=reader").await;
    let reader = reader.split_once('.').unwrap();
    let request = async |key: (&str, &str), target: &str, headers: Headers<'_>, body: &str| {
        send_signed(node, key, target, headers, (UNSIGNED, body.to_owned())).await
    };
    let controls = request(admin, "PUT /photos?ownershipControls=", &[], ENABLE_ACLS).await;
    controls.expect(200);
    assert_s3_error(
        &request(reader, "PUT /photos/a", &[], "").await,
        403,
        "AccessDenied",
    );
    let grantee = format!("id={}", reader.0);
    let invalid_grant = [("x-amz-grant-write", "id=_foo")];
    let acl = [("x-amz-grant-write", grantee.as_str())];
    let wrong = request(admin, "PUT /photos?acl=", &invalid_grant, "").await;
    assert_s3_error(&wrong, 400, "InvalidArgument");
    request(admin, "PUT /photos?acl=", &acl, "").await.expect(200);
    request(reader, "PUT /photos/a", &[], "").await.expect(200);
    let response = request(admin, "GET /photos/a?acl=", &[], "").await.expect(200);
    assert_eq!(
        texts(&response, "ID"),
        [reader.0; 2],
        "expected the owner and a single grantee"
    );
    // The write grant implies no other bucket permission.
    assert_s3_error(
        &request(reader, "PUT /photos?acl=", PUBLIC, "").await,
        403,
        "AccessDenied",
    );
}

/// A client that writes through the bucket ACL owns the object. A client that writes through the
/// bucket policy has only the actions that the policy allows.
#[tokio::test(start_paused = true)]
async fn put_object_does_not_imply_acl_or_tagging_permission() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let node = &guarded.server.node;
    let admin = admin.split_once('.').unwrap();
    let reader = guarded.key("role=reader").await;
    let reader = reader.split_once('.').unwrap();
    let request = async |key: (&str, &str), target: &str, headers: Headers<'_>, body: &str| {
        send_signed(node, key, target, headers, (UNSIGNED, body.to_owned())).await
    };
    let policy = |effect: &str, actions: &str| {
        format!(
            r#"{{"Statement": {{"Effect": "{effect}", "Principal": "*", "Action": {actions}, "Resource": "arn:aws:s3:::photos/*"}}}}"#
        )
    };
    let allow_put = policy("Allow", r#""s3:PutObject""#);
    let deny_acl_and_tags = policy("Deny", r#"["s3:PutObjectAcl", "s3:PutObjectTagging"]"#);
    let unrelated = policy("Deny", r#""s3:DeleteObject""#);
    let grantee = format!("id={}", reader.0);
    let source = ("x-amz-copy-source", "/photos/a");
    let acl = [("x-amz-grant-write", grantee.as_str())];
    request(admin, "PUT /photos?ownershipControls=", &[], ENABLE_ACLS)
        .await
        .expect(200);
    request(admin, "PUT /photos/a", &[], "hello").await.expect(200);
    for (acl, policy, expected) in [
        (PRIVATE, &allow_put, 403),
        (&acl, &deny_acl_and_tags, 403),
        (&acl, &unrelated, 200),
    ] {
        request(admin, "PUT /photos?acl=", acl, "").await.expect(200);
        let set = request(admin, "PUT /photos?policy=", &[], policy).await;
        assert!(set.status.is_success(), "{set:?}");
        request(reader, "PUT /photos/b", &[], "").await.expect(200);
        for extra in [("x-amz-acl", "public-read"), ("x-amz-tagging", "a=1")] {
            for (target, headers) in [
                ("PUT /photos/b", &[extra][..]),
                (
                    "PUT /photos/b",
                    &[source, ("x-amz-tagging-directive", "REPLACE"), extra],
                ),
                ("POST /photos/b?uploads=", &[extra]),
            ] {
                let response = request(reader, target, headers, "").await;
                assert_eq!(response.status, expected, "{policy} {target} {headers:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn create_bucket_does_not_imply_acl_permission() {
    let guarded = guarded_buckets(&[]).await.0;
    let policy =
        r#"{"policy": {"Statement": {"Effect": "Allow", "Action": "s3:CreateBucket", "Resource": "*"}}}"#;
    let target = "POST /v1/cluster/keys?name=test&role=admin";
    let created = guarded.send_body(&guarded.login, target, &[], policy).await;
    let created = created.expect(201).json();
    let [id, secret] = ["id", "secret"].map(|name| created[name].as_str().unwrap());
    for (header, missing) in [
        (("x-amz-acl", "public-read"), "s3:PutBucketAcl"),
        (
            ("x-amz-object-ownership", "ObjectWriter"),
            "s3:PutBucketOwnershipControls",
        ),
    ] {
        let node = &guarded.server.node;
        let response = send_signed(node, (id, secret), "PUT /music", &[header], (UNSIGNED, "")).await;
        assert_s3_error(&response, 403, "AccessDenied");
        assert!(texts(&response, "Message")[0].contains(missing), "{response:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn form_upload_sets_the_object_acl() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let node = &guarded.server.node;
    let admin = admin.split_once('.').unwrap();
    let policy = r#"{"Statement": {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject",
        "Resource": "arn:aws:s3:::photos/*", "Condition": {"StringEquals": {"s3:x-amz-acl": "authenticated-read"}}}}"#;
    let writable = [("x-amz-acl", "public-read-write")];
    for (target, headers, body) in [
        ("PUT /photos?ownershipControls=", &[][..], ENABLE_ACLS),
        ("PUT /photos?acl=", &writable, ""),
        ("PUT /photos?policy=", &[], policy),
    ] {
        let set = send_signed(node, admin, target, headers, (UNSIGNED, body)).await;
        assert!(set.status.is_success(), "{set:?}");
    }
    let headers = [("content-type", "multipart/form-data; boundary=x")];
    for (acl, sent, read) in [
        ("public-read", 204, 200),
        ("private", 204, 403),
        ("authenticated-read", 403, 404),
    ] {
        let form = form(&[("key", acl), ("acl", acl)], "hello");
        let response = send(node, "POST /photos", &headers, form).await;
        assert_eq!(response.status, sent, "{response:?}");
        let got = send(node, &format!("GET /photos/{acl}"), &[], "").await;
        assert_eq!(got.status, read, "{acl}");
    }
}
