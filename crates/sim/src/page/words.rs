//! Numbers and facts in the words of a page.

use super::{PageCell, PageColumn};
use crate::{ledger::Deviation, topology::Topology};

/// A number with two significant digits, or all before the point, and commas between thousands.
pub(super) fn number(value: f64) -> String {
    if value > 0.0 && value < 0.005 {
        return "under 0.01".into();
    }
    if value < 9.95 {
        let decimals = if value < 0.995 { 2 } else { 1 };
        return format!("{value:.decimals$}").trim_end_matches('0').trim_end_matches('.').into();
    }
    let digits = format!("{value:.0}");
    let groups = digits.as_bytes().rchunks(3).rev().map(String::from_utf8_lossy);
    groups.collect::<Vec<_>>().join(",")
}

pub(super) fn percent(value: f64) -> String {
    format!("{} %", number(value))
}

/// A number and its noun, such as `1 line` or `1,200 lines`.
pub(super) fn count(amount: u64, noun: &str) -> String {
    format!("{} {noun}{}", number(amount as f64), if amount == 1 { "" } else { "s" })
}

/// A time in the largest unit of which it has at least two.
pub(super) fn duration(seconds: f64) -> String {
    let units = [("days", 86_400.0), ("h", 3_600.0), ("min", 60.0)];
    let (unit, length) =
        units.into_iter().find(|(_, length)| seconds >= 2.0 * length).unwrap_or(("s", 1.0));
    format!("{} {unit}", number(seconds / length))
}

/// The sentence on what honest customers lose.
pub(super) fn honest_loss(refused_pct: Option<f64>) -> String {
    match refused_pct {
        None => "No customer of this traffic stays within the limit.".into(),
        Some(0.0) => "Customers within their limit lose no request.".into(),
        Some(part) => {
            format!("Customers within their limit lose {} of their requests.", percent(part))
        }
    }
}

/// The regions, their distances and their nodes.
pub(super) fn regions(topology: &Topology) -> String {
    let nodes = match topology.regions[0].nodes {
        1 => "one node".to_owned(),
        nodes => format!("{nodes} nodes"),
    };
    let names = topology.region_names().join(", ");
    let rows = topology.round_trips.iter().enumerate();
    let trips = rows.flat_map(|(at, row)| &row[..at]).map(|trip| trip.as_millis());
    match (trips.clone().min(), trips.max()) {
        (Some(least), Some(most)) if least < most => {
            format!("{names}, with {nodes} each and round trips of {least} to {most} ms")
        }
        (Some(trip), _) => format!("{names}, with {nodes} each and round trips of {trip} ms"),
        _ => format!("{names}, with {nodes}"),
    }
}

impl PageColumn {
    pub(super) fn new(title: &str, unit: &'static str) -> Self {
        Self { title: title.into(), unit }
    }
}

impl PageCell {
    /// An amount and its unit, which may be empty.
    pub(super) fn amount(value: f64, unit: &str) -> Self {
        let text = format!("{} {unit}", number(value)).trim_end().to_owned();
        Self { text, detail: String::new(), value: Some(value), worst: None }
    }

    /// A part in percent.
    pub(super) fn part(value: Option<f64>) -> Self {
        let text = match value {
            None => "-".into(),
            Some(0.0) => "none".into(),
            Some(value) => percent(value),
        };
        Self { text, detail: String::new(), value, worst: None }
    }

    /// A mean and the worst window, in percent.
    pub(super) fn deviation(Deviation { mean_pct, worst_pct }: Deviation) -> Self {
        let mut cell = Self { worst: Some(worst_pct), ..Self::part(Some(mean_pct)) };
        if percent(worst_pct) != percent(mean_pct) {
            (cell.text, cell.detail) = (percent(mean_pct), format!("worst {}", percent(worst_pct)));
        }
        cell
    }
}

#[cfg(test)]
mod tests {
    use super::number;

    #[test]
    fn numbers_are_short_and_small_ones_are_not_zero() {
        let values = [0.0, 0.001, 0.0149, 0.5, 0.999, 2.34, 9.96, 100.0, 1_234_567.8];
        let expected = ["0", "under 0.01", "0.01", "0.5", "1", "2.3", "10", "100", "1,234,568"];
        assert_eq!(values.map(number), expected);
    }
}
