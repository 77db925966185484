//! AWS Signature Version 4, which authenticates requests without sending the secret. Performs no
//! I/O.
//!
//! See <https://docs.aws.amazon.com/AmazonS3/latest/API/sig-v4-header-based-auth.html>.

use std::collections::BTreeMap;
use std::time::SystemTime;

use data_encoding::HEXLOWER;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::{digest, hmac};

/// The signing region. The protocol requires one, but nodes accept any value.
pub const REGION: &str = "us-east-1";

/// All characters except the unreserved set of RFC 3986.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Placeholder for the hash of an unsigned body.
pub const UNSIGNED: &str = "UNSIGNED-PAYLOAD";

/// Signs a request and all of its headers, which must include `Host`. `target` is the encoded path
/// and query. `payload` is the hash of the body, or [`UNSIGNED`].
pub fn sign(line: (&str, &str), headers: &mut HeaderMap, key: (&str, &str), payload: &str, now: SystemTime) {
    sign_in_region(REGION, line, headers, key, payload, now);
}

/// Like [`sign`], for a store that checks the signing region.
pub fn sign_in_region(
    region: &str,
    (method, target): (&str, &str),
    headers: &mut HeaderMap,
    (id, secret): (&str, &str),
    payload: &str,
    now: SystemTime,
) {
    let (time, scope) = time_and_scope(now, region);
    for (name, text) in [("x-amz-date", time.as_str()), ("x-amz-content-sha256", payload)] {
        let value = HeaderValue::from_str(text).expect("both are letters, digits and hyphens");
        headers.insert(HeaderName::from_static(name), value);
    }
    let sorted: BTreeMap<&str, &[u8]> = headers
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_bytes().trim_ascii()))
        .collect();
    let names: Vec<&str> = sorted.keys().copied().collect();
    let names = names.join(";");
    let lines: String = sorted
        .iter()
        .map(|(name, value)| format!("{name}:{}\n", String::from_utf8_lossy(value)))
        .collect();

    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let mut parameters: Vec<(&str, &str)> = query
        .split('&')
        .filter_map(|parameter| parameter.split_once('='))
        .collect();
    parameters.sort_unstable();
    let parameters = parameters
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect::<Vec<_>>()
        .join("&");

    let canonical = format!("{method}\n{path}\n{parameters}\n{lines}\n{names}\n{payload}");
    let authorization = format!(
        "AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders={names}, Signature={}",
        signature(secret, &time, &scope, &canonical)
    );
    let mut authorization = HeaderValue::from_str(&authorization).expect("a key has only visible ASCII");
    authorization.set_sensitive(true);
    headers.insert(AUTHORIZATION, authorization);
}

/// Returns the encoded path and query of a presigned GET request for an object. `parameters` must
/// include `X-Amz-Expires`.
pub fn presign(
    (host, bucket, key): (&str, &str, &str),
    parameters: &[(&str, &str)],
    (id, secret): (&str, &str),
    now: SystemTime,
) -> String {
    let encode = |text: &str| utf8_percent_encode(text, RESERVED).to_string();
    let (time, scope) = time_and_scope(now, REGION);
    let credential = format!("{id}/{scope}");
    let mut sorted = BTreeMap::from([
        ("X-Amz-Algorithm", "AWS4-HMAC-SHA256"),
        ("X-Amz-Credential", credential.as_str()),
        ("X-Amz-Date", time.as_str()),
        ("X-Amz-SignedHeaders", "host"),
    ]);
    sorted.extend(parameters.iter().copied());
    let query = sorted
        .iter()
        .map(|(name, value)| format!("{name}={}", encode(value)))
        .collect::<Vec<_>>()
        .join("&");
    let escaped = format!("/{}/{}", encode(bucket), encode(key));
    let path = escaped.replace("%2F", "/");
    let canonical = format!("GET\n{path}\n{query}\nhost:{host}\n\nhost\n{UNSIGNED}");
    // Browsers resolve dot segments. The signature covers the decoded path, so both forms are valid.
    let has_dots = key.split('/').any(|segment| matches!(segment, "." | ".."));
    let path = if has_dots { escaped } else { path };
    format!(
        "{path}?{query}&X-Amz-Signature={}",
        signature(secret, &time, &scope, &canonical)
    )
}

fn time_and_scope(now: SystemTime, region: &str) -> (String, String) {
    let time = humantime::format_rfc3339_seconds(now).to_string();
    let time = time.replace(['-', ':'], "");
    let scope = format!("{}/{region}/s3/aws4_request", &time[..8]);
    (time, scope)
}

fn signature(secret: &str, time: &str, scope: &str, canonical: &str) -> String {
    let text = format!(
        "AWS4-HMAC-SHA256\n{time}\n{scope}\n{}",
        hash(canonical.as_bytes())
    );
    let first = format!("AWS4{secret}").into_bytes();
    let key = scope
        .split('/')
        .fold(first, |key, part| hmac_sha256(&key, part.as_bytes()));
    HEXLOWER.encode(&hmac_sha256(&key, text.as_bytes()))
}

/// Returns the hex-encoded SHA-256 of `bytes`.
pub fn hash(bytes: &[u8]) -> String {
    HEXLOWER.encode(digest::digest(&digest::SHA256, bytes).as_ref())
}

fn hmac_sha256(key: &[u8], text: &[u8]) -> Vec<u8> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    hmac::sign(&key, text).as_ref().to_vec()
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use hyper::header::{HOST, RANGE};

    use super::*;

    /// Uses the examples from the AWS documentation.
    #[test]
    fn signatures_match_aws_examples() {
        let key = ("AKIAIOSFODNN7EXAMPLE", "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY");
        for (path, range, signature) in [
            (
                "/test.txt",
                Some("bytes=0-9"),
                "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41",
            ),
            (
                "/?prefix=J&max-keys=2",
                None,
                "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7",
            ),
            (
                "/?lifecycle=",
                None,
                "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543",
            ),
        ] {
            let mut headers = HeaderMap::new();
            let host = HeaderValue::from_static("examplebucket.s3.amazonaws.com");
            headers.insert(HOST, host);
            if let Some(range) = range {
                headers.insert(RANGE, HeaderValue::from_static(range));
            }
            // 2013-05-24T00:00:00Z.
            let now = UNIX_EPOCH + Duration::from_secs(1_369_353_600);
            sign(("GET", path), &mut headers, key, &hash(b""), now);
            let authorization = headers[AUTHORIZATION].to_str().unwrap();
            assert!(authorization.ends_with(signature), "{authorization}");
        }
    }
}
