//! Healing: when the store has begun a new epoch, this node writes its records back into it.
//!
//! Records under rights come first, since the region's limits under rights are closed until all its sessions have
//! written theirs.
//!
//! The cache follows. That heals active callers, also under regional limits. Other regions' sweeps bring the rest.
//!
//! A store on several servers has an epoch for each bucket of callers. Each bucket that begins one has its own scan, so
//! that a bucket whose server is gone delays no other.

use alloc::{boxed::Box, collections::BTreeMap, sync::Arc, vec::Vec};
use core::{ops::Bound, sync::atomic::Ordering};

use self::scan::{HealFailure, HealPass, HealScan};
use super::{
    DueCommand, Rights, StoreResult, node::NodeState, records::Records, rights::renewal_request,
};
use crate::{
    check::plan::WindowValidity,
    counts::{Change, KnownAccount, RecordWindow},
    guard::{Guard, GuardFamily},
    ids::{Caller, ConfigEpoch, StoreEpoch},
    invariants::Invariant,
    policy::PolicySet,
    rights::RightsAccount,
    store::{
        Basis, CallerBucket, Counts, Operation, OperationReply, RenewalRequest, RightsRequest,
        StoreCommand, StoreReply, Work,
    },
    time::{ClusterTime, Micros, MonoTime},
};

mod scan;

/// Records in one healing command.
const RECORDS_MAX: usize = 128;
/// Healing commands that may be under way at a time.
const IN_FLIGHT_MAX: usize = 4;
/// The least time between two healing commands: 64,000 records a second, so that checks have their share.
const EVERY: Micros = Micros::from_millis(2);
/// Table entries that one call of [`Healing::poll`] examines.
const SLOTS_MAX: u32 = 4_096;

/// The part of the tables that a healing command has, and what it writes.
#[derive(Debug)]
pub(super) struct HealTicket {
    bucket: CallerBucket,
    epoch: StoreEpoch,
    pass: HealPass,
    from: ScanPosition,
    to: ScanPosition,
    records: usize,
    floors: Vec<Counts>,
}

/// The status of a store's epochs and their healing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HealStatus {
    /// The newest that was seen, of any bucket; `None` before the store's first answer.
    pub epoch: Option<StoreEpoch>,
    /// New epochs since the start, not counting the first of each bucket.
    pub epochs: u64,
    /// Answers under an older epoch than the newest: of a primary that lags behind.
    pub old_answers: u64,
    /// Records written into new epochs.
    pub healed: u64,
    /// Records that the store took in none of their tries. Only their next checks heal them now.
    pub left_out: u64,
    /// Whether a scan is under way.
    pub running: bool,
    /// Buckets that are being healed.
    pub scans: usize,
}

/// A position in the tables: shard, and entry in it.
type ScanPosition = (usize, u32);

/// What is written into a record.
enum HealWrite {
    /// A record under rights, with what its transfers are believed to be.
    Account(KnownAccount, RightsAccount),
    Cached(Vec<Change>),
}

#[derive(Debug, Default)]
struct HealProgress {
    status: HealStatus,
    scans: BTreeMap<CallerBucket, HealScan>,
    /// The bucket that was looked at last.
    turn: CallerBucket,
    /// Commands under way, including those of ended scans.
    in_flight: usize,
    /// When the tables may be scanned again.
    not_before: MonoTime,
}

/// Writes this node's records back into a store that has begun a new epoch.
pub(crate) struct Healing<G: GuardFamily> {
    node: Arc<NodeState<G>>,
    rights: Arc<Rights<G>>,
    records: Arc<Records<G>>,
    progress: G::GuardOf<HealProgress>,
}

impl<G: GuardFamily> Healing<G> {
    pub(crate) fn new(
        node: Arc<NodeState<G>>,
        rights: Arc<Rights<G>>,
        records: Arc<Records<G>>,
    ) -> Self {
        Self { progress: Guard::new(HealProgress::default()), node, rights, records }
    }

    /// The status of the store's epochs and their healing.
    pub(crate) fn status(&self) -> HealStatus {
        self.progress.with(|heal| {
            let scans = heal.scans.len();
            HealStatus { running: scans > 0, scans, ..heal.status }
        })
    }

    /// Records the epoch of a store's answer about one bucket of callers. A newer epoch than all before begins a scan
    /// of that bucket, in place of one under way. The first epoch seen begins none: a node that starts has
    /// nothing to write back.
    pub(crate) fn handle_epoch(&self, now: MonoTime, bucket: CallerBucket, epoch: StoreEpoch) {
        let Some(seen) = self.node.epochs.get(bucket.index()).filter(|_| epoch.0 > 0) else {
            return;
        };
        if seen.epoch.load(Ordering::Acquire) == epoch.0 {
            return;
        }
        self.progress.with(|heal| {
            let (status, newest) = (&mut heal.status, seen.epoch.load(Ordering::Relaxed));
            if epoch.0 < newest {
                status.old_answers += 1;
            } else if epoch.0 > newest {
                if newest > 0 {
                    seen.anew.store(true, Ordering::Release);
                    status.epochs += 1;
                    let first = self.first_position(bucket);
                    heal.scans.insert(bucket, HealScan::new(HealPass::Accounts, epoch, now, first));
                }
                status.epoch = status.epoch.max(Some(epoch));
                seen.epoch.store(epoch.0, Ordering::Release);
            }
        });
    }

    /// Where a scan of a bucket begins.
    fn first_position(&self, bucket: CallerBucket) -> ScanPosition {
        let mut shards = bucket.shards(self.node.epochs.len(), self.node.shards.len());
        (shards.next().unwrap_or_default(), 0)
    }

    /// The next healing command, if one is due. Its callers are of one bucket.
    pub(super) fn poll(&self, policies: &PolicySet, now: MonoTime) -> DueCommand<HealTicket> {
        let cluster = self.node.cluster_time(now);
        let (writes, mut ticket) = self.progress.with(|heal| {
            if now < heal.not_before || heal.in_flight >= IN_FLIGHT_MAX {
                return None;
            }
            let mut slots = SLOTS_MAX;
            for _ in 0..heal.scans.len() {
                let bucket = heal.next_turn()?;
                let found = self.scan_bucket(heal, bucket, policies, cluster, now, &mut slots);
                if found.is_some() || slots < SLOTS_MAX {
                    heal.not_before = now + EVERY;
                }
                if found.is_some() || slots == 0 {
                    return found;
                }
            }
            None
        })?;
        let mut operations = Vec::new();
        for write in writes {
            match write {
                HealWrite::Account(known, account) => {
                    let restore =
                        self.restore_account(policies, now, &known, account, ticket.epoch);
                    operations.extend(restore);
                }
                HealWrite::Cached(copies) => operations.extend(
                    copies.iter().map(|copy| self.records.merge_operation(copy, false, now)),
                ),
            }
        }
        ticket.floors = operations.iter().map(|operation| operation.floor).collect();
        Some((StoreCommand::new(operations), ticket))
    }

    /// The operation that writes a record under rights back.
    fn restore_account(
        &self,
        policies: &PolicySet,
        now: MonoTime,
        known: &KnownAccount,
        account: RightsAccount,
        epoch: StoreEpoch,
    ) -> Option<Operation> {
        let (cluster, clock) = self.node.clock.with(|c| (c.cluster_time(now), c.store_offset(now)));
        let KnownAccount { key, window_id, counts, .. } = *known;
        // A bucket drains at the rate of the caller's own quantity, if this node has decided about it.
        let (quantity, in_debt) = self.node.with_shard(key, |shard| {
            let quantity = shard.levels.get(&key).and_then(|levels| levels.quantity);
            let quantity = quantity.or_else(|| Some(shard.cache.get(&key)?.shape.quantity));
            (quantity, shard.is_in_debt(&key, self.node.own_region))
        });
        let own = quantity.and_then(|own| policies.limit_with_quantity(key.limit, own));
        let (_, limit) = own.or_else(|| policies.limit(key.limit))?;
        let window = limit.term();
        let is_renewing = limit.renews && window_id == window.id_at(cluster);
        if let Some(shape) = self.node.shape_of(limit).filter(|_| is_renewing) {
            // The store may carry more use into this term than before. Siblings write back meanwhile.
            let record = RecordWindow { key, shape, window_id };
            self.records.refresh_at(now + Micros::from_secs(1), record);
        }
        let basis = Basis::Rights(Box::new(RightsRequest {
            session: self.rights.member(),
            epoch,
            is_first_epoch: false,
            config: ConfigEpoch(0),
            quantity: 0,
            base: 0,
            allowance: 0,
            window_start: window.start(window_id),
            account,
            renewal: renewal_request(limit, window_id, cluster)
                .map(|renewal| RenewalRequest { in_debt, ..renewal }),
        }));
        let bounds = WindowValidity::of(window, window_id, clock).with_rights(true);
        // The previous window takes no more requests, but may still count.
        let not_after = WindowValidity::of(window, window_id.next(), clock).not_after;
        let lift = bounds.operation(key, basis, Work::Lift);
        Some(Operation { floor: counts, not_after, quantity: limit.quantity, ..lift })
    }

    /// Handles the result of a healing command. A failed one is retried record by record, which is idempotent. A record
    /// that the store refuses is left out after 4 tries. One without an answer is left out after 32 tries, some eight
    /// seconds, since that may be the store's fault. A command that the store did not process is retried for as long as
    /// it takes.
    pub(super) fn handle(&self, now: MonoTime, ticket: &HealTicket, result: &StoreResult) {
        let healed = match result {
            Ok(reply) if reply.epoch() != ticket.epoch => Err(HealFailure::NoReply),
            Ok(StoreReply::Done { operations, .. }) if self.is_healed(ticket, operations) => {
                Ok(operations.iter().filter(|operation| operation.passes).count() as u64)
            }
            Ok(_) => Err(HealFailure::Refused),
            Err(failure) => Err(HealFailure::from(*failure)),
        };
        self.progress.with(|heal| {
            heal.in_flight = heal.in_flight.saturating_sub(1);
            heal.status.healed += healed.unwrap_or(0);
            let same =
                |scan: &&mut HealScan| scan.epoch == ticket.epoch && scan.pass == ticket.pass;
            let Some(scan) = heal.scans.get_mut(&ticket.bucket).filter(same) else { return };
            scan.in_flight = scan.in_flight.saturating_sub(1);
            match healed {
                Ok(_) => scan.progress(),
                Err(failure) => heal.status.left_out += scan.rewind(now, ticket, failure),
            }
            self.advance(heal, ticket.bucket, now);
        });
    }

    /// When the next healing command is due; `None` while there is nothing to heal.
    pub(super) fn next_call(&self, now: MonoTime) -> Option<MonoTime> {
        self.progress.with(|heal| {
            let first = heal.scans.values().map(|scan| scan.not_before).min()?;
            // With commands under way their answers come first, and are followed by another look.
            let rest = if heal.in_flight > 0 { now + EVERY } else { now };
            Some(first.max(heal.not_before).max(rest))
        })
    }

    /// Continues the scan of a bucket until there is enough for a command, or nothing more to examine now.
    fn scan_bucket(
        &self,
        heal: &mut HealProgress,
        bucket: CallerBucket,
        policies: &PolicySet,
        cluster: ClusterTime,
        now: MonoTime,
        slots: &mut u32,
    ) -> Option<(Vec<HealWrite>, HealTicket)> {
        let scan = heal.scans.get_mut(&bucket)?;
        let careful = scan.careful_until.is_some();
        let operations_max = if careful { 1 } else { RECORDS_MAX };
        if now < scan.not_before || (careful && scan.in_flight > 0) {
            return None;
        }
        let (from, mut writes) = (scan.at, Vec::new());
        let is_of_bucket = |caller: Caller| self.node.bucket_of(caller) == bucket;
        while scan.at.0 < self.node.shards.len() && *slots > 0 && writes.len() < operations_max {
            let (shard, slot) = scan.at;
            let full = operations_max - writes.len();
            let next = self.node.shards[shard].with(|shard| {
                if scan.pass == HealPass::Accounts {
                    let mut known = Vec::new();
                    let next = shard.accounts.collect(slot, slots, is_of_bucket, full, &mut known);
                    let lift = |known: KnownAccount| {
                        let limit = policies.largest_limit(known.key.limit)?.1;
                        // Windows whose use no longer counts need no healing.
                        let carry = policies.limit(known.key.limit)?.1.carry_time();
                        let account = self.rights.capped_account(shard, &known, limit);
                        (known.window_id >= limit.term().id_at(cluster - carry))
                            .then_some(HealWrite::Account(known, account))
                    };
                    writes.extend(known.into_iter().filter_map(lift));
                    return next;
                }
                let mut live = Vec::new();
                let next = shard.cache.collect(slot, slots, cluster, is_of_bucket, full, &mut live);
                writes.extend(live.into_iter().map(HealWrite::Cached));
                next
            });
            scan.at = next.map_or((shard + self.node.epochs.len(), 0), |slot| (shard, slot));
        }
        if writes.is_empty() {
            let pass = scan.pass;
            self.advance(heal, bucket, now);
            // Without records under rights, the counts follow at once.
            let had_no_accounts = pass == HealPass::Accounts
                && heal.scans.get(&bucket).is_some_and(|scan| scan.pass != pass);
            return had_no_accounts
                .then(|| self.scan_bucket(heal, bucket, policies, cluster, now, slots))
                .flatten();
        }
        let (records, floors) = (writes.len(), Vec::new());
        let (epoch, pass, to) = (scan.epoch, scan.pass, scan.at);
        scan.in_flight += 1;
        heal.in_flight += 1;
        Some((writes, HealTicket { bucket, epoch, pass, from, to, records, floors }))
    }

    /// Ends each finished stage of a bucket's healing: the careful part, a pass, the scan.
    fn advance(&self, heal: &mut HealProgress, bucket: CallerBucket, now: MonoTime) {
        let Some(scan) = heal.scans.get_mut(&bucket) else { return };
        if scan.in_flight > 0 {
            return;
        }
        if scan.careful_until.is_some_and(|until| scan.at >= until) {
            scan.careful_until = None;
            scan.progress();
        }
        if scan.at.0 < self.node.shards.len() {
            return;
        }
        let first = self.first_position(bucket);
        match scan.pass {
            HealPass::Accounts => {
                if let Some(seen) = self.node.epochs.get(bucket.index()) {
                    seen.restored.store(scan.epoch.0, Ordering::Release);
                }
                *scan = HealScan::new(HealPass::Cache, scan.epoch, now, first);
            }
            HealPass::Cache => {
                heal.scans.remove(&bucket);
            }
        }
    }

    /// Whether the store's answer to a healing command has at least its floors (INV-11).
    fn is_healed(&self, ticket: &HealTicket, operations: &[OperationReply]) -> bool {
        let lifted = |(operation, floor): (&OperationReply, &Counts)| {
            !operation.passes || operation.counts.max(*floor) == operation.counts
        };
        let are_lifted = operations.iter().zip(&ticket.floors).all(lifted);
        operations.len() == ticket.floors.len()
            && self.node.check_invariant(Invariant::Healed, are_lifted)
    }
}

impl HealProgress {
    /// The next bucket that is healed, one after the other and round again.
    fn next_turn(&mut self) -> Option<CallerBucket> {
        let behind = (Bound::Excluded(self.turn), Bound::Unbounded);
        let next = self.scans.range(behind).next().or_else(|| self.scans.iter().next());
        self.turn = *next?.0;
        Some(self.turn)
    }
}
