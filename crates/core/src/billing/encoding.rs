//! The stored form of readings. Stores keep it, so it must stay readable.
//!
//! A run is a row of numbers, each as its difference from the previous run's. A day then takes about 15 bytes.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::{array, mem};

use bincode::{
    Decode, Encode,
    de::Decoder,
    enc::Encoder,
    error::{DecodeError, EncodeError},
};

use super::{
    Mark, Readings, Stream, Terms,
    readings::{Run, Unplaced},
};
use crate::{gcounter::Counts, ids::RegionNumber};

/// A mark's day and the index of its terms, each plus 1, or 0 for none.
type StoredMark = [u64; 2];
/// A run's `used`, `refunded`, time, known usage of other streams, and mark.
type Row = [u64; 6];

#[derive(Encode, Decode)]
struct Stored {
    terms: Vec<Terms>,
    runs: BTreeMap<Stream, Vec<StoredRun>>,
    unplaced: Vec<(RegionNumber, u64, u64, StoredMark)>,
    import: Option<(u64, Terms)>,
    before_upgrade: Option<Terms>,
}

#[derive(Encode, Decode)]
struct StoredRun {
    differences: [i64; 6],
    through: Option<(u64, u64)>,
}

impl Encode for Readings {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        let terms: BTreeSet<_> = self.marks().filter_map(|(.., it)| it.terms.clone()).collect();
        let terms: Vec<_> = terms.into_iter().collect();
        let mark = |Mark { day, terms: own }: &Mark| -> StoredMark {
            let index = terms.iter().position(|it| Some(it) == own.as_ref());
            [day.map_or(0, |day| u64::from(day) + 1), index.map_or(0, |index| index as u64 + 1)]
        };
        let stream = |runs: &[Run]| {
            let mut previous = Row::default();
            let stored = runs.iter().map(|Run { from, at, known, through, mark: own }| {
                let [day, terms] = mark(own);
                let row =
                    [from.used, from.refunded, *at, known.wrapping_sub(from.net()), day, terms];
                let before = mem::replace(&mut previous, row);
                let differences =
                    array::from_fn(|at| row[at].wrapping_sub(before[at]).cast_signed());
                StoredRun { differences, through: *through }
            });
            stored.collect()
        };

        let runs = self.runs.iter().map(|(name, runs)| (*name, stream(runs))).collect();
        let unplaced = self.unplaced.iter().map(|it| (it.region, it.at, it.until, mark(&it.mark)));
        let unplaced = unplaced.collect();
        let (import, before_upgrade) = (self.import.clone(), self.before_upgrade.clone());
        Stored { terms, runs, unplaced, import, before_upgrade }.encode(encoder)
    }
}

impl<C> Decode<C> for Readings {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let Stored { terms, runs, unplaced, import, before_upgrade } = Stored::decode(decoder)?;
        let mark = |[day, index]: StoredMark| Mark {
            day: day.checked_sub(1).map(|day| day as u32),
            terms: index.checked_sub(1).and_then(|index| terms.get(index as usize).cloned()),
        };
        let stream = |runs: Vec<StoredRun>| {
            let mut row = Row::default();
            let decoded = runs.into_iter().map(|StoredRun { differences, through }| {
                row = array::from_fn(|at| row[at].wrapping_add_signed(differences[at]));
                let [used, refunded, at, others, day, terms] = row;
                let from = Counts { used, refunded };
                Run {
                    from,
                    at,
                    known: others.wrapping_add(from.net()),
                    through,
                    mark: mark([day, terms]),
                }
            });
            decoded.collect()
        };

        let runs = runs.into_iter().map(|(name, runs)| (name, stream(runs))).collect();
        let unplaced = unplaced.into_iter().map(|(region, at, until, own)| Unplaced {
            region,
            at,
            until,
            mark: mark(own),
        });
        Ok(Self { runs, unplaced: unplaced.collect(), import, before_upgrade })
    }
}

bincode::impl_borrow_decode!(Readings);
