//! Tests of version listings, and of attributes that belong to a single version of an object.

use atoll_core::model::ids::Key;
use atoll_core::model::objects::object::{ObjectTags, ObjectValue, null_version, tags_sub_key};
use atoll_core::model::records::change::Delta;
use atoll_core::model::records::{RecordId, RecordType, Version};
use atoll_core::model::time::Hlc;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use s3s::crypto::{Checksum as _, Sha256};

use crate::harness::s3_client::{Client, assert_s3_error, send, start_with_peer_region, texts};

const SOURCE: (&str, &str) = ("x-amz-copy-source", "photos/k");
const REDIRECT: &str = "x-amz-website-redirect-location";
const TAGGING: &str = "<Tagging><TagSet><Tag><Key>a</Key><Value>later</Value></Tag></TagSet></Tagging>";

#[tokio::test(start_paused = true)]
async fn versions_and_delete_markers_are_listed_in_one_sequence() {
    let client = Client::start().await;
    client.set_versioning("Enabled").await;
    let mut expected = Vec::new();
    for key in ["b", "a"] {
        for method in ["PUT", "DELETE", "PUT"] {
            let written = client.call(&format!("{method} /photos/{key}")).await;
            expected.insert(0, written.header("x-amz-version-id").to_owned());
        }
    }
    for page_size in [1000, 2] {
        let mut listed = Vec::new();
        let mut markers = String::new();
        loop {
            let target = format!("GET /photos?versions&max-keys={page_size}{markers}");
            let page = client.call(&target).await.expect(200);
            listed.extend(texts(&page, "VersionId").into_iter().map(str::to_owned));
            let [key] = texts(&page, "NextKeyMarker")[..] else {
                break;
            };
            let id = texts(&page, "NextVersionIdMarker")[0];
            markers = format!("&key-marker={key}&version-id-marker={id}");
        }
        assert_eq!(listed, expected, "pages of {page_size}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_carriage_return_in_a_key_survives_xml_parsing() {
    let client = Client::start().await;
    let xml = [("content-type", "application/xml")];
    client.send("PUT /photos/Icon%0D", &xml, "\r").await.expect(200);
    for target in ["GET /photos", "GET /photos?versions"] {
        assert_eq!(texts(&client.call(target).await, "Key"), ["Icon&#13;"]);
    }
    assert_eq!(client.call("GET /photos/Icon%0D").await.body, "\r");
}

#[tokio::test(start_paused = true)]
async fn a_copy_of_a_multipart_object_is_a_single_part() {
    let client = Client::start().await;
    let created = client.send(
        "POST /photos/k?uploads",
        &[("x-amz-checksum-algorithm", "SHA256")],
        "",
    );
    let upload = format!("/photos/k?uploadId={}", texts(&created.await, "UploadId")[0]);
    let part = client.put(&format!("PUT {upload}&partNumber=1"), "hello").await;
    let sum = STANDARD.encode(Sha256::checksum(b"hello"));
    let parts = format!("<Part><PartNumber>1</PartNumber><ChecksumSHA256>{sum}</ChecksumSHA256></Part>");
    let parts = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
    client.put(&format!("POST {upload}"), parts).await;
    for key in ["copy", "k"] {
        let headers = [SOURCE, ("x-amz-metadata-directive", "REPLACE")];
        let copied = client.send(&format!("PUT /photos/{key}"), &headers, "").await;
        assert_eq!(texts(&copied.expect(200), "ETag"), [part.header("etag")]);
        let target = format!("HEAD /photos/{key}?partNumber=1");
        let head = client
            .send(&target, &[("x-amz-checksum-mode", "ENABLED")], "")
            .await;
        assert_eq!(head.header("x-amz-mp-parts-count"), "");
        assert_eq!(head.header("x-amz-checksum-type"), "FULL_OBJECT");
        assert_eq!(head.header("x-amz-checksum-sha256"), sum);
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_takes_its_website_redirect_from_the_request() {
    let client = Client::start().await;
    let put = client.send("PUT /photos/k", &[(REDIRECT, "/old")], "hello");
    put.await.expect(200);
    for (key, headers, expected) in [
        ("copy", &[SOURCE][..], ""),
        ("copy", &[SOURCE, (REDIRECT, "/new")], "/new"),
        ("k", &[SOURCE, (REDIRECT, "/new")], "/new"),
    ] {
        let copied = client.send(&format!("PUT /photos/{key}"), headers, "").await;
        copied.expect(200);
        let head = client.call(&format!("HEAD /photos/{key}")).await;
        assert_eq!(head.header(REDIRECT), expected, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_delete_marker_is_not_a_valid_copy_source() {
    let client = Client::start().await;
    client.set_versioning("Enabled").await;
    let marker = client.call("DELETE /photos/k").await;
    let source = format!("photos/k?versionId={}", marker.header("x-amz-version-id"));
    let copied = client.send("PUT /photos/copy", &[(SOURCE.0, &source)], "").await;
    assert_s3_error(&copied, 400, "InvalidRequest");
    let head = client.call(&format!("HEAD /{source}")).await.expect(405);
    assert_ne!(head.header("last-modified"), "");
}

#[tokio::test(start_paused = true)]
async fn tags_belong_to_one_version() {
    let client = Client::start().await;
    for versioning in ["Suspended", "Enabled"] {
        client.set_versioning(versioning).await;
        client.put("PUT /photos/k", "old").await;
        client.put("PUT /photos/k?tagging", TAGGING).await;
        client.put("PUT /photos/k", "new").await;
        assert_eq!(
            texts(&client.call("GET /photos/k?tagging").await, "Value"),
            [""; 0]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_tags_of_a_replaced_version_do_not_hide_the_current_tags() {
    let server = start_with_peer_region().await;
    send(&server.node, "PUT /photos/k", &[], "new").await.expect(200);
    let tagged = send(&server.node, "PUT /photos/k?tagging", &[], TAGGING);
    tagged.await.expect(200);
    // The other region tags an earlier `null` version, with a later timestamp.
    let of = Version {
        hlc: Hlc(1),
        region: "eu-west".parse().unwrap(),
    };
    let delta = Delta::ObjectPut {
        part: tags_sub_key(&null_version()).unwrap(),
        value: ObjectValue::Tags(ObjectTags {
            version: of,
            tags: Vec::new(),
        }),
    };
    let key = Key::new("k").unwrap();
    let record = RecordId::new("photos".parse().unwrap(), RecordType::Object, key);
    server.remote_change_to("eu-west", record, delta, false).await;
    let tags = send(&server.node, "GET /photos/k?tagging", &[], "").await;
    assert_eq!(texts(&tags, "Value"), ["later"]);
}
