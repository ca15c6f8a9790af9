//! Formats a timeline for the terminal and the HTML report.

use std::{array, collections::BTreeMap, fmt};

use comfy_table::{Table, presets};

use super::{CallerDecision, Cause, Explanation};

/// The maximum number of rows of decisions. A longer timeline is shown in groups.
const MAX_ROWS: usize = 60;

const COLUMNS: [&str; 8] =
    ["time (s)", "region", "decision", "limit", "cost", "known", "true/quota", "data age"];

const LEGEND: &str = "\
known: the usage that the region knew of or, while its store is down, that the deciding node knew of.
true: the usage really admitted. Both include an admitted request.
data age: the age of the region's oldest data from another region.
A row of several decisions shows the first denial or the peak admission. Use --json for individual decisions.";

type Row = [String; COLUMNS.len()];

impl Explanation {
    /// Writes how often each cause occurred, and what it means.
    fn write_causes(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut counts = BTreeMap::<Cause, u64>::new();
        for group in &self.groups {
            *counts.entry(group.example.cause).or_default() += group.count;
        }
        for (Cause { name, description }, count) in counts {
            writeln!(f, "{count:>7} {name}: {description}")?;
        }
        Ok(())
    }

    /// The rows of decisions, each with its start time.
    fn rows(&self) -> Vec<(f64, Row)> {
        if self.decisions.len() <= MAX_ROWS {
            return self.decisions.iter().map(|one| (one.at_s, row(one))).collect();
        }

        // If some groups do not fit, drop the routine ones first.
        let mut groups: Vec<_> = self.groups.iter().collect();
        groups.sort_by_key(|group| group.example.cause.is_routine());
        let rows = groups.into_iter().take(MAX_ROWS).map(|group| {
            let mut cells = row(&group.example);
            if group.count > 1 {
                cells[0] = format!("{:.2}-{:.2}", group.start_s, group.end_s);
                cells[2] = format!("{} x{}", cells[2], group.count);
            }
            (group.start_s, cells)
        });
        rows.collect()
    }

    fn write_timeline(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rows = self.rows();
        let mut table = Table::new();
        table.load_style(presets::NOTHING).set_header(COLUMNS);
        table.add_rows(rows.iter().map(|(_, row)| row));
        for column in table.column_iter_mut() {
            column.set_padding((0, 2));
        }
        let time_width = usize::from(table.column_max_content_widths()[0]);
        let mut rendered = table.lines().map(|line| line.trim_end().to_owned());
        let header = rendered.next().unwrap_or_default();

        // Faults span all columns, so they are merged in after the layout.
        let mut lines = Vec::new();
        let event = |at_s: f64, text| (at_s, format!("{at_s:<time_width$.2}  {text}"));
        for fault in &self.faults {
            lines.push(event(fault.start_s, format!("-- fault: {} --", fault.what)));
            if fault.end_s > fault.start_s {
                lines.push(event(fault.end_s, format!("-- ended: {} --", fault.what)));
                // The caller may have stopped sending, so decisions alone would not show the recovery.
                for (at_s, limit, usage) in self.timeline.recoveries(fault.end_s) {
                    let text =
                        format!("-- recovered: all regions count at least {usage} for {limit} --");
                    lines.push(event(at_s, text));
                }
            }
        }
        lines.extend(rows.iter().map(|(at_s, _)| *at_s).zip(rendered));
        lines.sort_by(|a, b| a.0.total_cmp(&b.0));
        lines.dedup_by(|a, b| a == b && a.1.ends_with("--"));

        writeln!(f, "\n{header}")?;
        lines.iter().try_for_each(|(_, line)| writeln!(f, "{line}"))
    }
}

fn row(decision: &CallerDecision) -> Row {
    let name = decision.cause.name;
    let outcome = match decision.cause {
        Cause::ADMITTED | Cause::NO_RESPONSE => name.to_owned(),
        _ if decision.allowed => format!("admitted: {name}"),
        _ => format!("denied: {name}"),
    };
    let mut cells = vec![format!("{:.2}", decision.at_s), decision.region.clone(), outcome];
    if let Some(state) = decision.limits.first() {
        cells.extend([
            state.limit.clone(),
            state.cost.to_string(),
            state.known.to_string(),
            format!("{}/{}", libm::round(state.true_total * 10.0) / 10.0, state.quota),
        ]);
        cells.extend(state.staleness_ms.map(|age| format!("{:.2} s", age as f64 / 1e3)));
    }
    array::from_fn(|column| cells.get(column).cloned().unwrap_or_default())
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "Timeline of {}, seed {}\n", self.caller, self.seed)?;
        if self.groups.is_empty() {
            return writeln!(f, "This caller sent no requests in this run.");
        }

        self.write_causes(f)?;
        self.write_timeline(f)?;
        if self.groups.len() > MAX_ROWS {
            writeln!(f, "{} more rows are available with --json.", self.groups.len() - MAX_ROWS)?;
        }
        writeln!(f, "\n{LEGEND}")
    }
}
