//! Tests policy evaluation.

use super::*;
use crate::model::limits;
use crate::model::objects::bucket::PUBLIC_ACCESS_BLOCK;

/// 2026-01-31T12:00:00Z.
const NOW: WallTime = WallTime::from_millis(1_769_860_800_000);

pub(super) const ALLOW_ALL: &str = r#"{"Effect": "Allow", "Action": "*", "Resource": "*"}"#;

fn id(number: u8) -> AccessKeyId {
    AccessKeyId::parse(&format!("{number:020x}")).unwrap()
}

pub(super) fn policy_text(statements: &str) -> String {
    format!(r#"{{"Version": "2012-10-17", "Id": "test", "Statement": [{statements}]}}"#)
}

/// Builds a grant with `role` and, unless `statements` is empty, a policy.
fn grant(role: Role, tenant: Option<&str>, statements: &str) -> Grant {
    let policy = Some(statements)
        .filter(|statements| !statements.is_empty())
        .map(|statements| Policy::for_key(&policy_text(statements)).unwrap());
    Grant {
        tenant: tenant.map(|tenant| tenant.parse().unwrap()),
        policies: policy.into_iter().collect(),
        ..Grant::for_role(role)
    }
}

fn is_allowed(grant: &Grant, request: &AccessRequest<'_>, values: &[(ConditionKey, &str)]) -> bool {
    let values = values.iter();
    let context = RequestContext {
        permission: None,
        values: values
            .map(|(key, value)| (key.clone(), (*value).to_owned()))
            .collect(),
    };
    let requester = Requester {
        principal: Principal::Key(id(1)),
        grant: Some(grant),
        context: &context,
        now: NOW,
        steps: Cell::new(limits::POLICY_STEPS_MAX),
    };
    requester.is_allowed(request, None)
}

#[test]
fn access_requires_both_role_and_policy() {
    let public = r#"{"Sid": "Public", "Effect": "Allow", "Action": ["atoll:getrecord", "atoll:List*"], "Resource": "arn:atoll:::shop/public/*"}"#;
    let except_secrets = format!(
        r#"{{"Effect": "Deny", "Action": "atoll:*", "Resource": "arn:atoll:::shop/secret*"}}, {ALLOW_ALL}"#
    );
    let all_but_deletes =
        r#"{"Effect": "Allow", "NotAction": "atoll:Delete*", "NotResource": "arn:atoll:::bank*"}"#;
    let home =
        r#"{"Effect": "Allow", "Action": "atoll:*", "Resource": "arn:atoll:::shop/${aws:username}/*"}"#;
    let home_key = format!("{}/a", id(1));
    for (statements, permission, namespace, key, expected) in [
        ("", Permission::PutRecord, "shop", "a", true),
        ("", Permission::ConfigureNamespace, "shop", "", false),
        (ALLOW_ALL, Permission::PutRecord, "shop", "a", true),
        // A policy cannot grant more than the role allows.
        (ALLOW_ALL, Permission::ConfigureNamespace, "shop", "", false),
        (public, Permission::GetRecord, "shop", "public/a", true),
        (public, Permission::PutRecord, "shop", "public/a", false),
        (public, Permission::GetRecord, "shop", "secret", false),
        (public, Permission::GetRecord, "shop", "Public/a", false),
        (public, Permission::GetRecord, "shop", "/public/a", false),
        (public, Permission::GetRecord, "shop-2", "public/a", false),
        // The store does not normalize paths either, so `..` has no special meaning.
        (public, Permission::GetRecord, "shop", "public/../secret", true),
        (public, Permission::ListRecords, "shop", "public/", true),
        (public, Permission::ListRecords, "shop", "pub", false),
        (public, Permission::GetObject, "shop", "public/a", false),
        (&except_secrets, Permission::GetRecord, "shop", "a", true),
        (&except_secrets, Permission::GetRecord, "shop", "secrets/a", false),
        (&except_secrets, Permission::GetObject, "shop", "secrets/a", true),
        (all_but_deletes, Permission::PutRecord, "shop", "a", true),
        (all_but_deletes, Permission::DeleteRecord, "shop", "a", false),
        (all_but_deletes, Permission::PutRecord, "bank", "a", false),
        (home, Permission::PutRecord, "shop", &home_key, true),
        (home, Permission::PutRecord, "shop", "other/a", false),
        (home, Permission::PutRecord, "shop", "/a", false),
    ] {
        let namespace = namespace.parse().unwrap();
        let request = AccessRequest::for_namespace(permission, &namespace, Some(key));
        let actual = is_allowed(&grant(Role::Writer, None, statements), &request, &[]);
        assert_eq!(actual, expected, "{statements} {request:?}");
    }
}

#[test]
fn resources_resolve_relative_to_key_tenant() {
    let shop = r#"{"Effect": "Allow", "Action": "*", "Resource": "arn:atoll:::shop/*"}"#;
    let for_acme = r#"{"Effect": "Allow", "Action": "*", "Resource": "arn:atoll::acme:shop/*"}"#;
    for (tenant, statements, namespace, key, expected) in [
        (None, shop, "shop", "a", true),
        (None, shop, "acme/shop", "a", false),
        (None, for_acme, "acme/shop", "a", true),
        (None, for_acme, "shop", "a", false),
        // A tenant can have the same name as a namespace.
        (None, shop, "shop/bank", "a", false),
        (Some("acme"), shop, "acme/shop", "a", true),
        (Some("acme"), shop, "shop", "a", false),
        (Some("acme"), ALLOW_ALL, "other/shop", "a", false),
    ] {
        let namespace = namespace.parse().unwrap();
        let request = AccessRequest::for_namespace(Permission::GetRecord, &namespace, Some(key));
        let actual = is_allowed(&grant(Role::Reader, tenant, statements), &request, &[]);
        assert_eq!(actual, expected, "{tenant:?} {statements} {namespace}");
    }
}

#[test]
fn every_key_policy_must_allow_request() {
    let allow = |actions: &str| format!(r#"{{"Effect": "Allow", "Action": "{actions}", "Resource": "*"}}"#);
    let shop = "shop".parse().unwrap();
    let mut both = grant(Role::Writer, None, &allow("atoll:*"));
    both.policies
        .push(Policy::for_key(&policy_text(&allow("atoll:Get*"))).unwrap());
    let request = |permission| AccessRequest::for_namespace(permission, &shop, Some("a"));
    assert!(is_allowed(&both, &request(Permission::GetRecord), &[]));
    assert!(!is_allowed(&both, &request(Permission::PutRecord), &[]));
}

#[test]
fn conditions_follow_aws_semantics_and_fail_closed() {
    use ConditionKey::{
        EpochTime, ExistingObjectTag, MaxKeys, Prefix, RequestObjectTagKeys, SourceIp, UserAgent,
    };
    let holds = (true, true);
    let fails = (false, false);
    let indeterminate = (false, true);
    let tag = |name: &str| ExistingObjectTag(name.to_owned());
    let long = "x".repeat(limits::POLICY_VALUE_BYTES_MAX + 1);
    for (condition, values, expected) in [
        (
            r#""StringEquals": {"s3:prefix": ["", "home/"]}"#,
            &[(Prefix, "home/")][..],
            holds,
        ),
        (
            r#""StringEquals": {"s3:prefix": ["", "home/"]}"#,
            &[(Prefix, "")],
            holds,
        ),
        (
            r#""StringEquals": {"s3:prefix": "home/*"}"#,
            &[(Prefix, "home/a")],
            fails,
        ),
        (
            r#""StringLike": {"S3:Prefix": "home/*"}"#,
            &[(Prefix, "home/a")],
            holds,
        ),
        (r#""StringEquals": {"s3:prefix": "home/"}"#, &[], fails),
        (r#""StringEqualsIfExists": {"s3:prefix": "home/"}"#, &[], holds),
        (
            r#""StringNotEquals": {"s3:prefix": ["a", "b"]}"#,
            &[(Prefix, "b")],
            fails,
        ),
        (r#""StringNotEquals": {"s3:prefix": ["a", "b"]}"#, &[], holds),
        (
            r#""StringNotLike": {"aws:UserAgent": "curl/*"}"#,
            &[(UserAgent, "Curl/8")],
            holds,
        ),
        (
            r#""StringEqualsIgnoreCase": {"aws:UserAgent": "CURL"}"#,
            &[(UserAgent, "Curl")],
            holds,
        ),
        (
            r#""StringLike": {"aws:UserAgent": "*"}"#,
            &[(UserAgent, long.as_str())],
            indeterminate,
        ),
        (
            r#""StringEquals": {"aws:username": "${aws:username}"}"#,
            &[],
            holds,
        ),
        (r#""Null": {"s3:prefix": "true"}"#, &[], holds),
        (r#""Null": {"s3:prefix": false}"#, &[(Prefix, "")], holds),
        (r#""Null": {"s3:prefix": "true"}"#, &[(Prefix, "")], fails),
        (
            r#""IpAddress": {"aws:SourceIp": "10.0.0.0/8"}"#,
            &[(SourceIp, "10.1.2.3")],
            holds,
        ),
        (
            r#""IpAddress": {"aws:SourceIp": "10.0.0.0/8"}"#,
            &[(SourceIp, "::ffff:10.1.2.3")],
            holds,
        ),
        (
            r#""NotIpAddress": {"aws:SourceIp": ["10.0.0.0/8", "::1"]}"#,
            &[(SourceIp, "::1")],
            fails,
        ),
        (
            r#""NotIpAddress": {"aws:SourceIp": "10.0.0.0/8"}"#,
            &[(SourceIp, "?")],
            indeterminate,
        ),
        (
            r#""NumericLessThanEquals": {"s3:max-keys": 10}"#,
            &[(MaxKeys, "10")],
            holds,
        ),
        (
            r#""NumericLessThanEquals": {"s3:max-keys": 10}"#,
            &[(MaxKeys, "11")],
            fails,
        ),
        (
            r#""NumericLessThan": {"s3:max-keys": 10}"#,
            &[(MaxKeys, "many")],
            indeterminate,
        ),
        (
            r#""DateGreaterThan": {"aws:CurrentTime": "2026-01-31T11:59:59Z"}"#,
            &[],
            holds,
        ),
        (r#""DateLessThan": {"aws:CurrentTime": "2026-01-31"}"#, &[], fails),
        // The time comes from the node's clock, not from the request.
        (
            r#""NumericLessThan": {"aws:EpochTime": 9}"#,
            &[(EpochTime, "1")],
            fails,
        ),
        (
            r#""StringEquals": {"s3:ExistingObjectTag/a": "1"}"#,
            &[(tag("a"), "1")],
            holds,
        ),
        (
            r#""StringEquals": {"s3:ExistingObjectTag/A": "1"}"#,
            &[(tag("a"), "1")],
            fails,
        ),
        (
            r#""ForAllValues:StringEquals": {"s3:RequestObjectTagKeys": ["a", "b"]}"#,
            &[(RequestObjectTagKeys, "a"), (RequestObjectTagKeys, "c")],
            fails,
        ),
        (
            r#""ForAllValues:StringEquals": {"s3:RequestObjectTagKeys": ["a"]}"#,
            &[],
            holds,
        ),
        (
            r#""ForAnyValue:StringEquals": {"s3:RequestObjectTagKeys": ["a", "b"]}"#,
            &[(RequestObjectTagKeys, "a"), (RequestObjectTagKeys, "c")],
            holds,
        ),
        (
            r#""ForAnyValue:StringNotEquals": {"s3:RequestObjectTagKeys": "a"}"#,
            &[],
            fails,
        ),
        // All conditions must match.
        (
            r#""Null": {"s3:prefix": "true", "s3:delimiter": "false"}"#,
            &[],
            fails,
        ),
    ] {
        let with = |effect: &str| {
            let end = format!(r#", "Condition": {{{condition}}}}}"#);
            ALLOW_ALL.replace("Allow", effect).replace('}', &end)
        };
        let shop = "shop".parse().unwrap();
        let request = AccessRequest::for_namespace(Permission::GetObject, &shop, Some("a"));
        let allowed = is_allowed(&grant(Role::Reader, None, &with("Allow")), &request, values);
        let denying = format!("{ALLOW_ALL}, {}", with("Deny"));
        let denied = !is_allowed(&grant(Role::Reader, None, &denying), &request, values);
        assert_eq!((allowed, denied), expected, "{condition} {values:?}");
    }
}

#[test]
fn bucket_policy_can_allow_or_deny_any_principal() {
    let photos: Namespace = "acme/photos".parse().unwrap();
    let public =
        r#"{"Effect": "Allow", "Principal": "*", "Action": "s3:*", "Resource": "arn:aws:s3:::photos/*"}"#;
    let for_ada = public.replace(
        r#""*", "Action""#,
        &format!(r#"{{"AWS": "arn:aws:iam:::user/{}"}}, "Action""#, id(1)),
    );
    let for_others = public.replace(
        r#""*", "Action""#,
        r#"{"AWS": "arn:aws:iam::other:root"}, "Action""#,
    );
    let closed = public.replace("Allow", "Deny").replace("photos/*", "photos*");
    let except_ada = for_ada
        .replace("Allow", "Deny")
        .replace("Principal", "NotPrincipal");
    let public_except = |denied: &str| format!("{public}, {denied}");
    let closed = public_except(&closed);
    let except_ada = public_except(&except_ada);
    let for_acme = |role| Some(grant(role, Some("acme"), ""));
    let none = None;
    let admin = for_acme(Role::Admin);
    let other = Some(grant(Role::Admin, Some("other"), ""));
    let limited = Some(grant(
        Role::Reader,
        Some("acme"),
        r#"{"Effect": "Deny", "Action": "s3:*", "Resource": "*"}"#,
    ));
    let ada = Principal::Key(id(1));
    let bob = Principal::Key(id(2));
    for (statements, principal, grant, permission, expected) in [
        (public, Principal::Anonymous, &none, Permission::GetObject, true),
        (public, Principal::Anonymous, &none, Permission::PutObject, true),
        (
            public,
            Principal::Anonymous,
            &none,
            Permission::DeleteBucket,
            false,
        ),
        (
            &for_ada,
            Principal::Anonymous,
            &none,
            Permission::GetObject,
            false,
        ),
        (&for_ada, bob, &none, Permission::GetObject, false),
        (&for_ada, ada, &none, Permission::GetObject, true),
        // Other tenants get public access too, since they could send the request anonymously.
        (public, ada, &other, Permission::GetObject, true),
        (&for_ada, ada, &other, Permission::GetObject, true),
        (&for_others, ada, &other, Permission::GetObject, true),
        (&for_others, ada, &none, Permission::GetObject, false),
        (
            &for_others,
            Principal::Anonymous,
            &none,
            Permission::GetObject,
            false,
        ),
        (public, ada, &limited, Permission::GetObject, false),
        (&closed, ada, &admin, Permission::GetObject, false),
        (
            &closed,
            Principal::Operator,
            &admin,
            Permission::DeleteBucket,
            false,
        ),
        (&closed, ada, &admin, Permission::DeleteBucketPolicy, true),
        (&closed, ada, &none, Permission::DeleteBucketPolicy, false),
        (&except_ada, ada, &admin, Permission::GetObject, true),
        (&except_ada, bob, &admin, Permission::GetObject, false),
    ] {
        let policy = Policy::for_bucket(&policy_text(statements), &photos).unwrap();
        let requester = Requester {
            principal,
            grant: grant.as_ref(),
            context: &RequestContext::default(),
            now: NOW,
            steps: Cell::new(limits::POLICY_STEPS_MAX),
        };
        let actual = requester.is_allowed(
            &AccessRequest::for_namespace(permission, &photos, Some("a")),
            Some(&policy),
        );
        assert_eq!(actual, expected, "{statements} {principal:?} {permission}");
        let closed = requester.is_allowed(
            &AccessRequest::for_namespace(permission, &photos, Some("a")),
            Some(&Policy::deny_all()),
        );
        assert_eq!(closed, expected && permission == Permission::DeleteBucketPolicy);
    }
}

/// Builds a bucket policy that allows `principal` to read the objects in `photos`.
fn read_policy(principal: &str, condition: &str) -> Policy {
    let condition = match condition {
        "" => String::new(),
        condition => format!(r#", "Condition": {{{condition}}}"#),
    };
    let statement = format!(
        r#"{{"Effect": "Allow", "Principal": {principal}, "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/*"{condition}}}"#
    );
    Policy::for_bucket(&policy_text(&statement), &"acme/photos".parse().unwrap()).unwrap()
}

#[test]
fn policy_is_public_unless_principal_or_source_is_restricted() {
    let all = r#""*""#;
    let ada = r#"{"AWS": "00000000000000000001"}"#;
    let tenant = r#"{"AWS": "arn:aws:iam::acme:root"}"#;
    for (principal, condition, expected) in [
        (all, "", true),
        (ada, "", false),
        (tenant, "", false),
        (all, r#""IpAddress": {"aws:SourceIp": "10.0.0.0/8"}"#, false),
        (all, r#""IpAddress": {"aws:SourceIp": "0.0.0.0/0"}"#, true),
        (all, r#""NotIpAddress": {"aws:SourceIp": "10.0.0.0/8"}"#, true),
        (all, r#""Null": {"aws:SourceIp": "false"}"#, true),
        (all, r#""IpAddress": {"aws:SourceIp": "2000::/3"}"#, true),
        (all, r#""IpAddress": {"aws:SourceIp": "2001:db8::/32"}"#, false),
        (all, r#""StringLike": {"aws:UserAgent": "*"}"#, true),
        (all, r#""StringEquals": {"aws:username": "ada"}"#, false),
        (all, r#""StringLike": {"aws:username": ["ada", "*"]}"#, true),
        (
            all,
            r#""StringEquals": {"aws:username": "${aws:username}"}"#,
            true,
        ),
    ] {
        let actual = read_policy(principal, condition).is_public();
        assert_eq!(actual, expected, "{principal} {condition}");
    }
}

#[test]
fn restrict_public_buckets_limits_policy_to_owning_tenant() {
    let photos: Namespace = "acme/photos".parse().unwrap();
    let block = (PUBLIC_ACCESS_BLOCK.to_owned(), RESTRICT_PUBLIC_BUCKETS.to_owned());
    let restricted = Bucket {
        documents: [block].into(),
        ..Bucket::default()
    };
    // The access key's policy only allows listing.
    let lister = r#"{"Effect": "Allow", "Action": "s3:ListBucket", "Resource": "*"}"#;
    let [owner, other] = ["acme", "other"].map(|tenant| grant(Role::Reader, Some(tenant), lister));
    for (principal, grant, bucket, expected) in [
        (Principal::Anonymous, None, &Bucket::default(), true),
        (Principal::Anonymous, None, &restricted, false),
        (Principal::Key(id(1)), Some(&owner), &restricted, true),
        (Principal::Key(id(1)), Some(&other), &Bucket::default(), true),
        (Principal::Key(id(1)), Some(&other), &restricted, false),
    ] {
        let requester = Requester {
            principal,
            grant,
            context: &RequestContext::default(),
            now: NOW,
            steps: Cell::new(limits::POLICY_STEPS_MAX),
        };
        let request = AccessRequest::for_namespace(Permission::GetObject, &photos, Some("a"));
        let actual = requester.is_allowed_on_bucket(&request, bucket, Some(&read_policy(r#""*""#, "")));
        assert_eq!(actual, expected, "{principal:?} {bucket:?}");
    }
}

#[test]
fn policy_exceeding_step_budget_denies() {
    let slow = format!(r#""arn:atoll:::shop/*{}b""#, "a".repeat(500));
    let slow = vec![slow; 10].join(", ");
    let statements = format!(r#"{ALLOW_ALL}, {{"Effect": "Deny", "Action": "*", "Resource": [{slow}]}}"#);
    let grant = grant(Role::Reader, None, &statements);
    let shop = "shop".parse::<Namespace>().unwrap();
    let can_read = |key: &str| {
        let request = AccessRequest::for_namespace(Permission::GetRecord, &shop, Some(key));
        is_allowed(&grant, &request, &[])
    };
    assert!(can_read("a") && !can_read(&"a".repeat(4096)));
}
