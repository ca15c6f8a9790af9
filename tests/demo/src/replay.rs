//! Replays an access log under a per-address limit, and compares each mode with one central limiter.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    pin::pin,
    time::{Duration, Instant},
};

use futures_util::TryStreamExt;

use super::{
    access_log::AccessLog,
    bound,
    cluster::Cluster,
    load::{self, Sample},
    policies::{Mode, Policy, SECS_PER_DAY},
    say,
    table::{self, Totals, count_allowed},
    verdict::Verdict,
};

/// Requests a second. A faster replay would exaggerate replication lag even more.
const MAX_RATE: f64 = 300.0;
/// The `wait` that the recipes recommend for `strict` limits.
const STRICT_WAIT_MS: u64 = 500;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
const TOP_ADDRESSES: usize = 5;

type SamplesByAddress<'a> = BTreeMap<&'a str, Vec<Sample<'a>>>;

/// Replays `log` with `quota` requests per address, sending at most `max_check_rate` checks a second.
pub(crate) async fn run(
    cluster: &Cluster,
    log: &AccessLog,
    quota: u64,
    max_check_rate: f64,
) -> Result<Verdict, String> {
    let policies = Mode::ALL.map(|mode| Policy {
        name: mode.policy(),
        mode,
        quota,
        window_secs: SECS_PER_DAY,
        wait_ms: STRICT_WAIT_MS,
    });
    cluster.set_policies(&policies).await?;

    let rate = (max_check_rate / policies.len() as f64).min(MAX_RATE);
    let duration = Duration::from_secs_f64(log.addresses.len() as f64 / rate);
    explain(log, quota, rate, duration);
    load::avoid_midnight(duration).await;

    let [regional, eventual, strict] = Mode::ALL.map(|mode| replay(cluster, log, mode, rate));
    let results: [SamplesByAddress<'_>; 3] = tokio::try_join!(regional, eventual, strict)?.into();
    let totals = results.each_ref().map(|result| Totals::of(result.values(), quota));
    table::print(&totals);
    print_top_addresses(&results, quota);
    if totals[0].central().allowed == totals[0].requests {
        say::line(&format!(
            "\n   No address sent more than {quota} requests, so the limit was not tested. Try a lower --limit."
        ));
    }
    if totals[2].wrongly_denied > 0 {
        say::line(
            "\n   `strict` denies a request if the remaining quota is in another region and does not arrive in time.",
        );
    }

    let [_, eventual, strict] = &results;
    let mut verdict = Verdict::default();
    verdict.record(
        eventual
            .values()
            .all(|samples| count_allowed(samples) <= bound::max_allowed(samples, quota)),
        "`eventual`: no address exceeded its limit by more than replication lag explains",
    );
    verdict.record(
        strict.values().all(|samples| count_allowed(samples) <= quota),
        "`strict`: no address exceeded its limit",
    );
    verdict.record(
        totals[1].wrongly_denied * 20 <= totals[1].central().allowed,
        "`eventual`: allowed at least 95% of what a central limiter would",
    );
    Ok(verdict)
}

fn explain(log: &AccessLog, quota: u64, rate: f64, duration: Duration) {
    say::line(&format!(
        "\nReplaying {} requests, with a limit of {quota} per address",
        log.addresses.len()
    ));
    for warning in &log.warnings {
        say::line(&format!("   Warning: {warning}."));
    }
    say::line(&format!(
        "   Time: the whole log counts as one window. Its requests keep their order but are evenly
   spaced, {rate:.0} per second, so its {} take about {}. Network delays are not compressed:
   the faster the replay, the more requests arrive before a count has been replicated.
   Routing: requests go round-robin to eu, us and ap, so a busy address uses all three regions.
   Each request is checked under three limits. `strict` may wait {STRICT_WAIT_MS} ms for quota from other regions.",
        format_duration(log.span),
        format_duration(duration),
    ));
}

fn format_duration(duration: Duration) -> String {
    let secs = duration.as_secs_f64();
    match secs {
        ..1.0 => format!("{secs:.1} s"),
        1.0..120.0 => format!("{secs:.0} s"),
        120.0..7_200.0 => format!("{:.0} minutes", secs / 60.0),
        _ => format!("{:.0} hours", secs / 3_600.0),
    }
}

async fn replay<'a>(
    cluster: &Cluster,
    log: &'a AccessLog,
    mode: Mode,
    rate: f64,
) -> Result<SamplesByAddress<'a>, String> {
    let callers = log.addresses.iter().map(String::as_str);
    let mut samples = pin!(load::send(cluster, mode.policy(), callers, rate));
    let mut by_address = SamplesByAddress::new();
    let mut first_window = None;
    let mut last_report = Instant::now();

    while let Some(sample) = samples.try_next().await? {
        if *first_window.get_or_insert(sample.decision.window_id) != sample.decision.window_id {
            return Err(
                "the quotas were reset at midnight UTC, during the replay; run it again".into()
            );
        }
        by_address.entry(sample.caller).or_default().push(sample);

        // The modes run side by side, so only the slowest one reports.
        if mode == Mode::Strict && last_report.elapsed() >= PROGRESS_INTERVAL {
            let completed: usize = by_address.values().map(Vec::len).sum();
            say::line(&format!("   ... {completed} of {} requests", log.addresses.len()));
            last_report = Instant::now();
        }
    }
    Ok(by_address)
}

fn print_top_addresses(results: &[SamplesByAddress<'_>; 3], quota: u64) {
    let mut busiest: Vec<(&str, u64)> =
        results[0].iter().map(|(address, samples)| (*address, samples.len() as u64)).collect();
    busiest.sort_by_key(|(_, requests)| Reverse(*requests));
    busiest.truncate(TOP_ADDRESSES);
    let width = busiest.iter().map(|(address, _)| address.len()).max().unwrap_or(0);

    say::line(&format!("\n   Requests allowed for the busiest of {} addresses:", results[0].len()));
    say::line(&format!("   {:width$}    sent  central  per region  eventual  strict", ""));
    for (address, requests) in busiest {
        let central = requests.min(quota);
        let [regional, eventual, strict] =
            results.each_ref().map(|result| count_allowed(&result[address]));
        say::line(&format!(
            "   {address:width$}  {requests:>6}  {central:>7}  {regional:>10}  {eventual:>8}  {strict:>6}"
        ));
    }
}
