//! The `chaos` command: its faults, its verdict, and the commands that it prints.

use std::{collections::BTreeSet, fs, path::Path, process::Command};

use serde_json::Value;

use crate::{documents::split, scratch::dir};

/// A token budget that is global and `eventual` by default.
const POLICIES: &str = "[[policy]]\nname = 'llm'\nkey = ['user']\non_store_failure = 'open'\n\
    limit = [{ name = 'budget', unit = 'tokens', quota = 100, window = 'day' }]\n";
const SCENARIO: &str = "name = 'mine'\nduration = '3s'\npolicies = 'policies.toml'\n\
    topology.regions = ['eu', 'us']\nload = [{ caller = 'user', unit = 'tokens', per_second = 5.0 }]\n";

/// Runs a shell command in the test's directory, asserts its exit code, and returns stdout, or stderr after an error.
#[track_caller]
fn shell(test: &str, command: &str, code: i32) -> String {
    let programs =
        Path::new(env!("CARGO_BIN_EXE_tidegate-sim")).parent().expect("a target directory");
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", command]).env("PATH", programs).current_dir(dir(test));

    let output = shell.output().expect("a shell");
    let stdout = String::from_utf8(output.stdout).expect("UTF-8 output");
    let stderr = String::from_utf8(output.stderr).expect("UTF-8 output");
    assert_eq!(output.status.code(), Some(code), "{command}\n{stdout}{stderr}");
    if code == 2 { stderr } else { stdout }
}

#[track_caller]
fn json(test: &str, command: &str, code: i32) -> Value {
    serde_json::from_str(&shell(test, &format!("{command} --json"), code)).expect("a JSON report")
}

fn write(test: &str, name: &str, text: &str) {
    fs::write(dir(test).join(name), text).expect("a writable folder");
}

fn cases(report: &Value) -> &[Value] {
    report["cases"].as_array().expect("a list of cases")
}

fn missed(case: &Value) -> bool {
    !case["report"]["missed"].as_array().expect("a list of missed expectations").is_empty()
}

#[test]
fn failure_prints_reproduction_command() {
    let test = "chaos-replay";
    write(test, "our team's.toml", POLICIES);
    let command = r#"tidegate-sim chaos "our team's.toml" --regions eu,us --seed 40 --seeds 2 --expect over_admission=0%"#;
    let report = json(test, &format!("{command} --report out.md"), 1);
    let text = fs::read_to_string(dir(test).join("out.md")).unwrap();
    assert_eq!(report["passed"], false);

    let is_printed = |case: &&Value| text.contains(case["command"].as_str().unwrap());
    let printed: Vec<_> = cases(&report).iter().filter(is_printed).collect();
    assert!(!printed.is_empty(), "{text}");
    assert!(text.contains("llm/budget (caller `user=abuser-1`)"), "{text}");
    for case in printed {
        let command = case["command"].as_str().unwrap();
        assert!(command.contains(&format!("--seed {}", case["report"]["seed"])), "{command}");

        let replay = json(test, command, 1);
        assert_eq!(cases(&replay), std::slice::from_ref(case), "including the trace hash");
        assert!(replay["explanation"]["caller"].as_str().unwrap().contains("abuser"), "{command}");
    }
}

#[test]
fn faults_hit_all_regions_and_configured_variant_decides() {
    let test = "chaos-verdict";
    let strict =
        POLICIES.replace("'open'", "'closed'").replace("unit", "consistency = 'strict', unit");
    write(test, "policies.toml", &strict);
    let command = "tidegate-sim chaos policies.toml --regions eu,us --expect over_admission=0%";
    let report = json(test, command, 0);
    let cases = cases(&report);

    let traces: BTreeSet<_> =
        cases.iter().map(|case| case["report"]["trace_hash"].as_str()).collect();
    assert_eq!(traces.len(), 16, "two variants, four faults and two seeds");
    let text = report.to_string();
    for region in ["eu", "us"] {
        for event in ["@ is partitioned", "node @-0 crashes", "store in @ loses"] {
            assert!(text.contains(&event.replace('@', region)), "{event}, {region}");
        }
    }

    assert!(cases.iter().any(|case| case["variant"] == "eventual" && missed(case)));
    shell(test, &format!("{command} --variant eventual"), 1);
    // A strict limit pays for its guarantee by denying requests while a store is down.
    shell(test, &format!("{command} --fault store-loss --expect wrongful_denials=1%"), 1);
}

#[test]
fn low_rate_limit_has_honest_requests_in_every_outage() {
    let test = "chaos-slow";
    let login = "[[policy]]\nname = 'login'\nkey = ['user']\n\
        limit = [{ name = 'tries', quota = 3, window = '15m', consistency = 'strict' }]";
    write(test, "p.toml", login);
    let command = "tidegate-sim chaos p.toml --regions eu,us --variant configured --fault store-loss \
        --expect wrongful_denials=0% --explain";

    for seed in 0..4 {
        let text = shell(test, &format!("{command} --seed {seed}"), 1);
        for part in
            ["login/tries (caller `user=honest-", "100 requests/s", "is one run", "deciding node"]
        {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(
            text.lines().any(|line| line.contains("Decisions for") && line.contains("store loss")),
            "{text}"
        );
    }
}

#[test]
fn unreached_quota_fails_unless_masked_by_another_limit() {
    let test = "chaos-unreached";
    let command = "tidegate-sim chaos p.toml --regions eu --fault none --expect over_admission=50%";
    let policies = |rate: u32, loose: &str| {
        format!(
            "[[policy]]\nname = 'api'\nkey = ['user']\nlimit = [\
             {{ name = 'rate', quota = {rate}, window = '1m' }}, {{ name = 'loose', window = '1m', {loose} }}]"
        )
    };

    write(test, "p.toml", &policies(10, "quota = 1_000"));
    shell(test, command, 0);

    // Here the rate limit only denies its own abuser.
    write(test, "p.toml", &policies(100_000, "unit = 'bytes', quota = 200_000_000_000_000"));
    assert!(shell(test, command, 1).contains("cannot be measured for api/loose"));
}

#[test]
fn each_figure_of_the_summary_has_a_row() {
    let test = "chaos-summary";
    write(test, "p.toml", include_str!("../../../../config/saas-plans.example.toml"));
    let command =
        "tidegate-sim chaos p.toml --regions us-east,eu-west,ap-south --fault store-loss --seed 1";
    let text = shell(test, command, 0);

    let [_, over, rest] = split(&text, ["`strict` has ", " over-admission, "]);
    let (denials, _) = rest.split_once(' ').unwrap();
    assert_ne!(over, "0%", "only the regional limit, which `strict` leaves alone, can be exceeded");
    for figure in [over, denials] {
        let mut rows = text.lines().filter(|line| line.contains("alternative)"));
        assert!(rows.any(|row| row.contains(&format!(" {figure}"))), "{figure}: {text}");
    }
}

#[test]
fn scripted_faults_replace_the_injected_ones() {
    let test = "chaos-scripted";
    write(test, "policies.toml", POLICIES);
    write(test, "s.toml", &format!("{SCENARIO}store_loss = [{{ region = 'eu', at = '1s' }}]"));

    let report = json(test, "tidegate-sim chaos s.toml --seed 3", 0);
    let [configured, strict] = cases(&report) else { panic!("{report}") };
    assert_eq!(configured["fault"], "scripted");
    assert_eq!(strict["variant"], "strict");
    let alone = json(test, "tidegate-sim run s.toml --seed 3", 0);
    assert_eq!(configured["report"]["trace_hash"], alone["trace_hash"]);
}

#[test]
fn invalid_input_is_rejected_with_a_hint() {
    let test = "chaos-errors";
    write(test, "policies.toml", POLICIES);
    write(test, "s.toml", SCENARIO);
    for (arguments, hint) in [
        ("missing.toml", "missing.toml"),
        ("policies.toml", "--regions us-east,eu-west"),
        ("policies.toml --regions eu --fault partition", "none, crash, store-loss"),
        ("s.toml --regions eu", "remove `--regions`"),
        ("s.toml --variant exact", "configured, strict"),
        ("s.toml --expect over=1%", "over_admission"),
        ("s.toml --explain nobody", "caller-0"),
        ("s.toml", "--fault none"),
    ] {
        let message = shell(test, &format!("tidegate-sim chaos {arguments}"), 2);
        assert!(message.contains(hint), "{arguments}: {message}");
    }
}

#[test]
fn the_documented_ci_job_passes_and_catches_a_regression() {
    let test = "chaos-ci";
    let guide = include_str!("../../../../docs/reference/simulator.md");
    let [_, policies, _] = split(guide, ["```toml\n", "```"]);
    let [_, command, _] = split(guide, ["run: |\n", "      - "]);

    write(test, "policies.toml", policies);
    shell(test, command, 0);
    fs::remove_file(dir(test).join("chaos.html")).expect("the job uploads this report");

    write(test, "policies.toml", &policies.replace("key =", "on_store_failure = 'closed'\nkey ="));
    assert!(shell(test, command, 1).contains("wrongful_denials"));
}
