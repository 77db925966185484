//! Tests policy evaluation.

use super::*;
use crate::model::bucket::PUBLIC_ACCESS_BLOCK;
use crate::model::limits;

/// 2026-01-31T12:00:00Z.
const NOW: WallTime = WallTime::from_millis(1_769_860_800_000);

pub(super) const EVERYTHING: &str = r#"{"Effect": "Allow", "Action": "*", "Resource": "*"}"#;

fn id(number: u8) -> AccessKeyId {
    AccessKeyId::parse(&format!("{number:020x}")).unwrap()
}

pub(super) fn policy_text(statements: &str) -> String {
    format!(r#"{{"Version": "2012-10-17", "Id": "test", "Statement": [{statements}]}}"#)
}

/// Builds a grant with `role` and, unless `statements` is empty, a policy.
fn grant(role: Role, tenant: Option<&str>, statements: &str) -> Grant {
    let policy = Some(statements).filter(|statements| !statements.is_empty());
    let policy = policy.map(|statements| Policy::of_key(&policy_text(statements)).unwrap());
    Grant {
        tenant: tenant.map(|tenant| tenant.parse().unwrap()),
        policies: policy.into_iter().collect(),
        ..Grant::of(role)
    }
}

fn may(grant: &Grant, asked: &Asked<'_>, values: &[(ConditionKey, &str)]) -> bool {
    let values = values.iter();
    let context = RequestContext {
        permission: None,
        values: values
            .map(|(key, value)| (key.clone(), (*value).to_owned()))
            .collect(),
    };
    let asker = Asker {
        principal: Principal::Key(id(1)),
        grant: Some(grant),
        context: &context,
        now: NOW,
        steps: Cell::new(limits::POLICY_STEPS_MAX),
    };
    asker.may(asked, None)
}

#[test]
fn a_key_may_do_what_its_role_and_its_policy_allow() {
    let public = r#"{"Sid": "Public", "Effect": "Allow", "Action": ["atoll:getrecord", "atoll:List*"], "Resource": "arn:atoll:::shop/public/*"}"#;
    let but_secrets = format!(
        r#"{{"Effect": "Deny", "Action": "atoll:*", "Resource": "arn:atoll:::shop/secret*"}}, {EVERYTHING}"#
    );
    let all_but_deletes =
        r#"{"Effect": "Allow", "NotAction": "atoll:Delete*", "NotResource": "arn:atoll:::bank*"}"#;
    let home =
        r#"{"Effect": "Allow", "Action": "atoll:*", "Resource": "arn:atoll:::shop/${aws:username}/*"}"#;
    let own = format!("{}/a", id(1));
    for (statements, permission, namespace, key, expected) in [
        ("", Permission::PutRecord, "shop", "a", true),
        ("", Permission::ConfigureNamespace, "shop", "", false),
        (EVERYTHING, Permission::PutRecord, "shop", "a", true),
        // A policy cannot grant more than the role allows.
        (EVERYTHING, Permission::ConfigureNamespace, "shop", "", false),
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
        (&but_secrets, Permission::GetRecord, "shop", "a", true),
        (&but_secrets, Permission::GetRecord, "shop", "secrets/a", false),
        (&but_secrets, Permission::GetObject, "shop", "secrets/a", true),
        (all_but_deletes, Permission::PutRecord, "shop", "a", true),
        (all_but_deletes, Permission::DeleteRecord, "shop", "a", false),
        (all_but_deletes, Permission::PutRecord, "bank", "a", false),
        (home, Permission::PutRecord, "shop", &own, true),
        (home, Permission::PutRecord, "shop", "other/a", false),
        (home, Permission::PutRecord, "shop", "/a", false),
    ] {
        let namespace = namespace.parse().unwrap();
        let asked = Asked::of(permission, &namespace, Some(key));
        let found = may(&grant(Role::Writer, None, statements), &asked, &[]);
        assert_eq!(found, expected, "{statements} {asked:?}");
    }
}

#[test]
fn a_policy_names_what_its_key_calls_so() {
    let shop = r#"{"Effect": "Allow", "Action": "*", "Resource": "arn:atoll:::shop/*"}"#;
    let of_acme = r#"{"Effect": "Allow", "Action": "*", "Resource": "arn:atoll::acme:shop/*"}"#;
    for (tenant, statements, namespace, key, expected) in [
        (None, shop, "shop", "a", true),
        (None, shop, "acme/shop", "a", false),
        (None, of_acme, "acme/shop", "a", true),
        (None, of_acme, "shop", "a", false),
        // A tenant can have the same name as a namespace.
        (None, shop, "shop/bank", "a", false),
        (Some("acme"), shop, "acme/shop", "a", true),
        (Some("acme"), shop, "shop", "a", false),
        (Some("acme"), EVERYTHING, "other/shop", "a", false),
    ] {
        let namespace = namespace.parse().unwrap();
        let asked = Asked::of(Permission::GetRecord, &namespace, Some(key));
        let found = may(&grant(Role::Reader, tenant, statements), &asked, &[]);
        assert_eq!(found, expected, "{tenant:?} {statements} {namespace}");
    }
}

#[test]
fn all_policies_of_a_key_must_allow_it_and_none_deny_it() {
    let of = |actions: &str| format!(r#"{{"Effect": "Allow", "Action": "{actions}", "Resource": "*"}}"#);
    let shop = "shop".parse().unwrap();
    let mut both = grant(Role::Writer, None, &of("atoll:*"));
    both.policies
        .push(Policy::of_key(&policy_text(&of("atoll:Get*"))).unwrap());
    let asked = |permission| Asked::of(permission, &shop, Some("a"));
    assert!(may(&both, &asked(Permission::GetRecord), &[]));
    assert!(!may(&both, &asked(Permission::PutRecord), &[]));
}

#[test]
fn conditions_hold_as_aws_says_and_what_cannot_be_read_is_denied() {
    use ConditionKey::{
        EpochTime, ExistingObjectTag, MaxKeys, Prefix, RequestObjectTagKeys, SourceIp, UserAgent,
    };
    let (holds, fails, unclear) = ((true, true), (false, false), (false, true));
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
            unclear,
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
            unclear,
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
            unclear,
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
            EVERYTHING.replace("Allow", effect).replace('}', &end)
        };
        let shop = "shop".parse().unwrap();
        let asked = Asked::of(Permission::GetObject, &shop, Some("a"));
        let allowed = may(&grant(Role::Reader, None, &with("Allow")), &asked, values);
        let denying = format!("{EVERYTHING}, {}", with("Deny"));
        let denied = !may(&grant(Role::Reader, None, &denying), &asked, values);
        assert_eq!((allowed, denied), expected, "{condition} {values:?}");
    }
}

#[test]
fn the_policy_of_a_bucket_lets_others_in_and_keeps_all_out() {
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
    let but_ada = for_ada
        .replace("Allow", "Deny")
        .replace("Principal", "NotPrincipal");
    let open_but = |denied: &str| format!("{public}, {denied}");
    let (closed, but_ada) = (open_but(&closed), open_but(&but_ada));
    let of_acme = |role| Some(grant(role, Some("acme"), ""));
    let (none, admin, other) = (
        None,
        of_acme(Role::Admin),
        Some(grant(Role::Admin, Some("other"), "")),
    );
    let limited = Some(grant(
        Role::Reader,
        Some("acme"),
        r#"{"Effect": "Deny", "Action": "s3:*", "Resource": "*"}"#,
    ));
    let (ada, bob) = (Principal::Key(id(1)), Principal::Key(id(2)));
    for (statements, principal, grant, permission, expected) in [
        (public, Principal::Stranger, &none, Permission::GetObject, true),
        (public, Principal::Stranger, &none, Permission::PutObject, true),
        (
            public,
            Principal::Stranger,
            &none,
            Permission::DeleteBucket,
            false,
        ),
        (&for_ada, Principal::Stranger, &none, Permission::GetObject, false),
        (&for_ada, bob, &none, Permission::GetObject, false),
        (&for_ada, ada, &none, Permission::GetObject, true),
        // Other tenants get public access too, since they could send the request anonymously.
        (public, ada, &other, Permission::GetObject, true),
        (&for_ada, ada, &other, Permission::GetObject, true),
        (&for_others, ada, &other, Permission::GetObject, true),
        (&for_others, ada, &none, Permission::GetObject, false),
        (
            &for_others,
            Principal::Stranger,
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
        (&but_ada, ada, &admin, Permission::GetObject, true),
        (&but_ada, bob, &admin, Permission::GetObject, false),
    ] {
        let policy = Policy::of_bucket(&policy_text(statements), &photos).unwrap();
        let asker = Asker {
            principal,
            grant: grant.as_ref(),
            context: &RequestContext::default(),
            now: NOW,
            steps: Cell::new(limits::POLICY_STEPS_MAX),
        };
        let found = asker.may(&Asked::of(permission, &photos, Some("a")), Some(&policy));
        assert_eq!(found, expected, "{statements} {principal:?} {permission}");
        let closed = asker.may(
            &Asked::of(permission, &photos, Some("a")),
            Some(&Policy::closed()),
        );
        assert_eq!(closed, expected && permission == Permission::DeleteBucketPolicy);
    }
}

/// Builds a bucket policy that allows `principal` to read the objects in `photos`.
fn sharing(principal: &str, condition: &str) -> Policy {
    let condition = match condition {
        "" => String::new(),
        condition => format!(r#", "Condition": {{{condition}}}"#),
    };
    let statement = format!(
        r#"{{"Effect": "Allow", "Principal": {principal}, "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/*"{condition}}}"#
    );
    Policy::of_bucket(&policy_text(&statement), &"acme/photos".parse().unwrap()).unwrap()
}

#[test]
fn a_policy_is_public_where_it_lets_everybody_in_wherever_they_are() {
    let (all, ada) = (r#""*""#, r#"{"AWS": "00000000000000000001"}"#);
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
        let found = sharing(principal, condition).is_public();
        assert_eq!(found, expected, "{principal} {condition}");
    }
}

#[test]
fn where_public_buckets_are_restricted_a_public_policy_is_for_their_tenant() {
    let photos: Namespace = "acme/photos".parse().unwrap();
    let block = (PUBLIC_ACCESS_BLOCK.to_owned(), RESTRICT_PUBLIC_BUCKETS.to_owned());
    let restricted = Bucket {
        documents: [block].into(),
        ..Bucket::default()
    };
    // The access key's policy only allows listing.
    let lister = r#"{"Effect": "Allow", "Action": "s3:ListBucket", "Resource": "*"}"#;
    let [own, other] = ["acme", "other"].map(|tenant| grant(Role::Reader, Some(tenant), lister));
    for (principal, grant, bucket, expected) in [
        (Principal::Stranger, None, &Bucket::default(), true),
        (Principal::Stranger, None, &restricted, false),
        (Principal::Key(id(1)), Some(&own), &restricted, true),
        (Principal::Key(id(1)), Some(&other), &Bucket::default(), true),
        (Principal::Key(id(1)), Some(&other), &restricted, false),
    ] {
        let asker = Asker {
            principal,
            grant,
            context: &RequestContext::default(),
            now: NOW,
            steps: Cell::new(limits::POLICY_STEPS_MAX),
        };
        let asked = Asked::of(Permission::GetObject, &photos, Some("a"));
        let found = asker.may_use(&asked, bucket, Some(&sharing(r#""*""#, "")));
        assert_eq!(found, expected, "{principal:?} {bucket:?}");
    }
}

#[test]
fn a_policy_that_is_made_to_be_slow_denies_before_others_have_to_wait() {
    let slow = format!(r#""arn:atoll:::shop/*{}b""#, "a".repeat(500));
    let slow = vec![slow; 10].join(", ");
    let statements = format!(r#"{EVERYTHING}, {{"Effect": "Deny", "Action": "*", "Resource": [{slow}]}}"#);
    let (grant, shop) = (
        grant(Role::Reader, None, &statements),
        "shop".parse::<Namespace>().unwrap(),
    );
    let may = |key: &str| {
        let asked = Asked::of(Permission::GetRecord, &shop, Some(key));
        may(&grant, &asked, &[])
    };
    assert!(may("a") && !may(&"a".repeat(4096)));
}
