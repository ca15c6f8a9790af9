//! Usage that is known only after the fact: reports and partial settlements.

use std::path::Path;

use tidegate_sim::{run, scenario::Scenario};

#[test]
fn skewed_reports_stay_close_to_global_budget() {
    for (algorithm, consistency) in [
        ("fixed-window", "strict"),
        ("fixed-window", "eventual"),
        ("token-bucket", "eventual"),
        ("sliding-window", "eventual"),
    ] {
        let text = format!(
            r#"
name = "{consistency} {algorithm}"
duration = "60s"
policies = """
[[policy]]
name = "tokens"
key = []
limit = [{{ name = "l", quota = 100000, window = "10s", algorithm = "{algorithm}", scope = "global", consistency = "{consistency}" }}]
"""
topology.regions = ["eu", "us", "ap"]
load = [{{ multiple = 2.0, split = "80/20", cost = {{ uniform = [100, 900] }}, streams = {{ duration = "200ms" }} }}]
"#
        );
        let report = run(&Scenario::parse(&text, "s.toml", Path::new(".")).unwrap(), 1).unwrap();
        assert!(
            report.holds() && report.over.mean_pct < 8.0 && report.under.mean_pct < 5.0,
            "{report}"
        );
    }
}
