//! Metrics whose values other parts of the node keep. They are read at each scrape.

use std::fmt;

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet},
    metrics::MetricType,
};

/// The metrics of one scrape. Each is declared by the call that adds it: name, help text, type, labels and values.
///
/// The names of counters are written without `_total`, which the library appends.
#[derive(Debug, Default)]
pub struct MetricsSample(Vec<SampledMetric>);

/// A label and its value.
pub type LabelPair<'a> = (&'static str, &'a str);

/// One metric, with a value for each set of labels.
#[derive(Debug)]
struct SampledMetric {
    name: &'static str,
    help: &'static str,
    kind: MetricType,
    series: Vec<(Vec<(&'static str, String)>, SampledValue)>,
}

/// The value of a gauge. Counters are integers.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum SampledValue {
    /// A number of things, or 0 and 1 for no and yes.
    Integer(u64),
    /// A measured quantity.
    Float(f64),
}

impl From<u64> for SampledValue {
    fn from(value: u64) -> Self {
        Self::Integer(value)
    }
}

impl From<usize> for SampledValue {
    fn from(value: usize) -> Self {
        Self::Integer(value as u64)
    }
}

impl From<bool> for SampledValue {
    fn from(value: bool) -> Self {
        Self::Integer(value.into())
    }
}

impl From<f64> for SampledValue {
    fn from(value: f64) -> Self {
        Self::Float(value)
    }
}

impl MetricsSample {
    /// The media type of rendered metrics.
    pub const MEDIA_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

    /// Adds a gauge without labels.
    pub fn gauge(
        &mut self,
        name: &'static str,
        help: &'static str,
        value: impl Into<SampledValue>,
    ) {
        self.gauges(name, help, [([], value)]);
    }

    /// Adds a counter without labels.
    pub fn counter(&mut self, name: &'static str, help: &'static str, value: u64) {
        self.counters(name, help, [([], value)]);
    }

    /// Adds a gauge with a value for each set of labels.
    pub fn gauges<'a, V: Into<SampledValue>, const N: usize>(
        &mut self,
        name: &'static str,
        help: &'static str,
        series: impl IntoIterator<Item = ([LabelPair<'a>; N], V)>,
    ) {
        self.add(name, help, MetricType::Gauge, series);
    }

    /// Adds a counter with a value for each set of labels.
    pub fn counters<'a, const N: usize>(
        &mut self,
        name: &'static str,
        help: &'static str,
        series: impl IntoIterator<Item = ([LabelPair<'a>; N], u64)>,
    ) {
        self.add(name, help, MetricType::Counter, series);
    }

    fn add<'a, V: Into<SampledValue>, const N: usize>(
        &mut self,
        name: &'static str,
        help: &'static str,
        kind: MetricType,
        series: impl IntoIterator<Item = ([LabelPair<'a>; N], V)>,
    ) {
        let owned = |labels: [LabelPair<'a>; N]| labels.map(|(key, value)| (key, value.to_owned()));
        let series = series.into_iter().map(|(labels, value)| (owned(labels).into(), value.into()));
        self.0.push(SampledMetric { name, help, kind, series: series.collect() });
    }
}

impl Collector for MetricsSample {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for SampledMetric { name, help, kind, series } in &self.0 {
            let mut metric = encoder.encode_descriptor(name, &format!("{help}."), None, *kind)?;
            for (labels, value) in series {
                if labels.is_empty() {
                    value.encode(*kind, &mut metric)?;
                } else {
                    value.encode(*kind, &mut metric.encode_family(labels)?)?;
                }
            }
        }
        Ok(())
    }
}

impl SampledValue {
    fn encode(self, kind: MetricType, encoder: &mut MetricEncoder<'_>) -> fmt::Result {
        match (kind, self) {
            (MetricType::Counter, Self::Integer(value)) => {
                encoder.encode_counter::<NoLabelSet, _, u64>(&value, None)
            }
            (_, Self::Integer(value)) => encoder.encode_gauge(&value),
            (_, Self::Float(value)) => encoder.encode_gauge(&value),
        }
    }
}
