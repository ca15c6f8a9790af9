//! Metrics that are read from other components at scrape time.

use std::fmt;

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, prometheus_text},
    metrics::MetricType,
    registry::Registry,
};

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
    pub const MEDIA_TYPE: &str = prometheus_text::CONTENT_TYPE;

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
        self.0 += &encode(name, help, MetricType::Gauge, series);
    }

    /// Adds a counter with a value for each set of labels.
    pub fn counters<'a, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = ([LabelPair<'a>; N], u64)>,
    ) {
        self.0 += &encode(name, help, MetricType::Counter, series);
    }

    /// Adds a counter whose name lacks `_total`, as Envoy's rate limit service names them.
    pub(super) fn bare_counters<'a>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (impl AsRef<[LabelPair<'a>]>, u64)>,
    ) {
        let suffixed = format!("{name}_total");
        let text = encode(name, help, MetricType::Counter, series);
        self.0.extend(text.split_inclusive('\n').map(|line| line.replacen(&suffixed, name, 1)));
    }
}

fn encode<'a>(
    name: &str,
    help: &str,
    kind: MetricType,
    series: impl IntoIterator<Item = (impl AsRef<[LabelPair<'a>]>, impl SampledValue)>,
) -> String {
    let owned = |(label, value): &LabelPair<'_>| (*label, (*value).to_owned());
    let series = series
        .into_iter()
        .map(|(labels, value)| (labels.as_ref().iter().map(owned).collect(), value.into_f64()));
    let metric = SampledMetric {
        name: name.into(),
        help: format!("{help}."),
        kind,
        series: series.collect(),
    };

    let (mut registry, mut text) = (Registry::default(), String::new());
    registry.register_collector(Box::new(metric));
    prometheus_text::encode(&mut text, &registry).expect("a string takes every text");
    text
}

#[derive(Debug)]
struct SampledMetric {
    name: String,
    help: String,
    kind: MetricType,
    series: Vec<(Vec<(&'static str, String)>, f64)>,
}

impl Collector for SampledMetric {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut metric = encoder.encode_descriptor(&self.name, &self.help, None, self.kind)?;
        for (labels, value) in &self.series {
            // The descriptor has the type, so counters and gauges are written alike. Whole numbers get no `.0`.
            let mut series = metric.encode_family(labels)?;
            if value.fract() == 0.0 {
                series.encode_gauge(&(*value as i64))?;
            } else {
                series.encode_gauge(value)?;
            }
        }
        Ok(())
    }
}
