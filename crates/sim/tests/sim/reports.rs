//! The text and HTML reports.

use tidegate_sim::{
    chaos::{Case, ChaosReport, Fault},
    page::Page,
    report::RunReport,
    run,
    scenario::Scenario,
};

use crate::scratch::dir;

const SCENARIO: &str = r#"
name = "<script>"
duration = "20s"
warm_up = 2
topology.regions = ["eu", "us"]
store_fault = [{ region = "us", start = "5s", end = "9s", gone = 1.0 }]
load = [
    { name = "apps", caller = "user", callers = 2, multiple = 0.2 },
    { name = "<script>", attributes = { user = "<script>" }, multiple = 3.0 },
]
policies = """
[[policy]]
name = "api"
key = ["user"]
limit = [{ name = "second", quota = 10, window = "1s", consistency = "strict" }]
[[policy]]
name = "other"
match = { route = "/other" }
key = ["user"]
limit = [{ name = "unused", quota = 5, window = "1s" }]
"""
"#;

fn simulate() -> RunReport {
    let scenario = Scenario::parse(SCENARIO, "s.toml", &dir("reports")).expect("a valid scenario");
    run(&scenario, 1).expect("a small run")
}

#[test]
fn html_starts_with_the_verdict_and_escapes_names() {
    let html = Page::of_run(&simulate(), "run <script>").to_html();

    let (verdict, details) = html.split_once("<details>").unwrap();
    for part in ["Incomplete", "over-admission</th><th>wrongful denials", "never charged</td>"] {
        assert!(verdict.contains(part), "{verdict}");
    }
    assert!(details.contains("store calls"), "{details}");
    assert!(!html.contains("<script"), "{html}");
}

#[test]
fn the_verdict_shows_the_worst_fault_for_each_measure() {
    let base = simulate();
    let results =
        [(Fault::None, 1.0, 0.0), (Fault::Partition, 80.0, 2.0), (Fault::Crash, 3.0, 46.0)];
    let cases = results.map(|(fault, over_admission, wrongful_denials)| {
        let mut report = base.clone();
        report.expect.wrongful_denials = Some(5.0);
        report.limits[0].over_admission_pct = Some(over_admission);
        report.limits[0].wrongful_denials_pct = Some(wrongful_denials);
        Case {
            variant: "configured".into(),
            configured: true,
            fault,
            description: String::new(),
            command: String::new(),
            report,
        }
    });
    let chaos = ChaosReport {
        abuser_cap: None,
        name: base.name,
        regions: base.order,
        seeds: vec![1],
        expect: base.expect,
        cases: cases.into(),
    };

    let text = Page::of_chaos(&chaos, "").to_string();
    let row = "80% (partition; 1% without faults) | ✗ 46% (crash; 0% without faults)";
    assert!(text.contains(row), "{text}");
}
