//! Fault injection for outbound cross-region traffic: partitions, delay, jitter and loss.
//!
//! Intended for demos and tests. [`FaultInjector`] holds the rules set by `PUT /v1/faults`. `socket` applies them below
//! QUIC, so they affect handshakes and gossip as well as frames. None of this runs when fault injection is disabled.

mod queue;
mod rules;
mod socket;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::SocketAddr,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use rand::{Rng, RngExt};
use tidegate_core::ids::RegionName;

use crate::canonical;

pub use rules::{Baseline, FaultsError, FaultsRequest, FaultsTable, RuleView};
use rules::{EVERYONE, FaultRule};
pub(crate) use socket::FaultySocket;

/// Maximum number of addresses mapped to a region. Any others are treated as being in an unknown region.
const MAX_ADDRESSES: usize = 4096;

/// Injects faults into outbound datagrams, based on the destination region.
pub struct FaultInjector {
    own: RegionName,
    table: Mutex<FaultState>,
    delayed_bytes: AtomicUsize,
}

struct FaultState {
    baseline: BTreeMap<RegionName, Baseline>,
    /// Rules set for one region.
    rules: BTreeMap<RegionName, FaultRule>,
    /// The rule for `"*"`; also applies to addresses whose region is not known yet.
    everyone: Option<FaultRule>,
    addresses: HashMap<SocketAddr, RegionName>,
    rng: Box<dyn Rng + Send>,
    dropped: DropCounts,
}

/// Datagrams that were not sent, by cause.
#[derive(Default)]
struct DropCounts {
    partition: u64,
    loss: u64,
    full: u64,
}

/// The action to take on a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DatagramAction {
    Send,
    Delay(Duration),
    Drop,
}

impl FaultInjector {
    /// Creates an injector with no rules, so only `baseline` applies. Regions outside the baseline become known once
    /// one of their addresses is learned.
    pub fn new(
        own: RegionName,
        baseline: BTreeMap<RegionName, Baseline>,
        rng: Box<dyn Rng + Send>,
    ) -> Self {
        let table = FaultState {
            baseline,
            rules: BTreeMap::new(),
            everyone: None,
            addresses: HashMap::new(),
            rng,
            dropped: DropCounts::default(),
        };
        Self { own, table: Mutex::new(table), delayed_bytes: AtomicUsize::new(0) }
    }

    /// Records that `address` belongs to `region`, in place of an earlier region. Beyond 4096 addresses new ones are
    /// ignored.
    pub fn learn(&self, address: SocketAddr, region: &RegionName) {
        let mut table = self.table.lock();
        let address = canonical(address);
        if table.addresses.len() < MAX_ADDRESSES || table.addresses.contains_key(&address) {
            table.addresses.insert(address, region.clone());
        }
    }

    /// Sets the rule for one region, or for all others with `"*"`, which replaces the rules of single regions. Fields
    /// that are absent from the request return to the baseline.
    pub fn set(&self, request: &FaultsRequest) -> Result<FaultsTable, FaultsError> {
        let rule = FaultRule::from_request(request)?;
        let mut table = self.table.lock();
        if request.to == EVERYONE {
            table.rules.clear();
            table.everyone = Some(rule);
        } else {
            let region = self.others(&table).into_iter().find(|known| known.as_str() == request.to);
            let region = region.ok_or_else(|| FaultsError::UnknownRegion(request.to.clone()))?;
            table.rules.insert(region, rule);
        }
        Ok(self.view(&table))
    }

    /// Removes all rules; the baseline remains.
    pub fn clear(&self) -> FaultsTable {
        let mut table = self.table.lock();
        table.rules.clear();
        table.everyone = None;
        self.view(&table)
    }

    /// The current table.
    pub fn snapshot(&self) -> FaultsTable {
        self.view(&self.table.lock())
    }

    /// Bytes of the datagrams that are being delayed.
    pub fn delayed_bytes(&self) -> usize {
        self.delayed_bytes.load(Ordering::Relaxed)
    }

    /// Chooses the action for a datagram sent to `to`, and counts drops.
    fn action_for(&self, to: SocketAddr) -> DatagramAction {
        let mut table = self.table.lock();
        let Some((rule, baseline)) = self.rule_for(&table, to) else { return DatagramAction::Send };
        if rule.partition {
            table.dropped.partition += 1;
            return DatagramAction::Drop;
        }
        if rule.loss > 0.0 && table.rng.random_bool(rule.loss) {
            table.dropped.loss += 1;
            return DatagramAction::Drop;
        }
        let jitter = rule.jitter(baseline);
        let jitter =
            if jitter.is_zero() { jitter } else { table.rng.random_range(Duration::ZERO..=jitter) };
        match rule.delay(baseline) + jitter {
            Duration::ZERO => DatagramAction::Send,
            delay => DatagramAction::Delay(delay),
        }
    }

    /// Whether a delayed datagram may still be sent. If not, it is counted as dropped.
    fn may_leave(&self, to: SocketAddr) -> bool {
        let mut table = self.table.lock();
        let partition = self.rule_for(&table, to).is_some_and(|(rule, _)| rule.partition);
        table.dropped.partition += u64::from(partition);
        !partition
    }

    fn count_full(&self) {
        self.table.lock().dropped.full += 1;
    }

    /// The rule and baseline that apply to an address; none for this node's own region.
    fn rule_for(&self, table: &FaultState, to: SocketAddr) -> Option<(FaultRule, Baseline)> {
        match table.addresses.get(&canonical(to)) {
            Some(region) if *region == self.own => None,
            Some(region) => Some(table.rule(region)),
            None => Some((table.everyone.unwrap_or_default(), Baseline::default())),
        }
    }

    /// The known regions, except this node's own.
    fn others(&self, table: &FaultState) -> BTreeSet<RegionName> {
        let known = table.baseline.keys().chain(table.addresses.values());
        known.filter(|region| **region != self.own).cloned().collect()
    }

    fn view(&self, table: &FaultState) -> FaultsTable {
        let view = |region: RegionName| {
            let (rule, baseline) = table.rule(&region);
            (region.to_string(), RuleView::new(rule, baseline))
        };
        FaultsTable {
            region: self.own.to_string(),
            to: self.others(table).into_iter().map(view).collect(),
            dropped_partition: table.dropped.partition,
            dropped_loss: table.dropped.loss,
            dropped_full: table.dropped.full,
        }
    }
}

impl FaultState {
    fn rule(&self, region: &RegionName) -> (FaultRule, Baseline) {
        let rule = self.rules.get(region).copied().or(self.everyone).unwrap_or_default();
        (rule, self.baseline.get(region).copied().unwrap_or_default())
    }
}
