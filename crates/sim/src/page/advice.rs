//! The page of `advise`: the choice for each limit, and its reasons.

use super::{
    Caution, ChartFigure, Page, PageCell, PageColumn, PagePart, PageRow, PageTable, charts,
    customers,
    words::{self, count, number, percent},
};
use crate::{
    advise::{
        Advice, CALM_OVER_MAX, CALM_REFUSED_MAX, CUT, Candidate, LimitAdvice, MEASURED, OUTAGE,
        Situation::{self, Calm, Cut, StoreLost},
        SituationFigures,
    },
    scenario::{RequestSource, Scenario, ScenarioLoad},
    timeline::Timeline,
};

impl Page {
    /// The page of the advice for a scenario. `command` repeats it.
    pub fn of_advice(scenario: &Scenario, advice: &Advice, command: String) -> Self {
        let (cut_s, outage_s) = (CUT.end - CUT.start, OUTAGE.end - OUTAGE.start);
        let violations = advice.violations();
        let checks = match violations.as_slice() {
            [] => "the checkers watched every run and found no violation".into(),
            found => format!("VIOLATIONS: {}", found.join("; ")),
        };
        let mut facts = vec![
            ("Regions", words::regions(&scenario.topology)),
            (
                "Runs",
                format!(
                    "each limit alone, for {MEASURED} s after a warm-up, with the same requests for all consistencies"
                ),
            ),
            ("Cut off", format!("{} reaches no other region for {cut_s} s", advice.cut_region)),
            (
                "Store lost",
                format!(
                    "the store of {} does not answer for {outage_s} s, and comes back empty",
                    advice.store_region
                ),
            ),
            ("Choice", rule(advice)),
            ("Checks", checks),
        ];
        facts.extend(scenario.loads.iter().filter_map(recorded_traffic));
        facts.extend(advice.left_out.iter().map(|why| ("Left out", why.clone())));
        let parts = advice.limits.iter().map(|limit| part(advice, limit)).collect();
        Self { title: advice.name.clone(), parts, facts, command }
    }
}

/// The fact that describes the access log or the trace of a load.
fn recorded_traffic(load: &ScenarioLoad) -> Option<(&'static str, String)> {
    let RequestSource::Recorded(recording) = &load.requests else { return None };
    let requests = &recording.requests;
    let found = format!(
        "{} of {} in {}",
        count(requests.len() as u64, "request"),
        count(load.callers.count(), "caller"),
        words::duration((requests.last()?.at - requests.first()?.at) as f64 / 1e6),
    );
    let (topic, read) = match recording.log_lines {
        None => ("Trace", found),
        Some(lines) => {
            let skipped = match lines - requests.len() {
                0 => "No line was skipped".into(),
                skipped => {
                    format!(
                        "Skipped as unreadable, empty or without a cost: {}",
                        count(skipped as u64, "line")
                    )
                }
            };
            ("Access log", format!("{}, with {found}. {skipped}", count(lines as u64, "line")))
        }
    };
    let replay = "A run has its busiest minute during the faults";
    Some((topic, format!("load `{}` has {read}. {replay}", load.name)))
}

/// Over-admission in units, for a quota that runs out once. A percentage of a large quota hides the amount.
fn over_units(limit: &LimitAdvice, run: &SituationFigures) -> Option<String> {
    run.over_units
        .filter(|units| limit.runs_out_once && *units > 0)
        .map(|units| count(units, "unit"))
}

/// The over-admission of the worst window, such as `12 %` or `450 units (0.05 %)`.
fn worst_over(limit: &LimitAdvice, run: &SituationFigures) -> String {
    let part = percent(run.over.worst_pct);
    over_units(limit, run).map_or_else(|| part.clone(), |units| format!("{units} ({part})"))
}

/// How the choice is made.
fn rule(advice: &Advice) -> String {
    format!(
        "the first of eventual and strict that {}, and {}. `expect` in the scenario can set each",
        over_rule(advice),
        honest_rule(advice)
    )
}

fn over_rule(advice: &Advice) -> String {
    match advice.expect.over_worst {
        None => format!("is over by {CALM_OVER_MAX} % at most on average while nothing fails"),
        Some(0.0) => "can never be over".into(),
        Some(most) => format!("is over by {most} % at most in every window of every run"),
    }
}

fn honest_rule(advice: &Advice) -> String {
    let (most, when) = match advice.expect.honest_refused {
        None => (CALM_REFUSED_MAX, "while nothing fails"),
        Some(most) => (most, "in every run"),
    };
    format!("refuses {most} % at most to customers within their limit {when}")
}

fn part(advice: &Advice, limit: &LimitAdvice) -> PagePart {
    let chosen = limit.chosen();
    let calm = chosen.when(Calm);
    let greedy = if limit.runs_out_once {
        format!(
            "A customer whose quota runs out at {} requests a second",
            number(limit.greedy_per_second)
        )
    } else {
        format!("A customer who asks for {} times the limit", number(limit.greedy_multiple))
    };
    let over = match (calm.over.mean_pct, calm.over.worst_pct) {
        (0.0, 0.0) => "gets nothing above it".into(),
        (0.0, _) => format!("gets up to {} above it, for a moment", worst_over(limit, calm)),
        _ if limit.runs_out_once => format!("gets {} above it", worst_over(limit, calm)),
        (mean, _) => format!("gets {} above it", percent(mean)),
    };
    let timelines = |of: fn(&SituationFigures) -> &Option<Timeline>| {
        let others = limit.candidates.iter().filter(|other| other.consistency != limit.take);
        let all = [chosen].into_iter().chain(others);
        all.filter_map(|each| Some((each.consistency.to_owned(), of(each.when(Cut)).as_ref()?)))
            .collect::<Vec<_>>()
    };
    let usage = charts::usage(
        "What the greedy customer got while a region was cut off",
        &limit.limit,
        &timelines(|run| &run.greedy_timeline),
    );
    let figures = [
        usage.map(|figure| ChartFigure { has_lead: true, ..figure }),
        charts::refusals(&timelines(|run| &run.timeline)),
    ];
    let verdict = if chosen.keeps_over && chosen.keeps_honest { "Take" } else { "Closest is" };
    let choice =
        chosen.consistency.to_owned() + if limit.take_wait.is_some() { " with wait" } else { "" };
    let spray = customers::spray(chosen).map(|text| format!("But the limit {text}. "));
    let spray = spray.unwrap_or_default();
    PagePart {
        subject: format!("{}, {} per {}", limit.limit, number(limit.quantity as f64), limit.window),
        headline: format!("{verdict} {choice}"),
        emphasis: choice,
        summary: format!("{greedy} {over}. {spray}{}", words::honest_loss(calm.honest_refused_pct)),
        cautions: [
            misses(advice, limit),
            impossible(limit),
            window_edge(advice, limit),
            reason(advice, limit),
            customers::wait(limit),
            trade_off(advice, limit),
            small_share(advice, limit),
        ]
        .into_iter()
        .flatten()
        .collect(),
        tables: vec![
            customers::table(advice, limit),
            over_table(advice, limit),
            price_table(advice, limit),
        ],
        figures: figures.into_iter().flatten().collect(),
    }
}

fn worst(candidate: &Candidate, measure: fn(&SituationFigures) -> f64) -> f64 {
    candidate.situations.iter().map(measure).fold(0.0, f64::max)
}

/// How a candidate misses the thresholds, as the end of a sentence; `None` if it keeps them.
fn shortcomings(advice: &Advice, candidate: &Candidate) -> Option<String> {
    let calm = candidate.when(Calm);
    let most_over = worst(candidate, |run| run.over.worst_pct);
    let over = match (advice.expect.over_worst, customers::spray(candidate)) {
        (Some(0.0), _) => "cannot promise that the limit is never exceeded".into(),
        (None, Some(spray)) if calm.over.mean_pct <= CALM_OVER_MAX => spray,
        (Some(most), Some(spray)) if most_over <= most => spray,
        (None, _) => {
            format!("is over by {} on average while nothing fails", percent(calm.over.mean_pct))
        }
        (Some(_), _) => format!("is over by up to {}", percent(most_over)),
    };
    let refused = match advice.expect.honest_refused {
        None => calm.honest_refused_pct.unwrap_or(0.0),
        Some(_) => worst(candidate, |run| run.honest_refused_pct.unwrap_or(0.0)),
    };
    let honest = match calm.honest_refused_pct {
        Some(_) => format!("refuses {} to customers within their limit", percent(refused)),
        None => {
            "cannot be judged by `honest_refused`, since no customer stays within the limit".into()
        }
    };
    let missed =
        [(!candidate.keeps_over).then_some(over), (!candidate.keeps_honest).then_some(honest)];
    Some(missed.into_iter().flatten().collect::<Vec<_>>().join(", and "))
        .filter(|text| !text.is_empty())
}

fn misses(advice: &Advice, limit: &LimitAdvice) -> Option<Caution> {
    let mut text = format!(
        "`{}` comes closest, but {}. Accept that with `expect.{}`, raise the limit, or give the limit a longer window.",
        limit.take,
        shortcomings(advice, limit.chosen())?,
        if limit.chosen().keeps_over { "honest_refused" } else { "over_worst" }
    );
    if !limit.chosen().keeps_honest && limit.take == "strict" {
        text += " A request that is refused while its share is transferred passes soon after: give the limit a `wait`, or set `retries = 1` if your clients retry.";
    }
    Some(Caution { title: "No consistency keeps both thresholds".into(), text, is_failure: true })
}

/// Why the tables lack some consistencies.
fn impossible(limit: &LimitAdvice) -> Option<Caution> {
    let (title, text) = ("Not possible for this limit".into(), limit.impossible.join(". ") + ".");
    (!limit.impossible.is_empty()).then_some(Caution { title, text, is_failure: false })
}

/// A user who allows no over-admission has a hard cap, such as a partner's. Its owner may count in other windows.
fn window_edge(advice: &Advice, limit: &LimitAdvice) -> Option<Caution> {
    let text = format!(
        "The limit holds in each fixed window. Across a window's end, {} units may pass within {}. For a cap in every interval, set the quota to half of the cap, or give each region a regional limit with a share of the rate.",
        number(2.0 * limit.quantity as f64),
        limit.window
    );
    let title = "Fixed windows have an edge".into();
    let matters = limit.has_fixed_windows && advice.expect.over_worst == Some(0.0);
    matters.then_some(Caution { title, text, is_failure: false })
}

/// Why the preferred consistencies were passed over.
fn reason(advice: &Advice, limit: &LimitAdvice) -> Option<Caution> {
    let before = limit.candidates.iter().take_while(|other| other.consistency != limit.take);
    let sentences: Vec<_> = before
        .filter_map(|other| {
            Some(format!("`{}` {}.", other.consistency, shortcomings(advice, other)?))
        })
        .collect();
    let title = "Why not the default".into();
    (!sentences.is_empty()).then(|| Caution { title, text: sentences.join(" "), is_failure: false })
}

/// What the choice costs when something fails.
fn trade_off(advice: &Advice, limit: &LimitAdvice) -> Option<Caution> {
    let (chosen, cut_s) = (limit.chosen(), CUT.end - CUT.start);
    if limit.take == "strict" {
        let mut text = format!(
            "While the store of a region is down, that region refuses every request. While {} is cut off, each side has only the units that it holds.",
            advice.cut_region,
        );
        if limit.cut_share > 0 {
            text += " Shares follow the weights of regions, so set `topology.weights` and the nodes' `cluster.regions` like your traffic.";
        }
        if let Some(part) = chosen.when(Cut).honest_refused_pct {
            text += &format!(
                " In {MEASURED} s with that region cut off for {cut_s} s, customers within their limit lose {}.",
                percent(part)
            );
        }
        return Some(Caution { title: "The price".into(), text, is_failure: false });
    }
    let text = format!(
        "When {} is cut off for {cut_s} s, that customer gets up to {} above the limit. It may get more if it is faster, or if the region stays cut off for longer. A `strict` fixed window allows no excess during a partition, but a region refuses every request while its store is down.",
        advice.cut_region,
        worst_over(limit, chosen.when(Cut)),
    );
    Some(Caution { title: "If a region is cut off for long".into(), text, is_failure: false })
}

/// A region without a whole unit of its own may admit nothing during a cut.
fn small_share(advice: &Advice, limit: &LimitAdvice) -> Option<Caution> {
    let region = &advice.cut_region;
    let text = format!(
        "The share of {region} is less than one unit. So while that region is cut off, a customer who calls only {region} may get nothing at all. To prevent that, give the regions more equal weights."
    );
    let matters = limit.take == "strict" && limit.cut_share == 0;
    matters.then_some(Caution { title: "Customers of one region".into(), text, is_failure: false })
}

fn situation_title(advice: &Advice, situation: Situation) -> String {
    match situation {
        Calm => "No fault".into(),
        Cut => format!("{} cut off", advice.cut_region),
        StoreLost => "Store lost".into(),
    }
}

fn rows(limit: &LimitAdvice, cells: impl Fn(&Candidate) -> Vec<PageCell>) -> Vec<PageRow> {
    let row = |candidate: &Candidate| PageRow {
        name: candidate.consistency.to_owned(),
        note: match candidate.consistency {
            "eventual" => "forecasts what other regions admit",
            _ => "each region has a share, and never exceeds it",
        }
        .into(),
        is_chosen: candidate.consistency == limit.take,
        cells: cells(candidate),
    };
    limit.candidates.iter().map(row).collect()
}

fn over_table(advice: &Advice, limit: &LimitAdvice) -> PageTable {
    let column = |situation| PageColumn::new(&situation_title(advice, situation), "% of the limit");
    let cell = |run: &SituationFigures| {
        let mut cell = PageCell::deviation(run.over);
        if let Some(units) = over_units(limit, run) {
            cell.detail =
                if cell.detail.is_empty() { units } else { format!("{}, {units}", cell.detail) };
        }
        cell
    };
    PageTable {
        title: "How far over the limit".into(),
        caption: format!(
            "What a greedy customer gets above the limit, on average and in the worst window. It sends {} requests a second, from all regions alike.",
            number(limit.greedy_per_second)
        ),
        first: "Consistency",
        columns: Situation::ALL.map(column).into(),
        rows: rows(limit, |candidate| candidate.situations.iter().map(cell).collect()),
    }
}

fn price_table(advice: &Advice, limit: &LimitAdvice) -> PageTable {
    let refused = |situation| {
        PageColumn::new(
            &format!("Refused: {}", situation_title(advice, situation).to_lowercase()),
            "% of requests",
        )
    };
    let others =
        [PageColumn::new("A check, p99", "ms"), PageColumn::new("Between regions, a month", "GB")];
    PageTable {
        title: "What it costs".into(),
        caption: format!(
            "With your {} requests a second. Refused is what customers within their limit lose in {MEASURED} s. The time of a check includes the limit's own wait and your clients' retries, if any.",
            number(limit.per_second)
        ),
        first: "Consistency",
        columns: Situation::ALL.map(refused).into_iter().chain(others).collect(),
        rows: rows(limit, |candidate| {
            let calm = candidate.when(Calm);
            let refused =
                candidate.situations.iter().map(|run| PageCell::part(run.honest_refused_pct));
            // The calls of streams take no time, and are not measured.
            let p99 = if calm.p99_ms > 0.0 {
                PageCell::amount(calm.p99_ms, "ms")
            } else {
                PageCell::part(None)
            };
            refused.chain([p99, PageCell::amount(calm.gb_per_month, "GB")]).collect()
        }),
    }
}
