//! Turns the [faults](TrafficFault) in recent requests into warnings that expire.

use std::{collections::VecDeque, time::Duration};

use parking_lot::Mutex;
use tidegate_system::clock;

use crate::{
    service::Limiter,
    telemetry::{ProblemKind, TokenResult, TrafficFault},
};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// How many samples back the warnings look.
const SAMPLES: usize = 120;
/// Visitors can send malformed requests too, so it takes this many invalid checks, and one for every twenty valid ones.
const MIN_INVALID: u64 = 20;
/// Checks that match no policy are normal where only some routes are limited. Fewer than this many mean nothing.
const MIN_UNMATCHED: u64 = 20;
/// How many checks should have matched since the last one did, judging by their earlier share, to raise a warning.
const MIN_MISSED_MATCHES: u128 = 100;

/// The node's counters at one time.
#[derive(Clone, Copy, Default)]
struct Sample {
    decided: u64,
    unmatched: u64,
    valid_jwts: u64,
    invalid_jwts: u64,
    faults: [u64; TrafficFault::ALL.len()],
}

impl Sample {
    fn warnings_since(self, earlier: Self) -> Vec<TrafficFault> {
        let is_due = |fault: &TrafficFault| {
            let count = self.faults[*fault as usize] - earlier.faults[*fault as usize];
            match fault {
                TrafficFault::InvalidCheck => {
                    count >= MIN_INVALID.max((self.decided - earlier.decided) / MIN_INVALID)
                }
                _ => count > 0,
            }
        };
        TrafficFault::ALL.into_iter().filter(is_due).collect()
    }

    const fn matched(self) -> u64 {
        self.decided.saturating_sub(self.unmatched)
    }

    /// Whether checks have stopped matching since the sample `last_match`, or never began.
    fn has_stopped_matching(self, last_match: Self) -> bool {
        let streak = u128::from(self.unmatched - last_match.unmatched);
        let (matched, decided) = (u128::from(last_match.matched()), u128::from(last_match.decided));
        matched == 0 || streak * matched >= MIN_MISSED_MATCHES * decided
    }

    /// Visitors can send invalid tokens too, so they must outnumber the valid ones.
    fn rejects_most_jwts_since(self, earlier: Self) -> bool {
        let valid = self.valid_jwts - earlier.valid_jwts;
        self.invalid_jwts - earlier.invalid_jwts >= MIN_INVALID.max(valid)
    }
}

/// Explains the checks since `earlier` that have matched no policy, if they suggest a misconfiguration.
fn unmatched_problem(
    limiter: &Limiter,
    now: Sample,
    earlier: Sample,
    last_match: Sample,
) -> Option<String> {
    let policies = limiter.policies();
    let unmatched = now.unmatched - earlier.unmatched;
    let is_majority = unmatched >= MIN_UNMATCHED.max((now.decided - earlier.decided) / 2);
    if !is_majority || policies.with_domains().next().is_none() {
        return None;
    }

    // Other clients' checks may match, and hide a gateway whose checks never can.
    if let Some(sent) = limiter.attribute_names().filter(|names| !names.is_empty()) {
        for policy in &policies.policies {
            let required = policy.matches.iter().filter(|condition| !condition.negated);
            let mut names = required.map(|condition| &*condition.attribute);
            if let Some(name) = names.find(|name| sent.iter().all(|one| one != name)) {
                return Some(format!(
                    "most checks match no policy, and none has sent `{name}`, which policy \"{}\" requires: send it, \
                     or correct the policy's `match`",
                    policy.name
                ));
            }
        }
    }

    now.has_stopped_matching(last_match).then(|| {
        "checks match no policy, so nothing is limited: see why with `tidegate policy explain`"
            .into()
    })
}

/// Keeps `warnings` current. Never returns.
pub(crate) async fn watch(limiter: &Limiter, warnings: &Mutex<Vec<TrafficFault>>) {
    let metrics = limiter.metrics();
    let mut history = VecDeque::from([Sample::default(); SAMPLES]);
    let mut last_match = Sample::default();
    let mut ticks = clock::ticks(SAMPLE_INTERVAL);
    loop {
        ticks.tick().await;
        let requests = metrics.all_requests();
        let sample = Sample {
            decided: requests.allowed + requests.denied,
            unmatched: metrics.events.unmatched.get(),
            valid_jwts: metrics.tokens(TokenResult::Valid),
            invalid_jwts: metrics.tokens(TokenResult::Invalid),
            faults: TrafficFault::ALL.map(|fault| metrics.traffic_faults(fault)),
        };
        let earlier = history.pop_front().unwrap_or_default();
        history.push_back(sample);
        if sample.matched() > last_match.matched() {
            last_match = sample;
        }

        *warnings.lock() = sample.warnings_since(earlier);
        let unmatched = unmatched_problem(limiter, sample, earlier, last_match);
        metrics.problems.set(ProblemKind::UnmatchedChecks, unmatched);
        let text = "most JWTs are invalid, so their users count as anonymous: check `identity.jwt` against the issuer \
                    (the node's log has the error)";
        let jwts = sample.rejects_most_jwts_since(earlier).then(|| text.to_owned());
        metrics.problems.set(ProblemKind::WrongToken, jwts);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_of_new_faults_and_of_many_invalid_checks() {
        let earlier = Sample { decided: 5_000, faults: [9; 5], ..Sample::default() };
        let warnings =
            |decided, faults| Sample { decided, faults, ..earlier }.warnings_since(earlier);

        assert_eq!(warnings(5_000, [9, 9, 28, 9, 9]), []);
        assert_eq!(warnings(6_000, [10, 9, 58, 9, 9]), [TrafficFault::UntrustedGateway]);
        assert_eq!(warnings(6_000, [9, 9, 59, 9, 9]), [TrafficFault::InvalidCheck]);
    }

    #[test]
    fn a_lull_on_a_rare_route_is_not_a_stop() {
        let after = |streak, decided, unmatched| {
            let last_match = Sample { decided, unmatched, ..Sample::default() };
            let now =
                Sample { decided: decided + streak, unmatched: unmatched + streak, ..last_match };
            now.has_stopped_matching(last_match)
        };
        assert!(after(20, 0, 0));
        assert!(after(100, 1_000, 0));
        assert!(!after(9_999, 1_000, 990));
        assert!(after(10_000, 1_000, 990));
    }
}
