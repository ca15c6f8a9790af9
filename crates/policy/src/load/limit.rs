//! Validates a `[[policy.limit]]` table.

use alloc::{boxed::Box, collections::BTreeSet, format};

use tidegate_model::{
    algorithm::Bucket,
    time::{Micros, Window},
};

use super::{
    diagnostics::{Errors, Invalid, invalid},
    tables::{LimitTable, MAX_FREE_STATUSES, MAX_THRESHOLDS},
    values,
};
use crate::{
    Algorithm, AlgorithmKind, Consistency, Enforcement, Limit, MAX_WAIT, Policy, Scope,
    StatusPattern, algorithms::regional_only_reason, ban::MIN_BAN, identity::limit_id,
};

const NEEDS_WINDOW: &str = "is not supported for concurrency limits: remove it";
const NEEDS_BILL: &str =
    "only applies to billed limits: remove it, or give the policy `labels` and write billed = true";
/// The days of two such windows fit into a caller's history.
const MAX_WINDOW_WITH_DAYS: Micros = Micros::from_secs(31 * 86_400);

impl LimitTable {
    /// `None` stands for a value whose error has been recorded. Only the checks that depend on it are skipped.
    pub(super) fn validate(
        &self,
        policy: &Policy,
        policy_id: Option<&str>,
        id: Option<&str>,
        errors: &mut Errors,
    ) -> Option<Limit> {
        let quota = errors.check(values::quota(&self.quota));
        let unit = self.unit.as_ref().and_then(|text| errors.check(values::name(text)));
        let anchor = self.anchor.as_ref().and_then(|text| errors.check(values::attribute(text)));
        let window = self.window(errors);
        let kind = errors.check(self.algorithm_kind(window));
        let algorithm = kind.and_then(|kind| errors.check(self.algorithm(kind, quota?, window?)));
        let scope = errors.check(self.scope(algorithm));
        let consistency = scope.and_then(|scope| errors.check(self.consistency(scope, kind)));
        let wait = consistency.and_then(|consistency| errors.check(self.wait(consistency)));
        let ban = errors.check(self.ban(kind));
        let notify = self.notify(kind, errors);
        let billed = algorithm.and_then(|it| errors.check(self.billed(policy, it, window?)));
        // A trial may have the settings that its limit will be billed with.
        let is_sold = billed.zip(algorithm).zip(window).map(|((billed, algorithm), window)| {
            billed || self.billed.is_none() && policy.is_trial_of_bill(algorithm, window)
        });
        let keeps_days = is_sold.and_then(|is_sold| errors.check(self.days(is_sold, window?)));
        let free_statuses = self.free_statuses(is_sold, errors);

        let name = self.name.get_ref().as_str();
        let identity = [policy_id?, id?, algorithm?.as_str(), &window?.spec(), scope?.as_str()];
        Some(Limit {
            name: name.into(),
            explicit_id: id.filter(|id| *id != name).map(Into::into),
            quota: quota?,
            unit,
            window: window?,
            anchor,
            algorithm: algorithm?,
            scope: scope?,
            consistency: consistency?,
            wait: wait?,
            ban: ban?,
            notify,
            billed: billed?,
            keeps_days: keeps_days?,
            free_statuses,
            headers: self.headers.unwrap_or(true),
            enforcement: Enforcement::Deny,
            id: limit_id(identity, consistency?.is_strict()),
        })
    }

    fn algorithm_kind(&self, window: Option<Window>) -> Result<AlgorithmKind, Invalid> {
        let Some(text) = &self.algorithm else { return Ok(AlgorithmKind::FixedWindow) };
        let kind =
            values::choice(text, AlgorithmKind::ALL, |kind| Algorithm::NAMES[kind as usize])?;
        if let Some((unit, _)) = window.and_then(Window::unit)
            && kind != AlgorithmKind::FixedWindow
        {
            let unit = unit.as_str();
            let message = format!(
                "{text} needs a window of fixed length, and a calendar {unit} has none: write algorithm = \"fixed-window\", or a length such as window = \"1d\""
            );
            return Err(invalid(text, message));
        }
        Ok(kind)
    }

    fn algorithm(
        &self,
        kind: AlgorithmKind,
        quota: u64,
        window: Window,
    ) -> Result<Algorithm, Invalid> {
        if let Some(shaper) = self.shaper.as_ref().filter(|_| kind != AlgorithmKind::LeakyBucket) {
            let message = "only applies to leaky buckets: leave it out, or write algorithm = \"leaky-bucket\"";
            return Err(invalid(shaper, message));
        }

        let algorithm = match (kind, &self.burst) {
            (AlgorithmKind::TokenBucket, _) => Algorithm::TokenBucket(self.bucket(quota, window)?),
            (AlgorithmKind::LeakyBucket, _) => Algorithm::LeakyBucket(self.bucket(quota, window)?),
            (AlgorithmKind::FixedWindow, None) => Algorithm::FixedWindow,
            (AlgorithmKind::SlidingWindow, None) => Algorithm::SlidingWindow,
            (AlgorithmKind::SlidingLog, None) => Algorithm::SlidingLog,
            (AlgorithmKind::Concurrency, None) => Algorithm::Concurrency,
            (_, Some(burst)) => {
                let message = "only applies to buckets: leave it out, or write algorithm = \"token-bucket\" or \"leaky-bucket\"";
                return Err(invalid(burst, message));
            }
        };
        algorithm.check_quota(quota).map_err(|error| invalid(&self.quota, error))?;
        Ok(algorithm)
    }

    fn bucket(&self, quota: u64, window: Window) -> Result<Bucket, Invalid> {
        let burst = self.burst.as_ref().unwrap_or(&self.quota);
        let Some(bucket) = Bucket::new(quota, window, values::quota(burst)?) else {
            let message = format!(
                "a bucket of {burst} cannot be counted exactly with this quota and window: make the bucket smaller, or the window shorter or rounder"
            );
            return Err(invalid(burst, message));
        };
        let shapes = self.shaper.as_ref().is_some_and(|shaper| *shaper.get_ref());
        Ok(if shapes { bucket.shaping() } else { bucket })
    }

    /// A limit is global by default, unless its algorithm needs a single store.
    fn scope(&self, algorithm: Option<Algorithm>) -> Result<Scope, Invalid> {
        let (Some(reason), Some(text)) =
            (algorithm.and_then(regional_only_reason), &self.algorithm)
        else {
            return values::scope(self.scope.as_ref(), Scope::Global);
        };

        // With a `consistency`, a global limit was meant, so explain why there can be none.
        let default = if self.consistency.is_some() { Scope::Global } else { Scope::Region };
        if values::scope(self.scope.as_ref(), default)? == Scope::Region {
            return Ok(Scope::Region);
        }
        let conjunction = if algorithm == Some(Algorithm::Concurrency) { "and" } else { "or" };
        let message = format!("{reason}, {conjunction} write scope = \"region\"");
        Err(match &self.shaper {
            Some(shaper) => invalid(shaper, message),
            None => invalid(text, message),
        })
    }

    fn consistency(
        &self,
        scope: Scope,
        kind: Option<AlgorithmKind>,
    ) -> Result<Consistency, Invalid> {
        let consistency = values::consistency(self.consistency.as_ref(), scope)?;
        if consistency.is_strict()
            && kind.is_some_and(|kind| kind != AlgorithmKind::FixedWindow)
            && let Some(algorithm) = &self.algorithm
        {
            let message = format!(
                "a {algorithm} cannot be strict: write algorithm = \"fixed-window\" for a hard cap, or consistency = \"eventual\" to keep the algorithm"
            );
            return Err(invalid(algorithm, message));
        }
        Ok(consistency)
    }

    fn wait(&self, consistency: Consistency) -> Result<Micros, Invalid> {
        let Some(text) = &self.wait else { return Ok(Micros::ZERO) };
        if !consistency.is_strict() {
            let message = "only applies to strict limits, whose units another region may hold: leave it out, or write consistency = \"strict\"";
            return Err(invalid(text, message));
        }

        let wait = values::duration(text)?;
        if wait > MAX_WAIT {
            let message = format!(
                "\"{text}\" is longer than \"{}s\": write about two round trips between your regions, such as \"500ms\"",
                MAX_WAIT.as_secs_ceil()
            );
            return Err(invalid(text, message));
        }
        Ok(wait)
    }

    fn ban(&self, kind: Option<AlgorithmKind>) -> Result<Option<Window>, Invalid> {
        let Some(text) = &self.ban else { return Ok(None) };
        if kind == Some(AlgorithmKind::Concurrency) {
            return Err(invalid(text, NEEDS_WINDOW));
        }

        let length = values::duration(text)?;
        match Window::new(length) {
            Some(window) if length >= MIN_BAN => Ok(Some(window)),
            _ => Err(invalid(text, format!("\"{text}\" is not within \"1s\" to \"400d\""))),
        }
    }

    fn billed(
        &self,
        policy: &Policy,
        algorithm: Algorithm,
        window: Window,
    ) -> Result<bool, Invalid> {
        let Some(written) = &self.billed else {
            return Ok(policy.bills_by_default(algorithm, window));
        };
        match policy.billing_obstacle(algorithm) {
            Some(obstacle) if *written.get_ref() => Err(invalid(written, obstacle)),
            _ => Ok(*written.get_ref()),
        }
    }

    fn days(&self, is_sold: bool, window: Window) -> Result<bool, Invalid> {
        let Some(days) = self.days.as_ref().filter(|days| *days.get_ref()) else {
            return Ok(false);
        };
        if !is_sold {
            return Err(invalid(days, NEEDS_BILL));
        }
        if window.nominal_length() > MAX_WINDOW_WITH_DAYS {
            return Err(invalid(
                days,
                "needs a window of at most a month: remove it, or add such a limit",
            ));
        }
        Ok(true)
    }

    fn free_statuses(&self, is_sold: Option<bool>, errors: &mut Errors) -> Box<[StatusPattern]> {
        let Some(list) = &self.free_statuses else { return Box::default() };
        if is_sold == Some(false) && !list.get_ref().is_empty() {
            errors.push(invalid(list, NEEDS_BILL));
        }

        let texts = errors.at_most(MAX_FREE_STATUSES, list.get_ref());
        let statuses = texts.iter().filter_map(|text| errors.check(values::status(text)));
        statuses.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The distinct thresholds, in ascending order.
    fn notify(&self, kind: Option<AlgorithmKind>, errors: &mut Errors) -> Box<[u32]> {
        let Some(list) = &self.notify else { return Box::default() };
        if kind == Some(AlgorithmKind::Concurrency) {
            errors.push(invalid(list, NEEDS_WINDOW));
        }

        let texts = errors.at_most(MAX_THRESHOLDS, list.get_ref());
        let thresholds = texts.iter().filter_map(|text| errors.check(values::threshold(text)));
        thresholds.collect::<BTreeSet<_>>().into_iter().collect()
    }
}
