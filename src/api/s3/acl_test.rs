//! Tests of the access that S3 ACLs grant and of the settings that override them.

use crate::api::s3::buckets_test::guarded_buckets;
use crate::api::s3::client_test::{UNSIGNED, form, refused, send, send_signed, texts};
use crate::api::test_client::Headers;

/// Canned ACL that grants public read access.
const PUBLIC: Headers<'_> = &[("x-amz-acl", "public-read")];
const PRIVATE: Headers<'_> = &[("x-amz-acl", "private")];
/// Ownership controls that enable ACLs on a bucket.
const TAKES_ACLS: &str =
    "<OwnershipControls><Rule><ObjectOwnership>ObjectWriter</ObjectOwnership></Rule></OwnershipControls>";

#[tokio::test(start_paused = true)]
async fn what_an_admin_lets_be_public_is_when_somebody_says_so() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let (node, key) = (&guarded.server.node, admin.split_once('.').unwrap());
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
    let stranger = async |path: &str| send(node, &format!("GET {path}"), &[], "").await;
    let refusal = put("/photos/a", PUBLIC, "").await;
    refused(&refusal, 400, "AccessControlListNotSupported");
    put("/photos/a", PRIVATE, "").await.expect(200);
    let refusal = put("/music", PUBLIC, "").await;
    refused(&refusal, 400, "InvalidBucketAclWithObjectOwnership");

    put("/photos?ownershipControls=", &[], TAKES_ACLS)
        .await
        .expect(200);
    put("/photos/a", PUBLIC, "").await.expect(200);
    let copied = [("x-amz-copy-source", "/photos/a")];
    put("/photos/b", &copied, "").await.expect(200);
    let got = stranger("/photos/a").await.expect(200);
    assert_eq!(
        got.header("x-amz-acl"),
        "",
        "the ACL must not be disclosed to readers"
    );
    refused(&stranger("/photos/b").await, 403, "AccessDenied");
    put("/photos/b?acl=", PUBLIC, "").await.expect(200);
    stranger("/photos/b").await.expect(200);
    put("/photos/b?acl=", PRIVATE, "").await.expect(200);
    refused(&stranger("/photos/b").await, 403, "AccessDenied");

    for path in ["/photos", "/photos/missing"] {
        refused(&stranger(path).await, 403, "AccessDenied");
    }
    put("/photos?acl=", PUBLIC, "").await.expect(200);
    stranger("/photos").await.expect(200);
    refused(&stranger("/photos/missing").await, 404, "NoSuchKey");

    for (name, status) in [("BlockPublicAcls", 200), ("IgnorePublicAcls", 403)] {
        let block =
            format!("<PublicAccessBlockConfiguration><{name}>true</{name}></PublicAccessBlockConfiguration>");
        put("/photos?publicAccessBlock=", &[], &block).await.expect(200);
        assert_eq!(stranger("/photos/a").await.status, status, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn who_may_write_by_a_list_alone_has_what_he_writes() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let (node, admin) = (&guarded.server.node, admin.split_once('.').unwrap());
    let reader = guarded.key("role=reader").await;
    let reader = reader.split_once('.').unwrap();
    let ask = async |key: (&str, &str), target: &str, headers: Headers<'_>, body: &str| {
        send_signed(node, key, target, headers, (UNSIGNED, body.to_owned())).await
    };
    let controls = ask(admin, "PUT /photos?ownershipControls=", &[], TAKES_ACLS).await;
    controls.expect(200);
    refused(&ask(reader, "PUT /photos/a", &[], "").await, 403, "AccessDenied");
    let (whom, nobody) = (format!("id={}", reader.0), [("x-amz-grant-write", "id=_foo")]);
    let list = [("x-amz-grant-write", whom.as_str())];
    let wrong = ask(admin, "PUT /photos?acl=", &nobody, "").await;
    refused(&wrong, 400, "InvalidArgument");
    ask(admin, "PUT /photos?acl=", &list, "").await.expect(200);
    ask(reader, "PUT /photos/a", &[], "").await.expect(200);
    let told = ask(admin, "GET /photos/a?acl=", &[], "").await.expect(200);
    assert_eq!(
        texts(&told, "ID"),
        [reader.0; 2],
        "expected the owner and a single grantee"
    );
    // The write grant implies no other bucket permission.
    refused(
        &ask(reader, "PUT /photos?acl=", PUBLIC, "").await,
        403,
        "AccessDenied",
    );
}

/// A client that writes through the bucket ACL owns the object. A client that writes through the
/// bucket policy has only the actions that the policy allows.
#[tokio::test(start_paused = true)]
async fn who_may_write_may_not_share_or_tag_by_that() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let (node, admin) = (&guarded.server.node, admin.split_once('.').unwrap());
    let reader = guarded.key("role=reader").await;
    let reader = reader.split_once('.').unwrap();
    let ask = async |key: (&str, &str), target: &str, headers: Headers<'_>, body: &str| {
        send_signed(node, key, target, headers, (UNSIGNED, body.to_owned())).await
    };
    let policy = |effect: &str, actions: &str| {
        format!(
            r#"{{"Statement": {{"Effect": "{effect}", "Principal": "*", "Action": {actions}, "Resource": "arn:aws:s3:::photos/*"}}}}"#
        )
    };
    let writes = policy("Allow", r#""s3:PutObject""#);
    let closed = policy("Deny", r#"["s3:PutObjectAcl", "s3:PutObjectTagging"]"#);
    let silent = policy("Deny", r#""s3:DeleteObject""#);
    let (whom, source) = (format!("id={}", reader.0), ("x-amz-copy-source", "/photos/a"));
    let list = [("x-amz-grant-write", whom.as_str())];
    ask(admin, "PUT /photos?ownershipControls=", &[], TAKES_ACLS)
        .await
        .expect(200);
    ask(admin, "PUT /photos/a", &[], "hello").await.expect(200);
    for (list, policy, expected) in [
        (PRIVATE, &writes, 403),
        (&list, &closed, 403),
        (&list, &silent, 200),
    ] {
        ask(admin, "PUT /photos?acl=", list, "").await.expect(200);
        let set = ask(admin, "PUT /photos?policy=", &[], policy).await;
        assert!(set.status.is_success(), "{set:?}");
        ask(reader, "PUT /photos/b", &[], "").await.expect(200);
        for more in [("x-amz-acl", "public-read"), ("x-amz-tagging", "a=1")] {
            for (target, headers) in [
                ("PUT /photos/b", &[more][..]),
                (
                    "PUT /photos/b",
                    &[source, ("x-amz-tagging-directive", "REPLACE"), more],
                ),
                ("POST /photos/b?uploads=", &[more]),
            ] {
                let asked = ask(reader, target, headers, "").await;
                assert_eq!(asked.status, expected, "{policy} {target} {headers:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn who_may_make_a_bucket_may_not_open_it_by_that() {
    let guarded = guarded_buckets(&[]).await.0;
    let policy =
        r#"{"policy": {"Statement": {"Effect": "Allow", "Action": "s3:CreateBucket", "Resource": "*"}}}"#;
    let target = "POST /v1/cluster/keys?name=test&role=admin";
    let made = guarded.send_body(&guarded.login, target, &[], policy).await;
    let made = made.expect(201).json();
    let [id, secret] = ["id", "secret"].map(|name| made[name].as_str().unwrap());
    for (header, missing) in [
        (("x-amz-acl", "public-read"), "s3:PutBucketAcl"),
        (
            ("x-amz-object-ownership", "ObjectWriter"),
            "s3:PutBucketOwnershipControls",
        ),
    ] {
        let node = &guarded.server.node;
        let asked = send_signed(node, (id, secret), "PUT /music", &[header], (UNSIGNED, "")).await;
        refused(&asked, 403, "AccessDenied");
        assert!(texts(&asked, "Message")[0].contains(missing), "{asked:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_form_says_who_may_have_its_object() {
    let (guarded, admin) = guarded_buckets(&["photos"]).await;
    let (node, admin) = (&guarded.server.node, admin.split_once('.').unwrap());
    let policy = r#"{"Statement": {"Effect": "Deny", "Principal": "*", "Action": "s3:PutObject",
        "Resource": "arn:aws:s3:::photos/*", "Condition": {"StringEquals": {"s3:x-amz-acl": "authenticated-read"}}}}"#;
    let writable = [("x-amz-acl", "public-read-write")];
    for (target, headers, body) in [
        ("PUT /photos?ownershipControls=", &[][..], TAKES_ACLS),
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
        let answer = send(node, "POST /photos", &headers, form).await;
        assert_eq!(answer.status, sent, "{answer:?}");
        let got = send(node, &format!("GET /photos/{acl}"), &[], "").await;
        assert_eq!(got.status, read, "{acl}");
    }
}
