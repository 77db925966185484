//! `atoll bucket website`: shows and changes a bucket's static website.

use clap::Args;
use serde_json::{Value, json};

use crate::client::s3::{S3Client, Website, parse_bucket};
use crate::client_command::Context;
use crate::error::CliError;

/// ID of the policy statement that `--public` adds and `--disable` removes.
const STATEMENT_ID: &str = "WebsitePublicRead";

/// Arguments of `bucket website`.
#[derive(Debug, Args)]
pub(crate) struct WebsiteArgs {
    #[arg(value_parser = parse_bucket)]
    name: String,
    /// Enable the website, and allow everyone to read all objects in the bucket
    #[arg(long)]
    public: bool,
    /// Enable the website, and serve this file for directories [default: index.html]
    #[arg(long, value_name = "NAME")]
    index: Option<String>,
    /// Object to serve with status 403 or 404; an empty value restores the default page
    #[arg(long, value_name = "KEY")]
    error: Option<String>,
    /// Replace the website with a redirect of all requests to this URL or host
    #[arg(long, value_name = "URL", conflicts_with_all = ["public", "index", "error"])]
    redirect_to: Option<String>,
    /// Disable the website, and remove the access that --public granted
    #[arg(long, conflicts_with_all = ["public", "index", "error", "redirect_to"])]
    disable: bool,
}

pub(crate) async fn run(args: WebsiteArgs, s3: &S3Client, context: &mut Context) -> Result<(), CliError> {
    let bucket = args.name.as_str();
    let mut website = None;
    if args.disable {
        s3.set_website(bucket, None).await?;
        replace_statement(s3, bucket, None).await?;
    } else {
        website = s3.website(bucket).await?;
    }
    if args.public || args.index.is_some() || args.error.is_some() || args.redirect_to.is_some() {
        let mut changed = args.applied_to(website.unwrap_or_default());
        changed.url = s3.set_website(bucket, Some(&changed)).await?;
        website = Some(changed);
    }
    if args.public {
        let grant = json!({
            "Sid": STATEMENT_ID,
            "Effect": "Allow",
            "Principal": "*",
            "Action": "s3:GetObject",
            "Resource": format!("arn:aws:s3:::{bucket}/*"),
        });
        replace_statement(s3, bucket, Some(grant)).await?;
    }
    // The key may have no permission to read the status.
    let is_public = s3.is_public(bucket).await.ok();
    let text = match (&website, is_public) {
        (Some(website), _) => describe(website, is_public),
        (None, Some(true)) => "disabled, but the bucket's policy or ACL grants public access".to_owned(),
        (None, _) => "disabled".to_owned(),
    };
    context.show(&json!({ "website": website, "public": is_public }), &text)
}

impl WebsiteArgs {
    /// Returns the new configuration, which keeps the settings that have no argument.
    fn applied_to(&self, current: Website) -> Website {
        if let Some(target) = &self.redirect_to {
            return Website {
                redirect_to: Some(target.trim_end_matches('/').to_owned()),
                ..Website::default()
            };
        }
        let index = self.index.clone().or(current.index);
        Website {
            index: index.or_else(|| Some("index.html".to_owned())),
            error: self.error.clone().or(current.error).filter(|key| !key.is_empty()),
            routing_rules: current.routing_rules,
            ..Website::default()
        }
    }
}

/// Adds, replaces or removes the website's statement in the bucket policy.
async fn replace_statement(s3: &S3Client, bucket: &str, statement: Option<Value>) -> Result<(), CliError> {
    let stored = s3.policy(bucket).await?.filter(Value::is_object);
    let mut policy = stored.unwrap_or_else(|| json!({ "Version": "2012-10-17", "Statement": [] }));
    let previous = match policy["Statement"].take() {
        Value::Array(statements) => statements,
        only => vec![only],
    };
    let others = previous.iter().filter(|other| other["Sid"] != STATEMENT_ID);
    let statements: Vec<Value> = others.cloned().chain(statement).collect();
    if statements == previous {
        return Ok(());
    }
    let is_needed = !statements.is_empty();
    policy["Statement"] = statements.into();
    Ok(s3.set_policy(bucket, is_needed.then_some(&policy)).await?)
}

fn describe(website: &Website, is_public: Option<bool>) -> String {
    let rules = website
        .routing_rules
        .as_ref()
        .map(|rules| rules.matches("<RoutingRule>").count().to_string());
    let is_unreadable = is_public == Some(false) && website.redirect_to.is_none();
    let access =
        is_unreadable.then_some("private: visitors receive 403; --public lets everyone read all objects");
    let rows = [
        ("url", website.url.as_deref()),
        ("index", website.index.as_deref()),
        ("error", website.error.as_deref()),
        ("redirect", website.redirect_to.as_deref()),
        ("rules", rules.as_deref()),
        ("access", access),
    ];
    let lines = rows
        .into_iter()
        .filter_map(|(label, value)| Some(format!("{label:<9} {}", value?)));
    lines.collect::<Vec<_>>().join("\n")
}
