//! Strict parser for JSON policy documents. Unknown elements are rejected when a policy is stored,
//! because ignoring them could allow too much or deny too little.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use serde::de::{Deserialize, Deserializer, Error as _, MapAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::model::ids::{Namespace, Tenant};
use crate::model::limits;
use crate::model::security::access::AccessKeyId;
use crate::model::security::policy::condition::PolicyCondition;
use crate::model::security::policy::pattern::{PatternSyntax, Patterns};
use crate::model::security::policy::permission::PermissionSet;
use crate::model::security::policy::{
    Decision, LOG_SERVICE, Policy, PrincipalPattern, Principals, Statement,
};

/// An invalid policy document.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    #[error("the document is {0} bytes, which exceeds the limit of {max}", max = limits::POLICY_BYTES_MAX)]
    TooLarge(usize),
    #[error("malformed document: {0}")]
    Document(String),
    #[error("statement {number}: {reason}")]
    Statement {
        /// One-based index of the statement.
        number: usize,
        reason: String,
    },
}

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct Document<'a> {
    #[serde(default)]
    version: Version,
    #[expect(dead_code, reason = "informational label that does not affect evaluation")]
    id: Option<String>,
    /// A single statement or an array of statements.
    #[serde(borrow)]
    statement: &'a RawValue,
}

#[derive(Default, PartialEq, serde::Deserialize)]
enum Version {
    #[default]
    #[serde(rename = "2008-10-17")]
    WithoutVariables,
    #[serde(rename = "2012-10-17")]
    WithVariables,
}

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct StatementDocument<'a> {
    #[expect(dead_code, reason = "informational label that does not affect evaluation")]
    sid: Option<String>,
    effect: Decision,
    #[serde(borrow)]
    principal: Option<&'a RawValue>,
    #[serde(borrow)]
    not_principal: Option<&'a RawValue>,
    action: Option<StringList>,
    not_action: Option<StringList>,
    resource: Option<StringList>,
    not_resource: Option<StringList>,
    /// Conditions by operator and then by key. JSON `null` is rejected, because it would silently
    /// drop an intended condition.
    #[serde(default)]
    condition: Entries<Entries<StringList>>,
}

/// A principal element of the form `{"AWS": …, "Service": …}`.
#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct NamedPrincipals {
    #[serde(rename = "AWS")]
    aws: Option<StringList>,
    #[serde(rename = "Service")]
    service: Option<StringList>,
}

/// Parses a bucket policy, or an access key policy if `bucket` is `None`.
pub(super) fn parse(text: &str, bucket: Option<&Namespace>) -> Result<Policy, PolicyError> {
    // `>`: the limit is inclusive.
    if text.len() > limits::POLICY_BYTES_MAX {
        return Err(PolicyError::TooLarge(text.len()));
    }
    let document: Document<'_> = parse_object(text).map_err(PolicyError::Document)?;
    // In policy version 2008-10-17, AWS treats variables as literal text, which would never match.
    if document.version == Version::WithoutVariables && text.contains("${") {
        let reason = "policy variables require \"Version\": \"2012-10-17\"";
        return Err(PolicyError::Document(reason.to_owned()));
    }
    let statement = document.statement;
    let statements: Vec<&RawValue> = if statement.get().starts_with('[') {
        serde_json::from_str(statement.get()).map_err(|error| PolicyError::Document(error.to_string()))?
    } else {
        vec![statement]
    };
    let statements = statements.into_iter().enumerate().map(|(index, document)| {
        parse_statement(document, bucket).map_err(|reason| PolicyError::Statement {
            number: index + 1,
            // Drop serde's line number, which is relative to the statement and would mislead.
            reason: reason.split(" at line ").next().unwrap_or_default().to_owned(),
        })
    });
    let statements: Vec<Statement> = statements.collect::<Result<_, _>>()?;
    if statements.is_empty() {
        return Err(PolicyError::Document(
            "at least one statement is required".to_owned(),
        ));
    }
    Ok(Policy {
        text: text.into(),
        statements: Arc::from(statements),
    })
}

fn parse_statement(document: &RawValue, bucket: Option<&Namespace>) -> Result<Statement, String> {
    let document: StatementDocument<'_> = parse_object(document.get())?;
    let effect = document.effect;
    let principals = match (document.principal, document.not_principal) {
        (None, None) if bucket.is_none() => None,
        (Some(_), _) | (_, Some(_)) if bucket.is_none() => {
            return Err(
                "an access key policy always applies to the key's holder: remove Principal".to_owned(),
            );
        }
        // This would also allow anonymous clients.
        (None, Some(_)) if effect == Decision::Allow => {
            return Err(
                "Allow with NotPrincipal would grant access to everyone else: list the intended \
                 principals in Principal"
                    .to_owned(),
            );
        }
        (named, excluded) => {
            let (document, is_excluded) = one_of("Principal", named, excluded)?;
            Some(parse_principals(document, is_excluded)?)
        }
    };
    let (actions, is_excluded) = one_of("Action", document.action, document.not_action)?;
    let permissions = PermissionSet::from_names(&actions.0)?;
    let (resources, excludes_resources) = one_of("Resource", document.resource, document.not_resource)?;
    for name in &resources.0 {
        check_resource(name, bucket)?;
    }
    let mut conditions = Vec::new();
    for (operator, compared) in &document.condition.0 {
        for (key, values) in &compared.0 {
            conditions.push(PolicyCondition::parse(operator, key, &values.0)?);
        }
    }
    Ok(Statement {
        effect,
        principals,
        permissions: if is_excluded {
            permissions.inverted()
        } else {
            permissions
        },
        resources: Patterns::new(resources.0, PatternSyntax::Wildcards)?,
        excludes_resources,
        conditions: conditions.into(),
    })
}

/// Requires exactly one of an element and its negation, such as `Action` and `NotAction`. Returns
/// the value and whether it is negated.
fn one_of<T>(name: &str, named: Option<T>, excluded: Option<T>) -> Result<(T, bool), String> {
    match (named, excluded) {
        (Some(named), None) => Ok((named, false)),
        (None, Some(excluded)) => Ok((excluded, true)),
        _ => Err(format!("specify either {name} or Not{name}")),
    }
}

fn parse_principals(document: &RawValue, is_excluded: bool) -> Result<Principals, String> {
    let invalid =
        |reason: &str| format!("Principal must be \"*\" or {{\"AWS\": …}} with access keys: {reason}");
    let (mut names, services) = match document.get() {
        "\"*\"" => (vec!["*".to_owned()], Vec::new()),
        text => {
            let listed: NamedPrincipals = parse_object(text).map_err(|error| invalid(&error))?;
            let list = |names: Option<StringList>| names.map(|names| names.0).unwrap_or_default();
            (list(listed.aws), list(listed.service))
        }
    };
    if names.is_empty() && services.is_empty() {
        return Err(invalid("missing field `AWS`"));
    }
    // A repeated `*` would take 16 times the size of its text.
    names.sort_unstable();
    names.dedup();
    let named = names.iter().map(|name| {
        parse_principal(name).ok_or_else(|| {
            format!(
                "{name:?} is not a valid principal: use arn:aws:iam:::user/ID with an access key \
                 ID, arn:aws:iam::TENANT:root for all keys of a tenant, or *"
            )
        })
    });
    Ok(Principals {
        named: named.collect::<Result<_, _>>()?,
        has_log_service: services.iter().any(|service| service == LOG_SERVICE),
        is_excluded,
    })
}

/// Parses a principal in AWS syntax. AWS accounts correspond to tenants, and AWS users to access
/// keys.
fn parse_principal(name: &str) -> Option<PrincipalPattern> {
    let Some(name) = name.strip_prefix("arn:aws:iam::") else {
        let key = AccessKeyId::parse(name);
        return (name == "*" || key.is_some()).then_some(PrincipalPattern {
            tenant: None,
            key,
            is_chosen: false,
        });
    };
    let (tenant, identity) = name.split_once(':')?;
    let tenant = match tenant {
        "" => None,
        tenant => Some(tenant.parse::<Tenant>().ok()?),
    };
    let user = identity.strip_prefix("user/");
    let is_chosen = user.is_some_and(|id| AccessKeyId::parse(id).is_none());
    let key = match user {
        Some(id) => Some(AccessKeyId::resolve(id)?),
        None => None,
    };
    let is_known = key.is_some() || (identity == "root" && tenant.is_some());
    is_known.then_some(PrincipalPattern {
        tenant,
        key,
        is_chosen,
    })
}

/// Rejects resource names that can never match.
fn check_resource(name: &str, bucket: Option<&Namespace>) -> Result<(), String> {
    if let Some(bucket) = bucket {
        let bucket = bucket.unqualified_name();
        let rest = name.strip_prefix("arn:aws:s3:::");
        // A wildcard bucket name refers only to this bucket.
        let rest = rest.and_then(|rest| rest.strip_prefix('*').or_else(|| rest.strip_prefix(bucket)));
        return match rest.map(|rest| rest.chars().next()) {
            Some(None | Some('/' | '*')) => Ok(()),
            _ => Err(format!(
                "{name:?} is not a resource in this bucket: use arn:aws:s3:::{bucket} or \
                 arn:aws:s3:::{bucket}/*"
            )),
        };
    }
    let prefixes = ["arn:aws:s3::", "arn:atoll::"];
    let rest = prefixes.iter().find_map(|prefix| name.strip_prefix(*prefix));
    // The tenant is the field between the last two colons.
    let has_tenant = |rest: &str| rest.split('/').next().is_some_and(|first| first.contains(':'));
    if name == "*" || rest.is_some_and(has_tenant) {
        return Ok(());
    }
    Err(format!(
        "{name:?} is not a valid resource: use arn:aws:s3:::BUCKET/KEY, arn:atoll:::NAMESPACE/KEY, or *"
    ))
}

/// Deserializes a JSON object. By default, serde would also accept an array of the field values.
fn parse_object<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T, String> {
    if !text.trim_start().starts_with('{') {
        return Err("expected an object".to_owned());
    }
    serde_json::from_str(text).map_err(|error| error.to_string())
}

/// A string or a non-empty array of strings. Numbers and Booleans are converted to strings.
struct StringList(Vec<String>);

impl<'de> Deserialize<'de> for StringList {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = |value: Value| match value {
            Value::String(text) => Ok(text),
            Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
            _ => Err(D::Error::custom(
                "expected a string or a non-empty list of strings",
            )),
        };
        match Value::deserialize(deserializer)? {
            Value::Array(values) if !values.is_empty() => {
                values.into_iter().map(text).collect::<Result<_, _>>().map(Self)
            }
            value => Ok(Self(vec![text(value)?])),
        }
    }
}

/// The members of a non-empty JSON object. Duplicate names are rejected, whereas serde would by
/// default keep the last value.
struct Entries<T>(Vec<(String, T)>);

impl<T> Default for Entries<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Entries<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(EntriesVisitor(PhantomData))
    }
}

struct EntriesVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for EntriesVisitor<T> {
    type Value = Entries<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        let mut entries: Vec<(String, T)> = Vec::new();
        while let Some((name, value)) = members.next_entry::<String, T>()? {
            if entries.iter().any(|(known, _)| known.eq_ignore_ascii_case(&name)) {
                return Err(A::Error::custom(format_args!("{name:?} is specified twice")));
            }
            entries.push((name, value));
        }
        if entries.is_empty() {
            return Err(A::Error::custom("an empty object has no effect: remove it"));
        }
        Ok(Entries(entries))
    }
}
