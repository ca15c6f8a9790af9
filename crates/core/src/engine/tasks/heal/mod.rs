//! Healing: when the store has begun a new epoch, this node writes its records back into it.
//!
//! Records under rights come first, since the region's limits under rights are closed until all its sessions have
//! written theirs.
//!
//! The cache follows. That heals active callers, also under regional limits. Other regions' sweeps bring the rest.
//!
//! A store on several servers has an epoch for each bucket of callers. Each bucket that begins one has its own scan, so
//! that a bucket whose server is gone delays no other.

use alloc::{boxed::Box, collections::BTreeMap, vec::Vec};
use core::{
    ops::Bound,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

use self::scan::{HealFailure, HealPass, HealScan};
use super::{Engine, StoreResult};
use crate::{
    check::plan::WindowValidity,
    counts::{Change, KnownAccount},
    engine::rights::renewal_request,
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
/// Table entries that one call of `Engine::poll_heal` examines.
const PLACES_MAX: u32 = 4_096;
/// The shortest time until siblings have written what they admitted without the store; and in gossip periods.
const SETTLE: Micros = Micros::from_secs(1);
const SETTLE_PERIODS: u64 = 10;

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
    pub walks: usize,
}

/// The newest epoch of a bucket, 0 before the first: read by every check without a guard, written under that of
/// [`HealProgress`].
#[derive(Debug, Default)]
pub(in crate::engine) struct BucketEpoch {
    epoch: AtomicU64,
    /// Whether it is not the first.
    anew: AtomicBool,
    /// The epoch that has all of this session's records under rights.
    restored: AtomicU64,
    /// Whether this session has read that it is a member of the bucket's roster. Before, it spends nothing: it could not
    /// report after a loss.
    pub(in crate::engine) is_member: AtomicBool,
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
pub(in crate::engine) struct HealProgress {
    status: HealStatus,
    walks: BTreeMap<CallerBucket, HealScan>,
    /// The bucket that was looked at last.
    turn: CallerBucket,
    /// Commands under way, including those of ended scans.
    in_flight: usize,
    /// When the tables may be scanned again.
    not_before: MonoTime,
}

impl<G: GuardFamily> Engine<G> {
    /// The status of the store's epochs and their healing.
    pub(in crate::engine) fn heal_status(&self) -> HealStatus {
        self.heal.with(|heal| {
            let walks = heal.walks.len();
            HealStatus { running: walks > 0, walks, ..heal.status }
        })
    }

    /// Which of the store's buckets a caller is in.
    pub(in crate::engine) fn bucket_of(&self, caller: Caller) -> CallerBucket {
        CallerBucket::of(caller, self.epochs.len())
    }

    /// The newest epoch of a bucket.
    pub(in crate::engine) fn epoch_of(&self, bucket: CallerBucket) -> Option<StoreEpoch> {
        let epoch = self.epochs.get(bucket.index())?.epoch.load(Ordering::Acquire);
        (epoch > 0).then_some(StoreEpoch(epoch))
    }

    /// Records the epoch of a store's answer about one bucket of callers. A newer epoch than all before begins a scan
    /// of that bucket, in place of one under way. The first epoch seen begins none: a node that starts has
    /// nothing to write back.
    pub fn handle_epoch(&self, now: MonoTime, bucket: CallerBucket, epoch: StoreEpoch) {
        let Some(seen) = self.epochs.get(bucket.index()).filter(|_| epoch.0 > 0) else { return };
        if seen.epoch.load(Ordering::Acquire) == epoch.0 {
            return;
        }
        self.heal.with(|heal| {
            let (status, newest) = (&mut heal.status, seen.epoch.load(Ordering::Relaxed));
            if epoch.0 < newest {
                status.old_answers += 1;
            } else if epoch.0 > newest {
                if newest > 0 {
                    seen.anew.store(true, Ordering::Release);
                    status.epochs += 1;
                    let first = self.first_place(bucket);
                    heal.walks.insert(bucket, HealScan::new(HealPass::Accounts, epoch, now, first));
                }
                status.epoch = status.epoch.max(Some(epoch));
                seen.epoch.store(epoch.0, Ordering::Release);
            }
        });
    }

    /// Whether a bucket has begun another epoch since this run began.
    pub(in crate::engine) fn has_new_epoch(&self, bucket: CallerBucket) -> bool {
        self.epochs.get(bucket.index()).is_some_and(|seen| seen.anew.load(Ordering::Acquire))
    }

    /// Whether all of this session's records under rights were written into an epoch.
    pub(super) fn is_restored(&self, bucket: CallerBucket, epoch: StoreEpoch) -> bool {
        let seen = self.epochs.get(bucket.index());
        seen.is_some_and(|seen| seen.restored.load(Ordering::Acquire) == epoch.0)
    }

    /// Where a scan of a bucket begins.
    fn first_place(&self, bucket: CallerBucket) -> ScanPosition {
        (bucket.shards(self.epochs.len(), self.shards.len()).next().unwrap_or_default(), 0)
    }

    /// The next healing command, if one is due. Its callers are of one bucket.
    pub(super) fn poll_heal(
        &self,
        policies: &PolicySet,
        now: MonoTime,
    ) -> Option<(StoreCommand, HealTicket)> {
        let cluster = self.cluster_time(now);
        let (lifts, mut ticket) = self.heal.with(|heal| {
            if now < heal.not_before || heal.in_flight >= IN_FLIGHT_MAX {
                return None;
            }
            let mut places = PLACES_MAX;
            for _ in 0..heal.walks.len() {
                let bucket = heal.next_turn()?;
                let found = self.look(heal, bucket, (policies, cluster), now, &mut places);
                if found.is_some() || places < PLACES_MAX {
                    heal.not_before = now + EVERY;
                }
                if found.is_some() || places == 0 {
                    return found;
                }
            }
            None
        })?;
        let mut operations = Vec::new();
        for write in lifts {
            match write {
                HealWrite::Account(known, account) => {
                    operations.extend(self.lift(policies, now, &known, (account, ticket.epoch)));
                }
                HealWrite::Cached(copies) => operations
                    .extend(copies.iter().map(|copy| self.merge_operation(copy, false, now))),
            }
        }
        ticket.floors = operations.iter().map(|operation| operation.floor).collect();
        Some((StoreCommand::new(operations), ticket))
    }

    /// The operation that writes a record under rights back.
    fn lift(
        &self,
        policies: &PolicySet,
        now: MonoTime,
        known: &KnownAccount,
        (account, epoch): (RightsAccount, StoreEpoch),
    ) -> Option<Operation> {
        let (cluster, clock) = self.clock.with(|c| (c.cluster_time(now), c.store_offset(now)));
        let KnownAccount { key, label, counts, .. } = *known;
        // A bucket drains at the rate of the caller's own quantity, if this node has decided about it.
        let (quantity, in_debt) = self.with_shard(key, |shard| {
            let quantity = shard.levels.get(&key).and_then(|levels| levels.quantity);
            (
                quantity.or_else(|| Some(shard.cache.get(&key)?.shape.quantity)),
                shard.is_in_debt(&key, self.own_region),
            )
        });
        let own = quantity.and_then(|own| policies.limit_with_quantity(key.limit, own));
        let (_, limit) = own.or_else(|| policies.limit(key.limit))?;
        let window = limit.term();
        let is_renewing = limit.renews && label == window.id_at(cluster);
        if let Some(shape) = self.shape_of(limit).filter(|_| is_renewing) {
            // The store may carry more use into this term than before. Siblings write back meanwhile.
            self.refresh_at(now + Micros::from_secs(1), key, shape, label);
        }
        let basis = Basis::Rights(Box::new(RightsRequest {
            session: self.member(),
            epoch,
            is_first_epoch: false,
            config: ConfigEpoch(0),
            quantity: 0,
            base: 0,
            allowance: 0,
            window_start: window.start(label),
            account,
            renewal: renewal_request(limit, label, cluster)
                .map(|renewal| RenewalRequest { in_debt, ..renewal }),
        }));
        let bounds = WindowValidity::of(window, label, clock).with_rights(true);
        // The previous window takes no more requests, but may still count.
        let not_after = WindowValidity::of(window, label.next(), clock).not_after;
        Some(Operation {
            floor: counts,
            not_after,
            quantity: limit.quantity,
            ..bounds.operation(key, label, basis, Work::Lift)
        })
    }

    /// Handles the result of a healing command. A failed one is retried record by record, which is idempotent. A record
    /// that the store refuses is left out after 4 tries. One without an answer is left out after 32 tries, some eight
    /// seconds, since that may be the store's fault. A command that the store did not process is retried for as long as
    /// it takes.
    pub(super) fn handle_healed(&self, now: MonoTime, ticket: &HealTicket, result: &StoreResult) {
        let healed = match result {
            Ok(reply) if reply.epoch() != ticket.epoch => Err(HealFailure::NoReply),
            Ok(StoreReply::Done { operations, .. }) if self.is_healed(ticket, operations) => {
                Ok(operations.iter().filter(|operation| operation.passes).count() as u64)
            }
            Ok(_) => Err(HealFailure::Refused),
            Err(failure) => Err(HealFailure::from(*failure)),
        };
        self.heal.with(|heal| {
            heal.in_flight = heal.in_flight.saturating_sub(1);
            heal.status.healed += healed.unwrap_or(0);
            let same =
                |walk: &&mut HealScan| walk.epoch == ticket.epoch && walk.pass == ticket.pass;
            let Some(walk) = heal.walks.get_mut(&ticket.bucket).filter(same) else { return };
            walk.in_flight = walk.in_flight.saturating_sub(1);
            match healed {
                Ok(_) => walk.progress(),
                Err(failure) => heal.status.left_out += walk.rewind(now, ticket, failure),
            }
            self.advance(heal, ticket.bucket, now);
        });
    }

    /// When the next healing command is due; `None` while there is nothing to heal.
    pub(super) fn next_heal(&self, now: MonoTime) -> Option<MonoTime> {
        self.heal.with(|heal| {
            let first = heal.walks.values().map(|walk| walk.not_before).min()?;
            // With commands under way their answers come first, and are followed by another look.
            let rest = if heal.in_flight > 0 { now + EVERY } else { now };
            Some(first.max(heal.not_before).max(rest))
        })
    }

    /// Continues the scan of a bucket until there is enough for a command, or nothing more to examine now.
    fn look(
        &self,
        heal: &mut HealProgress,
        bucket: CallerBucket,
        (policies, cluster): (&PolicySet, ClusterTime),
        now: MonoTime,
        places: &mut u32,
    ) -> Option<(Vec<HealWrite>, HealTicket)> {
        let walk = heal.walks.get_mut(&bucket)?;
        let careful = walk.careful_until.is_some();
        let operations_max = if careful { 1 } else { RECORDS_MAX };
        if now < walk.not_before || (careful && walk.in_flight > 0) {
            return None;
        }
        let (from, mut lifts) = (walk.at, Vec::new());
        let is_of_bucket = |caller: Caller| self.bucket_of(caller) == bucket;
        while walk.at.0 < self.shards.len() && *places > 0 && lifts.len() < operations_max {
            let (shard, place) = walk.at;
            let full = operations_max - lifts.len();
            let next = self.shards[shard].with(|shard| {
                if walk.pass == HealPass::Accounts {
                    let mut known = Vec::new();
                    let from = (place, &mut *places);
                    let next = shard.accounts.collect(from, is_of_bucket, full, &mut known);
                    let lift = |known: KnownAccount| {
                        let limit = policies.largest_limit(known.key.limit)?.1;
                        // Windows whose use no longer counts need no healing.
                        let carry = policies.limit(known.key.limit)?.1.carry_time();
                        let account = self.cap_received(
                            shard,
                            (&known.key, known.label),
                            known.account(),
                            limit,
                        );
                        (known.label >= limit.term().id_at(cluster - carry))
                            .then_some(HealWrite::Account(known, account))
                    };
                    lifts.extend(known.into_iter().filter_map(lift));
                    return next;
                }
                let mut live = Vec::new();
                let from = (place, &mut *places);
                let next = shard.cache.collect(from, cluster, is_of_bucket, full, &mut live);
                lifts.extend(live.into_iter().map(HealWrite::Cached));
                next
            });
            walk.at = next.map_or((shard + self.epochs.len(), 0), |place| (shard, place));
        }
        if lifts.is_empty() {
            let pass = walk.pass;
            self.advance(heal, bucket, now);
            // Without records under rights, the counts follow at once.
            let had_no_accounts = pass == HealPass::Accounts
                && heal.walks.get(&bucket).is_some_and(|walk| walk.pass != pass);
            return had_no_accounts
                .then(|| self.look(heal, bucket, (policies, cluster), now, places))
                .flatten();
        }
        let (records, floors) = (lifts.len(), Vec::new());
        let (epoch, pass, to) = (walk.epoch, walk.pass, walk.at);
        walk.in_flight += 1;
        heal.in_flight += 1;
        Some((lifts, HealTicket { bucket, epoch, pass, from, to, records, floors }))
    }

    /// Ends each finished stage of a bucket's healing: the careful part, a pass, the scan.
    fn advance(&self, heal: &mut HealProgress, bucket: CallerBucket, now: MonoTime) {
        let Some(walk) = heal.walks.get_mut(&bucket) else { return };
        if walk.in_flight > 0 {
            return;
        }
        if walk.careful_until.is_some_and(|until| walk.at >= until) {
            walk.careful_until = None;
            walk.progress();
        }
        if walk.at.0 < self.shards.len() {
            return;
        }
        let first = self.first_place(bucket);
        match walk.pass {
            HealPass::Accounts => {
                if let Some(seen) = self.epochs.get(bucket.index()) {
                    seen.restored.store(walk.epoch.0, Ordering::Release);
                }
                *walk = HealScan::new(HealPass::Cache, walk.epoch, now, first);
            }
            HealPass::Cache => {
                heal.walks.remove(&bucket);
            }
        }
    }

    /// Whether the store's answer to a healing command has at least its floors (INV-11).
    fn is_healed(&self, ticket: &HealTicket, operations: &[OperationReply]) -> bool {
        let lifted = |(operation, floor): (&OperationReply, &Counts)| {
            !operation.passes || operation.counts.max(*floor) == operation.counts
        };
        operations.len() == ticket.floors.len()
            && self.check_invariant(
                Invariant::Healed,
                operations.iter().zip(&ticket.floors).all(lifted),
            )
    }

    /// How long until the nodes of a region have written what they admitted without the store.
    pub(in crate::engine) fn settling_time(&self) -> Micros {
        SETTLE.max(self.settings.gossip.times(SETTLE_PERIODS))
    }
}

impl HealProgress {
    /// The next bucket that is healed, one after the other and round again.
    fn next_turn(&mut self) -> Option<CallerBucket> {
        let behind = (Bound::Excluded(self.turn), Bound::Unbounded);
        let next = self.walks.range(behind).next().or_else(|| self.walks.iter().next());
        self.turn = *next?.0;
        Some(self.turn)
    }
}
