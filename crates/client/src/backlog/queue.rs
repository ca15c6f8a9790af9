//! The checks that wait for their delivery, and a tally of those that are left out. It does no I/O.

use std::{collections::BTreeMap, mem, time::Duration};

use bytes::Bytes;
use tokio::time::Instant;
use tracing::warn;

use crate::random::random;

const MAX_BYTES: usize = 16 << 20;
/// An estimate of what a delivery takes besides its body.
const ENTRY_BYTES: usize = 200;
/// A node rejects a delivery of more checks.
const MAX_CHECKS: u64 = 1_000_000_000;
/// Repeating a delivery is safe only while the store remembers its key.
const MAX_DOUBT: Duration = Duration::from_secs(600);
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(16);

/// Why a request that failed open is not delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LeftOut {
    Sent,
    IdempotencyKey,
    Reservation,
    Full,
    OverQuota,
    Rejected,
    Unconfirmed,
    Closed,
}

/// The body of a check, and the status of its response unless that is never free.
pub(super) type EqualChecks = (Bytes, Option<u16>);

/// Equal checks that are billed together.
#[derive(Debug)]
pub(super) struct Delivery {
    pub(super) check: EqualChecks,
    pub(super) count: u64,
    pub(super) key: u128,
    /// The units of one check, for the log.
    units: u64,
    /// The first attempt that may have reached a node. From then on, `count` must not change.
    first_sent: Option<Instant>,
    backoff: Duration,
}

/// How an attempt to deliver has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Receipt {
    Accepted(u64),
    Rejected,
    NotSent,
    Unconfirmed,
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    unsent: BTreeMap<EqualChecks, Delivery>,
    /// By the time of their next attempt, and their key.
    unconfirmed: BTreeMap<(Instant, u128), Delivery>,
    /// Includes the deliveries in flight.
    bytes: usize,
    /// The checks and units since the last log.
    left_out: BTreeMap<LeftOut, (u64, u64)>,
}

impl LeftOut {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Sent => "doubtful: they were sent, and got no decision",
            Self::IdempotencyKey => "doubtful: they have an idempotency key",
            Self::Unconfirmed => "doubtful: no node has confirmed their delivery",
            Self::Reservation => "dropped: they are reservations",
            Self::Full => "dropped: the memory for them is full",
            Self::OverQuota => "dropped: their callers have no quota left",
            Self::Rejected => "dropped: a node has rejected their delivery",
            Self::Closed => "dropped: the client was closed",
        }
    }
}

impl Queue {
    /// Whether no delivery is waiting or in flight.
    pub(super) const fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    pub(super) fn has_left_out(&self) -> bool {
        !self.left_out.is_empty()
    }

    pub(super) fn push(&mut self, check: EqualChecks, units: u64) {
        if let Some(equal) = self.unsent.get_mut(&check) {
            equal.count += 1;
        } else if self.bytes + size_of_entry(&check) > MAX_BYTES {
            self.leave_out(LeftOut::Full, 1, units);
        } else {
            self.add_unsent(check, 1, units);
        }
    }

    /// Adds a delivery with a new key. No unsent one may have equal checks.
    fn add_unsent(&mut self, check: EqualChecks, count: u64, units: u64) {
        self.bytes += size_of_entry(&check);
        let key = u128::from(random()) << 64 | u128::from(random());
        let delivery =
            Delivery { check, count, key, units, first_sent: None, backoff: INITIAL_BACKOFF };
        self.unsent.insert(delivery.check.clone(), delivery);
    }

    pub(super) fn leave_out(&mut self, reason: LeftOut, checks: u64, units_each: u64) {
        if checks > 0 {
            let (all_checks, all_units) = self.left_out.entry(reason).or_default();
            *all_checks += checks;
            *all_units = all_units.saturating_add(checks.saturating_mul(units_each));
        }
    }

    /// Takes a delivery that was due at `due_by`. It must come back through [`handle_receipt`](Self::handle_receipt).
    ///
    /// While all nodes are down, it keeps to the deliveries that are in doubt already, if there are any.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        due_by: Instant,
        is_outage: bool,
    ) -> Option<Delivery> {
        if (!is_outage || self.unconfirmed.is_empty())
            && let Some((check, mut delivery)) = self.unsent.pop_first()
        {
            if delivery.count > MAX_CHECKS {
                self.add_unsent(check, delivery.count - MAX_CHECKS, delivery.units);
                delivery.count = MAX_CHECKS;
            }
            return Some(delivery);
        }
        loop {
            let delivery =
                self.unconfirmed.first_entry().filter(|it| it.key().0 <= due_by)?.remove();
            if delivery.first_sent.is_none_or(|at| now - at < MAX_DOUBT) {
                return Some(delivery);
            }
            self.end(&delivery, LeftOut::Unconfirmed, delivery.count);
        }
    }

    pub(super) fn handle_receipt(
        &mut self,
        mut delivery: Delivery,
        receipt: Receipt,
        sent: Instant,
        now: Instant,
    ) {
        match receipt {
            Receipt::Accepted(accepted) => {
                self.end(&delivery, LeftOut::OverQuota, delivery.count.saturating_sub(accepted));
            }
            Receipt::Rejected => self.end(&delivery, LeftOut::Rejected, delivery.count),
            Receipt::NotSent if delivery.first_sent.is_some() => {
                self.unconfirmed.insert((now + INITIAL_BACKOFF, delivery.key), delivery);
            }
            Receipt::NotSent => {
                if let Some(equal) = self.unsent.remove(&delivery.check) {
                    self.bytes -= size_of_entry(&equal.check);
                    delivery.count += equal.count;
                }
                self.unsent.insert(delivery.check.clone(), delivery);
            }
            Receipt::Unconfirmed => {
                let due = now + delivery.backoff;
                delivery.backoff = (delivery.backoff * 2).min(MAX_BACKOFF);
                delivery.first_sent.get_or_insert(sent);
                self.unconfirmed.insert((due, delivery.key), delivery);
            }
        }
    }

    /// Makes all deliveries due.
    pub(super) fn hurry(&mut self, now: Instant) {
        let all = mem::take(&mut self.unconfirmed).into_values();
        self.unconfirmed = all.map(|delivery| ((now, delivery.key), delivery)).collect();
    }

    /// Gives up on all deliveries that are not in flight.
    pub(super) fn abandon(&mut self) {
        for delivery in mem::take(&mut self.unsent).values() {
            self.end(delivery, LeftOut::Closed, delivery.count);
        }
        for delivery in mem::take(&mut self.unconfirmed).values() {
            self.end(delivery, LeftOut::Unconfirmed, delivery.count);
        }
    }

    pub(super) fn log_left_out(&mut self) {
        for (reason, (checks, units)) in mem::take(&mut self.left_out) {
            let reason = reason.as_str();
            warn!(checks, units, reason, "Tidegate may not bill some requests that failed open");
        }
    }

    fn end(&mut self, delivery: &Delivery, reason: LeftOut, unbilled: u64) {
        self.bytes -= size_of_entry(&delivery.check);
        self.leave_out(reason, unbilled, delivery.units);
    }
}

const fn size_of_entry((body, _): &EqualChecks) -> usize {
    body.len() + ENTRY_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_merges_equal_checks_and_drops_others() {
        let mut queue = Queue::default();
        let body = |byte| vec![byte; MAX_BYTES / 2 - ENTRY_BYTES];
        for byte in [1, 2, 3, 3, 1] {
            queue.push((body(byte).into(), None), 5);
        }
        assert_eq!(Vec::from_iter(queue.unsent.values().map(|it| it.count)), [2, 1]);
        queue.abandon();
        assert!(queue.is_empty());
        assert_eq!(queue.left_out, [(LeftOut::Full, (2, 10)), (LeftOut::Closed, (3, 15))].into());
    }

    #[test]
    fn equal_checks_join_a_delivery_only_until_it_is_sent() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        queue.push(("a".into(), None), 1);
        for receipt in [Receipt::NotSent, Receipt::Unconfirmed] {
            let delivery = queue.poll(now, now, true).unwrap();
            queue.push(("a".into(), None), 1);
            queue.handle_receipt(delivery, receipt, now, now);
        }
        assert!(queue.poll(now, now, true).is_none(), "an outage puts no second one in doubt");

        let later = now + INITIAL_BACKOFF;
        for count in [1, 2] {
            let delivery = queue.poll(later, later, false).unwrap();
            assert_eq!(delivery.count, count);
            queue.handle_receipt(delivery, Receipt::Accepted(1), later, later);
        }
        assert!(queue.is_empty());
        assert_eq!(queue.left_out, [(LeftOut::OverQuota, (1, 1))].into());
    }

    #[test]
    fn more_checks_than_a_node_accepts_are_split() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        queue.add_unsent(("a".into(), None), MAX_CHECKS + 2, 1);
        let deliveries = [(); 2].map(|()| queue.poll(now, now, false).unwrap());
        assert_eq!([deliveries[0].count, deliveries[1].count], [MAX_CHECKS, 2]);
        assert_ne!(deliveries[0].key, deliveries[1].key);

        for delivery in deliveries {
            let receipt = Receipt::Accepted(delivery.count);
            queue.handle_receipt(delivery, receipt, now, now);
        }
        assert!(queue.is_empty() && !queue.has_left_out());
    }

    #[test]
    fn a_delivery_is_given_up_ten_minutes_after_it_was_first_sent() {
        let (mut queue, start) = (Queue::default(), Instant::now());
        queue.push(("a".into(), None), 3);
        for (seconds, receipt) in
            [(0, Receipt::NotSent), (900, Receipt::Unconfirmed), (1_499, Receipt::Unconfirmed)]
        {
            let now = start + Duration::from_secs(seconds);
            let delivery = queue.poll(now, now, false).unwrap();
            queue.handle_receipt(delivery, receipt, now, now);
        }
        let end = start + Duration::from_secs(1_500);
        assert!(queue.poll(end, end, false).is_none() && queue.is_empty());
        assert_eq!(queue.left_out, [(LeftOut::Unconfirmed, (1, 3))].into());
    }
}
