//! Collects top-k candidates for the caller rankings.
//!
//! Each verdict includes the caller's global usage, so the node that serves a heavy caller can identify it without
//! scanning the store. Only scores above the lowest one in the region's ranking are recorded.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bincode::{Decode, Encode};
use hashbrown::HashMap;
use parking_lot::Mutex;
use serde::Deserialize;
use tidegate_core::{
    check::LimitVerdict,
    ids::{Caller, LimitId},
    policy::{Algorithm, Limit, Policy},
    time::{ClusterTime, Micros, Window, WindowId},
};
use tidegate_store::catalog::CallerSlice;

/// Length of each denial ranking period.
const DENIAL_PERIOD: Micros = Micros::from_secs(2 * 3_600);
/// Number of periods that denials are kept for: a full day, and the current period.
const DENIAL_PERIODS: u64 = 13;
/// Maximum time that a denial counts towards the ranking.
pub(crate) const DENIALS_KEPT: Micros = DENIAL_PERIOD.times(DENIAL_PERIODS);
/// Minimum period of a usage ranking. Scores are flushed once a second.
const MIN_PERIOD: Micros = Micros::from_secs(10);
/// Maximum pending callers per limit and shard.
const MAX_WAITING: usize = 256;

/// The sort order for a list of callers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Encode, Decode)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum RankBy {
    /// Current usage, in units.
    #[default]
    Used,
    /// Requests denied in the last day.
    Denied,
    /// Usage as a fraction of the caller's quota.
    Share,
    /// Time remaining on the caller's ban.
    Banned,
}

/// One of the store's rankings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ranking {
    pub(crate) name: String,
    /// When its period begins.
    pub(crate) begins: ClusterTime,
    /// When the ranking expires.
    pub(crate) ends: ClusterTime,
}

impl RankBy {
    /// Returns the limit's active rankings at `now`, newest first.
    pub(crate) fn rankings(self, policy: &Policy, limit: &Limit, now: ClusterTime) -> Vec<Ranking> {
        let window = policy.ban_length(limit).unwrap_or(limit.window);
        let by_length = |length| Window::new(length).expect("the constant is a valid window");
        let (periods, count) = match self {
            Self::Denied => (by_length(DENIAL_PERIOD), DENIAL_PERIODS),
            _ if resets_each_window(limit) => (window, 1),
            // Usage from the previous period may still count.
            _ if window.nominal_length() >= MIN_PERIOD => (window, 2),
            _ => (by_length(MIN_PERIOD), 2),
        };
        let ranking = |age: u64| {
            let period = periods.id_at(now).0.saturating_sub(age);
            let name = format!("{:08x}:{}:{period}", limit.id.0, self as u8);
            Ranking {
                name,
                begins: periods.start(WindowId(period)),
                ends: periods.start(WindowId(period + count)),
            }
        };
        (0..count).map(ranking).collect()
    }
}

/// Whether a limit's usage rankings reset with each window. Anchored windows don't qualify, since they vary by caller.
pub(crate) fn resets_each_window(limit: &Limit) -> bool {
    limit.algorithm == Algorithm::FixedWindow
        && limit.anchor.is_none()
        && limit.window.nominal_length() >= MIN_PERIOD
}

/// A caller's score in each of a limit's rankings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Score {
    pub(crate) used: u64,
    /// Usage in millionths of the caller's capacity.
    pub(crate) share: u64,
    pub(crate) denied: u64,
}

impl Score {
    /// Scores the given usage. Unlimited and blocked callers have a share of zero.
    pub(crate) fn from_usage(used: u64, capacity: Option<u64>) -> Self {
        let share = capacity.filter(|capacity| *capacity > 0).map_or(0, |capacity| {
            // A ranking holds 53 bits.
            (used as f64 * 1e6 / capacity as f64).ceil().min(1e15) as u64
        });
        Self { used, share, denied: 0 }
    }

    pub(crate) const fn by(self, by: RankBy) -> u64 {
        match by {
            RankBy::Used | RankBy::Banned => self.used,
            RankBy::Share => self.share,
            RankBy::Denied => self.denied,
        }
    }

    const fn exceeds(self, floor: Self) -> bool {
        self.used > floor.used || self.share > floor.share || self.denied > floor.denied
    }
}

/// The scores of a limit's callers, with the window that each applies to.
pub(crate) type LimitScores = Vec<(Caller, (WindowId, Score))>;

/// Scores waiting to be flushed to the store.
pub(crate) struct Scoreboard {
    shards: Box<[Mutex<HashMap<LimitId, WaitingScores>>]>,
    /// The denials evicted since this was last reset.
    pub(crate) evicted_denials: AtomicU64,
}

#[derive(Default)]
struct WaitingScores {
    /// The score to beat to enter a ranking. Denials accumulate, so their floor is 0.
    floor: Score,
    by_caller: HashMap<Caller, (WindowId, Score)>,
}

impl Default for Scoreboard {
    fn default() -> Self {
        Self {
            shards: (0..CallerSlice::COUNT).map(|_| Mutex::default()).collect(),
            evicted_denials: AtomicU64::new(0),
        }
    }
}

impl Scoreboard {
    pub(super) fn observe(&self, limit: LimitId, verdict: &LimitVerdict, is_denial: bool) {
        let capacity = (!verdict.limit().is_unlimited()).then(|| verdict.limit().capacity());
        let score = Score { denied: is_denial.into(), ..Score::from_usage(verdict.used, capacity) };
        self.note(limit, verdict.caller, verdict.window_id, score);
    }

    /// Records a caller's usage in a window, and adds to its denial count.
    pub(crate) fn note(&self, limit: LimitId, caller: Caller, window_id: WindowId, score: Score) {
        let mut shard = self.shards[CallerSlice::of(caller).index()].lock();
        let waiting = shard.entry(limit).or_default();
        if !score.exceeds(waiting.floor) {
            return;
        }
        if waiting.by_caller.len() >= MAX_WAITING {
            let before = waiting.denials();
            waiting.keep_highest();
            self.evicted_denials.fetch_add(before - waiting.denials(), Relaxed);
        }
        let known = waiting.by_caller.entry(caller).or_default();
        *known = (window_id, Score { denied: known.1.denied + score.denied, ..score });
    }

    /// Takes all scores. `floor_of` gives the lowest scores of a limit's rankings, or `None` if it has none.
    pub(crate) fn take(
        &self,
        floor_of: impl Fn(LimitId) -> Option<Score>,
    ) -> HashMap<LimitId, LimitScores> {
        let mut all: HashMap<_, LimitScores> = HashMap::new();
        for shard in &self.shards {
            shard.lock().retain(|limit, waiting| {
                if !waiting.by_caller.is_empty() {
                    all.entry(*limit).or_default().extend(std::mem::take(&mut waiting.by_caller));
                }
                floor_of(*limit).map(|floor| waiting.floor = floor).is_some()
            });
        }
        all
    }
}

impl WaitingScores {
    fn denials(&self) -> u64 {
        self.by_caller.values().map(|(_, score)| score.denied).sum()
    }

    /// Keeps the top quarter by each score, so that a flood of new callers cannot evict a heavy hitter.
    fn keep_highest(&mut self) {
        let quartile = |by: RankBy| {
            let mut all: Vec<_> = self.by_caller.values().map(|(_, score)| score.by(by)).collect();
            *all.select_nth_unstable(MAX_WAITING * 3 / 4).1
        };
        let [used, share, denied] = [RankBy::Used, RankBy::Share, RankBy::Denied].map(quartile);
        self.by_caller.retain(|_, (_, score)| score.exceeds(Score { used, share, denied }));
        self.floor = Score { used, share, denied: 0 };
    }
}
