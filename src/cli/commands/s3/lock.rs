//! `atoll bucket lock` and `atoll object lock`: manage S3 Object Lock.

use std::time::UNIX_EPOCH;

use atoll_core::model::objects::lock::{DefaultRetention, LockChange, Mode, Retention};
use atoll_core::model::time::WallTime;
use clap::{ArgGroup, Args, ValueEnum};
use serde_json::json;

use crate::client::s3::{ObjectName, S3Client, VersioningChange, parse_bucket};
use crate::client_command::Context;
use crate::error::CliError;
use crate::units;

fn parse_mode(text: &str) -> Result<Mode, &'static str> {
    Mode::parse(&text.to_uppercase()).ok_or("use governance or compliance")
}

fn parse_time(text: &str) -> Result<WallTime, &'static str> {
    let time = humantime::parse_rfc3339(text)
        .ok()
        .and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    time.map(|since_epoch| WallTime::default().plus(since_epoch))
        .ok_or("use a UTC time such as 2030-01-31T00:00:00Z")
}

/// Arguments of `bucket lock`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("period").requires("mode")))]
pub(crate) struct BucketLockArgs {
    #[arg(value_parser = parse_bucket)]
    name: String,
    /// Enable Object Lock and versioning permanently
    #[arg(long)]
    enable: bool,
    /// Default retention mode of new versions: governance or compliance [default: unchanged]
    #[arg(long, value_parser = parse_mode, requires_all = ["enable", "period"])]
    mode: Option<Mode>,
    /// Default retention period in days
    #[arg(long, value_name = "DAYS", group = "period", value_parser = units::days::<u16>)]
    days: Option<u16>,
    /// Default retention period in years
    #[arg(long, value_name = "N", group = "period")]
    years: Option<u16>,
    /// Remove the default retention
    #[arg(long, requires = "enable", conflicts_with = "mode")]
    no_default: bool,
}

impl BucketLockArgs {
    pub(crate) async fn run(self, s3: &S3Client, context: &mut Context) -> Result<(), CliError> {
        if self.enable {
            let mut mode = self.mode;
            let mut days = self.days;
            let mut years = self.years;
            if mode.is_none()
                && !self.no_default
                && let (_, Some(current)) = s3.object_lock(&self.name).await?
            {
                mode = Mode::parse(&current.mode);
                days = current.days;
                years = current.years;
            }
            let default = mode.zip(days.or(years)).map(|(mode, count)| DefaultRetention {
                mode,
                count,
                is_in_years: years.is_some(),
            });
            s3.set_versioning(&self.name, VersioningChange::Enable).await?;
            return Ok(s3.set_object_lock(&self.name, default).await?);
        }
        let (is_enabled, default) = s3.object_lock(&self.name).await?;
        let label = match &default {
            Some(period) => {
                let unit = if period.years.is_some() { "years" } else { "days" };
                let mode = period.mode.to_lowercase();
                let count = period.days.or(period.years).unwrap_or_default();
                format!("enabled; default retention: {mode}, {count} {unit}")
            }
            None if is_enabled => "enabled; no default retention".to_owned(),
            None => "disabled".to_owned(),
        };
        context.show(
            &json!({ "object_lock": is_enabled, "default_retention": default }),
            &label,
        )
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Hold {
    On,
    Off,
}

/// Arguments of `object lock`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").required(true)))]
pub(crate) struct ObjectLockArgs {
    /// BUCKET/KEY
    pub(crate) object: ObjectName,
    /// Version to change [default: the current version]
    #[arg(long, value_name = "ID")]
    version_id: Option<String>,
    /// Retention mode: governance or compliance. A compliance retention can never be shortened
    #[arg(long, value_parser = parse_mode, group = "change", requires = "until")]
    mode: Option<Mode>,
    /// End of the retention, such as 2030-01-31T00:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with_all = ["no_retention", "legal_hold"])]
    until: Option<WallTime>,
    /// Remove the retention
    #[arg(long, group = "change")]
    no_retention: bool,
    /// Place or release the legal hold
    #[arg(long, value_enum, group = "change")]
    legal_hold: Option<Hold>,
    /// Allow a governance retention to be shortened, removed or changed to compliance
    #[arg(long)]
    bypass_governance: bool,
}

impl ObjectLockArgs {
    pub(crate) async fn run(&self, s3: &S3Client) -> Result<(), CliError> {
        let retention = self
            .mode
            .zip(self.until)
            .map(|(mode, until)| Retention { mode, until });
        let change = match self.legal_hold {
            Some(hold) => LockChange::LegalHold(hold == Hold::On),
            None => LockChange::Retention {
                retention: retention.filter(|_| !self.no_retention),
                bypasses_governance: self.bypass_governance,
            },
        };
        Ok(s3
            .change_lock(&self.object, self.version_id.as_deref(), change)
            .await?)
    }
}
