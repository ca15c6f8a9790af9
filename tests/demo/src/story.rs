//! The acts, and the promises that each of them checks.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::time::sleep;

use super::{
    cluster::{Cluster, REGIONS},
    load::{Load, LoadCounts},
    say,
    table::{Row, render},
};

/// The limits of `config/demo-policies.toml`.
const PER_WINDOW: u64 = 500;
/// In seconds.
const WINDOW: u64 = 5;
const PER_DAY: u64 = 3_000;
/// Routes that are limited to [`PER_WINDOW`], and what the table calls their limits.
const POLICIES: [(&str, &str); 3] = [
    ("/demo/region", "a limit per region"),
    ("/demo/eventual", "a global limit, `eventual` (default)"),
    ("/demo/strict", "a global limit, `strict`"),
];
const QUOTA: &str = "/demo/quota";
/// The region that is cut off, and the one that loses its store.
const CUT: &str = "ap";
const WIPED: &str = "eu";
/// Requests to each region before the cut, and during it.
const BEFORE: u32 = 300;
const DURING: u32 = 400;
/// How soon all regions must have the exact sum again.
const CONVERGENCE: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(10);

/// How long the acts are.
pub(crate) struct Story {
    burst: Duration,
    before: Duration,
    cut: Duration,
    after: Duration,
    promises: Vec<(bool, String)>,
}

impl Story {
    pub(crate) fn new(short: bool) -> Self {
        let seconds = |long, shorter| Duration::from_secs(if short { shorter } else { long });
        Self {
            // Covers at least two whole windows, or one, wherever in a window it begins.
            burst: seconds(16, 11),
            before: seconds(5, 3),
            cut: seconds(12, 5),
            after: seconds(12, 6),
            promises: Vec::new(),
        }
    }

    /// Plays all acts; whether all promises held.
    pub(crate) async fn play(mut self, cluster: &mut Cluster) -> Result<bool, String> {
        self.opening(cluster);
        self.three_policies(cluster).await?;
        wait_for_a_day_that_lasts(self.before + self.cut + self.after).await;
        let mut day = self.one_quota(cluster).await?;
        day += self.cut_and_healed(cluster, day).await?;
        self.wiped_and_spent(cluster, day).await?;
        Ok(self.closing())
    }

    fn opening(&self, cluster: &Cluster) {
        say::line(
            "Three regions, each with a node and a store of its own, as far apart as continents",
        );
        say::line(
            "(round trips: eu-us 80 ms, us-ap 150 ms, eu-ap 180 ms). Every region decides alone:",
        );
        say::line("none of these checks waits for another region.");
        for region in REGIONS {
            let node = cluster.node(region);
            say::line(&format!("  {region}  {}  store: {}", node.url(), node.store));
        }
    }

    /// Sends the same overload under three policies at once, and compares them.
    async fn three_policies(&mut self, cluster: &Cluster) -> Result<(), String> {
        say::act(1, "Three times the limit, under three policies at once");
        say::line(&format!(
            "   The limit is {PER_WINDOW} requests in {WINDOW} s. Each region receives as many as that.\n"
        ));
        let each = u32::try_from(PER_WINDOW * self.burst.as_secs() / WINDOW)
            .map_err(|error| error.to_string())?;
        let [region, eventual, strict] =
            POLICIES.map(|(route, _)| Load { route, each, over: self.burst });
        let counts: [LoadCounts; 3] = tokio::try_join!(
            region.put_on(cluster),
            eventual.put_on(cluster),
            strict.put_on(cluster)
        )?
        .into();
        let windows = counts[0].whole_windows();
        if windows.is_empty() {
            return Err("the load covered no whole window".into());
        }
        let rows: Vec<Row> = POLICIES
            .into_iter()
            .zip(&counts)
            .map(|((_, name), counts)| row(name, counts, &windows))
            .collect();
        say::line(&render(&rows));

        let [_, eventual, strict] = &counts;
        let within = |window_id: &u64| {
            eventual.admitted_in(*window_id) <= eventual.bound(PER_WINDOW, *window_id)
        };
        self.promise(
            windows.iter().all(within),
            "`eventual`: exceeded by no more than was admitted while counts were on their way"
                .into(),
        );
        let exact = windows.iter().all(|&window_id| strict.admitted_in(window_id) <= PER_WINDOW);
        self.promise(exact, "`strict`: no window was over the limit".into());
        let used = rows.iter().all(|row| row.needless * 20 <= row.limit);
        self.promise(used, "every policy admitted at least 95 % of its limit".into());
        Ok(())
    }

    /// Spends a part of the daily quota everywhere; how much.
    async fn one_quota(&mut self, cluster: &Cluster) -> Result<u64, String> {
        say::act(2, "A `strict` quota of 3000 a day, spent in all regions");
        let load = Load { route: QUOTA, each: BEFORE, over: self.before };
        let counts = load.put_on(cluster).await?;
        let sum = counts.admitted();
        let took = exact_everywhere(cluster, sum).await?;
        say::line(&format!("   {sum} admitted. {}", describe_convergence(took)));
        self.promise(took.is_ok(), format!("every region counts all {sum} within 2 s"));
        Ok(sum)
    }

    /// Cuts a region off, spends on both sides, heals; how much was spent.
    async fn cut_and_healed(&mut self, cluster: &Cluster, before: u64) -> Result<u64, String> {
        say::act(3, "ap is cut off, and all regions go on");
        cluster.cut_off(CUT).await?;
        let load = Load { route: QUOTA, each: DURING, over: self.cut };
        let counts = load.put_on(cluster).await?;
        let sum = before + counts.admitted();
        let views = used_by_region(cluster).await?;
        say::line(&format!(
            "   {} admitted during the cut. Each region counts:",
            counts.admitted()
        ));
        say::line(&format!("   {}. The real sum is {sum}.", worded(views)));
        let apart = views[0] != sum && views[2] != sum;
        self.promise(apart, "the cut worked: neither side received the counts of the other".into());

        say::act(4, "The cut heals");
        cluster.heal().await?;
        let took = exact_everywhere(cluster, sum).await?;
        say::line(&format!("   {}", describe_convergence(took)));
        let when = took.map_or("not at all".into(), |took| format!("{} ms", took.as_millis()));
        self.promise(
            took.is_ok(),
            format!("after the heal every region counts all {sum} within 2 s ({when})"),
        );
        Ok(sum - before)
    }

    /// Wipes a store, then requests three times what is left.
    async fn wiped_and_spent(&mut self, cluster: &mut Cluster, before: u64) -> Result<(), String> {
        say::act(5, "The store of eu loses its data, and clients request three times the rest");
        let done = cluster.wipe_store(WIPED).await?;
        say::line(&format!("   {done}."));
        let took = exact_everywhere(cluster, before).await?;
        say::line(&format!("   {}", describe_convergence(took)));
        self.promise(
            took.is_ok(),
            format!("after the loss every region still counts all {before}"),
        );

        let rest = PER_DAY.saturating_sub(before);
        // Three regions, three times the rest: the whole rest to each.
        let each = u32::try_from(rest).map_err(|error| error.to_string())?;
        let load = Load { route: QUOTA, each, over: self.after };
        let counts = load.put_on(cluster).await?;
        let sum = before + counts.admitted();
        say::line(&format!("   {} requested, {} admitted.", counts.offered(), counts.admitted()));
        let took = exact_everywhere(cluster, sum).await?;
        self.promise(
            took.is_ok(),
            format!("in the end every region counts all {sum} that were admitted"),
        );

        self.promise(
            sum <= PER_DAY,
            format!("`strict`: {sum} of {PER_DAY} a day admitted, despite a cut and a lost store"),
        );
        if cluster.node(WIPED).store == "memory" {
            say::line(
                "   eu admits no more of this quota today, since its only node was lost with its store.",
            );
        } else {
            self.promise(
                sum * 100 >= PER_DAY * 99,
                "at least 99 % of the quota was admitted".into(),
            );
        }
        Ok(())
    }

    fn promise(&mut self, held: bool, what: String) {
        self.promises.push((held, what));
    }

    fn closing(&self) -> bool {
        say::line("\nWhat was promised:\n");
        for (held, what) in &self.promises {
            say::line(&format!("  {}  {what}", if *held { "ok    " } else { "BROKEN" }));
        }
        let broken = self.promises.iter().filter(|(held, _)| !held).count();
        say::line(&match broken {
            0 => "\nAll promises held.".into(),
            broken => format!("\n{broken} of {} promises were broken.", self.promises.len()),
        });
        broken == 0
    }
}

/// What a limit did in these windows.
fn row(name: &'static str, counts: &LoadCounts, windows: &[u64]) -> Row {
    let mut row = Row { name, ..Row::default() };
    for &window_id in windows {
        let (requests, admitted) = (counts.offered_in(window_id), counts.admitted_in(window_id));
        row.requests += requests;
        row.limit += PER_WINDOW;
        row.admitted += admitted;
        row.over += admitted.saturating_sub(PER_WINDOW);
        row.needless += requests.min(PER_WINDOW).saturating_sub(admitted);
    }
    row
}

/// The use of the daily quota that each region reports.
async fn used_by_region(cluster: &Cluster) -> Result<[u64; 3], String> {
    let mut views = [0; 3];
    for (view, region) in views.iter_mut().zip(REGIONS) {
        *view = cluster.used(region, QUOTA).await?;
    }
    Ok(views)
}

/// Waits until every region has the exact sum. Returns how long that took, or else their sums.
async fn exact_everywhere(
    cluster: &Cluster,
    sum: u64,
) -> Result<Result<Duration, [u64; 3]>, String> {
    let start = Instant::now();
    loop {
        let views = used_by_region(cluster).await?;
        let took = start.elapsed();
        if views == [sum; 3] {
            return Ok(Ok(took));
        }
        if took > CONVERGENCE {
            return Ok(Err(views));
        }
        sleep(POLL).await;
    }
}

fn describe_convergence(took: Result<Duration, [u64; 3]>) -> String {
    match took {
        Ok(took) => format!("Every region has the exact sum after {} ms.", took.as_millis()),
        Err(views) => format!("After 2 s the regions still have other sums: {}.", worded(views)),
    }
}

fn worded(views: [u64; 3]) -> String {
    let words: Vec<_> =
        REGIONS.iter().zip(views).map(|(region, used)| format!("{region} {used}")).collect();
    words.join(", ")
}

/// The quota starts anew at midnight UTC. A story that would run across it waits until it is over.
async fn wait_for_a_day_that_lasts(needed: Duration) {
    const DAY: u64 = 86_400;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let left = Duration::from_secs(DAY - now.as_secs() % DAY);
    if left < needed + Duration::from_secs(20) {
        say::line(&format!(
            "\nThe quota restarts at midnight UTC, in {} s. The demo waits for that.",
            left.as_secs()
        ));
        sleep(left + Duration::from_secs(1)).await;
    }
}
