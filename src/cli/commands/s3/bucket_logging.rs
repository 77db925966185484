//! `atoll bucket logging`: shows and changes a bucket's server access logging.

use atoll_core::model::security::policy::LOG_SERVICE;
use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use crate::client::ClientError;
use crate::client::s3::{Logging, S3Client, parse_bucket};
use crate::client_command::Context;
use crate::error::CliError;

/// Arguments of `bucket logging`.
#[derive(Debug, Args)]
pub(crate) struct LoggingArgs {
    #[arg(value_parser = parse_bucket)]
    name: String,
    /// Enable logging, and deliver the logs to this bucket
    #[arg(long, value_name = "BUCKET", value_parser = parse_bucket)]
    target: Option<String>,
    /// Prefix for the keys of the log objects
    #[arg(long, requires = "target")]
    prefix: Option<String>,
    /// Partition the keys by source bucket and by this date
    #[arg(long, value_enum, value_name = "DATE", requires = "target")]
    partition_by: Option<PartitionDate>,
    /// Add a statement that allows the delivery to the target's bucket policy
    #[arg(long, requires = "target")]
    grant: bool,
    /// Disable logging
    #[arg(long, conflicts_with = "target")]
    disable: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum PartitionDate {
    /// The date of the logged requests
    EventTime,
    /// The date on which the log object is written
    DeliveryTime,
}

pub(crate) async fn run(args: LoggingArgs, s3: &S3Client, context: &mut Context) -> Result<(), CliError> {
    if args.disable {
        return Ok(s3.set_logging(&args.name, None).await?);
    }
    let Some(target) = args.target else {
        let logging = s3.logging(&args.name).await?;
        let label = logging
            .as_ref()
            .map_or_else(|| "disabled".to_owned(), Logging::to_string);
        return context.show(&json!({ "logging": logging }), &label);
    };
    let logging = Logging {
        target,
        prefix: args.prefix.unwrap_or_default(),
        partition_by: args.partition_by.map(|date| format!("{date:?}")),
    };
    if !args.grant {
        return Ok(s3.set_logging(&args.name, Some(&logging)).await?);
    }
    let previous = s3.policy(&logging.target).await?;
    let policy = with_grant(previous.clone(), &args.name, &logging);
    s3.set_policy(&logging.target, Some(&policy)).await?;
    let result = s3.set_logging(&args.name, Some(&logging)).await;
    // After a server error, logging may be enabled and need the grant.
    if matches!(&result, Err(ClientError::Rejected { problem, .. }) if problem.status < 500) {
        s3.set_policy(&logging.target, previous.as_ref()).await?;
    }
    Ok(result?)
}

/// Returns the target's policy with a statement that accepts the logs of `source`.
fn with_grant(policy: Option<Value>, source: &str, logging: &Logging) -> Value {
    let prefix = logging.prefix.replace('$', "${$}");
    let prefix = prefix.replace('*', "${*}").replace('?', "${?}");
    let grant = json!({
        "Effect": "Allow",
        "Principal": { "Service": LOG_SERVICE },
        "Action": "s3:PutObject",
        "Resource": format!("arn:aws:s3:::{}/{prefix}*", logging.target),
        "Condition": { "ArnLike": { "aws:SourceArn": format!("arn:aws:s3:::{source}") } },
    });
    let mut policy = policy
        .filter(Value::is_object)
        .unwrap_or_else(|| json!({ "Version": "2012-10-17", "Statement": [] }));
    let mut statements = match policy["Statement"].take() {
        Value::Array(statements) => statements,
        statement => vec![statement],
    };
    if !statements.contains(&grant) {
        statements.push(grant);
    }
    policy["Statement"] = statements.into();
    policy
}
