//! `atoll digest`: verifies that all regions hold the same data and reports the partitions that
//! differ.

mod compare;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_client::admin::digest::Digest;
use atoll_client::admin::exposure::Exposure;
use clap::Args;
use serde_json::{Value, json};

use crate::client::Client;
use crate::client_command::Context;
use crate::commands::monitoring::exposure;
use crate::endpoints::SurveyArgs;
use crate::error::{CliError, CommandOutcome};
use crate::progress::{PollPace, Poller};
use crate::survey::{self, NodeQueryResult, SurveyTarget};
use crate::{text, units};
use compare::{DigestComparison, Verdict, compare};

/// Time for which equal regions can confirm their object data without `--wait`. The exposure is
/// measured once per second.
const MEASUREMENT_WAIT: Duration = Duration::from_secs(3);

/// Number of hex digits of a root hash to display. 48 bits are enough to distinguish roots
/// visually. The comparison uses the full hash.
const ROOT_DIGITS_SHOWN: usize = 12;

/// Arguments of `digest`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll digest                     compare the regions in ./regions.toml
  atoll digest --wait 10           give replication up to 10 seconds to catch up
  atoll digest --endpoint http://127.0.0.1:8101    query all regions through one node

Regions without an endpoint are queried through one of the given nodes, and are reported as unreachable if their link to that node is down or paused.

Each placement is compared among its own regions. --placement restricts the check to one placement.

Exits with 0 only if all regions responded, are equal and report no missing object data, and with 1 otherwise. While clients are writing, regions differ by the changes in flight. A partition is reported as diverged only if it differs between regions that have applied the same changes.")]
pub(crate) struct DigestArgs {
    #[command(flatten)]
    survey: SurveyArgs,
    /// Poll until the regions are equal and have all object data, for at most this long, such as 2m
    #[arg(long, value_name = "DURATION", value_parser = units::as_seconds(1..=86_400))]
    wait: Option<u64>,
}

/// The digests of the regions that responded, and the errors for the remaining regions.
#[derive(Debug, Default)]
struct Survey {
    digests: BTreeMap<String, Digest>,
    missing: BTreeMap<String, String>,
}

/// Runs `digest`.
pub(crate) async fn run(args: DigestArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let nodes = survey::prepare(&args.survey, context).await?;
    let deadline = tokio::time::Instant::now() + args.wait.map_or(MEASUREMENT_WAIT, Duration::from_secs);
    let selected = context.connection.options.placement;
    let scope = match selected {
        Some(name) if !name.is_global() => DigestScope::Placement,
        _ => DigestScope::Global,
    };
    let mut poller = Poller::new(PollPace::Fast);
    loop {
        let mut report = Report::fetch(&nodes, scope).await;
        if selected.is_none() {
            report.add_placements(&nodes).await;
        }
        let may_wait = args.wait.is_some() || report.verdict == Verdict::Equal;
        if report.verdict == Verdict::Equal {
            report.add_object_data(&nodes).await;
        }
        let is_equal = report.verdict == Verdict::Equal;
        if is_equal || !may_wait || tokio::time::Instant::now() >= deadline {
            context.show(&report.json, &report.lines.join("\n"))?;
            return Ok(CommandOutcome::from(is_equal));
        }
        poller.pause().await;
    }
}

/// The output of one round of comparisons.
struct Report {
    verdict: Verdict,
    lines: Vec<String>,
    json: Value,
}

/// The data that a report compares.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DigestScope {
    Global,
    Placement,
}

impl Report {
    fn set_verdict(&mut self, verdict: Verdict) {
        self.verdict = verdict;
        self.json["equal"] = json!(verdict.is_equal());
    }

    async fn fetch(nodes: &[SurveyTarget], scope: DigestScope) -> Self {
        let fetch = async |client: &Client, region: Option<&str>| client.digest(region).await;
        let survey = Survey::from_responses(survey::query_all(nodes, fetch).await);
        let mut comparison = compare(&survey.digests, survey.missing.len());
        // A placement with one region must not prevent the cluster from being reported as equal.
        if scope == DigestScope::Placement && survey.digests.len() == 1 && survey.missing.is_empty() {
            comparison.verdict = Verdict::Equal;
        }
        Self {
            verdict: comparison.verdict,
            lines: describe(&survey, &comparison),
            json: as_json(&survey, &comparison),
        }
    }

    /// Withdraws the verdict unless every region has the data of its objects. Digests cover only the
    /// metadata. As for digests, a region needs a response from only one of its nodes.
    async fn add_object_data(&mut self, nodes: &[SurveyTarget]) {
        let fetch = async |client: &Client, region: Option<&str>| client.status(region).await;
        let mut waiting: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let mut unreachable = BTreeSet::new();
        let mut responded = BTreeSet::new();
        for NodeQueryResult { endpoint, result, .. } in survey::query_all(nodes, fetch).await {
            let Ok((_, status)) = result else {
                unreachable.insert(endpoint.name());
                continue;
            };
            responded.insert(status.region.clone());
            let measured = status.exposure.as_ref();
            if !has_object_data(measured, status.missing_chunks) {
                let lines = measured.map(|measured| exposure::lines(&status.region, measured));
                waiting.insert(status.region, lines.unwrap_or_default());
            }
        }
        for region in unreachable.difference(&responded) {
            waiting.insert(region.clone(), Vec::new());
        }
        if waiting.is_empty() {
            return;
        }
        let regions: Vec<String> = waiting.keys().cloned().collect();
        self.lines
            .retain(|line| line != "equal" && line != "\noverall: equal");
        self.lines.push(format!(
            "NOT complete: the metadata is equal, but object data is not confirmed in {}",
            text::escape(&regions.join(", "))
        ));
        self.lines.extend(waiting.into_values().flatten());
        self.set_verdict(Verdict::Different);
        self.json["awaiting_object_data"] = json!(regions);
    }

    /// Compares each placement among its regions, and includes the results in the verdict.
    async fn add_placements(&mut self, nodes: &[SurveyTarget]) {
        let placements = survey::placements(nodes).await.unwrap_or_else(|error| {
            if self.verdict == Verdict::Equal {
                self.set_verdict(Verdict::Unknown);
                self.lines.push(format!("unknown: {error}"));
            }
            Vec::new()
        });
        for placement in &placements {
            let report = Self::fetch(&survey::within(nodes, placement), DigestScope::Placement).await;
            if self.verdict == Verdict::Equal || report.verdict == Verdict::Different {
                self.set_verdict(report.verdict);
            }
            self.lines.push(format!("\nplacement {}", placement.name));
            self.lines.extend(report.lines);
            self.json["placements"][placement.name.as_str()] = report.json;
        }
        if !placements.is_empty() {
            let verdict = match self.verdict {
                Verdict::Equal => "equal",
                Verdict::Different => "NOT equal",
                Verdict::Unknown => "unknown",
            };
            self.lines.push(format!("\noverall: {verdict}"));
        }
    }
}

impl Survey {
    /// Groups responses by region. A region counts as missing only if none of its nodes responded.
    fn from_responses(responses: Vec<NodeQueryResult<(Option<String>, Digest)>>) -> Self {
        let mut survey = Self::default();
        for NodeQueryResult { endpoint, result, .. } in responses {
            match result {
                Ok((reported_region, digest)) => {
                    let region = reported_region.unwrap_or_else(|| endpoint.name());
                    survey.digests.entry(region).or_insert(digest);
                }
                Err(error) => {
                    let reasons = survey.missing.entry(endpoint.name());
                    reasons.or_insert_with(|| error.reason());
                }
            }
        }
        survey
            .missing
            .retain(|region, _| !survey.digests.contains_key(region));
        survey
    }
}

/// Returns whether a region is known to have the data of all its objects. Below feature level 3,
/// there is no measurement.
fn has_object_data(measured: Option<&Exposure>, missing_chunks: u64) -> bool {
    missing_chunks == 0 && measured.is_none_or(|measured| measured.is_current && measured.incoming.bytes == 0)
}

fn describe(survey: &Survey, comparison: &DigestComparison) -> Vec<String> {
    let names = survey.digests.keys().chain(survey.missing.keys());
    let width = names.map(|name| name.chars().count()).max().unwrap_or(0);
    let mut lines = Vec::new();
    for (region, digest) in &survey.digests {
        let root: String = digest.root.chars().take(ROOT_DIGITS_SHOWN).collect();
        lines.push(format!(
            "{:width$}  {}",
            text::escape(region),
            text::escape(&root)
        ));
    }
    for (region, reason) in &survey.missing {
        lines.push(format!("{region:width$}  unreachable: {}", text::escape(reason)));
    }
    lines.push(match comparison.verdict {
        Verdict::Equal => "equal".to_owned(),
        Verdict::Different => "NOT equal".to_owned(),
        Verdict::Unknown if survey.digests.len() > 1 => {
            "unknown: the regions that responded are equal".to_owned()
        }
        Verdict::Unknown if survey.missing.is_empty() => {
            "unknown: a single-region cluster has nothing to compare".to_owned()
        }
        Verdict::Unknown => "unknown: too few regions responded".to_owned(),
    });
    if !comparison.catching_up.is_empty() {
        lines.push(format!(
            "partitions that differ, changes in flight: {}",
            text::ranges(&comparison.catching_up)
        ));
    }
    if !comparison.diverged.is_empty() {
        lines.push(format!(
            "partitions that DIVERGED, same changes applied but different data: {}",
            text::ranges(&comparison.diverged)
        ));
    }
    if comparison.partition_counts_differ {
        lines.push(
            "the regions have different partition counts: they belong to different clusters".to_owned(),
        );
    }
    lines
}

fn as_json(survey: &Survey, comparison: &DigestComparison) -> Value {
    json!({
        "equal": comparison.verdict.is_equal(),
        "roots": survey.digests.iter().map(|(region, digest)| (region.clone(), json!(digest.root))).collect::<serde_json::Map<_, _>>(),
        "unreachable": survey.missing,
        "partitions_catching_up": comparison.catching_up,
        "partitions_diverged": comparison.diverged,
    })
}

#[cfg(test)]
mod tests {
    use atoll_client::admin::exposure::PendingData;

    use super::*;
    use crate::client::ClientError;
    use crate::endpoints::{BaseUrl, NodeEndpoint};

    /// Returns the text and JSON output for the given root hashes. `None` is a node that did not
    /// respond.
    fn render(responses: &[(&str, Option<&str>)]) -> (Vec<String>, Value) {
        let response = |(region, root): &(&str, Option<&str>)| {
            let digest = |root: &str| {
                let digest = json!({
                    "root": root, "partitions": ["00", root], "vector": [{}, { "us": 1 }], "regions": [],
                });
                serde_json::from_value(digest).unwrap()
            };
            let failure = || ClientError::Setup("simulated failure".to_owned());
            NodeQueryResult {
                endpoint: NodeEndpoint {
                    region: Some((*region).to_owned()),
                    url: BaseUrl::default_node(),
                },
                is_forwarded: false,
                result: root.map(|root| (None, digest(root))).ok_or_else(failure),
            }
        };
        let survey = Survey::from_responses(responses.iter().map(response).collect());
        let comparison = compare(&survey.digests, survey.missing.len());
        (describe(&survey, &comparison), as_json(&survey, &comparison))
    }

    #[test]
    fn object_data_requires_a_current_measurement_without_a_backlog() {
        for (is_current, bytes, missing_chunks, expected) in [
            (true, 0, 0, true),
            (false, 0, 0, false),
            (true, 1, 0, false),
            (true, 0, 1, false),
        ] {
            let incoming = PendingData {
                bytes,
                ..PendingData::default()
            };
            let measured = Exposure {
                outgoing: PendingData::default(),
                incoming,
                unmeasured_partitions: 0,
                is_current,
                unavailable_regions: Vec::new(),
            };
            assert_eq!(has_object_data(Some(&measured), missing_chunks), expected);
            assert_eq!(has_object_data(None, missing_chunks), missing_chunks == 0);
        }
    }

    #[test]
    fn equality_requires_one_response_from_every_region() {
        let root = "0123456789abcdef";
        let equal = [("us", None), ("us", Some(root)), ("eu-west", Some(root))];
        let (lines, json) = render(&equal);
        assert_eq!(lines, ["eu-west  0123456789ab", "us       0123456789ab", "equal"]);
        assert_eq!(json["equal"], true);
        let (lines, json) = render(&[equal.as_slice(), &[("ap", None)]].concat());
        assert!(lines[2].starts_with("ap       unreachable: "), "{lines:?}");
        assert_eq!(lines[3], "unknown: the regions that responded are equal");
        assert_eq!(json["equal"], Value::Null);
        let (lines, _) = render(&[equal.as_slice(), &[("ap", Some("bb"))]].concat());
        assert_eq!(lines[3], "NOT equal");
        assert!(lines[4].ends_with("different data: 1"), "{lines:?}");
    }
}
