//! Keys and values round-trip unchanged, with the documented response headers. The tests in
//! `src/api` cover rejected requests.

use serde_json::json;

use crate::harness::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn keys_and_values_round_trip() {
    let cluster = Cluster::start_one_region().await;
    let us = cluster.us();
    for path in ["/health/live", "/health/ready", "/health/region", "/openapi.json"] {
        us.call("GET", path, "").await.expect(200);
    }
    let longest = "é".repeat(512);
    let keys = [
        "a/b",
        "...",
        "%",
        "a b+c?d#e",
        "\u{0}\n\t",
        "日本語",
        "{tag}x",
        &longest,
    ];
    let fields = |key: &str| json!({ key: { "nested": [key, null, 1.5] } });
    for key in keys {
        us.put(key, format!("value of {key}")).await;
        us.change_set(key, &[key], &[]).await;
        us.change_map(key, fields(key), &[]).await;
    }
    let largest = vec![0xa5; 1024 * 1024];
    us.put("largest", largest.clone()).await;
    us.put("empty", "").await;
    us.kill();
    us.start().await;
    for key in keys {
        let value = format!("value of {key}").into_bytes();
        assert_eq!(us.get(key).await.unwrap(), value, "{key:?}");
        assert_eq!(us.members(key).await, [key]);
        assert_eq!(us.fields(key).await, fields(key));
    }
    assert_eq!(us.get("largest").await.unwrap(), largest);
    assert_eq!(us.get("empty").await.unwrap(), b"");
    let mut expected: Vec<_> = keys.iter().map(|key| (*key).to_owned()).collect();
    expected.extend(["largest".to_owned(), "empty".to_owned()]);
    expected.sort();
    assert_eq!(us.keys("shop").await, expected, "in byte order");

    let path = "/v1/data/shop/registers/typed";
    let markdown = [("content-type", "text/markdown")];
    let written = us.try_call("PUT", path, &markdown, b"# hi".to_vec()).await;
    let written = written.unwrap().expect(204);
    let read = us.call("GET", path, "").await.expect(200);
    let head = us.call("HEAD", path, "").await.expect(200);
    assert_eq!((head.header("content-length"), head.body.len()), ("4", 0));
    assert_eq!(read.header("content-type"), "text/markdown");
    for name in ["atoll-region", "atoll-consistency", "atoll-version", "etag"] {
        assert_ne!(written.header(name), "", "{name}");
        assert_eq!(read.header(name), written.header(name));
        assert_eq!(head.header(name), written.header(name));
    }
}
