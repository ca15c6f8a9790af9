//! What people decide by: advice, expectations, random faults, access logs, and reports with charts.

use std::{fs, process::Command};

use crate::scratch::folder;
use serde_json::Value;
use tidegate_sim::{
    advise::{Advice, Situation, advise},
    page::Page,
    run,
    scenario::{AdviceInput, RequestSource, Scenario},
    timeline::UsageScale,
};

/// Ten a second. Two callers stay within that, and one asks for three times as much.
const SECOND: &str = r#"
name = "</script>"
duration = "20s"
warm_up = 2
policies = """
[[policy]]
name = "api"
key = ["user"]
[[policy.limit]]
name = "second"
quantity = 10
window = "1s"
scope = "global"
consistency = "strict"
"""
[topology]
regions = ["eu", "us"]
[[load]]
name = "apps"
caller = "user"
callers = 2
multiple = 0.2
[[load]]
name = "=scraper"
attributes = { user = "scraper" }
multiple = 3.0
"#;
const OUTAGE: &str = "[[store_fault]]\nregion = 'us'\nstart = '5s'\nend = '9s'\ngone = 1.0\n";

/// A quota with a tier, beside a regional limit and one that no load meets.
const MONTH: &str = r#"
name = "month"
policies = """
[[policy]]
name = "api"
key = ["user"]
on_store_failure = "open"
limit = [
    { name = "month", quantity = 1_000, window = "month", scope = "global" },
    { name = "here", quantity = 1, window = "1m", scope = "region" },
]
tier.gold.quantity = { month = 1_000_000, here = 2 }
tier.silver.quantity = { here = 3 }
[[policy]]
name = "other"
match = { route = "/other" }
key = ["user"]
limit = [{ name = "hour", quantity = 5, window = "1h", scope = "global" }]
"""
gossip = "500ms"
[topology]
regions = ["eu", "us"]
[[load]]
attributes = { tier = "gold" }
caller = "user"
per_second = 1.0
"#;

fn advice(text: &str) -> (AdviceInput, Advice) {
    let input = AdviceInput::parse(text, "s.toml", &folder("advice")).expect("a good scenario");
    let advice = advise(&input, 1, 2, |_| ()).expect("a global limit");
    (input, advice)
}

/// Runs the executable in the folder of a test, with this text as `s.toml`. Returns the exit code and all output.
fn simulate(test: &str, text: &str, arguments: &str) -> (Option<i32>, String) {
    fs::write(folder(test).join("s.toml"), text).expect("a writable folder");
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidegate-sim"));
    let output = command.current_dir(folder(test)).args(arguments.split(' ')).output();
    let output = output.expect("it can be run");
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
}

#[test]
fn a_monthly_quota_runs_out_in_the_cut_and_may_be_eventual() {
    let (input, advice) = advice(MONTH);
    let [limit] = &advice.limits[..] else { panic!("{advice:?}") };
    assert_eq!((limit.take, limit.quantity), ("eventual", 1_000_000));
    assert_eq!(advice.left_out.len(), 2, "{:?}", advice.left_out);
    assert!(advice.holds(), "{:?}", advice.violations());
    let figures = |name, situation| limit.candidate(name).unwrap().when(situation);
    // 450 requests are left when the cut begins, and each side is asked for as many in it.
    let over = figures("eventual", Situation::Cut).over.worst_pct;
    assert!((0.02..0.06).contains(&over), "{over}");
    assert_eq!(figures("strict", Situation::Cut).over.worst_pct, 0.0);
    // One region of two refuses for 10 s of 180.
    let refused = |name| figures(name, Situation::StoreLost).honest_refused_pct.unwrap();
    assert!((0.5..8.0).contains(&refused("strict")) && refused("eventual") == 0.0);

    let page = Page::of_advice(&input.scenario, &advice, String::new()).to_string();
    assert!(page.contains("## api/month, 1,000,000 per month: Take eventual"), "{page}");
    let units = figures("eventual", Situation::Cut).over_units.unwrap();
    assert_eq!(units, (over * 1e4).round() as u64);
    assert!(page.contains(&format!("gets up to {units} units (0.0")), "{page}");
}

#[test]
fn a_few_attempts_are_used_up_quickly_and_a_small_region_has_no_share_of_them() {
    let text = format!("expect = {{ over_worst = '0%' }}{SECOND}")
        .replace("quantity = 10\nwindow = \"1s\"", "quantity = 5\nwindow = \"15m\"")
        .replace("duration = \"20s\"\nwarm_up = 2", "gossip = '500ms'")
        .replace(r#"["eu", "us"]"#, "['eu', 'us', 'ap']\nweights = { eu = 3, us = 6, ap = 1 }");
    let (input, advised) = advice(&text);
    let over = |name| advised.limits[0].candidate(name).unwrap().when(Situation::Cut).over_units;
    // Each side of the cut admits the whole limit.
    assert!(over("eventual") >= Some(5), "{:?}", over("eventual"));
    assert_eq!(over("strict"), Some(0));
    let page = Page::of_advice(&input.scenario, &advised, String::new()).to_string();
    assert!(page.contains("The share of ap is less than one unit."), "{page}");

    let bucket = "quantity = 2\nburst = 3\nalgorithm = 'token-bucket'";
    let text = text.replace("quantity = 5", bucket).replace("consistency = \"strict\"", "");
    let (input, advised) = advice(&text);
    let page = Page::of_advice(&input.scenario, &advised, String::new()).to_string();
    assert!(page.contains("`strict`: a token-bucket cannot be strict"), "{page}");
}

#[test]
fn a_login_limit_is_advised_against_a_spray_and_waits() {
    assert_login_advice("window = '15m'");
    assert_login_advice("window = '1m'\nwait = '20ms'");
}

fn assert_login_advice(limit: &str) {
    let text = SECOND
        .replace("quantity = 10\nwindow = \"1s\"", &format!("quantity = 5\n{limit}"))
        .replace("duration = \"20s\"\nwarm_up = 2", "")
        .replace(r#"["eu", "us"]"#, r#"["eu", "us", "ap"]"#);
    let (input, advice) = advice(&text);
    assert!(advice.holds(), "{:?}", advice.violations());
    let page = Page::of_advice(&input.scenario, &advice, String::new()).to_string();
    for part in [
        "Take strict with wait",
        "`eventual` gives 15 of 5 to a customer who sends to all regions at once",
        "sends 5 requests at once gets 5 with `wait = \"500ms\"`",
    ] {
        assert!(page.contains(part), "{page}");
    }
}

#[test]
fn an_override_of_another_limit_still_hides_later_overrides() {
    let overrides = "override = [
        { match = { user = 'caller-0' }, quantity = { here = 3 } },
        { match = { user = 'caller-*' }, quantity = { month = 5_000 } },
    ]";
    let text = MONTH.replace("tier.silver.quantity = { here = 3 }", overrides);
    let (_, advice) = advice(&text);
    assert_eq!(advice.limits[0].quantity, 1_000_000, "the quantity of the tier");
    assert_eq!(advice.limits[0].chosen().when(Situation::Calm).honest_refused_pct, Some(0.0));
    assert!(advice.holds(), "{:?}", advice.violations());
}

#[test]
fn advice_reports_what_it_read_of_an_access_log() {
    let log = "1000 eu ann 1\n\n1100 us bob 0\n1200 us eve 2\n1300 e\n1600 eu ann 1\n";
    fs::write(folder("advice").join("access.log"), log).unwrap();
    let load = "name = 'gateway'\nlog = { format = '$time $at $who $n', file = 'access.log', \
                region = 'at', caller = 'who', cost = 'n' }";
    let (input, advice) = advice(&MONTH.replace("per_second = 1.0", load));
    let page = Page::of_advice(&input.scenario, &advice, String::new()).to_string();
    let read = "load `gateway` has 6 lines, with 3 requests of 2 callers in 10 min. \
                Skipped as unreadable, empty or without a cost: 3 lines.";
    assert!(page.contains(read), "{page}");
    let RequestSource::Recorded(recording) = &input.scenario.loads[0].requests else { panic!() };
    let warnings = recording.warnings.concat();
    assert!(warnings.contains("1 of 5 lines") && warnings.contains("line 5: "), "{warnings}");
}

#[test]
fn expectations_change_the_advice_and_say_why() {
    let (input, advice) =
        advice(&format!("expect = {{ over_worst = '0%', honest_refused = '0.1%' }}{MONTH}"));
    assert_eq!(advice.limits[0].take, "strict");
    assert!(!advice.holds(), "strict refuses while a store is lost");
    let page = Page::of_advice(&input.scenario, &advice, String::new()).to_string();
    for line in [
        "No consistency keeps both thresholds",
        "`eventual` cannot promise",
        "Fixed windows have an edge",
    ] {
        assert!(page.contains(line), "{page}");
    }
}

#[test]
fn there_is_no_advice_without_a_choice() {
    for (from, to, expected) in [
        (r#"["eu", "us"]"#, r#"["eu"]"#, "name two regions or more"),
        (
            "scope = \"global\"\nconsistency = \"strict\"",
            "scope = 'region'",
            "api/second is regional",
        ),
        ("warm_up = 2", "expect = { over_worst = '1' }", "no percentage"),
    ] {
        let (code, message) = simulate("no-advice", &SECOND.replace(from, to), "advise s.toml");
        assert!(code == Some(2) && message.contains(expected), "{message}");
    }
}

#[test]
fn a_timeline_shows_the_busiest_caller_and_changes_nothing() {
    let text = format!("{SECOND}{OUTAGE}");
    let mut scenario = Scenario::parse(&text, "s.toml", &folder("timeline")).unwrap();
    let without = run(&scenario, 1).unwrap();
    scenario.has_timeline = true;
    let report = run(&scenario, 1).unwrap();
    assert_eq!(report.trace_hash, without.trace_hash);
    assert_eq!(report.honest_refused_pct, without.honest_refused_pct);
    let groups: Vec<_> = report.groups.iter().map(|g| (&*g.load, g.honest, g.callers)).collect();
    assert_eq!(groups, [("apps", true, 2), ("=scraper", false, 1)]);

    let timeline = report.timeline.unwrap();
    let usage = &timeline.limits[0];
    assert_eq!(
        (&*usage.caller, usage.scale, usage.allowed),
        ("user=scraper", UsageScale::PerWindow, 10.0)
    );
    let [eu, us] = &usage.series.values[..] else { panic!("two regions") };
    assert!(eu.iter().zip(us).all(|(eu, us)| (1.0..=10.0).contains(&(eu + us))), "{usage:?}");
    assert_eq!((usage.series.start_s, &us[3..7]), (2.0, &[0.0; 4][..]), "the outage");
    assert_eq!(timeline.faults[0].what, "store of us fails");
    let refused = &timeline.honest_refused_pct.values[0];
    assert!(
        refused[..3] == [0.0; 3] && refused[3..7].iter().any(|part| *part > 0.0),
        "{refused:?}"
    );
}

#[test]
fn the_ending_of_a_report_chooses_its_format_and_names_are_only_text() {
    let arguments = "run s.toml --report r.html --report r.csv --report r.json";
    let (code, message) = simulate("reports", SECOND, arguments);
    assert_eq!(code, Some(0), "{message}");
    let read = |name| fs::read_to_string(folder("reports").join(name)).unwrap();
    let html = read("r.html");
    assert_eq!(html.matches("</script>").count(), 2);
    assert!(html.contains("No limit was exceeded") && !html.contains("src="));
    let csv = read("r.csv");
    assert!(
        csv.contains("\"'=scraper, beyond the limit\"") && csv.contains(",\"eu\",2.000,"),
        "{csv}"
    );
    let json: Value = serde_json::from_str(&read("r.json")).unwrap();
    assert_eq!(json["timeline"]["limits"][0]["values"][0].as_array().unwrap().len(), 18);
}

#[test]
fn a_missed_expectation_has_its_story_its_fewest_faults_and_its_command() {
    let text = format!("expect = {{ over_worst = '0%', honest_refused = '2%' }}{SECOND}");
    assert_eq!(simulate("story", &text, "run s.toml").0, Some(0));
    let faults = "--faults=duplicate,region-crash";
    let (code, message) =
        simulate("story", &text, &format!("explore s.toml --seeds 0..4 {faults}"));
    assert_eq!(code, Some(1), "{message}");
    for part in ["`honest_refused` is", "Most affected: user=caller-", "faults alone: region-crash"]
    {
        assert!(message.contains(part), "{message}");
    }
    let replay =
        message.lines().find_map(|line| line.strip_prefix("- run it again: tidegate-sim "));
    assert_eq!(simulate("story", &text, replay.unwrap()).0, Some(1));

    let (_, message) = simulate("story", &format!("{text}{OUTAGE}"), "run s.toml");
    let last = message.lines().last().unwrap();
    assert!(
        last.contains("us refused a cost of 1") && last.ends_with("without its store"),
        "{message}"
    );
    let (_, message) = simulate("story", &text.replace("strict", "eventual"), "run s.toml");
    assert!(message.contains("Most affected: user=scraper under api/second"), "{message}");
    assert!(message.lines().last().unwrap().contains("admitted a cost of 1"), "{message}");
}

#[test]
fn an_expectation_that_cannot_be_measured_is_missed() {
    let text = format!("expect = {{ honest_refused = '50%' }}{}", SECOND.replace("0.2", "2.0"));
    let (code, message) = simulate("unmeasured", &text, "run s.toml");
    assert!(code == Some(1) && message.contains("no caller stays within its limit"), "{message}");
}

#[test]
fn a_chart_covers_a_run_of_any_length() {
    let mut scenario =
        Scenario::parse(&SECOND.replace("20s", "67s"), "s.toml", &folder("length")).unwrap();
    scenario.has_timeline = true;
    let series = &run(&scenario, 1).unwrap().timeline.unwrap().limits[0].series;
    assert_eq!(series.step_s * series.values[0].len() as f64, 64.0);
}

#[test]
fn advice_takes_the_busiest_minutes_of_a_trace_and_a_usual_caller() {
    let busy = (0..100).map(|n| format!("{},eu,ann\n", 1_000 + 2 * n));
    let trace = format!("time,region,caller\n0,us,probe\n{}", busy.collect::<String>());
    fs::write(folder("advice").join("long.csv"), trace).unwrap();
    let exempt = "override = [{ match = { user = 'probe' }, quantity = { month = 'unlimited' } }]";
    let text = MONTH
        .replace("per_second = 1.0", "trace = 'long.csv'")
        .replace("tier.silver.quantity = { here = 3 }", exempt);
    let limit = &advice(&text).1.limits[0];
    assert_eq!(limit.quantity, 1_000_000);
    // The run has 53 requests in 210 s. The whole trace has 0.08 a second.
    assert!((0.2..0.3).contains(&limit.per_second), "{}", limit.per_second);
}

#[test]
fn access_logs_of_several_regions_become_one_recording() {
    let home = folder("logs");
    let line = |ip, second| {
        format!(
            "{ip} - - [28/Mar/2027:10:00:0{second} +0000] \"GET / HTTP/1.1\" 200 1 \"-\" \"curl\"\n"
        )
    };
    fs::write(home.join("eu.log"), [line("b", 3), line("a", 1), line("a", 1)].concat()).unwrap();
    fs::write(home.join("us.log"), line("b", 2)).unwrap();
    let json = "{\"ts\": 1.5, \"at\": \"us\", \"n\": 7}\n{\"ts\": 1, \"at\": \"eu\", \"n\": 0}\n";
    fs::write(home.join("all.json"), json).unwrap();
    let requests = |log: &str| {
        let text = format!("{SECOND}[[load]]\ncaller = 'user'\nlog = {{ {log} }}");
        let scenario =
            Scenario::parse(&text, "s.toml", &home).map_err(|error| error.to_string())?;
        let RequestSource::Recorded(recording) = &scenario.loads[2].requests else { panic!() };
        let each = recording.requests.iter().map(|r| (r.at / 1_000, r.region, r.caller, r.cost));
        Ok::<_, String>(each.collect::<Vec<_>>())
    };
    let nginx =
        "format = 'nginx', files = { eu = 'eu.log', us = 'us.log' }, caller = 'remote_addr'";
    let expected = vec![(0, 0, 1, 1), (500, 0, 1, 1), (1_000, 1, 0, 1), (2_000, 0, 0, 1)];
    assert_eq!(requests(nginx), Ok(expected));
    let json = "format = 'json', file = 'all.json', time = 'ts', region = 'at', cost = 'n'";
    assert_eq!(requests(json), Ok(vec![(0, 1, 0, 7)]));
    for (log, expected) in [
        (nginx.replace("remote_addr", "ip"), "eu.log: line 1: no column is called `ip`"),
        (nginx.replace("eu =", "mars ="), "no region is called `mars`"),
        (json.replace("region = 'at', ", ""), "`file` and the column `region`"),
    ] {
        let message = requests(&log).unwrap_err();
        assert!(message.contains(expected), "{message}");
    }
}
