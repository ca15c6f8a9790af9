//! Messages about limits under rights: a region's transfers, sent beside the sender's slots, and its requests to other
//! regions.

use alloc::vec::Vec;

use super::{Replication, ShardAccess, send::FramePacker};
use crate::{
    amount::{COUNT_MAX, Counts},
    clock::ClockSnapshot,
    counts::{LimitShape, TallyEntry},
    ids::{Caller, Key, LimitId, RegionNumber, Session, SessionIndex},
    partition::shard_of,
    policy::Scope,
    rights::{REGIONS_MAX, RegionTotals, RightsAccount},
    time::{MonoTime, WindowId},
    wire::{
        CalendarWindow, FrameError, RightsEntry, RightsReport, Section, TransferRequestEntry,
        TransferRequests, WRAPPING_BYTES_MAX, micros_of, window_of,
    },
};

/// The most bytes of a section without its entries, and of an entry without its row.
const SECTION_BYTES_MAX: usize = 48 + WRAPPING_BYTES_MAX;
const ENTRY_BYTES_MAX: usize = 16 + 9 + 1;
/// The most bytes of one region's amount.
const AMOUNT_BYTES_MAX: usize = 5 + 9;
/// Entries of a section: with all regions in each, they fit in a frame.
const ENTRIES_MAX: usize = 32;
/// Most waiting requests of other regions. A region without an answer sends another with its next client request.
const REQUESTS_MAX: usize = 4_096;

/// A checked report of a region's transfers under one limit.
pub(super) struct TransferReport {
    from: RegionNumber,
    shape: LimitShape,
    label: WindowId,
    entries: Vec<RightsEntry>,
}

/// Another region's request for a transfer of rights.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TransferRequest {
    pub(crate) from: RegionNumber,
    pub(crate) key: Key,
    pub(crate) shape: LimitShape,
    pub(crate) label: WindowId,
    /// The limit's quantity for this caller, which a tier or an override may have changed.
    pub(crate) quantity: u64,
    /// The total that it requests, including units given before.
    pub(crate) total: u64,
    /// The cost of a recent large request.
    pub(crate) unit: u64,
    /// Whether it has refused a request.
    pub(crate) refused: bool,
}

/// Appends the own region's transfers to frames, for the keys whose own slots are in `entries`. `entries` are sorted by
/// session, limit and window.
pub(super) fn pack<S: ShardAccess>(entries: &[TallyEntry], shards: &S, packer: &mut FramePacker) {
    let transferred = entries.iter().filter_map(|entry| {
        if entry.shape.scope != Scope::Global || entry.session != SessionIndex::OWN {
            return None;
        }
        let shard = shard_of(entry.caller, shards.count());
        let account =
            shards.with(shard, |shard| shard.accounts.transfers(&entry.key(), entry.label))?;
        let given = account.given.iter().map(|(region, amount)| (region.0, amount)).collect();
        let received = account.received.sum();
        Some((entry, RightsEntry { caller: entry.caller.to_bytes(), given, received }))
    });
    let transferred: Vec<_> = transferred.collect();
    for group in
        transferred.chunk_by(|(a, _), (b, _)| (a.shape.limit, a.label) == (b.shape.limit, b.label))
    {
        let TallyEntry { shape, label, .. } = group[0].0;
        // So few that a section surely fits in a frame.
        for part in group.chunks(ENTRIES_MAX) {
            let rows = part.iter().map(|(_, entry)| AMOUNT_BYTES_MAX * entry.given.len());
            let needs = SECTION_BYTES_MAX + ENTRY_BYTES_MAX * part.len() + rows.sum::<usize>();
            let rights = RightsReport {
                limit: shape.limit.0,
                window: micros_of(shape.window),
                label: label.0,
                entries: part.iter().map(|(_, entry)| entry.clone()).collect(),
            };
            packer.push(Section::of_window(shape.window, Section::Rights(rights)), needs);
        }
    }
}

impl Replication {
    /// Checks a region's report of transfers. Returns `None` for a calendar window that this release does not support.
    pub(super) fn validate_rights(
        &self,
        from: &Session,
        (calendar, rights): (Option<&CalendarWindow>, RightsReport),
    ) -> Result<Option<TransferReport>, FrameError> {
        let Some(window) = window_of(calendar, rights.window)? else { return Ok(None) };
        let shape = LimitShape { limit: LimitId(rights.limit), window, scope: Scope::Global };
        let from = RegionNumber::of(&from.id.region);
        let is_sound = |entry: &RightsEntry| {
            let most = entry.given.iter().map(|(_, amount)| *amount).max().unwrap_or(0);
            entry.given.windows(2).all(|pair| pair[0].0 < pair[1].0)
                && entry.given.len() <= REGIONS_MAX
                && most.max(entry.received) <= COUNT_MAX
        };
        if !rights.entries.iter().all(is_sound) {
            return Err(FrameError::Unsound);
        }
        let entries = if self.regions.has(from) { rights.entries } else { Vec::new() };
        Ok(Some(TransferReport { from, shape, label: WindowId(rights.label), entries }))
    }

    /// Checks another region's requests for transfers.
    pub(super) fn validate_requests(
        &self,
        from: &Session,
        (calendar, requests): (Option<&CalendarWindow>, TransferRequests),
    ) -> Result<Vec<TransferRequest>, FrameError> {
        let Some(window) = window_of(calendar, requests.window)? else { return Ok(Vec::new()) };
        let shape = LimitShape { limit: LimitId(requests.limit), window, scope: Scope::Global };
        let from = RegionNumber::of(&from.id.region);
        if requests.entries.iter().any(|entry| entry.total.max(entry.unit) > COUNT_MAX) {
            return Err(FrameError::Unsound);
        }
        let label = WindowId(requests.label);
        let agreed_from = self.regions.agreed_from(self.own_region.adopted);
        let split = self.regions.window_split(window.start(label), agreed_from);
        if !split.can_transfer(from) || from == self.sessions.own_region() {
            return Ok(Vec::new());
        }
        let request = |entry: TransferRequestEntry| TransferRequest {
            from,
            key: Key { caller: Caller::from_bytes(entry.caller), limit: shape.limit },
            shape,
            label,
            quantity: entry.quantity,
            total: entry.total,
            unit: entry.unit.max(1),
            refused: entry.refused,
        };
        Ok(requests.entries.into_iter().map(request).collect())
    }

    /// Stores what other regions have transferred. Returns true if some of it must be sent again: there was no room, or a
    /// window is too far ahead. Rights that a region never receives are lost to all.
    pub(super) fn receive_rights<S: ShardAccess>(
        &self,
        now: MonoTime,
        clock: ClockSnapshot,
        reports: Vec<TransferReport>,
        shards: &S,
    ) -> bool {
        let own = self.sessions.own_region();
        let mut is_whole = true;
        for TransferReport { from, shape, label, entries } in reports {
            let current = shape.window.id_at(clock.cluster);
            if label > current.next() {
                is_whole = false;
                continue;
            }
            if label < current || from == own {
                continue;
            }
            for entry in entries {
                let key = Key { caller: Caller::from_bytes(entry.caller), limit: shape.limit };
                let given: u64 = entry.given.iter().fold(0, |sum, (_, n)| sum.saturating_add(*n));
                let balance = entry.received as i64 - given.min(COUNT_MAX) as i64;
                let mine = entry.given.iter().find(|(to, _)| *to == own.0);
                let received = RegionTotals::from_iter(mine.map(|(_, amount)| (from, *amount)));
                is_whole &= shards.with(shard_of(key.caller, shards.count()), |shard| {
                    let of = (shape.window, label);
                    let elapsed = clock.cluster.since(shape.window.start(label));
                    shard.note_balance(&key, of, (now, elapsed), (from, balance));
                    if let Some(forecast) = shard.hot_keys.touch(&key, now) {
                        let others = entry.given.iter().filter(|(to, _)| *to != own.0);
                        for (to, amount) in others {
                            forecast.note_given((from, RegionNumber(*to)), label, *amount);
                        }
                    }
                    if received.is_empty() {
                        return true;
                    }
                    let has_room = shard.accounts.has_room(&key, label);
                    if has_room {
                        let account = RightsAccount { received, ..RightsAccount::default() };
                        shard.accounts.merge(key, of, Counts::default(), &account);
                    }
                    has_room
                });
            }
        }
        !is_whole
    }

    /// Queues requests of other regions.
    pub(super) fn receive_requests(&mut self, requests: Vec<TransferRequest>) {
        let room = REQUESTS_MAX.saturating_sub(self.requests.len());
        self.requests.extend(requests.into_iter().take(room));
    }

    /// Whether requests of other regions wait.
    pub(crate) const fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Takes all requests of other regions that wait.
    pub(crate) fn take_requests(&mut self) -> Vec<TransferRequest> {
        core::mem::take(&mut self.requests)
    }

    /// Sends a request to the nearest node of a region, once. The message may get lost.
    pub(crate) fn send_request(
        &mut self,
        now: MonoTime,
        region: RegionNumber,
        request: &TransferRequest,
    ) {
        let reached =
            self.peers.values_mut().filter(|peer| peer.connected && peer.region_number == region);
        let Some(peer) = reached.min_by_key(|peer| peer.distance.delay()) else { return };
        let TransferRequest { key, shape, label, quantity, total, unit, refused, .. } = *request;
        let caller = key.caller.to_bytes();
        let entry = TransferRequestEntry { caller, quantity, total, unit, refused };
        let section = TransferRequests {
            limit: shape.limit.0,
            window: micros_of(shape.window),
            label: label.0,
            entries: Vec::from([entry]),
        };
        if peer.requests.len() < ENTRIES_MAX {
            peer.requests
                .push(Section::of_window(shape.window, Section::TransferRequests(section)));
            peer.next_at = peer.next_at.min(now);
        }
    }
}
