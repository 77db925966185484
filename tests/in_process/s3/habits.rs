//! Tests of S3 client quirks that other object stores have mishandled.

use std::time::SystemTime;

use atoll_api::internals::http_date;
use atoll_auth::{ANONYMOUS_ID, ANONYMOUS_SECRET};
use atoll_core::model::limits;
use s3s::dto::{Timestamp, TimestampFormat};

use crate::harness::s3_client::{Client, UNSIGNED, assert_s3_error, form, presigned, texts};

/// SHA-256 hashes of `hello` and of an empty body.
const HASHES: [&str; 2] = [
    "2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824",
    "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
];

#[tokio::test(start_paused = true)]
async fn single_digit_days_and_non_date_expires_are_accepted() {
    let client = Client::start().await;
    for expires in ["Fri, 1 Sep 2028 01:01:01 GMT", "0"] {
        let headers = [("expires", expires)];
        let wrong = client.send_signed("PUT /photos/k", &headers, (HASHES[1], "hello"));
        assert_s3_error(&wrong.await, 400, "XAmzContentSHA256Mismatch");
        let put = client.send_signed("PUT /photos/k", &headers, (HASHES[0], "hello"));
        put.await.expect(200);
        let head = client.call("HEAD /photos/k").await.expect(200);
        assert_eq!(head.header("expires"), expires);
    }
    let old = [("if-unmodified-since", "Thu, 1 Jan 1970 00:00:00 GMT")];
    let old = client.send("GET /photos/k", &old, "").await;
    assert_s3_error(&old, 412, "PreconditionFailed");
    let target = "GET /photos/k?response-expires=Fri%2C%201%20Sep%202028%2001%3A01%3A01%20GMT";
    let got = client.send_signed(target, &[], (UNSIGNED, "")).await.expect(200);
    assert_eq!(got.header("expires"), "Fri, 01 Sep 2028 01:01:01 GMT");
}

#[tokio::test(start_paused = true)]
async fn trailing_checksum_is_verified_despite_invalid_expires() {
    let client = Client::start().await;
    let headers = [
        ("expires", "never"),
        ("x-amz-decoded-content-length", "5"),
        ("x-amz-trailer", "x-amz-checksum-crc32"),
    ];
    let hash = "STREAMING-UNSIGNED-PAYLOAD-TRAILER";
    let put = async |sum: &str| {
        let body = format!("5\r\nhello\r\n0\r\nx-amz-checksum-crc32:{sum}\r\n\r\n");
        client.send_signed("PUT /photos/k", &headers, (hash, body)).await
    };
    assert_s3_error(&put("AAAAAA==").await, 400, "BadDigest");
    assert_eq!(
        put("NhCmhg==").await.expect(200).header("x-amz-checksum-crc32"),
        "NhCmhg=="
    );
}

#[tokio::test(start_paused = true)]
async fn xml_keys_support_whitespace_character_references_and_cdata() {
    let client = Client::start().await;
    for key in ["%20", "a", "a%26b", "%F0%9F%98%80"] {
        client.put(&format!("PUT /photos/{key}"), "").await;
    }
    let names =
        ["&#128512;", " ", "<![CDATA[a&b]]>"].map(|name| format!("<Object><Key>{name}</Key></Object>"));
    let list = format!("<Delete>{}</Delete>", names.concat());
    let target = "POST /photos?delete=";
    let other = client.send_signed(target, &[], (HASHES[0], list.clone())).await;
    assert_s3_error(&other, 400, "XAmzContentSHA256Mismatch");
    let deleted = client
        .send_signed(target, &[], (UNSIGNED, list))
        .await
        .expect(200);
    assert_eq!(texts(&deleted, "Key"), ["😀", " ", "a&amp;b"]);
    assert_eq!(texts(&client.call("GET /photos").await, "Key"), ["a"]);

    // Each `&` expands to five bytes when escaped outside CDATA.
    let name = "&".repeat(limits::S3_DOCUMENT_BYTES_MAX / 5);
    let list = format!("<Delete><Object><Key><![CDATA[{name}]]></Key></Object></Delete>");
    let long = client.send("POST /photos?delete", &[], list).await;
    assert_s3_error(&long, 400, "EntityTooLarge");
}

#[tokio::test(start_paused = true)]
async fn presigned_url_can_carry_metadata() {
    let client = Client::start().await;
    let key = (ANONYMOUS_ID, ANONYMOUS_SECRET);
    let name = "x-amz-meta-colour";
    // The checksum is that of an empty body.
    let target = format!("PUT /photos/k?x-amz-checksum-crc32=AAAAAA%3D%3D&{name}=dark%20blue");
    let put = presigned(key, &target, SystemTime::now(), 60);
    let sent = client.send(&put, &[(name, "red")], "hello").await;
    sent.expect(200);
    assert_eq!(client.call("HEAD /photos/k").await.header(name), "dark blue");
    let other = client.send(&put.replace("dark", "light"), &[], "hello").await;
    assert_s3_error(&other, 403, "SignatureDoesNotMatch");
}

#[tokio::test(start_paused = true)]
async fn metadata_may_repeat_and_needs_valid_header_names() {
    let client = Client::start().await;
    let name = "x-amz-meta-test";
    let twice = [(name, "a"), (name, "c")];
    client.send("PUT /photos/k", &twice, "").await.expect(200);
    assert_eq!(client.call("HEAD /photos/k").await.header(name), "a,c");
    let headers = [("content-type", "multipart/form-data; boundary=x")];
    let fields = [("key", "form"), ("x-amz-meta-original name", "a.txt")];
    let sent = client
        .send("POST /photos", &headers, form(&fields, "hello"))
        .await;
    assert_s3_error(&sent, 400, "InvalidArgument");
}

#[tokio::test(start_paused = true)]
async fn download_resumes_only_if_the_object_is_unchanged() {
    let client = Client::start().await;
    let put = client.put("PUT /photos/k", "0123456789").await;
    let range = ("range", "bytes=5-");
    let head = client.call("HEAD /photos/k").await.expect(200);
    for same in [put.header("etag"), head.header("last-modified")] {
        let rest = client
            .send("GET /photos/k", &[range, ("if-range", same)], "")
            .await;
        assert_eq!(rest.expect(206).body, "56789", "{same}");
    }
    client.put("PUT /photos/k", "abc").await;
    for other in [put.header("etag"), "Tue, 01 Jan 2013 00:00:00 GMT"] {
        let all = client
            .send("GET /photos/k", &[range, ("if-range", other)], "")
            .await;
        assert_eq!(all.expect(200).body, "abc", "{other}");
    }
}

#[tokio::test(start_paused = true)]
async fn last_modified_is_consistent_across_operations() {
    let client = Client::start().await;
    client.put("PUT /photos/k", "").await;
    let source = [("x-amz-copy-source", "/photos/k")];
    let copied = client.send("PUT /photos/copy", &source, "").await.expect(200);
    let time = texts(&copied, "LastModified")[0];
    assert!(time.ends_with(".000Z"), "{time}");
    for query in ["", "list-type=2&", "versions&"] {
        let listed = client.call(&format!("GET /photos?{query}prefix=copy")).await;
        assert_eq!(texts(&listed, "LastModified"), [time], "{query}");
    }
    let head = client.call("HEAD /photos/copy").await.expect(200);
    let time = Timestamp::parse(TimestampFormat::DateTime, time).unwrap();
    assert_eq!(head.header("last-modified"), http_date(&time).unwrap());
}

#[tokio::test(start_paused = true)]
async fn response_header_override_is_applied_or_rejected() {
    let client = Client::start().await;
    client.put("PUT /photos/k", "").await;
    let get = async |name: &str| {
        let target = format!("GET /photos/k?response-content-disposition={name}");
        client.send_signed(&target, &[], (UNSIGNED, "")).await
    };
    let got = get("%C3%A9").await.expect(200);
    assert_eq!(got.headers["content-disposition"].as_bytes(), b"\xe9");
    assert_s3_error(&get("%E2%82%AC").await, 400, "InvalidArgument");
    assert_s3_error(&get("a%0Ab").await, 400, "InvalidRequest");
}

#[tokio::test(start_paused = true)]
async fn an_empty_upload_that_expects_continue_closes_its_connection() {
    let client = Client::start().await;
    let expect = ("expect", "100-continue");
    let empty = ("content-length", "0");
    for (headers, expected) in [(&[expect, empty][..], "close"), (&[empty], "")] {
        let put = client.send("PUT /photos/k", headers, "").await.expect(200);
        assert_eq!(put.header("connection"), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_form_upload_returns_the_url_of_its_object() {
    let client = Client::start().await;
    let post = async |status: &str| {
        let headers = [("content-type", "multipart/form-data; boundary=x")];
        let body = form(&[("key", "up/a #1"), ("success_action_status", status)], "hello");
        client.send("POST /photos", &headers, body).await
    };
    let url = "http://a:9/photos/up/a%20%231";
    assert_eq!(post("204").await.expect(204).header("location"), url);
    let created = post("201").await.expect(201);
    assert_eq!(texts(&created, "Location"), [url]);
    assert_eq!(texts(&created, "ETag"), [created.header("etag")]);
}

#[tokio::test(start_paused = true)]
async fn a_bucket_can_be_created_with_tags() {
    let client = Client::start().await;
    let body = |count: usize| {
        let tags = "<Tag><Key>team</Key><Value>web</Value></Tag>".repeat(count);
        format!("<CreateBucketConfiguration><Tags>{tags}</Tags></CreateBucketConfiguration>")
    };
    assert_s3_error(&client.send("PUT /music", &[], body(2)).await, 400, "InvalidTag");
    client.put("PUT /music", body(1)).await;
    assert_eq!(texts(&client.call("GET /music?tagging").await, "Value"), ["web"]);
    client.put("PUT /films", body(0)).await;
    assert_s3_error(&client.call("GET /films?tagging").await, 404, "NoSuchTagSet");
}

#[tokio::test(start_paused = true)]
async fn fields_after_the_file_of_a_form_are_ignored() {
    let client = Client::start().await;
    let headers = [("content-type", "multipart/form-data; boundary=x")];
    let button = "--x\r\nContent-Disposition: form-data; name=\"submit\"\r\n\r\nUpload\r\n--x--\r\n";
    for end in [button, "--x--", "--x--\r\nepilogue"] {
        let body = form(&[("key", "${filename}")], "hello").replace("--x--\r\n", end);
        let body = body.replace("filename=\"a\"", "filename=\"a${filename}\"");
        let length = body.len().to_string();
        let headers = [headers[0], ("content-length", &length)];
        client.send("POST /photos", &headers, body).await.expect(204);
        let stored = client.call("GET /photos/a%24%7Bfilename%7D").await.expect(200);
        assert_eq!(stored.body, "hello");
    }
}

#[tokio::test(start_paused = true)]
async fn form_that_cannot_succeed_stores_nothing() {
    let client = Client::start().await;
    let headers = [("content-type", "multipart/form-data; boundary=x")];
    for field in [
        ("success_action_status", "201"),
        ("success_action_status", "+201"),
        ("success_action_redirect", "done.html"),
        ("success_action_redirect", ""),
        ("redirect", "https://example.com/\t"),
    ] {
        let body = form(&[("key", "a\u{1}"), field], "hello");
        let rejected = client.send("POST /photos", &headers, body).await;
        assert_s3_error(&rejected, 400, "InvalidArgument");
        assert_s3_error(&client.call("GET /photos/a%01").await, 404, "NoSuchKey");
    }
    let fields = [
        ("key", "a\u{1}"),
        ("success_action_status", "201"),
        ("success_action_redirect", "https://example.com/"),
    ];
    let body = form(&fields, "hello");
    let truncated = body.replace("--x--\r\n", "--x");
    let rejected = client.send("POST /photos", &headers, truncated).await;
    assert_s3_error(&rejected, 400, "InvalidRequest");
    assert_s3_error(&client.call("GET /photos/a%01").await, 404, "NoSuchKey");
    client.send("POST /photos", &headers, body).await.expect(303);
}

#[tokio::test(start_paused = true)]
async fn form_boundary_has_a_length_limit() {
    let client = Client::start().await;
    for (length, status) in [(256, 204), (257, 400)] {
        let boundary = "b".repeat(length);
        let content_type = format!("multipart/form-data; boundary={boundary}");
        let body = form(&[("key", "k")], "hello").replace("--x", &format!("--{boundary}"));
        let headers = [("content-type", content_type.as_str())];
        client.send("POST /photos", &headers, body).await.expect(status);
    }
}

#[tokio::test(start_paused = true)]
async fn form_cannot_hide_other_fields_behind_a_second_boundary() {
    let client = Client::start().await;
    let hidden = form(&[("key", "hidden")], "hello").replace("--x", "--y");
    let body = form(&[("key", "visible")], &format!("\r\n{hidden}"));
    let headers = [("content-type", "multipart/form-data; boundary=y")];
    let rejected = client.send("POST /photos", &headers, body.clone()).await;
    assert_s3_error(&rejected, 400, "MalformedPOSTRequest");
    let headers = [("content-type", "multipart/form-data; boundary=y; other=x")];
    client.send("POST /photos", &headers, body).await.expect(204);
    assert_eq!(texts(&client.call("GET /photos").await, "Key"), ["visible"]);
}

#[tokio::test(start_paused = true)]
async fn keys_and_tags_may_have_control_characters() {
    let client = Client::start().await;
    let expect_key = async |target: &str, body: String| {
        let response = client.put(target, body).await;
        assert_eq!(texts(&response, "Key"), ["a\u{1}"], "{target}");
        response
    };
    let created = expect_key("POST /photos/a%01?uploads", String::new()).await;
    let upload = format!("/photos/a%01?uploadId={}", texts(&created, "UploadId")[0]);
    let part = client.put(&format!("PUT {upload}&partNumber=1"), "hello").await;
    expect_key(&format!("GET {upload}"), String::new()).await;
    expect_key("GET /photos?uploads", String::new()).await;
    let etag = part.header("etag");
    let parts = format!("<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>");
    let document = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
    expect_key(&format!("POST {upload}"), document).await;
    for listing in ["GET /photos", "GET /photos?list-type=2", "GET /photos?versions"] {
        expect_key(listing, String::new()).await;
    }
    client
        .send("PUT /photos/tagged", &[("x-amz-tagging", "a=%01")], "")
        .await
        .expect(200);
    assert_eq!(
        texts(&client.call("GET /photos/tagged?tagging").await, "Value"),
        ["\u{1}"]
    );
    client.call("GET /?prefix=%01").await.expect(200);
    assert_s3_error(
        &client.call("GET /photos?max-keys=%01").await,
        400,
        "InvalidArgument",
    );
    let document = "<Delete><Object><Key>a\u{1}</Key></Object></Delete>";
    expect_key("POST /photos?delete", document.to_owned()).await;
    assert_s3_error(&client.call("GET /photos/a%01").await, 404, "NoSuchKey");
}

#[tokio::test(start_paused = true)]
async fn operation_id_in_the_query_does_not_select_the_operation() {
    let client = Client::start().await;
    client.put("PUT /photos/k", "hello").await;
    let deleted = client.call("DELETE /photos/k?tagging&x-id=DeleteObject").await;
    deleted.expect(204);
    let stored = client.call("GET /photos/k?x-id=GetObjectAcl").await.expect(200);
    assert_eq!(stored.body, "hello");
}

#[tokio::test(start_paused = true)]
async fn large_upload_may_have_a_header_that_needs_rewriting() {
    let client = Client::start().await;
    let body = "a".repeat(2 << 20);
    let headers = [("content-disposition", "attachment; filename=\"é\"")];
    client
        .send("PUT /photos/k", &headers, body.clone())
        .await
        .expect(200);
    assert!(client.call("GET /photos/k").await.expect(200).body == body);
}

#[tokio::test(start_paused = true)]
async fn default_encryption_cannot_block_customer_keys() {
    let client = Client::start().await;
    let rule = "<BlockedEncryptionTypes><EncryptionType>SSE-C</EncryptionType></BlockedEncryptionTypes>";
    let document =
        format!("<ServerSideEncryptionConfiguration><Rule>{rule}</Rule></ServerSideEncryptionConfiguration>");
    let rejected = client.send("PUT /photos?encryption", &[], document).await;
    assert_s3_error(&rejected, 501, "NotImplemented");
}

#[tokio::test(start_paused = true)]
async fn form_may_have_a_nonstandard_boundary() {
    let client = Client::start().await;
    let headers = [("content-type", "multipart/form-data; boundary=*****")];
    let body = form(&[("key", "k")], "hello").replace("--x", "--*****");
    client.send("POST /photos", &headers, body).await.expect(204);
    assert_eq!(client.call("GET /photos/k").await.expect(200).body, "hello");
}

#[tokio::test(start_paused = true)]
async fn listening_for_events_is_not_mistaken_for_a_listing() {
    let client = Client::start().await;
    let listening = client.call("GET /photos?events=s3:ObjectCreated:*").await;
    assert_s3_error(&listening, 501, "NotImplemented");
}

#[tokio::test(start_paused = true)]
async fn wrong_decoded_length_is_reported_as_an_incomplete_body() {
    let client = Client::start().await;
    let body = "5\r\nhello\r\n0\r\nx-amz-checksum-crc32:NhCmhg==\r\n\r\n";
    for length in ["4", "6"] {
        let headers = [
            ("x-amz-decoded-content-length", length),
            ("x-amz-trailer", "x-amz-checksum-crc32"),
        ];
        let payload = ("STREAMING-UNSIGNED-PAYLOAD-TRAILER", body);
        let rejected = client.send_signed("PUT /photos/k", &headers, payload).await;
        assert_s3_error(&rejected, 400, "IncompleteBody");
    }
}
