//! Metrics are reported to the application's recorder.

use ::metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

use super::*;

/// Remembers which series were used.
#[derive(Default)]
struct SeriesLog(Mutex<Vec<String>>);

impl Recorder for SeriesLog {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        let labels =
            key.labels().map(|label| format!("{} {}={}", key.name(), label.key(), label.value()));
        lock(&self.0).extend(labels);
        Counter::noop()
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        lock(&self.0).push(key.name().into());
        Histogram::noop()
    }
}

#[tokio::test]
async fn failing_open_is_counted() {
    let log = SeriesLog::default();
    let _recording = ::metrics::set_default_local_recorder(&log);
    let client = patient(&MockNode::start("the node is dead").url).build().unwrap();
    assert!(client.check(&[]).await.is_allowed());
    assert_eq!(
        *lock(&log.0),
        ["tidegate_client_checks_total outcome=unavailable", "tidegate_client_wait_seconds"]
    );
}
