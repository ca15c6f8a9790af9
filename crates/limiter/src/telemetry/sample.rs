//! Metrics that are read from other components at scrape time.

use std::fmt::Write as _;

/// The metrics of one scrape, in Prometheus' text format. Each is declared by the call that adds it: name, help text,
/// type, labels and values.
///
/// The names of counters are given without `_total`.
#[derive(Debug, Default)]
pub struct MetricsSample(pub(super) String);

/// A label and its value.
pub type LabelPair<'a> = (&'static str, &'a str);

/// A metric value.
pub trait SampledValue {
    /// The value as Prometheus stores it.
    fn into_f64(self) -> f64;
}

impl SampledValue for u64 {
    fn into_f64(self) -> f64 {
        self as f64
    }
}

impl SampledValue for usize {
    fn into_f64(self) -> f64 {
        self as f64
    }
}

impl SampledValue for bool {
    fn into_f64(self) -> f64 {
        self.into()
    }
}

impl SampledValue for f64 {
    fn into_f64(self) -> f64 {
        self
    }
}

impl MetricsSample {
    /// The media type of rendered metrics.
    pub const MEDIA_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

    /// Adds a gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl SampledValue) {
        self.gauges(name, help, [([], value)]);
    }

    /// Adds a counter without labels.
    pub fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.counters(name, help, [([], value)]);
    }

    /// Adds a gauge with a value for each set of labels.
    pub fn gauges<'a, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = ([LabelPair<'a>; N], impl SampledValue)>,
    ) {
        self.add(name, help, "gauge", series);
    }

    /// Adds a counter with a value for each set of labels.
    pub fn counters<'a, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = ([LabelPair<'a>; N], u64)>,
    ) {
        self.add(&format!("{name}_total"), help, "counter", series);
    }

    /// Adds a metric under exactly this name.
    pub(super) fn add<'a>(
        &mut self,
        name: &str,
        help: &str,
        kind: &str,
        series: impl IntoIterator<Item = (impl AsRef<[LabelPair<'a>]>, impl SampledValue)>,
    ) {
        let _ = writeln!(self.0, "# HELP {name} {help}.\n# TYPE {name} {kind}");
        for (labels, value) in series {
            let labels: Vec<_> = labels.as_ref().iter().map(label_text).collect();
            let _ = match &*labels.join(",") {
                "" => writeln!(self.0, "{name} {}", value.into_f64()),
                labels => writeln!(self.0, "{name}{{{labels}}} {}", value.into_f64()),
            };
        }
    }
}

fn label_text((label, value): &LabelPair<'_>) -> String {
    let escaped = value.replace('\\', r"\\").replace('"', r#"\""#).replace('\n', r"\n");
    format!("{label}=\"{escaped}\"")
}
