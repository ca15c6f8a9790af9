//! Variants of one scenario: they have the same requests, and differ only in their settings.

use std::{fs, process::Command};

use tidegate_core::time::Micros;
use tidegate_sim::{
    queue::SimTime,
    report::RunReport,
    scenario::{Scenario, ScenarioError, Variants},
    workload::ArrivalSource,
};

use crate::scratch::dir;

const BASE: &str = r#"
name = "quick"
windows = 6
warm_up = 1
policies = """
[[policy]]
name = "api"
key = ["user"]
[[policy.limit]]
name = "second"
quota = 200
window = "1s"
algorithm = "fixed-window"
scope = "global"
consistency = "eventual"
[[policy.limit]]
name = "here"
quota = 5000
window = "1s"
algorithm = "fixed-window"
scope = "region"
"""
[topology]
regions = ["eu", "us"]
[[load]]
caller = "user"
multiple = 2.0
split = "moving"
cost = { uniform = [1, 3] }
"#;

fn parse(variants: &str) -> Result<Variants, ScenarioError> {
    Variants::parse(&format!("{BASE}{variants}"), "s.toml", &dir("variants"))
}

#[track_caller]
fn result(variants: &str) -> Vec<RunReport> {
    let variants = parse(variants).unwrap_or_else(|error| panic!("{error}"));
    variants
        .all
        .iter()
        .map(|variant| tidegate_sim::run(&variant.scenario, 7).expect("a small run"))
        .collect()
}

const TWO: &str =
    "[[variant]]\nname = \"eventual\"\n[[variant]]\nname = \"slow\"\ngossip_interval = \"250ms\"\n";

#[test]
fn all_variants_see_the_same_requests() {
    let more = "[[variant]]\nname = \"two nodes\"\ntopology.nodes_per_region = 2\n\
        [[variant]]\nname = \"dead store\"\nstore_fault = [{ region = \"eu\", start = \"1s\", end = \"3s\", gone = 1.0 }]\n";
    let variants = parse(&format!("{TWO}{more}")).unwrap_or_else(|error| panic!("{error}"));
    let requests = |scenario: &Scenario| {
        let mut made = Vec::new();
        for source in &mut ArrivalSource::all(&scenario.loads, &[0], 7, Micros::from_secs(6)) {
            while let Some(at) = source.next(SimTime(0)) {
                made.push((at, source.arrival()));
            }
        }
        made
    };
    let first = requests(&variants.all[0].scenario);
    assert!(first.len() > 1_000);
    assert!(variants.all.iter().all(|variant| requests(&variant.scenario) == first));

    let reports = result(&format!("{TWO}{more}"));
    let report = |n: usize| &reports[n];
    for n in 1..4 {
        assert_eq!(report(n).offered, report(0).offered);
        assert_ne!(report(n).trace_hash, report(0).trace_hash);
        for (region, counts) in &report(n).regions {
            assert_eq!(counts.offered, report(0).regions[region].offered);
        }
    }
    assert_eq!(report(0).regions["eu"].without_store, 0);
    assert!(report(3).regions["eu"].without_store > 50);
}

#[test]
fn variants_apply_overrides_deterministically() {
    let reports = result(TWO);
    assert_eq!(reports, result(TWO));
    let [eventual, slow] = &reports[..] else { panic!("two") };
    assert!(slow.under.mean_pct > eventual.under.mean_pct, "{eventual}{slow}");
    assert!(slow.bytes_per_admitted < 0.7 * eventual.bytes_per_admitted, "{eventual}{slow}");
    // A variant without overrides matches the base scenario.
    let alone = BASE.to_owned();
    let scenario = Scenario::parse(&alone, "s.toml", &dir("variants")).expect("good");
    assert_eq!(tidegate_sim::run(&scenario, 7).expect("little"), *eventual);
}

#[test]
fn variant_policies_may_be_inline_or_in_file() {
    let wider = "[[policy]]\nname = \"api\"\nkey = [\"user\"]\n[[policy.limit]]\nname = \"second\"\nquota = 200\n\
        window = \"1s\"\nalgorithm = \"fixed-window\"\nscope = \"global\"\nconsistency = \"eventual\"\n";
    fs::write(dir("variants").join("wider.toml"), wider).expect("a writable folder");
    let reports = result(&format!(
        "{TWO}[[variant]]\nname = \"file\"\npolicies = \"wider.toml\"\n[[variant]]\nname = \"here\"\npolicies = '''\n{wider}'''\n"
    ));
    let names = |n: usize| {
        let limits = &reports[n].limits;
        limits.iter().map(|limit| limit.name.as_str()).collect::<Vec<_>>()
    };
    assert_eq!(names(0), ["api/second", "api/here"]);
    assert_eq!((names(2), names(3)), (vec!["api/second"], vec!["api/second"]));
}

#[test]
fn consistency_applies_to_global_limits_and_is_validated() {
    let reports = result("[[variant]]\nname = \"eventual\"\nconsistency = \"eventual\"\n");
    assert_eq!(reports[0].limits.len(), 2, "the regional one has no mode");
    let message =
        parse("[[variant]]\nname = \"exact\"\nconsistency = \"exactly\"\n").expect_err("no mode");
    for part in ["s.toml: variant \"exact\"", "limit \"second\"", "consistency", "exactly"] {
        assert!(message.to_string().contains(part), "{part:?} is not in {message}");
    }
}

#[test]
fn errors_name_their_variant() {
    let variant = |lines: &str| format!("[[variant]]\nname = \"v\"\n{lines}\n");
    for (variants, parts) in [
        (String::new(), &["nothing to compare", "[[variant]]"] as &[&str]),
        ("[[variant]]\ngossip_interval = \"1s\"\n".into(), &["variant 1: it has no `name`"]),
        (
            TWO.replace("slow", "eventual"),
            &["variant \"eventual\"", "another variant has the same name"],
        ),
        (variant("gosip = \"1s\""), &["variant \"v\"", "gosip"]),
        (
            variant("gossip_interval = \"0ms\"\ntopology.loss = 7.0"),
            &["variant \"v\": gossip", "topology.loss: 7"],
        ),
        (
            variant("seed = 3\nwindows = 9"),
            &["`seed` is the same for all", "`windows` is the same"],
        ),
        (variant("load = []"), &["`load` is the same for all"]),
        (variant("policies = \"none.toml\""), &["variant \"v\"", "none.toml"]),
        (variant("algorithm = 3"), &["variant \"v\"", "algorithm"]),
        (variant("variant = 3"), &["`variant`"]),
        (
            format!(
                "{TWO}[[variant]]\nname = \"wider\"\npolicies = '''\n[[policy]]\nname = \"api\"\nkey = [\"user\"]\n[[policy.limit]]\nname = \"second\"\nquota = 300\nwindow = \"1s\"\nalgorithm = \"fixed-window\"\nscope = \"region\"\n'''\n"
            ),
            &[
                "variant \"wider\": its requests would differ from those in \"eventual\"",
                "`per_second`",
            ],
        ),
        (
            format!("{TWO}[[variant]]\nname = \"us only\"\ntopology.regions = [\"us\"]\n"),
            &["its requests would differ"],
        ),
    ] {
        let message = parse(&variants).expect_err(&variants).to_string();
        for part in parts.iter().chain(&["s.toml"]) {
            assert!(message.contains(part), "{part:?} is not in {message:?}");
        }
    }
    let many: String = (0..17).map(|n| format!("[[variant]]\nname = \"{n}\"\n")).collect();
    assert!(parse(&many).expect_err("many").to_string().contains("at most 16"));
    // Errors in the shared part include line numbers.
    let message = Variants::parse(&format!("gosip = 3\n{BASE}{TWO}"), "s.toml", &dir("variants"));
    assert!(message.expect_err("unknown").to_string().contains("line 1"));
}

fn simulate(arguments: &[&str]) -> (Option<i32>, String, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_tidegate-sim")).args(arguments).output();
    let output = output.expect("it can be run");
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("text");
    (output.status.code(), text(output.stdout), text(output.stderr))
}

#[test]
fn chaos_runs_all_variants_and_each_one_decides_the_exit_code() {
    let path = dir("command").join("compare.toml");
    fs::write(&path, format!("{BASE}{TWO}")).expect("a writable folder");
    let path = path.display().to_string();
    let (code, json, _) = simulate(&["chaos", &path, "--fault=none", "--seed=7", "--json"]);
    assert_eq!(code, Some(0));
    let json: serde_json::Value = serde_json::from_str(&json).expect("only JSON");
    for (n, report) in result(TWO).iter().enumerate() {
        assert_eq!(json["cases"][n]["variant"], ["eventual", "slow"][n]);
        assert_eq!(json["cases"][n]["report"]["trace_hash"], report.trace_hash);
    }

    // Counts cannot reach another continent in five milliseconds.
    let hasty = format!("{BASE}{TWO}converge_within = '5ms'");
    let hasty_path = dir("command").join("hasty.toml").display().to_string();
    fs::write(&hasty_path, hasty).expect("a writable folder");
    let (code, table, _) = simulate(&["chaos", &hasty_path, "--fault=none"]);
    assert_eq!(code, Some(1), "{table}");
    assert!(table.contains("convergence") && table.contains("--variant slow"), "{table}");

    let (code, out, message) = simulate(&["run", &path]);
    assert_eq!((code, out.as_str()), (Some(2), ""));
    assert!(message.contains("chaos"), "{message}");
}
