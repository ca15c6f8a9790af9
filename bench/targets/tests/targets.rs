//! Tests the CLI's output and exit codes.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
};

use tidegate_sim::{run, scenario::Scenario};

const BASE: &str = r#"
name = "small"
windows = 3
warm_up = 1
policies = """
[[policy]]
name = "api"
key = ["user"]
on_store_failure = "closed"
[[policy.limit]]
name = "second"
quota = 100
window = "1s"
algorithm = "fixed-window"
scope = "global"
consistency = "eventual"
"""
[topology]
regions = ["eu", "us"]
[[load]]
caller = "user"
multiple = 1.0
"#;

const OPTIONS: &str = "[calm]\nload = { multiple = 0.2 }\n[hot]\nload = { multiple = 5.0 }\n\
    [flash]\nload = { split = { shape = \"flash\", add = 4.0 } }\n";

/// Creates a directory with a base scenario, options and the given `(id, grids)` targets.
fn targets_in(test: &str, targets: &[(&str, &str)]) -> PathBuf {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("targets-{test}"));
    fs::create_dir_all(&dir).expect("a writable folder");
    let write = |name: &str, text: &str| {
        fs::write(dir.join(name), text).expect("a writable folder");
    };
    write("base.toml", BASE);
    write("options.toml", OPTIONS);
    for (id, grids) in targets {
        let head = format!(
            "[target]\nid = \"{id}\"\nwhat = \"a test\"\nscenario = \"base.toml\"\noptions = \"options.toml\"\n\
             seeds = 2\nshort = {{ seeds = 1, set = {{ windows = 2 }} }}\n"
        );
        write(&format!("{id}.toml"), &format!("{head}{grids}"));
    }
    dir
}

fn measure(dir: &Path, more: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidegate-targets"));
    command.arg(dir).args(more).output().expect("it can be run")
}

fn text(bytes: &[u8]) -> &str {
    str::from_utf8(bytes).expect("text")
}

fn last_line(output: &Output) -> &str {
    text(&output.stdout).lines().last().unwrap_or_default()
}

/// Load far below the limit, so nothing is over-admitted or denied. A request near a window boundary may count in the
/// next window.
const MET: &str =
    "[[grid]]\nmode = \"eventual\"\ncells = [[[\"calm\"]]]\nover_worst = 0.0\nunder_mean = 5.0\n";
/// Heavy intercontinental load, which causes over-admission.
const MISSED: &str =
    "[[grid]]\nmode = \"eventual\"\ncells = [[[\"calm\", \"hot\"]]]\nover_mean = 0.5\n";

#[test]
fn exits_zero_when_all_targets_are_met() {
    let dir = targets_in("met", &[("A", MET), ("B", MET)]);
    let output = measure(&dir, &[]);
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    assert_eq!(last_line(&output), "2 of 2 targets met");
    assert!(text(&output.stderr).contains("4 of 4 runs"), "{}", text(&output.stderr));
    let short = measure(&dir, &["--short", "--jobs", "1"]);
    assert_eq!((short.status.code(), last_line(&short)), (Some(0), "2 of 2 targets met"));
    assert!(text(&short.stderr).contains("2 of 2 runs"), "{}", text(&short.stderr));
}

#[test]
fn missed_target_exits_one_and_is_reproducible() {
    let dir = targets_in("missed", &[("A", MET), ("B", MISSED)]);
    let kept = dir.join("kept");
    let output = measure(&dir, &["--keep", &kept.display().to_string()]);
    assert_eq!(output.status.code(), Some(1));
    assert_eq!(last_line(&output), "1 of 2 targets met");
    let line = text(&output.stdout).lines().find(|line| line.contains("| B ")).expect("a row");
    assert!(line.contains(" hot |") && line.contains("|  NO |"), "{line}");

    let scenario = kept.join("b-eventual-hot-over-mean.toml");
    let scenario = Scenario::load(&scenario).expect("a good scenario");
    let again = run(&scenario, scenario.seed).expect("little to measure");
    assert!(again.holds() && again.over.mean_pct > 0.5, "{again}");
}

#[test]
fn report_only_metric_never_fails() {
    let dir = targets_in("reported", &[("A", &MISSED.replace("0.5", "\"report\""))]);
    let output = measure(&dir, &["--json"]);
    assert_eq!(output.status.code(), Some(0));
    let json: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(json["lines"][0]["verdict"], "reported");
    assert!(json["lines"][0]["measured"].as_f64() > Some(0.5), "{json}");
}

#[test]
fn invalid_input_exits_two_with_all_errors() {
    let negative = MISSED.replace("0.5", "-1.0");
    let unknown = MET.replace("calm", "wild");
    let none = "[[grid]]\nmode = \"eventual\"\ncells = [[[\"calm\"]]]\n";
    let both = "[[grid]]\nmode = \"eventual\"\nover_mean = 1.0\n";
    let wrong = "set = { gossip_interval = \"0ms\" }\n[[grid]]\nmode = \"eventual\"\ncells = [[[\"calm\"]]]\nover_mean = 1.0\n";
    let all = [
        ("negative", &*negative),
        ("unknown", &*unknown),
        ("none", none),
        ("both", both),
        ("wrong", wrong),
    ];
    let dir = targets_in("mistakes", &all);
    assert_eq!(measure(&dir.join("missing"), &["--short"]).status.code(), Some(2));
    assert_eq!(measure(&dir, &["--only"]).status.code(), Some(2));
    let output = measure(&dir, &[]);
    assert_eq!(output.status.code(), Some(2));
    let reported = text(&output.stderr);
    for (id, part) in [
        ("negative", "over, mean: must be 0 or more"),
        ("unknown", "unknown option `wild`; available: calm, flash, hot"),
        ("none", "it has no measure"),
        ("both", "give either `cells` or `worlds`"),
        ("wrong", "gossip_interval"),
    ] {
        let found = reported
            .lines()
            .any(|line| line.contains(&format!("{id}.toml")) && line.contains(part));
        assert!(found, "{id}: {part} is not in {reported}");
    }
    assert!(output.stdout.is_empty());

    let good = targets_in("only", &[("A", MET), ("B", MISSED)]);
    assert_eq!(measure(&good, &["--only", "A"]).status.code(), Some(0));
    let output = measure(&good, &["--only", "A,C"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(text(&output.stderr).contains("unknown target `C`; available: A, B"));
    assert_eq!(measure(&good.join("nowhere"), &[]).status.code(), Some(2));
    assert_eq!(measure(&dir_without_targets(), &[]).status.code(), Some(2));
}

fn dir_without_targets() -> PathBuf {
    targets_in("empty", &[])
}

#[test]
fn rejected_mode_counts_as_miss() {
    let unknown = MET.replace("\"eventual\"", "\"perfect\"");
    let dir = targets_in("refused", &[("A", &unknown)]);
    let output = measure(&dir, &[]);
    assert_eq!((output.status.code(), last_line(&output)), (Some(1), "0 of 1 targets met"));
    assert_eq!(text(&output.stdout).matches("NO, rejected").count(), 2);
    assert!(text(&output.stdout).contains("The mode \"perfect\" was rejected"));
}

#[test]
fn json_is_one_line() {
    let dir = targets_in("json", &[("A", MET), ("B", MISSED)]);
    let output = measure(&dir, &["--json"]);
    assert_eq!(text(&output.stdout).lines().count(), 1);
    let json: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!((json["targets"].as_u64(), json["met"].as_u64()), (Some(2), Some(1)));
    assert_eq!(json["lines"][0]["verdict"], "met");
    assert_eq!(json["lines"][2]["verdict"], "missed");
}

#[test]
fn measures_random_scenarios() {
    let worlds = "[[grid]]\nmode = \"eventual\"\nviolations = { checkers = [\"gate\", \"durability\"], at_most = 0.0 }\n\
        [grid.worlds]\nregions = [2, 4]\nnodes_per_region = [1, 2]\nquota = [7, 100]\n\
        gossip_interval = [\"10ms\", \"1s\"]\nmultiple = [0.5, 10.0]\nloss = 0.3\nclocks = \"400ms\"\npartitions_within = \"2s\"\n";
    let dir =
        targets_in("worlds", &[("A", &format!("set = {{ converge_within = \"1s\" }}\n{worlds}"))]);
    let output = measure(&dir, &[]);
    assert_eq!(output.status.code(), Some(0), "{}{}", text(&output.stdout), text(&output.stderr));
    assert!(text(&output.stderr).contains("2 of 2 runs"));
}
