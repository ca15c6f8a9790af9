//! The rights part of store operations and answers, and calls about the roster.

use alloc::vec::Vec;

use super::Counts;
use crate::{
    algorithm::{Renewal, RenewalMark},
    ids::{ConfigEpoch, Key, SessionNumber, StoreEpoch},
    rights::{RightsAccount, Roster, RosterChange},
    time::{ClusterTime, Micros, WindowId},
};

/// The rights part of an operation: a key's rights in its window, as the node has them.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RightsRequest {
    /// The requesting session. Only a member of the store's roster may spend.
    pub session: SessionNumber,
    /// The epoch that the request is made for. In another one nothing is spent or refunded.
    pub epoch: StoreEpoch,
    /// Whether the region has spent nothing before this epoch, so that its store has lost no refund. Only refunds need
    /// it.
    pub is_first_epoch: bool,
    /// The newest configuration of regions that the node knows its store to have adopted.
    pub config: ConfigEpoch,
    /// The limit's quantity for this caller, or its burst. It may be smaller than before, and then less than the region holds.
    pub quantity: u64,
    /// Units of the region's own part of the quantity.
    pub base: u64,
    /// Units that may be spent beyond what is held, while the use of all regions stays within `max_used`.
    pub allowance: u64,
    /// When the window begins.
    pub window_start: ClusterTime,
    /// Transfers that the node has recorded. The record takes the larger of each number.
    pub account: RightsAccount,
    /// Set for buckets and sliding windows. The operation's window is then the limit's term.
    pub renewal: Option<RenewalRequest>,
}

/// The part of a request that renews used rights.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RenewalRequest {
    /// How they renew.
    pub rule: Renewal,
    /// The length of a term.
    pub term: Micros,
    /// The node's time, at most the end of the term. Rights are renewed up to it.
    pub at: ClusterTime,
    /// Units that a charge must leave free, so that the region can give them away.
    pub kept: u64,
    /// Whether the region was in debt, as far as the node knows. It restores the debt of a record that was lost.
    pub in_debt: bool,
}

/// Whether a store lets a request spend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Access {
    /// It does.
    Open,
    /// The store may have lost usage in the window, and waits for sessions to report it.
    #[default]
    Closed,
    /// The session is no member, or the request is for another epoch or an older configuration. The session reads the
    /// roster and is admitted.
    NotAdmitted,
}

/// A key's rights after a step.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct RightsState {
    /// The epoch that the store answered in. In a command over several servers each has its own.
    pub epoch: StoreEpoch,
    /// Whether the store lets the request spend.
    pub access: Access,
    /// What the region has transferred.
    pub account: RightsAccount,
    /// How far its use has been renewed, if its rights renew.
    pub mark: Option<RenewalMark>,
}

impl RightsRequest {
    /// The most that the region may have used after a charge, with an overdraft of `allowance`.
    pub(super) fn spendable(&self, account: &RightsAccount, allowance: u64) -> u64 {
        match self.renewal.map_or(0, |renewal| renewal.kept) {
            0 => self.most(account).saturating_add(allowance),
            kept => self.most(account).saturating_sub(kept),
        }
    }

    /// The start of the earliest window whose use counts. Early in a term, that is the term before.
    fn counts_from(&self) -> ClusterTime {
        let start = self.window_start;
        let carried = self.renewal.filter(|renewal| renewal.at < start + renewal.rule.period());
        carried.map_or(start, |renewal| start - renewal.term)
    }

    /// The most that the region may use in the window without an overdraft, by what it has transferred.
    pub(crate) fn most(&self, account: &RightsAccount) -> u64 {
        account.held(self.base).min(self.quantity)
    }

    /// Whether a store in this epoch, with this roster, lets it spend.
    pub(super) fn access(&self, epoch: StoreEpoch, roster: &Roster) -> Access {
        let is_current = roster.facts.shares.allows_spending(self.config, self.window_start);
        if self.epoch != epoch || !roster.members.contains(&self.session) || !is_current {
            Access::NotAdmitted
        } else if roster.is_open(self.counts_from()) {
            Access::Open
        } else {
            Access::Closed
        }
    }
}

/// A call about the roster of a store, separate from commands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RosterCall {
    /// Change the roster, if the store is in this epoch.
    Change(StoreEpoch, RosterChange),
    /// Read a page of the records under rights: 0 for the first, then `next` of the page before.
    ReadAccounts(u64),
}

/// The answer to a [`RosterCall`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RosterReply {
    /// To a change.
    Roster {
        /// The epoch that the store is in.
        epoch: StoreEpoch,
        /// Whether the change was allowed. Not in another epoch.
        allowed: bool,
        /// The roster after the change.
        roster: Roster,
    },
    /// To a request for a page.
    Accounts {
        /// The epoch that the store is in.
        epoch: StoreEpoch,
        /// Of each record its key, its newest window, its counts, and what was transferred.
        accounts: Vec<(Key, WindowId, Counts, RightsAccount)>,
        /// The next page; `None`: this was the last.
        next: Option<u64>,
    },
}

impl RosterReply {
    /// The epoch that the store is in.
    pub const fn epoch(&self) -> StoreEpoch {
        match self {
            Self::Roster { epoch, .. } | Self::Accounts { epoch, .. } => *epoch,
        }
    }
}
