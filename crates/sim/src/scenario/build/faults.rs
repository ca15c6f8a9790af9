//! Validates the faults of a scenario: nodes and regions exist, times lie within the load, shares are between 0 and 1.

use tidegate_core::{ids::RegionNumber, region_weights::RegionWeights, time::Micros};

use super::ScenarioErrors;
use crate::{
    duration::DurationText,
    queue::SimTime,
    scenario::{
        ClockFault, Lie, NodePause, RegionChange, Restart, RunSchedule, ScenarioFaults, StoreFault,
        StoreLoss,
        file::ScenarioFile,
        file_faults::{
            ClockFaultTable, LieTable, LinkFaultTable, PartitionTable, PauseTable,
            RegionChangeTable, RestartTable, StoreFaultTable, StoreLossTable,
        },
    },
    topology::{LinkFault, LinkPartition, NodeSelector, Topology},
};

/// The maximum number of flaps in one partition table.
const MAX_FLAPS: u64 = 1_000;
/// The maximum number of faults of each kind.
const MAX_FAULTS: usize = 1_000;
/// The largest offset of a clock: a day.
const MAX_OFFSET: Micros = Micros::from_secs(86_400);
/// The maximum clock drift in ppm (1%).
const MAX_DRIFT: i64 = 10_000;

/// Validates a scenario's faults and adds the link faults to `topology`.
pub(super) fn build(
    errors: &mut ScenarioErrors,
    file: &ScenarioFile,
    topology: &mut Topology,
    schedule: &RunSchedule,
) -> ScenarioFaults {
    let names = topology.nodes().iter().map(|(_, id)| id.node.to_string()).collect();
    let faults = ScenarioFaults::default();
    let mut builder = FaultBuilder { errors, topology, schedule, names, faults };
    builder.add_each("partition", &file.partition, FaultBuilder::add_partition);
    builder.add_each("link_fault", &file.link_fault, FaultBuilder::add_link_fault);
    builder.add_each("restart", &file.restart, FaultBuilder::add_restart);
    builder.add_each("pause", &file.pause, FaultBuilder::add_pause);
    builder.add_each("lie", &file.lie, FaultBuilder::add_lie);
    builder.add_each("store_fault", &file.store_fault, FaultBuilder::add_store_fault);
    builder.add_each("store_loss", &file.store_loss, FaultBuilder::add_store_loss);
    builder.add_each("clock", &file.clock, FaultBuilder::add_clock);
    builder.add_each("config", &file.config, FaultBuilder::add_config);
    builder.faults
}

struct FaultBuilder<'a> {
    errors: &'a mut ScenarioErrors,
    topology: &'a mut Topology,
    schedule: &'a RunSchedule,
    /// Names of nodes, by index.
    names: Vec<String>,
    faults: ScenarioFaults,
}

impl FaultBuilder<'_> {
    /// Adds all tables of one kind. Errors identify a table by kind and number.
    fn add_each<T>(&mut self, kind: &str, tables: &[T], add: fn(&mut Self, &str, &T)) {
        let length = tables.len();
        if length > MAX_FAULTS {
            let message = format!("{length} entries; at most {MAX_FAULTS} are allowed");
            return self.errors.add(kind, message);
        }

        for (n, table) in tables.iter().enumerate() {
            add(self, &format!("{kind} {}", n + 1), table);
        }
    }

    /// Converts an offset from the start of the load to an instant, which must fall within the load.
    fn moment(&mut self, location: &str, field: &str, after: Micros) -> SimTime {
        let at = self.schedule.load_start + after;
        if at > self.schedule.load_end {
            let all = self.schedule.load_end.since(self.schedule.load_start).as_millis();
            let message = format!("{} ms is after the load's end at {all} ms", after.as_millis());
            self.errors.add(&format!("{location}, {field}"), message);
        }
        at
    }

    fn span(
        &mut self,
        location: &str,
        start: DurationText,
        end: DurationText,
    ) -> (SimTime, SimTime) {
        let start = self.moment(location, "start", start.0);
        let end = self.moment(location, "end", end.0);
        if start >= end {
            self.errors.add(location, "`end` must be after `start`");
        }
        (start, end)
    }

    fn node(&mut self, location: &str, name: &str) -> Option<usize> {
        let at = self.names.iter().position(|node| node == name);
        if at.is_none() {
            let names = self.names.join(", ");
            self.errors.add(location, format_args!("unknown node `{name}`; available: {names}"));
        }
        at
    }

    fn region(&mut self, location: &str, name: &str) -> Option<usize> {
        self.errors.region(location, self.topology, name)
    }

    /// Resolves a name to a node or, failing that, a region.
    fn end(&mut self, location: &str, name: &str) -> Option<NodeSelector> {
        match self.names.iter().position(|node| node == name) {
            Some(node) => Some(NodeSelector::Node(node)),
            None => self.region(location, name).map(NodeSelector::Region),
        }
    }

    /// Returns the directed endpoint pairs that a link fault affects.
    fn pairs(
        &mut self,
        location: &str,
        from: &str,
        to: &str,
        both_ways: bool,
    ) -> Vec<(NodeSelector, NodeSelector)> {
        let Some(from) = self.end(&format!("{location}, from"), from) else { return Vec::new() };
        let regions = self.topology.regions.len();
        let others: Vec<NodeSelector> = if to == "*" {
            let home = match from {
                NodeSelector::Region(region) => region,
                NodeSelector::Node(node) => self.topology.nodes()[node].0,
            };
            (0..regions).filter(|at| *at != home).map(NodeSelector::Region).collect()
        } else {
            self.end(&format!("{location}, to"), to).into_iter().collect()
        };
        let mut pairs = Vec::new();
        for to in others {
            if from == to {
                let kind = if matches!(from, NodeSelector::Node(_)) { "node" } else { "region" };
                self.errors.add(location, format_args!("`from` and `to` are the same {kind}"));
            }
            pairs.push((from, to));
            if both_ways {
                pairs.push((to, from));
            }
        }
        pairs
    }

    fn add_partition(&mut self, location: &str, partition: &PartitionTable) {
        let (start, end) = self.span(location, partition.start, partition.end);
        let times = self.flaps(location, partition, start, end);
        for (from, to) in self.pairs(location, &partition.from, &partition.to, partition.both_ways)
        {
            let partitions =
                times.iter().map(|&(start, end)| LinkPartition { from, to, start, end });
            self.topology.partitions.extend(partitions);
        }
    }

    /// Returns the periods in which a link is down. There are several if it flaps.
    fn flaps(
        &mut self,
        location: &str,
        partition: &PartitionTable,
        start: SimTime,
        end: SimTime,
    ) -> Vec<(SimTime, SimTime)> {
        let (on, off) = match (partition.on, partition.off) {
            (None, None) => return vec![(start, end)],
            (Some(on), Some(off)) if on.0 > Micros::ZERO && off.0 > Micros::ZERO => (on.0, off.0),
            _ => {
                self.errors.add(location, "a flapping link needs `on` and `off`, both above 0: the duration of each outage, and the time between outages");
                return Vec::new();
            }
        };
        let period = on + off;
        let count = end.since(start).0.div_ceil(period.0);
        if count > MAX_FLAPS {
            self.errors.add(
                location,
                format_args!("the link flaps {count} times, but the maximum is {MAX_FLAPS}; increase `on` and `off`"),
            );
            return Vec::new();
        }
        (0..count)
            .map(|n| start + period.times(n))
            .map(|down| (down, (down + on).min(end)))
            .collect()
    }

    fn add_link_fault(&mut self, location: &str, fault: &LinkFaultTable) {
        let (start, end) = self.span(location, fault.start, fault.end);
        for (field, share) in [
            ("loss", fault.loss),
            ("duplication", fault.duplication),
            ("reorder", fault.reorder),
            ("corrupt", fault.corrupt),
        ] {
            self.errors.share(&format!("{location}, {field}"), share);
        }
        if fault.reorder > 0.0 && fault.reorder_by.is_none() {
            self.errors.add(
                location,
                "`reorder` without `reorder_by`; add the delay, such as `reorder_by = \"200ms\"`",
            );
        }
        for (from, to) in self.pairs(location, &fault.from, &fault.to, fault.both_ways) {
            self.topology.link_faults.push(LinkFault {
                from,
                to,
                start,
                end,
                loss: fault.loss,
                duplication: fault.duplication,
                reorder: fault.reorder,
                reorder_by: fault.reorder_by.unwrap_or_default().0,
                corrupt: fault.corrupt,
                delay: fault.delay.unwrap_or_default().0,
            });
        }
    }

    fn add_config(&mut self, location: &str, config: &RegionChangeTable) {
        let at = self.moment(location, "at", config.at.0);
        if self.faults.configs.last().is_some_and(|earlier| earlier.at >= at) {
            self.errors.add(location, "`at` must be later than in the previous entry");
        }
        let region = |builder: &mut Self, name: &String| {
            let at = builder.region(location, name)?;
            Some(RegionNumber::of(&builder.topology.regions[at].name))
        };
        let named = config.weights.iter().filter(|(_, weight)| **weight > 0);
        let weights = named.filter_map(|(name, weight)| Some((region(self, name)?, *weight)));
        let split = RegionWeights::new(&weights.collect::<Vec<_>>());
        let gone: Vec<_> = config.gone.iter().filter_map(|name| region(self, name)).collect();
        match split {
            Ok(weights) => self.faults.configs.push(RegionChange { at, weights, gone }),
            Err(error) => self.errors.add(&format!("{location}, weights"), error),
        }
    }

    fn add_restart(&mut self, location: &str, restart: &RestartTable) {
        let at = self.moment(location, "at", restart.at.0);
        let down = restart.down.map(|length| length.0);
        if let Some(down) = down {
            self.moment(location, "at + down", restart.at.0 + down);
        }
        let Some(node) = self.node(location, &restart.node) else { return };
        let clock_back = restart.clock_back.unwrap_or_default().0;
        if clock_back > MAX_OFFSET {
            self.errors.add(&format!("{location}, clock_back"), "more than a day");
        }
        if down.is_none() && clock_back > Micros::ZERO {
            self.errors.add(
                &format!("{location}, clock_back"),
                "the node never restarts, since it has no `down`",
            );
        }
        let store = restart.store;
        let is_graceful = restart.orderly;
        let restart = Restart { node, at, down, store, is_graceful, clock_back };
        let end = |restart: &Restart| restart.down.map_or(SimTime(u64::MAX), |d| restart.at + d);
        let overlaps =
            |other: &Restart| other.node == node && at <= end(other) && other.at <= end(&restart);
        if self.faults.restarts.iter().any(overlaps) {
            self.errors.add(location, "the node is still down from another restart");
        }
        self.faults.restarts.push(restart);
    }

    fn add_pause(&mut self, location: &str, pause: &PauseTable) {
        let at = self.moment(location, "at", pause.at.0);
        self.moment(location, "at + duration", pause.at.0 + pause.duration.0);
        if pause.duration.0 == Micros::ZERO {
            self.errors.add(location, "`duration` must be above 0");
        }
        let Some(node) = self.node(location, &pause.node) else { return };
        let pause = NodePause { node, at, duration: pause.duration.0 };
        let overlaps = |other: &NodePause| {
            other.node == node && at <= other.at + other.duration && other.at <= at + pause.duration
        };
        if self.faults.pauses.iter().any(overlaps) {
            self.errors.add(location, "the node is still stopped by another pause");
        }
        self.faults.pauses.push(pause);
    }

    fn add_lie(&mut self, location: &str, lie: &LieTable) {
        let (start, end) = self.span(location, lie.start, lie.end);
        let node = self.node(location, &lie.node);
        self.faults.lies.extend(node.map(|node| Lie { node, start, end, claims: lie.claims }));
    }

    fn add_store_fault(&mut self, location: &str, fault: &StoreFaultTable) {
        let (start, end) = self.span(location, fault.start, fault.end);
        let shares = [
            ("late", fault.late),
            ("twice", fault.twice),
            ("never", fault.never),
            ("slow", fault.slow),
            ("gone", fault.gone),
            ("reject", fault.reject),
        ];
        for (field, share) in shares {
            self.errors.share(&format!("{location}, {field}"), share);
        }
        if shares.iter().map(|(_, share)| share).sum::<f64>() > 1.0 {
            self.errors.add(
                location,
                "`late`, `twice`, `never`, `slow`, `gone` and `reject` add up to more than 1",
            );
        }
        for (field, share, by) in
            [("late", fault.late, fault.late_by), ("slow", fault.slow, fault.slow_by)]
        {
            if share > 0.0 && by.is_none() {
                self.errors.add(location, format_args!(
                    "`{field}` without `{field}_by`; add the delay, such as `{field}_by = \"50ms\"`"));
            }
        }
        let Some(region) = self.region(&format!("{location}, region"), &fault.region) else {
            return;
        };
        self.faults.store_faults.push(StoreFault {
            region,
            start,
            end,
            late: fault.late,
            late_by: fault.late_by.unwrap_or_default().0,
            twice: fault.twice,
            never: fault.never,
            slow: fault.slow,
            slow_by: fault.slow_by.unwrap_or_default().0,
            gone: fault.gone,
            reject: fault.reject,
        });
    }

    fn add_store_loss(&mut self, location: &str, loss: &StoreLossTable) {
        let at = self.moment(location, "at", loss.at.0);
        let back = loss.back.map(|length| length.0);
        if back.is_some_and(|back| back == Micros::ZERO || back > at.since(SimTime(0))) {
            self.errors.add(location, "`back` must be above 0 and not before the run began; leave it out for a store that is empty afterwards");
        }
        let lingers = loss.lingers.unwrap_or_default().0;
        self.moment(location, "at + lingers", loss.at.0 + lingers);
        if let Some(region) = self.region(&format!("{location}, region"), &loss.region) {
            self.faults.store_losses.push(StoreLoss { region, at, back, lingers });
        }
    }

    fn add_clock(&mut self, location: &str, clock: &ClockFaultTable) {
        let [ahead, behind] = [clock.ahead, clock.behind].map(|by| by.unwrap_or_default().0);
        if clock.ahead.is_some() && clock.behind.is_some() {
            self.errors.add(location, "`ahead` and `behind` are mutually exclusive");
        }
        if ahead.max(behind) > MAX_OFFSET {
            self.errors.add(location, "the offset must not exceed one day");
        }
        if clock.drift_ppm.abs() > MAX_DRIFT {
            let message = format!("{}; must be {} to {MAX_DRIFT}", clock.drift_ppm, -MAX_DRIFT);
            self.errors.add(&format!("{location}, drift_ppm"), message);
        }
        if ahead == behind && clock.drift_ppm == 0 {
            self.errors.add(location, "has no effect; set `ahead`, `behind` or `drift_ppm`");
        }
        let offset = ahead.0 as i64 - behind.0 as i64;
        let drift_ppm = clock.drift_ppm;
        match (&clock.node, &clock.store) {
            (Some(node), None) => {
                if clock.at.is_some() {
                    self.errors.add(&format!("{location}, at"), "a node reads its wall clock once, when it starts: only a store's clock steps");
                }
                if let Some(node) = self.node(location, node) {
                    self.faults.clocks.push(ClockFault::Node { node, offset, drift_ppm });
                }
            }
            (None, Some(region)) => {
                let at = clock.at.map(|at| self.moment(location, "at", at.0));
                let at = at.unwrap_or(SimTime(0));
                if let Some(region) = self.region(&format!("{location}, store"), region) {
                    self.faults.clocks.push(ClockFault::Store { region, at, offset, drift_ppm });
                }
            }
            _ => self.errors.add(location, "set either `node` (a node's clocks) or `store` (the clock of a region's store, by the region's name)"),
        }
    }
}
