//! Memory and open files of processes, as the operating system reports them, and the sizes of the nodes' tables.

use std::{collections::BTreeMap, fs, io, time::Duration};

use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::{self, Instant};

use crate::node::NodeClient;

/// Samples all nodes periodically.
#[derive(Debug)]
pub(super) struct MemoryWatch {
    processes: Mutex<BTreeMap<String, ProcessHistory>>,
    begun: Instant,
}

/// One node that has not restarted.
#[derive(Debug)]
struct ProcessHistory {
    node: NodeClient,
    pid: i32,
    samples: Vec<ProcessSample>,
}

#[derive(Debug, Clone, Copy)]
struct ProcessSample {
    at: Duration,
    resident_kib: u64,
    files: u64,
    sizes: TableSizes,
}

/// The sizes of a node's tables, by its metrics.
#[derive(Debug, Clone, Copy)]
pub(super) struct TableSizes {
    pub(super) keys: u64,
    /// Bytes of the counts.
    pub(super) counts: u64,
    /// Bytes of all tables.
    pub(super) tables: u64,
    /// Bytes in use by its allocator's count.
    pub(super) allocated: u64,
}

impl TableSizes {
    /// Memory that is allocated besides the tables, in KiB.
    const fn beside_kib(&self) -> u64 {
        self.allocated.saturating_sub(self.tables) / 1024
    }
}

/// The course of a figure: the median of the first quarter of the faults, the value after the quiet phase at the end,
/// and the maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) struct Course {
    pub(super) first: u64,
    pub(super) last: u64,
    pub(super) highest: u64,
}

/// The growth of one node's memory and files.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Growth {
    pub(super) node: String,
    pub(super) rss_kib: Course,
    /// The median in each quarter of the faults.
    rss_kib_by_quarter: Vec<u64>,
    /// By least squares over the second half of the faults.
    pub(super) rss_kib_per_minute: f64,
    /// `tidegate_cached_records`.
    pub(super) keys: Course,
    /// `tidegate_table_bytes` of these keys.
    pub(super) counts_bytes: Course,
    /// The sum of `tidegate_table_bytes`.
    pub(super) tables_bytes: Course,
    pub(super) tables_kib_per_minute: f64,
    /// `tidegate_allocated_bytes` less that.
    pub(super) beside_kib: Course,
    beside_kib_by_quarter: Vec<u64>,
    pub(super) beside_kib_per_minute: f64,
    pub(super) files: Course,
}

impl MemoryWatch {
    /// Monitors these nodes, each given with its process.
    pub(super) fn new(processes: impl Iterator<Item = (NodeClient, i32)>) -> Self {
        let life = |(node, pid): (NodeClient, i32)| {
            (node.name.clone(), ProcessHistory { node, pid, samples: Vec::new() })
        };
        Self { processes: Mutex::new(processes.map(life).collect()), begun: Instant::now() }
    }

    /// A node has restarted: its new process is not monitored.
    pub(super) fn restarted(&self, name: &str) {
        self.processes.lock().remove(name);
    }

    /// Samples periodically.
    pub(super) async fn sample_periodically(&self, every: Duration) {
        let mut turn = time::interval(every);
        loop {
            turn.tick().await;
            self.sample().await;
        }
    }

    /// Takes one sample.
    pub(super) async fn sample(&self) {
        let lives: Vec<_> =
            self.processes.lock().values().map(|life| (life.node.clone(), life.pid)).collect();
        for (node, pid) in lives {
            // A process that was just killed cannot be sampled.
            let (Ok(sizes), Ok((resident_kib, files))) =
                (table_sizes(&node).await, sample_process(pid))
            else {
                continue;
            };
            let at = self.begun.elapsed();
            if let Some(life) = self.processes.lock().get_mut(&node.name) {
                life.samples.push(ProcessSample { at, resident_kib, files, sizes });
            }
        }
    }

    /// The growth of the nodes that never restarted. `faults` is the time from the start to the end of the faults.
    pub(super) fn growth(&self, faults: Duration) -> Vec<Growth> {
        let processes = self.processes.lock();
        processes.iter().filter_map(|(name, life)| growth(name, &life.samples, faults)).collect()
    }
}

/// The sizes of a node's tables.
pub(super) async fn table_sizes(node: &NodeClient) -> Result<TableSizes, String> {
    let metrics = node.metrics().await?;
    let value = |series: &str| {
        let value = metrics.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok());
        value.ok_or_else(|| format!("{}: no {series}", node.name))
    };
    let tables = metrics.lines().filter(|line| line.starts_with("tidegate_table_bytes{"));
    Ok(TableSizes {
        keys: value("tidegate_cached_records ")?,
        counts: value("tidegate_table_bytes{table=\"counts\"} ")?,
        tables: tables.filter_map(|line| line.rsplit_once(' ')?.1.parse::<u64>().ok()).sum(),
        allocated: value("tidegate_allocated_bytes ")?,
    })
}

fn growth(name: &str, samples: &[ProcessSample], faults: Duration) -> Option<Growth> {
    let during_faults = samples.partition_point(|sample| sample.at <= faults);
    let course = |of: fn(&ProcessSample) -> u64| {
        let first = median(samples.get(..during_faults / 4)?.iter().map(of))?;
        let highest = samples.iter().map(of).max()?;
        Some(Course { first, last: of(samples.last()?), highest })
    };
    let by_quarter = |of: fn(&ProcessSample) -> u64| {
        let quarter = |n: usize| &samples[during_faults * n / 4..during_faults * (n + 1) / 4];
        (0..4).map(|n| median(quarter(n).iter().map(of))).collect::<Option<Vec<_>>>()
    };
    let second_half = &samples[during_faults / 2..during_faults];
    Some(Growth {
        node: name.into(),
        rss_kib: course(|sample| sample.resident_kib)?,
        rss_kib_by_quarter: by_quarter(|sample| sample.resident_kib)?,
        rss_kib_per_minute: slope(second_half, |sample| sample.resident_kib),
        keys: course(|sample| sample.sizes.keys)?,
        counts_bytes: course(|sample| sample.sizes.counts)?,
        tables_bytes: course(|sample| sample.sizes.tables)?,
        tables_kib_per_minute: slope(second_half, |sample| sample.sizes.tables / 1024),
        beside_kib: course(|sample| sample.sizes.beside_kib())?,
        beside_kib_by_quarter: by_quarter(|sample| sample.sizes.beside_kib())?,
        beside_kib_per_minute: slope(second_half, |sample| sample.sizes.beside_kib()),
        files: course(|sample| sample.files)?,
    })
}

fn median(values: impl Iterator<Item = u64>) -> Option<u64> {
    let mut values: Vec<_> = values.collect();
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}

/// How much a figure grows in a minute, by least squares.
fn slope(samples: &[ProcessSample], of: fn(&ProcessSample) -> u64) -> f64 {
    let n = samples.len() as f64;
    let points = samples.iter().map(|s| (s.at.as_secs_f64() / 60.0, of(s) as f64));
    let (x, y) = points.clone().fold((0.0, 0.0), |(x, y), p| (x + p.0 / n, y + p.1 / n));
    let (over, under) = points.fold((0.0, 0.0), |(over, under), p| {
        (over + (p.0 - x) * (p.1 - y), under + (p.0 - x) * (p.0 - x))
    });
    if under > 0.0 { over / under } else { 0.0 }
}

/// Resident KiB and open files of a process.
fn sample_process(pid: i32) -> io::Result<(u64, u64)> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let resident = resident.and_then(|line| line.split_whitespace().next()?.parse().ok());
    let files = fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64;
    Ok((resident.ok_or_else(|| io::Error::other("no VmRSS"))?, files))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_is_measured_and_a_constant_has_none() {
        let samples = |grow: u64| -> Vec<_> {
            let sample = |i: u64| ProcessSample {
                at: Duration::from_secs(i),
                resident_kib: 1_000 + i * grow,
                files: 9,
                sizes: TableSizes {
                    keys: if i < 80 { 40 + i * grow } else { 7 },
                    counts: 2_048,
                    tables: 4_096,
                    allocated: 8_192 + i * grow * 512,
                },
            };
            (0..=80).map(sample).collect()
        };
        let faults = Duration::from_secs(79);
        let level = growth("n", &samples(0), faults).expect("enough");
        assert_eq!(level.rss_kib, Course { first: 1_000, last: 1_000, highest: 1_000 });
        assert_eq!((level.rss_kib_per_minute, level.files.last), (0.0, 9));
        let grown = growth("n", &samples(2), faults).expect("enough");
        assert_eq!(grown.rss_kib, Course { first: 1_020, last: 1_160, highest: 1_160 });
        assert_eq!(grown.rss_kib_by_quarter, [1_020, 1_060, 1_100, 1_140]);
        assert_eq!(grown.keys, Course { first: 60, last: 7, highest: 198 });
        assert!((grown.rss_kib_per_minute - 120.0).abs() < 1e-6, "{grown:?}");
        assert_eq!(grown.beside_kib, Course { first: 14, last: 84, highest: 84 });
        assert!((grown.beside_kib_per_minute - 60.0).abs() < 1e-6, "{grown:?}");
        assert!(growth("n", &[], faults).is_none());
    }

    #[test]
    fn a_process_can_be_sampled() {
        let own = i32::try_from(std::process::id()).expect("small");
        let (resident, files) = sample_process(own).expect("it runs");
        assert!(resident > 100 && files >= 3, "{resident} KiB, {files} files");
    }
}
