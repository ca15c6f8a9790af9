//! Reports which policies are being shed, and whether Redis or the node is the bottleneck.
//!
//! A node that sheds checks while its workers have idle time is waiting for Redis. This signal needs no `INFO`, which
//! some managed services hide. Busy time is wall time, so a throttled or starved node counts as busy too.

use std::{cmp::Reverse, time::Duration};

use tidegate_core::time::Micros;
use tidegate_system::clock;
use tokio::runtime::{Handle, RuntimeMetrics};

use crate::{
    service::Limiter,
    telemetry::{Bottleneck, ProblemKind},
};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// How long overload is reported after the last shed check, so that the status does not flap between bursts.
const PROBLEM_RETENTION: Micros = Micros::from_secs(5);
/// The worker utilization above which the node is the bottleneck. Polling for I/O does not count as busy time, so even
/// a saturated node stays below 100 %.
const SATURATION: f64 = 0.8;
const MAX_NAMED_POLICIES: usize = 5;
/// The number of pending writes above which a stopping node may not have time for them all.
const LARGE_BACKLOG: usize = 5_000;

/// Never returns.
pub(crate) async fn watch(limiter: &Limiter) {
    let runtime = Handle::current().metrics();
    let board = &limiter.metrics().problems;
    let mut ticks = clock::ticks(SAMPLE_INTERVAL);
    let mut last_shed_at = limiter.clock().now();
    loop {
        let started = limiter.clock().now();
        let busy_before = mean_busy_time(&runtime);
        ticks.tick().await;
        let now = limiter.clock().now();
        let busy = mean_busy_time(&runtime).saturating_sub(busy_before);
        let bottleneck = find_bottleneck(busy, clock::duration(now.since(started)));

        let shed = limiter.metrics().shed.attribute(bottleneck);
        if !shed.is_empty() {
            board.set(ProblemKind::Overload, Some(describe(shed, bottleneck)));
            last_shed_at = now;
        } else if now.since(last_shed_at) >= PROBLEM_RETENTION {
            board.set(ProblemKind::Overload, None);
        }
    }
}

/// Warns against restarting a node that has yet to write the usage of a flood or an outage.
pub(crate) fn backlog_warning(limiter: &Limiter) -> Option<String> {
    let backlog = limiter.engine().write_backlog(limiter.clock().now());
    (backlog > LARGE_BACKLOG).then(|| {
        "a backlog of usage is waiting to be written to the store, and stopping a node may lose it: wait until \
         tidegate_pending_write_backs and tidegate_reports_queued are 0"
            .to_owned()
    })
}

/// The time that the average worker has spent running tasks.
fn mean_busy_time(runtime: &RuntimeMetrics) -> Duration {
    let workers = runtime.num_workers();
    let total: Duration =
        (0..workers).map(|worker| runtime.worker_total_busy_duration(worker)).sum();
    total.div_f64(workers as f64)
}

fn find_bottleneck(busy: Duration, elapsed: Duration) -> Bottleneck {
    if busy > elapsed.mul_f64(SATURATION) { Bottleneck::Node } else { Bottleneck::Redis }
}

/// Names the most affected policies. The text has no counts, so that the fleet status can group nodes by it.
fn describe(mut shed: Vec<(String, u64)>, bottleneck: Bottleneck) -> String {
    shed.sort_by_key(|(_, checks)| Reverse(*checks));
    let names = shed.iter().take(MAX_NAMED_POLICIES).map(|(name, _)| format!("policy \"{name}\""));
    let policies = names.collect::<Vec<_>>().join(", ");

    let (component, remedy) = match bottleneck {
        Bottleneck::Node => ("the node", "add nodes or CPU"),
        Bottleneck::Redis => ("Redis", "add Redis capacity"),
    };
    format!(
        "overload is shedding checks under {policies}, and {component} is the bottleneck: block the flood \
         upstream, or {remedy}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blames_redis_only_while_workers_have_idle_time() {
        for (busy_ms, component) in [(300, "Redis"), (950, "the node")] {
            let bottleneck = find_bottleneck(Duration::from_millis(busy_ms), SAMPLE_INTERVAL);
            let text = describe(vec![("api".into(), 1), ("signup".into(), 900)], bottleneck);
            let expected = format!(r#"policy "signup", policy "api", and {component} is the"#);
            assert!(text.contains(&expected), "{text}");
        }
    }
}
