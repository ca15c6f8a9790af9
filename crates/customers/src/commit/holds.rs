//! Holds back a read's losses, its removals and emptied cells, if there are so many that the read is probably bad.

use hashbrown::HashMap;

use super::changes::{Changes, KeyChange};
use crate::{
    cells::{self, CUSTOMER_ID, Role},
    reading::Reading,
    rows::{Digest, RowState, Rows},
};

/// Losses are held back if they affect more rows than this, and more than a quarter of all.
const MAX_FEW_ROWS: usize = 10;

/// How a loss relates to earlier reads.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Loss {
    /// An earlier read has held it back.
    Held,
    /// A row is missing, or has emptied cells.
    New,
    /// A key is explicitly revoked. That counts as news even if its row was missing before.
    Revocation,
}

impl Loss {
    pub(super) fn of(state: RowState, is_revocation: bool) -> Self {
        match (state, is_revocation) {
            (RowState::HeldRevocation, _) | (RowState::Held, false) => Self::Held,
            (_, true) => Self::Revocation,
            (_, false) => Self::New,
        }
    }
}

/// The kinds of loss that a read holds back.
#[derive(Clone, Copy)]
pub(super) struct Holds([bool; 3]);

impl Holds {
    pub(super) const fn holds(self, loss: Loss) -> bool {
        self.0[loss as usize]
    }

    pub(super) fn holds_any(self) -> bool {
        self.0.contains(&true)
    }
}

/// `undecided` is a key that the read may yet turn out to have.
pub(super) fn decide(
    reading: &Reading,
    changes: &Changes,
    accepts_held: bool,
    undecided: Option<Digest>,
) -> Holds {
    let [held, new, revoked] = count(reading, changes, undecided);
    let rows = reading.base.keys.count(Rows::len);
    let is_large = |count: usize| count > MAX_FEW_ROWS && count > rows / 4;

    // Only a full read shows whether the rows that were held back have returned.
    let keeps_held = !changes.is_full || is_large(held + new + revoked);
    Holds([
        held > 0 && keeps_held && !accepts_held,
        new > 0 && is_large(new + revoked),
        is_large(revoked),
    ])
}

/// The rows that each kind of loss affects.
fn count(reading: &Reading, changes: &Changes, undecided: Option<Digest>) -> [usize; 3] {
    let mut emptied_customers = HashMap::new();
    for shard in &reading.customers.0 {
        for old in shard.changed.iter().filter_map(|row| shard.base.get(row.digest)) {
            let terms = changes.terms(old.digest, shard);
            if terms.is_some_and(|(text, _)| !changes.emptied(old, &text, Role::Terms).is_empty()) {
                emptied_customers.insert(*old.digest, Loss::of(old.state, false));
            }
        }
    }

    let mut counts = [0; 3];
    let shards = reading
        .keys
        .0
        .iter()
        .filter(|it| !emptied_customers.is_empty() || !it.is_unchanged(changes.is_full));
    for shard in shards {
        for old in shard.base.iter().filter(|row| Some(*row.digest) != undecided) {
            let of_customer = || {
                let name =
                    cells::cell(old.text, CUSTOMER_ID).filter(|_| !emptied_customers.is_empty())?;
                emptied_customers.get(&reading.directory.digest_of_customer(name)).copied()
            };
            let loss = match changes.of_key(old, shard, &reading.customers) {
                KeyChange::Revoked => Some(Loss::of(old.state, true)),
                KeyChange::Missing => Some(Loss::of(old.state, false)),
                KeyChange::Text(text) if !changes.emptied(old, text, Role::Key).is_empty() => {
                    Some(Loss::of(old.state, false))
                }
                KeyChange::Text(_) | KeyChange::None | KeyChange::Obsolete => of_customer(),
            };
            loss.iter().for_each(|loss| counts[*loss as usize] += 1);
        }
    }
    counts
}
