//! OpenMetrics text encoder. Metrics are written directly from node state. There is no metrics
//! registry, because it would only duplicate that state.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};

use atoll_runtime::telemetry::Histogram;

const EOF: &str = "# EOF\n";

/// Builder for a node's OpenMetrics output.
pub struct MetricsPage {
    text: String,
    /// Labels attached to every sample.
    common_labels: String,
    help: &'static str,
}

/// Formats a label with a leading comma, for appending to a label list.
pub fn label(name: &str, value: &str) -> String {
    format!(",{name}={value:?}")
}

/// Combines two pages. OpenMetrics requires one header per metric, followed by all its samples.
pub(crate) fn merge_pages(first: &str, second: &str) -> String {
    let mut metrics = BTreeMap::<&str, String>::new();
    for page in [first, second] {
        for metric in page.trim_end_matches(EOF).split("# HELP ").skip(1) {
            let name = metric.split(' ').next().unwrap_or_default();
            metrics
                .entry(name)
                .and_modify(|text| text.extend(metric.split_inclusive('\n').skip(2)))
                .or_insert_with(|| format!("# HELP {metric}"));
        }
    }
    metrics.into_values().collect::<String>() + EOF
}

impl MetricsPage {
    pub fn new(region: &str, node: &str) -> Self {
        Self::with_labels(format!("region={region:?},node={node:?}"))
    }

    /// Creates a page whose samples all have `common_labels`, which must not be empty.
    pub fn with_labels(common_labels: String) -> Self {
        Self {
            text: String::new(),
            common_labels,
            help: "",
        }
    }

    /// Adds a label to all later samples.
    pub(crate) fn add_label(&mut self, name: &str, value: &str) {
        self.common_labels.push_str(&label(name, value));
    }

    /// Sets the help text of the next metric.
    pub fn help(&mut self, help: &'static str) -> &mut Self {
        self.help = help;
        self
    }

    pub fn gauge(&mut self, name: &str, value: impl Display) {
        self.gauges(name, [(String::new(), value)]);
    }

    pub fn gauges<V: Display>(&mut self, name: &str, samples: impl IntoIterator<Item = (String, V)>) {
        self.write_all(name, "gauge", "", samples);
    }

    pub fn counter(&mut self, name: &str, count: u64) {
        self.counters(name, [(String::new(), count)]);
    }

    pub fn counters(&mut self, name: &str, samples: impl IntoIterator<Item = (String, u64)>) {
        self.write_all(name, "counter", "_total", samples);
    }

    /// Writes an info metric, which carries only labels.
    pub fn info(&mut self, name: &str, labels: String) {
        self.write_all(name, "info", "_info", [(labels, 1)]);
    }

    pub(crate) fn histogram(&mut self, name: &str, per_unit: f64, histogram: &Histogram) {
        self.histograms(name, per_unit, [(String::new(), histogram)]);
    }

    /// Writes histograms, dividing recorded values by `per_unit`. For example, `1e6` exports
    /// microseconds as seconds.
    pub(crate) fn histograms<'a>(
        &mut self,
        name: &str,
        per_unit: f64,
        samples: impl IntoIterator<Item = (String, &'a Histogram)>,
    ) {
        self.write_header(name, "histogram");
        for (labels, histogram) in samples {
            let mut count = 0;
            for (end, values) in histogram.buckets() {
                count += values;
                let end = end.map_or_else(|| "+Inf".to_owned(), |end| format!("{:?}", end as f64 / per_unit));
                let labels = format!("{labels}{}", label("le", &end));
                self.sample(name, "_bucket", &labels, count);
            }
            self.sample(name, "_count", &labels, count);
            self.sample(name, "_sum", &labels, histogram.sum() as f64 / per_unit);
        }
    }

    /// Appends the EOF marker and returns the text.
    pub fn finish(mut self) -> String {
        self.text.push_str(EOF);
        self.text
    }

    fn write_all<V: Display>(
        &mut self,
        name: &str,
        kind: &str,
        suffix: &str,
        samples: impl IntoIterator<Item = (String, V)>,
    ) {
        self.write_header(name, kind);
        for (labels, value) in samples {
            self.sample(name, suffix, &labels, value);
        }
    }

    fn write_header(&mut self, name: &str, kind: &str) {
        let help = self.help;
        // Writing to a `String` cannot fail.
        let _ = writeln!(
            self.text,
            "# HELP atoll_{name} {help}.\n# TYPE atoll_{name} {kind}"
        );
    }

    fn sample(&mut self, name: &str, suffix: &str, labels: &str, value: impl Display) {
        let common = &self.common_labels;
        let _ = writeln!(self.text, "atoll_{name}{suffix}{{{common}{labels}}} {value}");
    }
}
