//! The default demo: an overload under each mode, then a daily quota through a partition and the loss of a store.

use std::{
    collections::BTreeMap,
    iter,
    time::{Duration, Instant},
};

use futures_util::TryStreamExt;
use tokio::time::sleep;

use super::{
    bound,
    cluster::{Cluster, REGIONS},
    load::{self, Sample},
    policies::{Mode, Policy, SECS_PER_DAY},
    say,
    table::{self, Totals, count_allowed},
    verdict::Verdict,
};

const CALLER: &str = "demo";
const DAILY_POLICY: &str = "daily";
const WINDOW_SECS: u64 = 5;
/// Quotas per window are multiples of this. Below it, a single request would weigh more than 1%.
const MIN_QUOTA: u64 = 100;
const MAX_QUOTA: u64 = 500;
const PARTITIONED_REGION: &str = "ap";
const WIPED_REGION: &str = "eu";
/// How soon every region must have the exact total. This does not scale with the machine.
const MAX_CONVERGENCE_TIME: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) struct Story {
    /// The quota and the window of the limits in the first act.
    quota: u64,
    window_secs: u64,
    /// How many complete windows the first act measures, at least.
    windows: u64,
    daily_quota: u64,
    /// Checks a second against the daily quota.
    daily_rate: f64,
    verdict: Verdict,
}

impl Story {
    /// Sizes the story for at most `max_rate` checks a second. A slow machine gets smaller quotas, and a very slow
    /// one also gets longer windows. The overload and all tolerances stay the same relative to the quotas.
    pub(crate) fn new(short: bool, max_rate: f64) -> Self {
        // In the first act, every region receives the whole quota of every mode.
        let quota_per_sec = max_rate / (REGIONS.len() * Mode::ALL.len()) as f64;
        let affordable = (quota_per_sec * WINDOW_SECS as f64) as u64;
        let quota = (affordable / MIN_QUOTA * MIN_QUOTA).clamp(MIN_QUOTA, MAX_QUOTA);
        let window_secs = ((quota as f64 / quota_per_sec).ceil() as u64).max(WINDOW_SECS);

        // The remaining acts send 1.6 times the daily quota, in about 13 or 26 seconds.
        let daily_quota = 6 * quota;
        let daily_rate = daily_quota as f64 / if short { 8.0 } else { 16.0 };
        Self {
            quota,
            window_secs,
            windows: if short { 1 } else { 2 },
            daily_quota,
            daily_rate: daily_rate.min(max_rate),
            verdict: Verdict::default(),
        }
    }

    pub(crate) async fn play(mut self, cluster: &mut Cluster) -> Result<Verdict, String> {
        cluster.set_policies(&self.policies()).await?;
        self.overload(cluster).await?;

        let remaining_time = 1.6 * self.daily_quota as f64 / self.daily_rate;
        load::avoid_midnight(Duration::from_secs_f64(remaining_time)).await;
        let used = self.share_quota(cluster).await?;
        let used = self.partition_and_heal(cluster, used).await?;
        self.lose_store(cluster, used).await?;
        Ok(self.verdict)
    }

    fn policies(&self) -> Vec<Policy> {
        let overloaded = Mode::ALL.map(|mode| Policy {
            name: mode.policy(),
            mode,
            quota: self.quota,
            window_secs: self.window_secs,
            wait_ms: 0,
        });
        let daily = Policy {
            name: DAILY_POLICY,
            mode: Mode::Strict,
            quota: self.daily_quota,
            window_secs: SECS_PER_DAY,
            wait_ms: 0,
        };
        overloaded.into_iter().chain([daily]).collect()
    }

    /// Sends the same overload under each mode at once, and compares the results.
    async fn overload(&mut self, cluster: &Cluster) -> Result<(), String> {
        let Self { quota, window_secs, .. } = *self;
        // The load starts mid-window, so it needs one extra window.
        let duration_secs = (self.windows + 1) * window_secs + 1;
        let rate = (quota * REGIONS.len() as u64) as f64 / window_secs as f64;
        let requests = (rate * duration_secs as f64) as u64;

        say::act(1, "Three policies, each under 3x overload");
        say::line(&format!(
            "   The limit is {quota} requests per {window_secs} s. Each region gets traffic at that rate for {duration_secs} s."
        ));
        say::line("   Every check is decided locally. Only complete windows are counted.");
        let [regional, eventual, strict] = Mode::ALL.map(|mode| async move {
            complete_windows(&send(cluster, mode.policy(), requests, rate).await?)
        });
        let results: [Vec<Vec<Sample<'_>>>; 3] =
            tokio::try_join!(regional, eventual, strict)?.into();
        let totals = results.each_ref().map(|windows| Totals::of(windows, quota));
        table::print(&totals);

        // A load that fell far behind its schedule would make the guarantees trivial to keep.
        if results.iter().flatten().any(|window| (window.len() as u64) < 2 * quota) {
            return Err(
                "the machine slowed down too much to overload the limits; run it again".into()
            );
        }

        let [_, eventual, strict] = &results;
        self.verdict.record(
            eventual
                .iter()
                .all(|window| count_allowed(window) <= bound::max_allowed(window, quota)),
            "`eventual`: no window exceeded the limit by more than replication lag explains",
        );
        self.verdict.record(
            strict.iter().all(|window| count_allowed(window) <= quota),
            "`strict`: no window exceeded the limit",
        );
        self.verdict.record(
            totals.iter().all(|totals| totals.wrongly_denied * 20 <= totals.central().allowed),
            "every policy allowed at least 95% of its limit",
        );
        Ok(())
    }

    /// Spends 30% of the daily quota across all regions, and returns the usage.
    async fn share_quota(&mut self, cluster: &Cluster) -> Result<u64, String> {
        say::act(2, &format!("All regions share a `strict` quota of {} per day", self.daily_quota));
        let used = self.spend(cluster, self.daily_quota * 3 / 10).await?;
        self.verify_convergence(cluster, used, "before any fault").await?;
        Ok(used)
    }

    /// Spends another 40% on both sides of a partition, heals it, and returns the total usage.
    async fn partition_and_heal(&mut self, cluster: &Cluster, used: u64) -> Result<u64, String> {
        say::act(3, "A network partition isolates ap, and every region keeps serving");
        cluster.partition(PARTITIONED_REGION).await?;
        let used = used + self.spend(cluster, self.daily_quota * 4 / 10).await?;
        let views = usage_by_region(cluster).await?;
        say::line(&format!(
            "   The true total is {used}. The regions see: {}.",
            format_views(views)
        ));
        self.verdict.record(
            !views.contains(&used),
            "the partition was real: neither side received the other's counts",
        );

        say::act(4, "The partition heals");
        cluster.heal().await?;
        self.verify_convergence(cluster, used, "after the partition").await?;
        Ok(used)
    }

    /// Wipes a store, then requests three times the remaining quota.
    async fn lose_store(&mut self, cluster: &mut Cluster, used: u64) -> Result<(), String> {
        say::act(5, "eu loses its store, and clients request three times the remaining quota");
        let action = cluster.wipe_store(WIPED_REGION).await?;
        say::line(&format!("   {action}."));
        self.verify_convergence(cluster, used, "after the store was lost").await?;
        cluster.wait_until_serving(DAILY_POLICY).await?;

        let quota = self.daily_quota;
        let used = used + self.spend(cluster, 3 * quota.saturating_sub(used)).await?;
        self.verify_convergence(cluster, used, "at the end").await?;
        self.verdict.record(
            used <= quota,
            format!(
                "`strict`: allowed {used} of {quota} per day, despite a partition and a lost store"
            ),
        );

        self.verdict
            .record(used * 100 >= quota * 99, "at least 99% of the daily quota was allowed");
        Ok(())
    }

    /// Sends requests against the daily quota, and returns how many were allowed.
    async fn spend(&self, cluster: &Cluster, requests: u64) -> Result<u64, String> {
        let allowed = count_allowed(&send(cluster, DAILY_POLICY, requests, self.daily_rate).await?);
        say::line(&format!("   {allowed} of {requests} requests were allowed."));
        Ok(allowed)
    }

    /// Waits for every region to report exactly `total`, and records whether that happened in time.
    async fn verify_convergence(
        &mut self,
        cluster: &Cluster,
        total: u64,
        when: &str,
    ) -> Result<(), String> {
        let start = Instant::now();
        let mut views = usage_by_region(cluster).await?;
        while views != [total; 3] && start.elapsed() <= MAX_CONVERGENCE_TIME {
            sleep(POLL_INTERVAL).await;
            views = usage_by_region(cluster).await?;
        }
        let elapsed = start.elapsed();

        say::line(&format!(
            "   After {} ms, the regions see: {}.",
            elapsed.as_millis(),
            format_views(views)
        ));
        self.verdict.record(
            views == [total; 3] && elapsed <= MAX_CONVERGENCE_TIME,
            format!(
                "{when}, all regions converged on exactly {total} within {} s",
                MAX_CONVERGENCE_TIME.as_secs()
            ),
        );
        Ok(())
    }
}

async fn send(
    cluster: &Cluster,
    policy: &str,
    requests: u64,
    rate: f64,
) -> Result<Vec<Sample<'static>>, String> {
    let callers = iter::repeat_n(CALLER, requests as usize);
    load::send(cluster, policy, callers, rate).try_collect().await
}

/// Groups samples by window, without the first and the last window, which the load covered only in part.
fn complete_windows<'a>(samples: &[Sample<'a>]) -> Result<Vec<Vec<Sample<'a>>>, String> {
    let mut windows = BTreeMap::<u64, Vec<_>>::new();
    for sample in samples {
        windows.entry(sample.decision.window_id).or_default().push(*sample);
    }
    windows.pop_first();
    windows.pop_last();

    if windows.is_empty() {
        return Err("the load did not cover a complete window".into());
    }
    Ok(windows.into_values().collect())
}

/// The usage of the daily quota, as seen by each region.
async fn usage_by_region(cluster: &Cluster) -> Result<[u64; 3], String> {
    let mut views = [0; 3];
    for (view, region) in views.iter_mut().zip(REGIONS) {
        *view = cluster.usage(region, DAILY_POLICY, CALLER).await?;
    }
    Ok(views)
}

fn format_views(views: [u64; 3]) -> String {
    let parts: Vec<_> =
        REGIONS.iter().zip(views).map(|(region, used)| format!("{region} {used}")).collect();
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_never_exceeds_the_sustainable_rate() {
        for max_rate in [20.0, 179.0, 180.0, 500.0, 900.0, 50_000.0] {
            let story = Story::new(true, max_rate);
            let overload_rate = (9 * story.quota) as f64 / story.window_secs as f64;

            assert!(overload_rate <= max_rate && story.daily_rate <= max_rate, "{max_rate}");
            assert!((MIN_QUOTA..=MAX_QUOTA).contains(&story.quota));
        }
    }
}
