//! Splits a window's counts at its readings, and assigns the overage.

use alloc::{collections::BTreeMap, string::String, vec::Vec};

use bincode::{Decode, Encode};

use super::{Mark, Readings, Stream, Terms, readings::Run};
use crate::{
    gcounter::{Counts, Entry, EpochTag},
    ids::RegionNumber,
    store::{EntryKind, RecordKind},
};

/// A stream's totals.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct StreamCounts {
    /// The units that were charged and refunded.
    pub counts: Counts,
    /// Its gross count at the latest reset.
    pub erased: u64,
}

impl StreamCounts {
    /// Finds the streams among the entries of one window of a record in the region `local`.
    pub fn of(
        entries: impl Iterator<Item = Entry> + Clone,
        local: RegionNumber,
        is_apart: bool,
    ) -> impl Iterator<Item = (Stream, Self)> {
        let kinds = entries.map(|entry| entry.decode(RecordKind::Window));
        kinds.clone().filter_map(move |kind| {
            let EntryKind::Usage { region, epoch, counts, .. } = kind else { return None };
            let region = if region == RegionNumber::LOCAL { local } else { region };
            let erased = kinds.clone().find_map(|kind| match kind {
                EntryKind::Erased { epoch: of, used } if of == epoch.in_region(region) => {
                    Some(used)
                }
                _ => None,
            });
            let totals = Self { counts, erased: erased.unwrap_or(0) };
            (counts.used > 0).then_some((Stream { region, epoch, is_apart }, totals))
        })
    }

    /// Merges another store's copy.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self { counts: self.counts.max(other.counts), erased: self.erased.max(other.erased) }
    }
}

/// How usage came into a count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PartSource {
    /// A release without readings has admitted it.
    BeforeUpgrade,
    /// It was imported.
    Import,
    /// Checks, reports and settlements.
    Requests,
}

/// Usage that has one source, day, tier and region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    /// How it came into the count.
    pub source: PartSource,
    /// Local days since 1970, if they are known.
    pub day: Option<u32>,
    /// As in [`Terms::tier`].
    pub tier: String,
    /// The region that has counted it.
    pub region: RegionNumber,
    /// Its units, which are never 0.
    pub used: u64,
    /// Those of them that are overage, after credits.
    pub overage: u64,
}

/// A part whose overage is still to be found.
struct Piece {
    part: Part,
    included: Option<u64>,
    at: u64,
    /// At least this many units of the window came before it.
    known: u64,
}

impl Readings {
    /// Splits the counts into parts, oldest first. `assumed` applies where no reading states any terms.
    pub fn split(
        &self,
        counts: &BTreeMap<Stream, StreamCounts>,
        credit: u64,
        assumed: &Terms,
    ) -> Vec<Part> {
        let mut pieces = Vec::new();
        for (stream, counts) in counts {
            StreamSplit { readings: self, stream: *stream, assumed, pieces: &mut pieces }
                .run(*counts);
        }
        pieces.sort_by_key(|piece| (piece.part.source, piece.at));

        // A store may have known of units that were refunded or lost since.
        let mut earlier = 0_u64;
        for piece in &mut pieces {
            piece.known = piece.known.min(earlier);
            earlier = earlier.saturating_add(piece.part.used);
        }
        assign_overage(&mut pieces, credit);
        pieces.into_iter().map(|piece| piece.part).collect()
    }
}

/// Regions count side by side, so the order of their units is unknown. This assumes the one with the least overage: the
/// units under each quota come as early as the readings allow.
fn assign_overage(pieces: &mut [Piece], mut credit: u64) {
    let mut order: Vec<_> = (0..pieces.len()).collect();
    order.sort_by_key(|at| pieces[*at].known);
    let mut totals = BTreeMap::<u64, u64>::new();
    for at in order {
        let Piece { part, included: Some(included), known, .. } = &mut pieces[at] else { continue };
        let total = totals.entry(*included).or_default();
        *total = (*total).max(*known).saturating_add(part.used);
        let excess = total.saturating_sub(*included).min(part.used);

        // A credit raises the quota, so it covers the first units beyond that.
        part.overage = excess.saturating_sub(credit);
        credit = credit.saturating_sub(excess);
    }
}

/// Cuts one stream into pieces.
struct StreamSplit<'a, 'p> {
    readings: &'a Readings,
    stream: Stream,
    assumed: &'a Terms,
    pieces: &'p mut Vec<Piece>,
}

impl<'a> StreamSplit<'a, '_> {
    fn run(mut self, StreamCounts { counts, erased }: StreamCounts) {
        if self.stream.epoch == EpochTag::IMPORTED {
            let Readings { import, before_upgrade, .. } = self.readings;
            let terms = import.as_ref().map(|(_, terms)| terms).or(before_upgrade.as_ref());
            return self.push(
                PartSource::Import,
                None,
                terms.unwrap_or(self.assumed),
                counts.net(),
                None,
            );
        }

        // Refunds come off the latest units, so a run begins no later than those after it.
        let runs = self.readings.runs.get(&self.stream).map_or(&[][..], Vec::as_slice);
        let mut bounds: Vec<_> = runs
            .iter()
            .map(|run| if run.from.used < erased { 0 } else { run.from.net() })
            .chain([counts.net()])
            .collect();
        for at in (0..runs.len()).rev() {
            bounds[at] = bounds[at].min(bounds[at + 1]);
        }

        self.add_unread(bounds[0], runs.first());
        for at in 0..runs.len() {
            let end = runs.get(at + 1).map_or(counts.used, |next| next.from.used);
            self.add_run(&runs[..at], &runs[at], end, bounds[at + 1] - bounds[at]);
        }
    }

    /// Adds the units before the stream's first run. They are from an earlier release, or from an outage that ended with
    /// a new epoch, or their readings are lost.
    fn add_unread(&mut self, units: u64, first: Option<&Run>) {
        let (readings, region) = (self.readings, self.stream.region);
        let previous = first.and_then(|run| readings.run_at(region, run.at.checked_sub(1)?));
        if let (Some(terms), None) = (&readings.before_upgrade, previous) {
            let until = first.map_or(u64::MAX, |run| run.at);
            let terms = lenient(terms.clone(), self.unplaced(0, until));
            return self.push(PartSource::BeforeUpgrade, None, &terms, units, None);
        }

        // Nothing says what the terms were, so the error favors the customer.
        if previous.is_none() && readings.begins_late() {
            return self.push(PartSource::Requests, None, &Terms::default(), units, None);
        }

        let span = previous.map_or(0, |run| run.at)..=first.map_or(u64::MAX, |run| run.at);
        let mut marks: Vec<_> = readings
            .marks()
            .filter(|(of, at, _)| first.is_none() || *of == region && span.contains(at))
            .collect();
        marks.sort_by_key(|(of, at, _)| (*of == region, *at));
        let stated = marks.iter().rev().filter_map(|(.., mark)| mark.terms.clone());
        let terms = stated.reduce(|terms, other| terms.or_more_lenient(&other));
        let terms = terms.unwrap_or_else(|| self.inherited(*span.end()));

        let own = marks.last().filter(|(of, ..)| *of == region);
        let day = own.and_then(|(.., mark)| mark.day);
        let at = own.map_or(0, |(_, at, _)| *at);
        self.push(PartSource::Requests, day, &terms, units, Some((at, 0)));
    }

    /// Adds a run of `units` net units, which ends at the gross count `end`.
    fn add_run(&mut self, earlier: &[Run], run: &Run, end: u64, units: u64) {
        let own = run.mark.terms.clone().unwrap_or_else(|| self.inherited(run.at));
        let of_region = self.readings.runs.iter().filter(|(it, _)| it.region == self.stream.region);
        let later = of_region.flat_map(|(_, runs)| runs).filter(|it| it.at > run.at);
        let until = later.map(|it| it.at).min().unwrap_or(u64::MAX);

        // An outage's units follow the run's last check that had a reply. If that came later, or is unknown, they may be
        // anywhere in the run.
        let (through, last_at) = run.through.unwrap_or((end, u64::MAX));
        let within = self.unplaced(run.at, until.min(last_at.saturating_sub(1)));
        let terms = lenient(own, within);
        let outage = self.unplaced(last_at, until).next();
        let first = outage.and_then(|mark| mark.terms.as_ref()).unwrap_or(&terms);
        let tail = lenient(first.or_more_lenient(&terms), self.unplaced(last_at, until));
        let tail_units = outage.map_or(0, |_| end.saturating_sub(through).min(units));

        // At its start, other nodes may still have admitted units under earlier terms.
        let overlap =
            |other: &Run| other.through.map_or(0, |(to, _)| to.saturating_sub(run.from.used));
        let lagging =
            earlier.iter().filter(|it| it.mark.terms != run.mark.terms && overlap(it) > 0);
        let mixed = lenient(terms.clone(), lagging.clone().map(|it| &it.mark));
        let mixed_units = lagging.map(overlap).max().unwrap_or(0).min(units);
        let is_all_doubtful = mixed_units > units - tail_units;
        let tail = if is_all_doubtful { tail.or_more_lenient(&mixed) } else { tail };
        let mixed_units = mixed_units.min(units - tail_units);

        let mut known = run.known;
        for (day, terms, units) in [
            (run.mark.day, mixed, mixed_units),
            (run.mark.day, terms, units - mixed_units - tail_units),
            (outage.and_then(|mark| mark.day), tail, tail_units),
        ] {
            self.push(PartSource::Requests, day, &terms, units, Some((run.at, known)));
            known = known.saturating_add(units);
        }
    }

    /// The marks of the region's unplaced readings within these times.
    fn unplaced(&self, from: u64, until: u64) -> impl Iterator<Item = &'a Mark> + use<'a> {
        let region = self.stream.region;
        let own = self.readings.unplaced.iter().filter(move |it| it.region == region);
        own.filter(move |it| it.until >= from && it.at <= until).map(|it| &it.mark)
    }

    /// The terms of a run that states none: the last ones before it, or else the first after it.
    fn inherited(&self, at: u64) -> Terms {
        let stated = self.readings.marks().filter_map(|(_, at, it)| Some((at, it.terms.as_ref()?)));
        let before = stated.clone().filter(|(own, _)| *own <= at).max();
        before.or_else(|| stated.min()).map_or(self.assumed, |(_, terms)| terms).clone()
    }

    /// `start` has the time and the known usage, unless the units come before all others.
    fn push(
        &mut self,
        source: PartSource,
        day: Option<u32>,
        Terms { tier, included }: &Terms,
        used: u64,
        start: Option<(u64, u64)>,
    ) {
        if used > 0 {
            let (region, tier) = (self.stream.region, tier.clone());
            let part = Part { source, day, tier, region, used, overage: 0 };
            let (at, known) = start.unwrap_or_default();
            self.pieces.push(Piece { part, included: *included, at, known });
        }
    }
}

fn lenient<'a>(terms: Terms, marks: impl Iterator<Item = &'a Mark>) -> Terms {
    marks
        .filter_map(|mark| mark.terms.as_ref())
        .fold(terms, |all, other| all.or_more_lenient(other))
}
