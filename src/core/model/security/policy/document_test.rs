//! Tests that invalid policy documents are rejected with helpful messages.

use super::policy_test::{ALLOW_ALL, policy_text};
use super::*;

const BUCKET_STATEMENT: &str =
    r#"{"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/*"}"#;

#[track_caller]
fn assert_rejected(statement: &str, bucket: Option<&Namespace>, expected: &str) {
    let result = document::parse(&policy_text(statement), bucket);
    let error = result.unwrap_err().to_string();
    let has_message = error.starts_with("statement 1: ") && error.contains(expected);
    assert!(has_message, "{statement}: {error}");
}

#[test]
fn invalid_statements_are_rejected_with_hints() {
    for (extra_field, expected) in [
        (r#""Conditions": {}"#, "unknown field `Conditions`"),
        (r#""Condition": {}"#, "has no effect: remove it"),
        (r#""Condition": null"#, "null"),
        (r#""Effect": "Deny""#, "duplicate field `Effect`"),
        (r#""NotAction": "a""#, "either Action or NotAction"),
        (r#""Principal": "*""#, "remove Principal"),
        (r#""NotPrincipal": "*""#, "remove Principal"),
    ] {
        let end = format!(", {extra_field}}}");
        assert_rejected(&ALLOW_ALL.replace('}', &end), None, expected);
    }
    for (condition, expected) in [
        (r#""StringEqual": {"s3:prefix": "a"}"#, "unknown operator"),
        (
            r#""StringEquals": {"aws:SourceVpc": "a"}"#,
            "unknown condition key",
        ),
        (
            r#""StringEquals": {"aws:SourceIp": "::1"}"#,
            "starts with IpAddress",
        ),
        (r#""StringEquals": {"s3:prefix": "a", "s3:Prefix": "b"}"#, "twice"),
        (
            r#""StringEquals": {"s3:prefix": {"a": "b"}}"#,
            "expected a string",
        ),
        (r#""StringEquals": {"s3:prefix": []}"#, "expected a string"),
        (r#""StringLike": {"s3:prefix": "${a}"}"#, "unknown variable"),
        (
            r#""StringLike": {"s3:RequestObjectTagKeys": "a"}"#,
            "ForAnyValue:",
        ),
        (r#""NullIfExists": {"s3:prefix": "true"}"#, "use Null"),
        (r#""Bool": {"aws:SecureTransport": "yes"}"#, "\"false\""),
        (
            r#""DateLessThan": {"aws:CurrentTime": "soon"}"#,
            "is not a valid time",
        ),
        (
            r#""NumericEquals": {"s3:max-keys": "a"}"#,
            "is not a valid number",
        ),
        (
            r#""IpAddress": {"aws:SourceIp": "::1/129"}"#,
            "is not an IP address",
        ),
        (
            r#""StringLike": {"s3:x-amz-copy-source": "/photos/*"}"#,
            "use BUCKET/KEY",
        ),
    ] {
        let end = format!(r#", "Condition": {{{condition}}}}}"#);
        assert_rejected(&ALLOW_ALL.replace('}', &end), None, expected);
    }
    for (part, replacement, expected) in [
        (r#", "Resource": "*""#, "", "either Resource or NotResource"),
        ("Allow", "allow", "unknown variant `allow`"),
        ("Allow", "Silent", "unknown variant `Silent`"),
        (r#"Action": "*""#, r#"Action": "s3:GetObjct""#, "unknown action"),
        (r#"Action": "*""#, r#"Action": []"#, "expected a string"),
        (
            r#"Resource": "*""#,
            r#"Resource": "shop/*""#,
            "not a valid resource",
        ),
        (
            r#"Resource": "*""#,
            r#"Resource": "arn:atoll::a/b:c""#,
            "not a valid resource",
        ),
    ] {
        assert!(ALLOW_ALL.contains(part), "{part}");
        assert_rejected(&ALLOW_ALL.replace(part, replacement), None, expected);
    }
}

#[test]
fn bucket_policy_requires_principal_and_matching_resource() {
    let photos: Namespace = "photos".parse().unwrap();
    let id = "0".repeat(20);
    for (part, replacement) in [
        ("", ""),
        ("photos/*", "*"),
        (r#"pal": "*""#, r#"pal": {"AWS": "arn:aws:iam::acme:root"}"#),
        (
            r#"pal": "*""#,
            &format!(r#"pal": {{"AWS": ["{id}", "arn:aws:iam::acme:user/{id}"]}}"#),
        ),
    ] {
        let statement = BUCKET_STATEMENT.replacen(part, replacement, 1);
        Policy::for_bucket(&policy_text(&statement), &photos).unwrap();
    }
    for (part, replacement, expected) in [
        (r#""Principal": "*","#, "", "either Principal or NotPrincipal"),
        ("Principal", "NotPrincipal", "everyone else"),
        (
            r#"pal": "*""#,
            r#"pal": {"Federated": "a"}"#,
            "unknown field `Federated`",
        ),
        (r#"pal": "*""#, r#"pal": {"AWS": "ada"}"#, "not a valid principal"),
        (
            r#"pal": "*""#,
            r#"pal": {"AWS": "arn:aws:iam:::root"}"#,
            "not a valid principal",
        ),
        ("photos/*", "photos2/*", "not a resource in this bucket"),
        ("arn:aws:s3:::photos/*", "*", "not a resource in this bucket"),
    ] {
        assert!(BUCKET_STATEMENT.contains(part), "{part}");
        assert_rejected(
            &BUCKET_STATEMENT.replace(part, replacement),
            Some(&photos),
            expected,
        );
    }
}

#[test]
fn document_must_be_object_with_known_version() {
    let one = format!(r#"{{"Statement": {ALLOW_ALL}}}"#);
    assert_eq!(Policy::for_key(&one).unwrap().text(), one);
    for (text, expected) in [
        ("", "an object"),
        ("[]", "an object"),
        (r#"{"Statement": []}"#, "at least one statement"),
        (r#"{"Statement": [["a", "Allow"]]}"#, "an object"),
        (
            &one.replace("{\"S", "{\"Version\": \"2020-01-01\", \"S"),
            "unknown variant `2020-01-01`",
        ),
        (
            &one.replace("{\"S", "{\"Sid\": \"a\", \"S"),
            "unknown field `Sid`",
        ),
        (
            &one.replace("{\"S", "{\"Statement\": [], \"S"),
            "duplicate field `Statement`",
        ),
        (
            &one.replace("\"*\"}", "\"arn:atoll:::${aws:username}/*\"}"),
            "\"2012-10-17\"",
        ),
        (
            &format!("{one}{}", " ".repeat(20 * 1024)),
            "exceeds the limit of 20480",
        ),
    ] {
        let error = Policy::for_key(text).unwrap_err().to_string();
        assert!(error.contains(expected), "{text:.80}: {error}");
    }
}
