//! Translates the policies of other stores without granting more than they did (decision 0145).
//!
//! If part of a statement has no equivalent, an `Allow` is narrowed or dropped and a `Deny` is
//! widened. Each such change produces a warning.

use std::collections::BTreeSet;

use atoll_core::model::security::Role;
use atoll_core::model::security::policy::{Permission, Policy};
use serde_json::{Map, Value, json};

/// Unlike `*`, this matches no records, no cluster operations and no buckets of other tenants.
const ALL_BUCKETS: &str = "arn:aws:s3:::*";

/// MinIO checks the first permission of each pair where S3 checks the second.
const MINIO_IMPLIED: &[(Permission, Permission)] = &[
    (Permission::GetObject, Permission::GetObjectVersion),
    (Permission::ListBucket, Permission::ListBucketVersions),
    (Permission::DeleteObject, Permission::DeleteObjectVersion),
    (Permission::GetObjectTagging, Permission::GetObjectVersionTagging),
    (Permission::PutObjectTagging, Permission::PutObjectVersionTagging),
    (
        Permission::DeleteObjectTagging,
        Permission::DeleteObjectVersionTagging,
    ),
    // Together, these can publish a bucket. In MinIO, only a bucket policy can.
    (Permission::PutBucketPolicy, Permission::PutBucketAcl),
    (
        Permission::PutBucketPolicy,
        Permission::PutBucketOwnershipControls,
    ),
    (
        Permission::PutBucketPolicy,
        Permission::PutBucketPublicAccessBlock,
    ),
];

/// The user or bucket to which policies are attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Attachment<'a> {
    User(&'a str),
    /// A service account, with the name of its parent user.
    ServiceAccount(&'a str),
    MinioBucket,
    Bucket,
}

/// The union of the translated statements of several policies.
pub(super) struct Translation<'a> {
    attachment: Attachment<'a>,
    /// Sorted, so that the result does not depend on the order of an export.
    statements: BTreeSet<String>,
    /// The lowest role that has all allowed permissions.
    pub(super) role: Role,
    pub(super) warnings: BTreeSet<String>,
}

impl<'a> Translation<'a> {
    pub(super) fn new(attachment: Attachment<'a>) -> Self {
        Self {
            attachment,
            statements: BTreeSet::new(),
            role: Role::Reader,
            warnings: BTreeSet::new(),
        }
    }

    /// Returns the policy, or `None` if it has no statements.
    pub(super) fn document(&self) -> Option<String> {
        let statements: Vec<&str> = self.statements.iter().map(String::as_str).collect();
        (!statements.is_empty()).then(|| document(&statements.join(",")))
    }

    /// Adds the statements of a policy. `name` identifies the policy in warnings.
    pub(super) fn add(&mut self, name: &str, policy: &Value) {
        for original in items(&policy["Statement"]) {
            let mut warnings = Vec::new();
            if let Some(statement) = self.statement(original, &mut warnings) {
                if statement["Effect"] == "Allow" {
                    let allowed = covered(&strings(&statement["Action"]));
                    self.role = allowed
                        .into_iter()
                        .map(Permission::role)
                        .fold(self.role, Role::max);
                }
                self.statements.insert(statement.to_string());
            }
            self.warnings
                .extend(warnings.iter().map(|warning| format!("{name}: {warning}")));
        }
    }

    fn statement(&self, original: &Value, warnings: &mut Vec<String>) -> Option<Value> {
        let is_allow = original["Effect"] == "Allow";
        let is_bucket = matches!(self.attachment, Attachment::Bucket | Attachment::MinioBucket);
        let principal = &original["Principal"];
        if is_bucket && !strings(principal.get("AWS").unwrap_or(principal)).contains("*") {
            if is_allow || original.get("NotPrincipal").is_none() {
                warnings.push(format!("dropped a statement for the principal {principal}"));
                return None;
            }
            warnings.push("a denial with NotPrincipal now applies to all keys".to_owned());
        }
        let actions = self.actions(original, warnings);
        if actions.is_empty() {
            return None;
        }
        let effect = if is_allow { "Allow" } else { "Deny" };
        let mut statement = json!({"Effect": effect, "Action": actions});
        let is_negated = !items(&original["NotResource"]).is_empty();
        let field = if is_negated { "NotResource" } else { "Resource" };
        let resources = self.resources(&original[field], is_allow == is_negated, warnings);
        if !resources.is_empty() {
            statement[field] = json!(resources);
        } else if is_allow {
            return None;
        } else {
            statement["Resource"] = json!(ALL_BUCKETS);
        }
        for (operator, tests) in entries(&original["Condition"]) {
            for (key, values) in entries(tests) {
                let values: BTreeSet<String> = strings(values).iter().map(|text| self.expand(text)).collect();
                // The name of a service account is that of its parent in MinIO, but not in Atoll.
                let has_other_meaning = key.eq_ignore_ascii_case("aws:username")
                    && !matches!(self.attachment, Attachment::User(_));
                let condition = json!({operator.as_str(): {key.as_str(): values}});
                if !has_other_meaning && is_supported("Condition", condition) {
                    statement["Condition"][operator][key] = json!(values);
                } else if is_allow {
                    warnings.push(format!(
                        "dropped a grant, because the condition {operator} {key} has no equivalent"
                    ));
                    return None;
                } else {
                    warnings.push(format!(
                        "a denial now applies regardless of {operator} {key}, which has no equivalent"
                    ));
                }
            }
        }
        if is_bucket {
            statement["Principal"] = json!({"AWS": ["*"]});
        }
        // MinIO applies bucket policies only to anonymous requests.
        if self.attachment == Attachment::MinioBucket && !is_allow {
            statement["Condition"]["Null"]["aws:username"] = json!("true");
        }
        Some(statement)
    }

    /// Returns the S3 actions that a statement covers.
    fn actions(&self, statement: &Value, warnings: &mut Vec<String>) -> BTreeSet<String> {
        let excluded = strings(&statement["NotAction"]);
        let mut actions = BTreeSet::new();
        for name in strings(&statement["Action"]) {
            if name == "*" {
                actions.insert("s3:*".to_owned());
            } else if Permission::matching(&name).is_empty() {
                warnings.push(format!("the action {name} has no equivalent"));
            } else {
                actions.insert(name);
            }
        }
        let mut permissions = covered(&actions);
        let listed = permissions.clone();
        if !excluded.is_empty() {
            let excluded = covered(&excluded);
            if statement.get("Action").is_none() {
                permissions = Permission::matching("s3:*");
            }
            permissions.retain(|permission| !excluded.contains(permission));
        }
        if self.attachment != Attachment::Bucket {
            let is_allow = statement["Effect"] == "Allow";
            // MinIO treats these two actions as synonyms.
            if excluded.is_empty() && permissions.contains(&Permission::GetObjectVersion) {
                permissions.push(Permission::GetObject);
            }
            // MinIO lists the buckets on which a user has either action.
            let reveals_bucket = permissions.contains(&Permission::ListBucket)
                || permissions.contains(&Permission::GetBucketLocation);
            if reveals_bucket && self.attachment != Attachment::MinioBucket {
                permissions.push(Permission::ListAllMyBuckets);
            }
            for &(base, implied) in MINIO_IMPLIED {
                if permissions.contains(&base) {
                    permissions.push(implied);
                } else if is_allow && base != Permission::ListBucket {
                    permissions.retain(|permission| *permission != implied);
                }
            }
        }
        // Wildcards are kept where possible, because policies have a size limit.
        if listed.iter().all(|permission| permissions.contains(permission)) {
            permissions.retain(|permission| !listed.contains(permission));
        } else {
            actions.clear();
        }
        actions.extend(permissions.iter().map(ToString::to_string));
        actions
    }

    /// Translates resource patterns. `may_widen` is whether matching more resources grants less.
    fn resources(&self, patterns: &Value, may_widen: bool, warnings: &mut Vec<String>) -> BTreeSet<String> {
        let mut resources = BTreeSet::new();
        for original in strings(patterns) {
            let mut pattern = if original == "*" {
                ALL_BUCKETS.to_owned()
            } else {
                self.expand(&original)
            };
            if !is_supported("Resource", json!(pattern)) {
                if !may_widen {
                    warnings.push(format!(
                        "dropped the resource {original}, which has no equivalent"
                    ));
                    continue;
                }
                pattern = pattern
                    .split_once("${")
                    .map_or_else(|| ALL_BUCKETS.to_owned(), |(start, _)| format!("{start}*"));
                warnings.push(format!("a restriction on {original} now applies to {pattern}"));
            }
            // In MinIO, `BUCKET/*` also matches the bucket itself.
            if self.attachment != Attachment::Bucket
                && let Some((bucket, "*" | "")) = pattern.split_once('/')
            {
                let fixed = if pattern.ends_with('*') {
                    bucket.trim_end_matches('*')
                } else {
                    bucket
                };
                // Any other wildcard could also match the keys of objects.
                if may_widen || !fixed.contains(['*', '?']) {
                    resources.insert(bucket.to_owned());
                }
            }
            resources.insert(pattern);
        }
        resources
    }

    /// Replaces the variables that stand for the user's name.
    fn expand(&self, text: &str) -> String {
        let (Attachment::User(name) | Attachment::ServiceAccount(name)) = self.attachment else {
            return text.to_owned();
        };
        let literal = name
            .replace('$', "${$}")
            .replace('*', "${*}")
            .replace('?', "${?}");
        text.replace("${aws:userid}", "${aws:username}")
            .replace("${aws:username}", &literal)
    }
}

fn document(statements: &str) -> String {
    format!(r#"{{"Version":"2012-10-17","Statement":[{statements}]}}"#)
}

/// Returns whether Atoll accepts `value` in one field of a statement.
fn is_supported(field: &str, value: Value) -> bool {
    let mut statement = json!({"Effect": "Allow", "Action": "*", "Resource": "*"});
    statement[field] = value;
    Policy::for_key(&document(&statement.to_string())).is_ok()
}

fn covered(actions: &BTreeSet<String>) -> Vec<Permission> {
    actions
        .iter()
        .flat_map(|name| Permission::matching(name))
        .collect()
}

/// Returns the items of an element that is absent, a single value or a list.
fn items(value: &Value) -> &[Value] {
    match value {
        Value::Null => &[],
        Value::Array(values) => values,
        single => std::slice::from_ref(single),
    }
}

fn strings(value: &Value) -> BTreeSet<String> {
    let text = |item: &Value| item.as_str().map_or_else(|| item.to_string(), str::to_owned);
    items(value).iter().map(text).collect()
}

fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flat_map(Map::iter)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translate(statement: &Value) -> (Value, usize) {
        let mut translation = Translation::new(Attachment::ServiceAccount("a*"));
        translation.add("test", &json!({"Statement": statement}));
        let first = translation
            .statements
            .first()
            .map(|text| serde_json::from_str(text).unwrap());
        (first.unwrap_or_default(), translation.warnings.len())
    }

    #[test]
    fn unsupported_parts_drop_grants_and_widen_denials() {
        for (resource, key) in [
            ("${ldap:user}/x", None),
            ("*", Some("jwt:groups")),
            ("*", Some("aws:username")),
        ] {
            let mut statement = json!({"Effect": "Allow", "Action": "s3:PutObject", "Resource": format!("arn:aws:s3:::b/k{resource}")});
            if let Some(key) = key {
                statement["Condition"]["StringEquals"][key] = json!("x");
            }
            assert_eq!(translate(&statement), (Value::Null, 1));
            statement["Effect"] = json!("Deny");
            let denial =
                json!({"Effect": "Deny", "Action": ["s3:PutObject"], "Resource": ["arn:aws:s3:::b/k*"]});
            assert_eq!(translate(&statement), (denial, 1));
        }
    }

    #[test]
    fn wildcards_cover_only_s3() {
        let (statement, _) = translate(
            &json!({"Effect": "Allow", "Action": "*", "Resource": ["*", "arn:aws:s3:::b/${aws:username}"]}),
        );
        assert_eq!(statement["Action"], json!(["s3:*"]));
        assert_eq!(
            statement["Resource"],
            json!([ALL_BUCKETS, "arn:aws:s3:::b/a${*}"])
        );
        let (statement, _) =
            translate(&json!({"Effect": "Allow", "NotAction": "s3:DeleteObject", "Resource": "*"}));
        let allowed = covered(&strings(&statement["Action"]));
        assert!(
            allowed.contains(&Permission::PutObject) && !allowed.contains(&Permission::DeleteObjectVersion)
        );
        assert!(allowed.into_iter().all(Permission::is_s3));
    }
}
