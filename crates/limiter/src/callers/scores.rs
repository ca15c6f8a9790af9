//! Candidates for the rankings of callers (top-k by a threshold).
//!
//! A verdict has its caller's use in all regions. So the node that answers a heavy caller sees that it is one, and no node
//! has to read all counts. It notes only scores above the lowest one of the region's ranking.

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
use tidegate_store::directory::CallerSlice;

/// Refusals are ranked in periods of this length, …
const DENIAL_PERIOD: Micros = Micros::from_secs(300);
/// … of which this many count.
const DENIAL_PERIODS: u64 = 3;
/// The longest time for which a refusal counts.
pub(crate) const DENIALS_KEPT: Micros = DENIAL_PERIOD.times(DENIAL_PERIODS);
/// The shortest period of a ranking by use. Scores reach the store once a second.
const MIN_PERIOD: Micros = Micros::from_secs(10);
/// The most callers of one limit that wait in a shard.
const MAX_WAITING: usize = 256;

/// The order of a list of callers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Encode, Decode)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum RankBy {
    /// The units that count against the limit now.
    #[default]
    Used,
    /// The requests that the limit has refused in the last 10 to 15 minutes.
    Denied,
    /// The use as a part of the caller's own quota.
    Share,
    /// The time for which the limit's ban still lasts.
    Banned,
}

/// One of the store's rankings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ranking {
    pub(crate) name: String,
    /// When its period begins.
    pub(crate) begins: ClusterTime,
    /// Until when it counts.
    pub(crate) ends: ClusterTime,
}

impl RankBy {
    /// The rankings of a limit that count at `now`, the newest first.
    pub(crate) fn rankings(self, policy: &Policy, limit: &Limit, now: ClusterTime) -> Vec<Ranking> {
        let window = policy.ban_length(limit).unwrap_or(limit.window);
        let by_length = |length| Window::new(length).expect("the constant is a valid window");
        let (periods, count) = match self {
            Self::Denied => (by_length(DENIAL_PERIOD), DENIAL_PERIODS),
            _ if resets_each_window(limit) => (window, 1),
            // Use in the period before may still count.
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

/// Whether a limit's rankings by use begin empty with each of its windows. Anchored ones differ by caller.
pub(crate) fn resets_each_window(limit: &Limit) -> bool {
    limit.algorithm == Algorithm::FixedWindow
        && limit.anchor.is_none()
        && limit.window.nominal_length() >= MIN_PERIOD
}

/// What a caller has for each ranking of a limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Score {
    pub(crate) used: u64,
    /// In millionths of its capacity.
    pub(crate) share: u64,
    pub(crate) denied: u64,
}

impl Score {
    /// The score of this use. A caller without a capacity is unlimited or blocked, and has no share.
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

/// The scores of a limit's callers, each with the window of its use.
pub(crate) type LimitScores = Vec<(Caller, (WindowId, Score))>;

/// The scores that wait for the store.
pub(crate) struct Scoreboard {
    shards: Box<[Mutex<HashMap<LimitId, WaitingScores>>]>,
}

#[derive(Default)]
struct WaitingScores {
    /// A caller needs more than this to enter a ranking. Refusals add up, so their floor is 0.
    floor: Score,
    by_caller: HashMap<Caller, (WindowId, Score)>,
}

impl Default for Scoreboard {
    fn default() -> Self {
        Self { shards: (0..CallerSlice::COUNT).map(|_| Mutex::default()).collect() }
    }
}

impl Scoreboard {
    pub(super) fn observe(&self, limit: LimitId, verdict: &LimitVerdict, is_denial: bool) {
        let capacity = (!verdict.policy.counts_unlimited()).then(|| verdict.limit().capacity());
        let score = Score { denied: is_denial.into(), ..Score::from_usage(verdict.used, capacity) };
        self.note(limit, verdict.caller, verdict.window_id, score);
    }

    /// Notes a caller's use in a window, and further refusals.
    pub(crate) fn note(&self, limit: LimitId, caller: Caller, window_id: WindowId, score: Score) {
        let mut shard = self.shards[CallerSlice::of(caller).index()].lock();
        let waiting = shard.entry(limit).or_default();
        if !score.exceeds(waiting.floor) {
            return;
        }
        if waiting.by_caller.len() >= MAX_WAITING {
            waiting.keep_highest();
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
    /// Keeps the highest quarter by each score, so that a flood of callers displaces no heavy one.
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
