//! Builds the next tables. Each staged shard is freed before the next one is built.

use std::sync::Arc;

use hashbrown::HashSet;
use tidegate_core::policy::QUOTA_PREFIX;

use super::{
    changes::{Changes, KeyChange},
    holds::{Holds, Loss},
};
use crate::{
    cells::{self, CUSTOMER_ID, Role},
    directory::Directory,
    rows::{Digest, Row, RowState, Rows},
    snapshot::{Retired, Table},
    staged::{Staged, StagedShard},
};

/// The size of the sample of updated rows.
const MAX_UPDATED: usize = 1_000;

pub(super) struct Builder<'a> {
    directory: &'a Directory,
    changes: Changes,
    holds: Holds,
    /// The customers of the keys that stay although the read may lack them.
    needed: HashSet<Digest>,
    pub(super) retired: Retired,
    /// As in [`Report`](super::Report).
    pub(super) updated: HashSet<Digest>,
}

impl<'a> Builder<'a> {
    pub(super) fn new(
        directory: &'a Directory,
        changes: Changes,
        holds: Holds,
        retired: Retired,
    ) -> Self {
        Self { directory, changes, holds, needed: HashSet::new(), retired, updated: HashSet::new() }
    }

    pub(super) fn keys(&mut self, staged: Staged, customers: &Staged) -> Table {
        self.table(staged, |builder, shard, rows| {
            shard.base.iter().for_each(|old| builder.known_key(old, shard, customers, rows));
            let is_new = |row: &Row<'_>| {
                shard.base.get(row.digest).is_none() && !shard.flags.contains_key(row.digest)
            };
            for new in shard.changed.iter().filter(is_new) {
                rows.push(new.digest, RowState::Good, new.text);
                // Deleting a customer's last key gives it a row without one, and a query for changes cannot show that.
                if new.is_key() {
                    builder.note_update(new.digest);
                }
            }
        })
    }

    /// Call this after [`keys`](Self::keys).
    pub(super) fn customers(&mut self, staged: Staged) -> Table {
        self.table(staged, |builder, shard, rows| {
            for old in shard.base.iter() {
                match builder.changes.terms(old.digest, shard) {
                    Some((text, state)) => builder.replace(old, &text, state, Role::Terms, rows),
                    None if !builder.changes.is_full
                        || shard.has(old.digest)
                        || builder.needed.contains(old.digest) =>
                    {
                        rows.push(old.digest, old.state, old.text);
                    }
                    None => builder.retired.push(old),
                }
            }
            for new in shard.changed.iter().filter(|row| shard.base.get(row.digest).is_none()) {
                let (text, state) =
                    builder.changes.terms(new.digest, shard).expect("the read has it");
                rows.push(new.digest, state, &text);
                builder.note_update(new.digest);
            }
        })
    }

    /// A shard that comes out the same is shared with the table in force.
    fn table(
        &mut self,
        staged: Staged,
        mut fill: impl FnMut(&mut Self, &StagedShard, &mut Rows),
    ) -> Table {
        let build = |shard: StagedShard| {
            if shard.is_unchanged(self.changes.is_full) {
                return shard.base;
            }
            let mut rows = Rows::default();
            fill(self, &shard, &mut rows);

            let is_kept =
                |row: Row<'_>| shard.base.get(row.digest).is_some_and(|old| old.is_like(row));
            let is_same = rows.len() == shard.base.len() && rows.iter().all(is_kept);
            if is_same { shard.base } else { Arc::new(rows.iter().collect()) }
        };
        Table(staged.0.into_iter().map(build).collect())
    }

    fn known_key(
        &mut self,
        old: Row<'_>,
        shard: &StagedShard,
        customers: &Staged,
        rows: &mut Rows,
    ) {
        let holds = |is_revocation| self.holds.holds(Loss::of(old.state, is_revocation));
        let state = match self.changes.of_key(old, shard, customers) {
            KeyChange::Text(text) => {
                // The customer's own cell may be among those that are held back.
                if cells::cell(text, CUSTOMER_ID).is_none() && holds(false) {
                    self.keep_customer_of(old);
                }
                return self.replace(old, text, RowState::Good, Role::Key, rows);
            }
            KeyChange::None => old.state,
            KeyChange::Revoked if holds(true) => RowState::HeldRevocation,
            KeyChange::Missing if holds(false) && old.state.is_held() => old.state,
            KeyChange::Missing if holds(false) => RowState::Held,
            // A row without a key shares its digest with its customer, and has nothing to find.
            KeyChange::Revoked | KeyChange::Missing if old.is_key() => {
                return self.retired.push(old);
            }
            KeyChange::Revoked | KeyChange::Missing | KeyChange::Obsolete => return,
        };
        rows.push(old.digest, state, old.text);
        self.keep_customer_of(old);
    }

    fn keep_customer_of(&mut self, key: Row<'_>) {
        if let Some(name) = cells::cell(key.text, CUSTOMER_ID).filter(|_| self.changes.is_full) {
            self.needed.insert(self.directory.digest_of_customer(name));
        }
    }

    /// Gives a row its new text, together with any cells that are held back.
    fn replace(&mut self, old: Row<'_>, text: &str, state: RowState, role: Role, rows: &mut Rows) {
        if text == old.text {
            return rows.push(old.digest, state, text);
        }

        let emptied = self.changes.emptied(old, text, role);
        let is_held = !emptied.is_empty() && self.holds.holds(Loss::of(old.state, false));
        let text = if is_held { cells::merge(text, &emptied).0 } else { text.to_owned() };
        rows.push(old.digest, if is_held { RowState::Held } else { state }, &text);

        // Deleting one of a customer's rows can empty a cell, and a query for changes cannot show that.
        if emptied.is_empty() && old.state == RowState::Good {
            self.note_update(old.digest);
        }
        if (role == Role::Terms || old.is_key()) && self.changes_limits(old.text, &text) {
            self.retired.push(old);
        }
    }

    /// Whether a request may count under other limits with a row's new text. Another number as a quota keeps them.
    fn changes_limits(&self, old: &str, new: &str) -> bool {
        let Changes { before, after, .. } = &self.changes;
        before.used().filter(|column| after.role(column.id) == column.role).any(|column| {
            let [old, new] = [old, new].map(|text| cells::cell(text, column.id));
            let is_number = |quota: Option<&str>| quota.is_some_and(|it| it != "unlimited");
            old != new
                && !(column.name.starts_with(QUOTA_PREFIX) && is_number(old) && is_number(new))
        })
    }

    fn note_update(&mut self, digest: &Digest) {
        if self.updated.len() < MAX_UPDATED {
            self.updated.insert(*digest);
        }
    }
}
