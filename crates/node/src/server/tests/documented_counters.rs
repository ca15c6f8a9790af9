//! Every counter exists from the start, with the labels that `docs/reference/configuration.md` lists, and no other.

use std::{collections::BTreeSet, fs};

use tidegate_core::policy::PolicySet;

use super::{config, start};
use crate::api::admin::Admin as _;

const DOCUMENT: &str = include_str!("../../../../../docs/reference/configuration.md");

fn policies(name: &str) -> String {
    format!(
        "[[policy]]\nname = \"{name}\"\nkey = [\"api_key\"]\n\
         [[policy.limit]]\nname = \"quota\"\nquantity = 9\nwindow = \"1h\"\nscope = \"global\"\n"
    )
}

/// A label and its values, as a cell of the table has them: `` `kind` (`timeout`, `broken`) ``.
fn labels(cell: &str) -> Vec<(&str, Vec<&str>)> {
    let mut labels: Vec<(&str, Vec<&str>)> = Vec::new();
    let mut within = false;
    // Each second piece stands between backticks.
    for (at, piece) in cell.split('`').enumerate() {
        match labels.last_mut() {
            _ if at % 2 == 0 => within = (within || piece.contains('(')) && !piece.contains(')'),
            Some((_, values)) if within => values.push(piece),
            _ => labels.push((piece, Vec::new())),
        }
    }
    labels
}

/// The series of all counters that are not of one peer, as they are written in a scrape.
fn documented(policy: &str) -> BTreeSet<String> {
    let metrics = DOCUMENT.split("\n## Metrics\n").nth(1).expect("there is a chapter on metrics");
    let rows = metrics.lines().filter_map(|line| line.strip_prefix("| `"));
    let mut all = BTreeSet::new();
    for row in rows {
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        let [names, "counter", cell, ..] = cells[..] else { continue };
        let mut series = vec![String::new()];
        for (label, values) in labels(cell) {
            let values = match label {
                "policy" => vec![policy],
                "limit" => vec!["quota"],
                "tier" => vec![""],
                _ => values,
            };
            let with = |start: &String| {
                let comma = if start.is_empty() { "" } else { "," };
                values
                    .iter()
                    .map(|value| format!("{start}{comma}{label}=\"{value}\""))
                    .collect::<Vec<_>>()
            };
            series = series.iter().flat_map(with).collect();
        }
        for name in names.split('`').step_by(2) {
            let line = |labels: &String| match &**labels {
                "" => name.to_owned(),
                labels => format!("{name}{{{labels}}}"),
            };
            all.extend(series.iter().map(line));
        }
    }
    all
}

/// The series of all counters in a scrape, all of which must be 0.
fn scraped(text: &str) -> BTreeSet<String> {
    let counters = text
        .lines()
        .filter(|line| line.split(['{', ' ']).next().is_some_and(|n| n.ends_with("_total")));
    let series =
        counters.map(|line| line.strip_suffix(" 0").unwrap_or_else(|| panic!("{line} is not 0")));
    series.map(str::to_owned).collect()
}

/// Names of all metrics of a kind, as the scrape declares them.
fn names_of<'a>(scrape: &'a str, kind: &'a str) -> impl Iterator<Item = &'a str> {
    let declared = scrape.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    declared.filter_map(move |line| line.strip_suffix(kind)?.strip_suffix(' '))
}

#[tokio::test]
async fn every_gauge_and_histogram_is_documented() {
    let home = tempfile::tempdir().unwrap();
    let store = "[store]\nkind = \"redis\"\nurl = \"redis://127.0.0.1:1/0\"\n";
    let config = config(home.path(), "eu", None, store);
    fs::write(home.path().join("policies.toml"), policies("first")).unwrap();
    let server = start(config).await;
    let scrape = server.status.render_metrics();
    for kind in ["gauge", "histogram"] {
        assert!(names_of(&scrape, kind).count() > 0, "there is a {kind}");
        for name in names_of(&scrape, kind) {
            let row = |line: &str| line.contains(&format!("`{name}`")) && line.contains(kind);
            assert!(DOCUMENT.lines().any(row), "docs/reference/configuration.md lacks the {kind} `{name}`");
        }
    }
}

#[tokio::test]
async fn every_counter_is_there_before_it_counts_and_is_documented() {
    let home = tempfile::tempdir().unwrap();
    let store = "[store]\nkind = \"redis\"\nurl = \"redis://127.0.0.1:1/0\"\n";
    let config = config(home.path(), "eu", None, store);
    fs::write(home.path().join("policies.toml"), policies("first")).unwrap();
    let server = start(config).await;
    assert_eq!(scraped(&server.status.render_metrics()), documented("first"));

    let second = PolicySet::parse(&policies("second")).unwrap();
    server.status.control.change_policies(|_| second);
    assert_eq!(scraped(&server.status.render_metrics()), documented("second"));
}
