//! Copies the settings of a bucket, and reports each setting without an equivalent.

use std::collections::BTreeMap;

use atoll_api::s3::import::{Element, RemoteStore};
use atoll_core::model::objects::sse;

use super::policy::{Attachment, Translation};
use crate::client::s3::S3Client;
use crate::client::{ClientError, RequestPath};
use crate::error::CliError;

/// Settings that protect data, in the order in which they are applied. A rejection stops the import.
const REQUIRED: [&str; 5] = [
    "versioning",
    "object-lock",
    "encryption",
    "policy",
    "publicAccessBlock",
];
/// Settings whose rejection causes only a warning.
const OPTIONAL: [&str; 4] = ["ownershipControls", "tagging", "cors", "website"];
/// Settings that refer to resources outside the bucket, with advice for each.
const NOT_COPIED: [(&str, &str); 3] = [
    (
        "notification",
        "configure a sink, and then the bucket's notifications",
    ),
    (
        "replication",
        "Atoll replicates the bucket to all regions of its placement",
    ),
    ("logging", "use `atoll bucket logging`"),
];
/// MinIO ignores the ACLs in uploads, so applications may send `public-read` for private data.
const IGNORE_PUBLIC_ACLS: &str = "<PublicAccessBlockConfiguration><IgnorePublicAcls>true</IgnorePublicAcls></PublicAccessBlockConfiguration>";
/// The equivalent of MinIO's default, which is a setting of the server.
const ALLOW_ANY_ORIGIN: &str = "<CORSConfiguration><CORSRule>\
    <AllowedOrigin>*</AllowedOrigin><AllowedHeader>*</AllowedHeader>\
    <AllowedMethod>GET</AllowedMethod><AllowedMethod>HEAD</AllowedMethod><AllowedMethod>PUT</AllowedMethod>\
    <AllowedMethod>POST</AllowedMethod><AllowedMethod>DELETE</AllowedMethod>\
    <ExposeHeader>ETag</ExposeHeader><ExposeHeader>*</ExposeHeader>\
    </CORSRule></CORSConfiguration>";

/// The translated settings of a source bucket.
pub(super) struct BucketSettings {
    /// Documents by the name of their S3 subresource.
    documents: BTreeMap<&'static str, String>,
    warnings: Vec<String>,
}

impl BucketSettings {
    pub(super) async fn read(store: &RemoteStore, bucket: &str) -> Result<Self, CliError> {
        let mut documents = BTreeMap::new();
        let mut warnings = Vec::new();
        let names = REQUIRED.into_iter().chain(OPTIONAL).chain(["lifecycle", "acl"]);
        for name in names.chain(NOT_COPIED.map(|(name, _)| name)) {
            let path = RequestPath::for_object(bucket, "").query(name, "");
            let operation = format!("read the {name} setting of bucket {bucket}");
            if let Some(document) = store.document(&path, &operation).await?
                && !document.is_empty()
                && (name == "policy" || is_configured(Element::root(&document)?))
            {
                documents.insert(name, document);
            }
        }
        for (name, advice) in NOT_COPIED {
            if documents.contains_key(name) {
                warnings.push(format!("the {name} setting was not copied: {advice}"));
            }
        }
        if documents
            .get("acl")
            .is_some_and(|acl| acl.matches("<Grant>").count() > 1)
        {
            warnings.push("the bucket's ACL was not copied: grant access with a bucket policy".to_owned());
        }
        if let Some(document) = documents.remove("versioning") {
            for element in Element::root(&document)?.children() {
                if element.name == "Status" {
                    documents.insert(
                        "versioning",
                        format!(
                            "<VersioningConfiguration>{}</VersioningConfiguration>",
                            element.markup
                        ),
                    );
                } else if !element.markup.contains(">Disabled<") {
                    warnings.push(format!(
                        "the versioning option {} has no equivalent",
                        element.name
                    ));
                }
            }
        }
        let mut attachment = Attachment::Bucket;
        if store.is_minio().await? {
            attachment = Attachment::MinioBucket;
            documents.insert("publicAccessBlock", IGNORE_PUBLIC_ACLS.to_owned());
            if store.allows_any_origin().await? {
                documents
                    .entry("cors")
                    .or_insert_with(|| ALLOW_ANY_ORIGIN.to_owned());
            } else if !documents.contains_key("cors") {
                warnings.push(
                    "MinIO's cors_allow_origin was not copied: add CORS rules if browsers use the bucket"
                        .to_owned(),
                );
            }
        } else if !documents
            .get("ownershipControls")
            .is_some_and(|text| text.contains("BucketOwnerEnforced"))
        {
            warnings.push("any ACLs of objects are not copied: grant access with a bucket policy".to_owned());
        }
        if let Some(document) = documents.remove("policy") {
            let policy = serde_json::from_str(&document).map_err(|error| {
                CliError::Input(format!(
                    "the source's policy for bucket {bucket} is not JSON: {error}"
                ))
            })?;
            let mut translation = Translation::new(attachment);
            translation.add("bucket policy", &policy);
            documents.extend(translation.document().map(|text| ("policy", text)));
            warnings.extend(translation.warnings);
        }
        Ok(Self { documents, warnings })
    }

    /// Returns the name of the KMS key that must exist before the settings are applied.
    pub(super) fn kms_key(&self) -> Option<String> {
        let root = Element::root(self.documents.get("encryption")?).ok()?;
        let id = root.text("Rule/ApplyServerSideEncryptionByDefault/KMSMasterKeyID")?;
        // MinIO accepts this prefix without a region and an account.
        let name = sse::key_name(&id).trim_start_matches("arn:aws:kms:");
        (!name.is_empty()).then(|| name.to_owned())
    }

    /// Applies the settings to an existing bucket, and returns the warnings.
    pub(super) async fn apply(mut self, s3: &S3Client, bucket: &str) -> Result<Vec<String>, CliError> {
        if let Some(name) = self.kms_key() {
            let document = format!(
                "<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault>\
                 <SSEAlgorithm>aws:kms</SSEAlgorithm><KMSMasterKeyID>{name}</KMSMasterKeyID>\
                 </ApplyServerSideEncryptionByDefault></Rule></ServerSideEncryptionConfiguration>"
            );
            self.documents.insert("encryption", document);
        }
        for name in REQUIRED.into_iter().chain(OPTIONAL) {
            let Some(document) = self.documents.get(name) else {
                continue;
            };
            let result = s3.put_setting(bucket, name, document).await;
            if REQUIRED.contains(&name) {
                result?;
            } else if let Some(reason) = rejection(result)? {
                self.warnings
                    .push(format!("the {name} setting was not copied: {reason}"));
            }
        }
        if let Some(document) = self.documents.get("lifecycle") {
            self.warnings.extend(copy_lifecycle(s3, bucket, document).await?);
        }
        Ok(self.warnings)
    }
}

/// Returns whether a document holds a setting. Some stores list the bucket for an unknown setting.
fn is_configured(root: Element<'_>) -> bool {
    root.name != "ListBucketResult" && root.children().next().is_some()
}

/// Returns the reason if the node rejected a document as invalid or unsupported.
fn rejection(result: Result<(), ClientError>) -> Result<Option<String>, ClientError> {
    match result {
        Err(ClientError::Rejected { problem, .. }) if matches!(problem.status, 400 | 501) => {
            Ok(Some(problem.to_string()))
        }
        other => other.map(|()| None),
    }
}

/// Copies the rules that the node accepts, and returns a warning for each other rule. Rules are never
/// edited, because an incomplete rule could delete objects that the source keeps.
async fn copy_lifecycle(s3: &S3Client, bucket: &str, document: &str) -> Result<Vec<String>, CliError> {
    let mut warnings = Vec::new();
    if rejection(s3.put_setting(bucket, "lifecycle", document).await)?.is_none() {
        return Ok(warnings);
    }
    let mut accepted = String::new();
    for rule in Element::root(document)?
        .children()
        .filter(|element| element.name == "Rule")
    {
        let candidate = format!(
            "<LifecycleConfiguration>{accepted}{}</LifecycleConfiguration>",
            rule.markup
        );
        match rejection(s3.put_setting(bucket, "lifecycle", &candidate).await)? {
            None => accepted.push_str(rule.markup),
            Some(reason) => {
                let id = rule.text("ID").unwrap_or_default();
                warnings.push(format!("lifecycle rule {id} was not copied: {reason}"));
            }
        }
    }
    Ok(warnings)
}
