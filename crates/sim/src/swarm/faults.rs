//! Generates random faults, using a separate random stream for each kind.

use std::fmt::Write;

use tidegate_core::time::Micros;

use super::{FaultKind, MIN_FAULT};
use crate::rng::RandomStream;

/// The maximum wall clock offset of a node, in milliseconds. A node that never reaches its store keeps this offset, and
/// rejects counts for windows beyond its next one.
const MAX_NODE_CLOCK: u64 = 400;

/// The upper bound on how long a replaced server keeps running, in milliseconds.
const MAX_LINGERS: u64 = 550;

/// Generates TOML tables for faults of the given kinds. All end within `safety` of the start of the load.
pub(super) fn draw(
    safety: Micros,
    seed: u64,
    regions: &[&str],
    nodes: u64,
    kinds: &[FaultKind],
) -> String {
    let mut text = String::new();
    let mut down = Vec::new();
    let safety = safety.as_millis();
    for kind in kinds {
        let random = RandomStream::new(seed, &kind.stream_label(), 0);
        FaultWriter { safety, regions, nodes, random, text: &mut text, down: &mut down }
            .write(*kind);
    }
    text
}

/// A node's downtime, in milliseconds.
struct Downtime {
    node: String,
    from: u64,
    to: u64,
}

/// Writes the faults of one kind.
struct FaultWriter<'a> {
    /// The length of the safety phase, in milliseconds.
    safety: u64,
    regions: &'a [&'a str],
    /// Nodes in each region.
    nodes: u64,
    random: RandomStream,
    text: &'a mut String,
    /// Nodes that are down already, and when.
    down: &'a mut Vec<Downtime>,
}

impl<'a> FaultWriter<'a> {
    fn pick(&mut self, n: u64) -> u64 {
        self.random.below(n)
    }

    fn one_of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.pick(all.len() as u64) as usize]
    }

    fn region(&mut self) -> &'a str {
        self.one_of(self.regions)
    }

    fn node(&mut self) -> String {
        let region = self.region();
        format!("{region}-{}", self.pick(self.nodes))
    }

    /// Returns a random `(start, end)` period in milliseconds, lasting between `MIN_FAULT` and `max`.
    fn time(&mut self, max: u64) -> (u64, u64) {
        let min = MIN_FAULT.as_millis();
        let length = min + self.pick(max.min(self.safety - 1) - min);
        let start = self.pick(self.safety - length);
        (start, start + length)
    }

    /// Returns a random fraction from 2% to 100%, biased toward small values.
    fn share(&mut self) -> f64 {
        self.one_of(&[0.02, 0.1, 0.3, 0.6, 1.0])
    }

    fn line(&mut self, text: std::fmt::Arguments<'_>) {
        self.text.write_fmt(text).expect("infallible");
        self.text.push('\n');
    }

    /// The two ends of a link: both regions, or both nodes.
    fn ends(&mut self) -> (String, String) {
        if self.pick(2) == 0 {
            return (self.region().to_owned(), "*".to_owned());
        }
        loop {
            let (from, to) = (self.node(), self.node());
            if from != to {
                return (from, to);
            }
            if self.nodes == 1 && self.regions.len() == 1 {
                return (from, "*".to_owned());
            }
        }
    }

    fn write(&mut self, kind: FaultKind) {
        for round in 0..=self.pick(2) {
            match kind {
                FaultKind::Reconfigure => self.reconfigure(round),
                FaultKind::Partition => {
                    let (from, (start, end)) = (self.region(), self.time(6_000));
                    self.line(format_args!("[[partition]]\nfrom = {from:?}\nto = \"*\"\nboth_ways = true\nstart = \"{start}ms\"\nend = \"{end}ms\""));
                }
                FaultKind::OneWayPartition => {
                    let ((from, to), (start, end)) = (self.ends(), self.time(6_000));
                    self.line(format_args!("[[partition]]\nfrom = {from:?}\nto = {to:?}\nstart = \"{start}ms\"\nend = \"{end}ms\""));
                }
                FaultKind::Flap => {
                    let ((from, to), (start, end)) = (self.ends(), self.time(6_000));
                    let on = 20 + self.pick(800);
                    let off = 20 + self.pick(800);
                    let both = self.pick(2) == 1;
                    self.line(format_args!("[[partition]]\nfrom = {from:?}\nto = {to:?}\nboth_ways = {both}\nstart = \"{start}ms\"\nend = \"{end}ms\"\non = \"{on}ms\"\noff = \"{off}ms\""));
                }
                FaultKind::Loss => {
                    let share = self.one_of(&[0.02, 0.1, 0.3, 0.6]);
                    self.link_fault(format_args!("loss = {share}"));
                }
                FaultKind::Duplicate => {
                    let share = self.share();
                    self.link_fault(format_args!("duplication = {share}"));
                }
                FaultKind::Reorder => {
                    let share = self.share();
                    let by = 50 + self.pick(2_000);
                    self.link_fault(format_args!("reorder = {share}\nreorder_by = \"{by}ms\""));
                }
                FaultKind::Corrupt => {
                    let share = self.one_of(&[0.02, 0.1, 0.3, 0.6]);
                    self.link_fault(format_args!("corrupt = {share}"));
                }
                FaultKind::SlowLink => {
                    let by = 50 + self.pick(1_500);
                    self.link_fault(format_args!("delay = \"{by}ms\""));
                }
                FaultKind::Pause => {
                    let (node, (at, end)) = (self.node(), self.time(5_000));
                    // Pauses of one node do not overlap.
                    let name = format!("pause of {node}");
                    if self.is_free(&name, at, end) {
                        let duration = end - at;
                        self.line(format_args!(
                            "[[pause]]\nnode = {node:?}\nat = \"{at}ms\"\nduration = \"{duration}ms\""
                        ));
                    }
                }
                FaultKind::Crash => self.crash("kept", ""),
                FaultKind::CrashWithStore => self.crash("lost", ""),
                FaultKind::OrderlyStop => self.crash("kept", "orderly = true"),
                FaultKind::SmallTables if round > 0 => {}
                FaultKind::SmallTables => {
                    let cached = self.one_of(&[2, 16, 100, 10_000]);
                    // Most scenarios have so few keys that only the smallest outbox overflows.
                    let outbox = self.one_of(&[10_000, 16, 1, 1]);
                    self.line(format_args!("[node]\nmax_cached = {cached}\nmax_outbox = {outbox}"));
                }
                FaultKind::OlderClock => {
                    let back = 1 + self.pick(600);
                    self.crash("kept", &format!("clock_back = \"{back}s\""));
                }
                FaultKind::RegionCrash => {
                    let (region, (at, end)) = (self.region(), self.time(3_000));
                    let store = self.one_of(&["kept", "lost"]);
                    for k in 0..self.nodes {
                        self.restart(&format!("{region}-{k}"), at, end, store, "");
                    }
                }
                FaultKind::NodeGone => {
                    // Keep each region's first node, so that the region can still serve requests.
                    let region = self.region();
                    let at = self.pick(self.safety);
                    let k = self.pick(self.nodes);
                    let node = format!("{region}-{k}");
                    if k > 0 && self.is_free(&node, at, u64::MAX) {
                        self.line(format_args!(
                            "[[restart]]\nnode = {node:?}\nat = \"{at}ms\"\nstore = \"kept\""
                        ));
                    }
                }
                FaultKind::StoreLate => {
                    let share = self.share();
                    let by = 10 + self.pick(300);
                    self.store_fault(format_args!("late = {share}\nlate_by = \"{by}ms\""));
                }
                FaultKind::StoreTwice => self.store_share("twice"),
                FaultKind::StoreNever => self.store_share("never"),
                FaultKind::StoreSlow => {
                    let share = self.share();
                    let by = 5 + self.pick(200);
                    self.store_fault(format_args!("slow = {share}\nslow_by = \"{by}ms\""));
                }
                FaultKind::StoreGone => self.store_share("gone"),
                FaultKind::StoreReject => self.store_share("reject"),
                FaultKind::StoreWipe => {
                    let region = self.region();
                    let at = self.pick(self.safety);
                    self.line(format_args!("[[store_loss]]\nregion = {region:?}\nat = \"{at}ms\""));
                }
                FaultKind::StoreRollback => {
                    let region = self.region();
                    let at = self.pick(self.safety);
                    // A lagging replica, or a dump from any time in the run.
                    let max_age = if round == 0 { 2_000 } else { 2_000 + at };
                    let back = 1 + self.pick(max_age);
                    self.line(format_args!(
                        "[[store_loss]]\nregion = {region:?}\nat = \"{at}ms\"\nback = \"{back}ms\""
                    ));
                }
                FaultKind::StoreSplit => {
                    let (region, (at, end)) = (self.region(), self.time(MAX_LINGERS));
                    let lingers = end - at;
                    let back = self.pick(2_000).min(at);
                    self.line(format_args!("[[store_loss]]\nregion = {region:?}\nat = \"{at}ms\"\nlingers = \"{lingers}ms\""));
                    if self.pick(2) == 1 && back > 0 {
                        self.line(format_args!("back = \"{back}ms\""));
                    }
                }
                // Handled by the scenario's store settings.
                FaultKind::StoreFull => {}
                FaultKind::ClockSkew => {
                    let region = self.region();
                    self.wrong_clock("store", region, 150, 200);
                }
                FaultKind::NodeClock => {
                    let node = self.node();
                    self.wrong_clock("node", &node, MAX_NODE_CLOCK, 500);
                }
                FaultKind::ClockStep => {
                    // Step the clock, and usually step it back later.
                    let (region, (at, end)) = (self.region(), self.time(6_000));
                    let by = 1 + self.pick(300);
                    let sides = self.one_of(&[["ahead", "behind"], ["behind", "ahead"]]);
                    let steps = if self.pick(4) == 0 { 1 } else { 2 };
                    for (side, at) in sides.into_iter().zip([at, end]).take(steps) {
                        self.line(format_args!(
                            "[[clock]]\nstore = {region:?}\nat = \"{at}ms\"\n{side} = \"{by}s\""
                        ));
                    }
                }
            }
        }
    }

    fn link_fault(&mut self, what: std::fmt::Arguments<'_>) {
        let ((from, to), (start, end)) = (self.ends(), self.time(6_000));
        let both = self.pick(2) == 1;
        self.line(format_args!("[[link_fault]]\nfrom = {from:?}\nto = {to:?}\nboth_ways = {both}\nstart = \"{start}ms\"\nend = \"{end}ms\"\n{what}"));
    }

    fn store_fault(&mut self, what: std::fmt::Arguments<'_>) {
        let (region, (start, end)) = (self.region(), self.time(5_000));
        self.line(format_args!(
            "[[store_fault]]\nregion = {region:?}\nstart = \"{start}ms\"\nend = \"{end}ms\"\n{what}"
        ));
    }

    /// Writes a store fault with `field` set to a random fraction.
    fn store_share(&mut self, field: &str) {
        let share = self.share();
        self.store_fault(format_args!("{field} = {share}"));
    }

    /// A clock that is off by up to `offset_ms`, and drifts by up to `drift_ppm`. `owner` is `node` or `store`.
    fn wrong_clock(&mut self, owner: &str, name: &str, offset_ms: u64, drift_ppm: u64) {
        let by = 1 + self.pick(offset_ms);
        let side = self.one_of(&["ahead", "behind"]);
        let drift = self.pick(2 * drift_ppm) as i64 - drift_ppm as i64;
        self.line(format_args!(
            "[[clock]]\n{owner} = {name:?}\n{side} = \"{by}ms\"\ndrift_ppm = {drift}"
        ));
    }

    fn crash(&mut self, store: &str, more: &str) {
        let (node, (at, end)) = (self.node(), self.time(3_000));
        self.restart(&node, at, end, store, more);
    }

    /// Changes the weights; some nodes restart meanwhile. The second change is later than the first.
    fn reconfigure(&mut self, round: u64) {
        let half = self.safety / 2;
        let at = 1 + round * half + self.pick(half / 2);
        let regions = self.regions;
        let mut weights: Vec<_> = regions.iter().map(|region| (*region, self.pick(10))).collect();
        if weights.iter().all(|(_, weight)| *weight == 0) {
            weights[0].1 = 1;
        }
        let weights: Vec<_> =
            weights.iter().map(|(r, weight)| format!("{r:?} = {weight}")).collect();
        let weights = weights.join(", ");
        self.line(format_args!("[[config]]\nat = \"{at}ms\"\nweights = {{ {weights} }}"));
        for region in regions {
            for k in 0..self.nodes {
                let start = at + self.pick((self.safety - at).min(3_000));
                let end = start + 50 + self.pick(500);
                if self.pick(2) > 0 && end < self.safety {
                    self.restart(&format!("{region}-{k}"), start, end, "kept", "");
                }
            }
        }
    }

    /// Writes a restart, unless the node is already down.
    fn restart(&mut self, node: &str, at: u64, end: u64, store: &str, more: &str) {
        if self.is_free(node, at, end) {
            let down = end - at;
            self.line(format_args!("[[restart]]\nnode = {node:?}\nat = \"{at}ms\"\ndown = \"{down}ms\"\nstore = \"{store}\"\n{more}"));
        }
    }

    /// Reserves a period for `name`. Returns `false` if it overlaps an earlier reservation.
    fn is_free(&mut self, name: &str, from: u64, to: u64) -> bool {
        let free = !self.down.iter().any(|d| d.node == name && from <= d.to && d.from <= to);
        if free {
            self.down.push(Downtime { node: name.to_owned(), from, to });
        }
        free
    }
}
