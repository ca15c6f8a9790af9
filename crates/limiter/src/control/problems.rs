//! Collects the one list of a node's problems.

use tidegate_core::{
    engine::EngineStatus,
    store_guard::{StoreFailure, breaker::BreakerState},
};
use tidegate_store::{StoreFill, StoreWarning};
use tidegate_system::reload_state::ReloadState;

use super::LimiterControl;
use crate::{
    background::{credentials, overload, strict},
    durability,
    telemetry::{NodeProblem, ProblemBoard, ProblemKind},
};

/// Adds the problems of the process around a limiter to the limiter's.
pub(super) type ProblemSource = Box<dyn Fn(&mut Vec<NodeProblem>) + Send + Sync>;

impl LimiterControl {
    /// Returns the current problems that make the limiter unhealthy, most severe first.
    pub fn problems(&self) -> Vec<NodeProblem> {
        self.diagnose().into_iter().filter(|problem| !problem.is_warning()).collect()
    }

    /// Returns the texts of the problems that leave the limiter healthy.
    pub fn warnings(&self) -> Vec<String> {
        let warnings = self.diagnose().into_iter().filter(NodeProblem::is_warning);
        warnings.map(|warning| warning.text).collect()
    }

    /// Returns all current problems, including warnings, most severe first.
    pub fn diagnose(&self) -> Vec<NodeProblem> {
        let status = self.limiter.status();
        self.track_counters(&status);
        let mut problems = self.board().current();

        // A failing store makes a node start late and shed checks, so it is the more useful explanation.
        let outage = self.store_outage();
        let is_starting = !self.limiter.has_started();
        if outage.is_some() || is_starting {
            problems.retain(|problem| problem.kind != ProblemKind::Overload);
        }
        let mut add = |kind, text| problems.push(NodeProblem::new(kind, text));
        match outage {
            Some(text) => add(ProblemKind::Store, text),
            None if is_starting => {
                add(ProblemKind::Starting, "the node is connecting to its seeds".to_owned());
            }
            None => {}
        }

        self.report_store(&mut add);
        self.report_peers(&status, &mut add);
        self.report_border(&mut add);
        strict::report(&self.limiter, &status, &mut add);
        for fault in self.traffic_warnings.lock().iter() {
            add(fault.kind(), fault.to_string());
        }
        let reloads =
            [&self.credentials.secrets, &self.credentials.certificates, &self.policy_change];
        for text in reloads.into_iter().filter_map(ReloadState::reason) {
            add(ProblemKind::RejectedFile, text);
        }
        let validity = self.network.validity();
        problems.extend(validity.and_then(|it| credentials::expiry_problem("cluster.cert", it)));
        if let Some(source) = self.problem_source.get() {
            source(&mut problems);
        }

        // Its peers have responded, with a refusal, so advice about the network would mislead.
        if self.is_kept_out() {
            problems.retain(|it| {
                ![ProblemKind::SilentRegion, ProblemKind::SilentSeed].contains(&it.kind)
            });
        }

        // Several pages or fields of a store may have the same problem.
        problems.sort();
        problems.dedup();
        problems
    }

    /// Extends the list to the whole process. Only the first call has an effect.
    #[doc(hidden)]
    pub fn set_problem_source(
        &self,
        source: impl Fn(&mut Vec<NodeProblem>) + Send + Sync + 'static,
    ) {
        self.problem_source.get_or_init(|| Box::new(source));
    }

    /// Where tasks and requests report the problems that only they can see.
    #[doc(hidden)]
    pub fn board(&self) -> &ProblemBoard {
        &self.limiter.metrics().problems
    }

    /// The store state, as reported by `/readyz`.
    #[doc(hidden)]
    pub fn store_state(&self) -> &'static str {
        let store = self.limiter.store();
        match (store.is_reachable(), store.guard_state().map(|guard| guard.state)) {
            (false, _) => "unreachable",
            (true, _) if !store.unavailable().is_empty() => "partial",
            (true, Some(BreakerState::Open)) => "open",
            (true, _) => "ok",
        }
    }

    /// Reports the failures that only a rising counter reveals.
    fn track_counters(&self, status: &EngineStatus) {
        let one_off = |kind, total, text| {
            self.board().track(kind, total, text, ProblemBoard::ONE_OFF);
        };
        one_off(
            ProblemKind::LostUsage,
            status.lost_units,
            "a node has dropped usage within the last hour, so exports may be too low: its log lists the callers \
             under `usage lost`",
        );
        one_off(
            ProblemKind::LostUsage,
            status.full_records,
            "a caller's record is full, so usage after further Redis restarts may not be counted: restart Redis less \
             often, or use a shorter window",
        );
        one_off(
            ProblemKind::Bug,
            status.broken.values().sum(),
            "an invariant was broken, and checks were decided without the store: report this, with the labels of \
             tidegate_broken_invariants_total",
        );

        self.board().track(
            ProblemKind::LostUsage,
            status.uncertain_units,
            "Redis has not replied to some checks, or could not vouch for their retries, so their usage is uncertain: check its latency, `store.timeout` and the permission `+append`",
            ProblemBoard::RECURRING,
        );
        self.board().track(
            ProblemKind::LostUsage,
            self.limiter.metrics().envoy.lost_reports.get(),
            "the node is at capacity, and drops the charges for denied Envoy calls: add nodes",
            ProblemBoard::RECURRING,
        );
        let make_space = self.limiter.store().capacity_remedy();
        self.board().track(
            ProblemKind::Capacity,
            self.limiter.metrics().store_errors(StoreFailure::Full),
            &format!(
                "the store has no space for new callers, so `on_store_failure` decides their checks, or they get a \
                 503 if billed or `strict`: look for a key that clients can make up, or {make_space}"
            ),
            ProblemBoard::RECURRING,
        );
        self.board().track(
            ProblemKind::Evictions,
            self.limiter.metrics().events.shortened_keys.get(),
            &format!(
                "idempotency keys of busy callers expire early, so late retries can be charged twice: lower \
                 `store.idempotency_ttl`, or {make_space}"
            ),
            ProblemBoard::RECURRING,
        );
        self.board().track(
            ProblemKind::BackgroundWrites,
            self.limiter.store().partial_failures(),
            "usage is charged, but accompanying writes such as expiries fail: the node's log has the store's error",
            ProblemBoard::RECURRING,
        );
        // An outage rejects merges too, and has its own problem.
        if self.limiter.store().fill().is_some_and(StoreFill::is_nearly_full) {
            self.board().track(
                ProblemKind::Capacity,
                status.merges.rejected,
                &format!(
                    "the store has no space for other regions' counts, so global limits may be exceeded: {make_space}"
                ),
                ProblemBoard::RECURRING,
            );
        }
    }

    /// Explains why the store as a whole cannot serve checks, if it cannot.
    fn store_outage(&self) -> Option<String> {
        let store = self.limiter.store();
        if let Some(rejection) = store.rejection() {
            return Some(format!("this node rejects its store: {}", rejection.detail));
        }
        if !store.is_reachable() {
            return Some(match store.last_error() {
                // The server has responded, so its own message says more than a hint about the URL.
                Some(error) if error.kind == StoreFailure::Rejected => error.to_string(),
                Some(error) => format!("{error}: see `store.url` or `store.url_file`"),
                None => "the store has not responded yet: see `store.url` or `store.url_file`"
                    .to_owned(),
            });
        }

        if let Some(error) = &*self.write_rejection.lock() {
            return Some(format!("the store rejects writes, so no usage is counted: {error}"));
        }

        // Without traffic, a circuit breaker is half open most of the time.
        let is_half_open =
            store.guard_state().is_some_and(|guard| guard.state == BreakerState::HalfOpen);
        let error = self.limiter.recent_store_rejection();
        let is_failing = self.store_state() == "open" || (is_half_open && error.is_some());
        is_failing.then(|| {
            let cause = error.map_or_else(|| "see the log".to_owned(), |error| error.to_string());
            format!("the store fails or is slow, so its circuit breaker is open: {cause}")
        })
    }

    /// Reports the problems of a store that may still serve checks.
    fn report_store(&self, add: &mut impl FnMut(ProblemKind, String)) {
        let store = self.limiter.store();
        // A partial outage does not make the node unready, since most callers are served.
        for text in store.unavailable().into_iter().filter(|_| store.is_reachable()) {
            add(ProblemKind::Store, text);
        }
        let overrides = self.unreadable_overrides.lock().clone();
        for text in store.unreadable().into_iter().chain(overrides.into_values()) {
            add(ProblemKind::UnreadableData, text);
        }

        // Past evictions are only a warning, or they would block the operator's procedures for an hour after the fix.
        if let Some(pressure) = &*self.store_pressure.lock() {
            let is_full = pressure.is_nearly_full;
            let kind = if is_full { ProblemKind::StoreMemory } else { ProblemKind::Evictions };
            add(kind, pressure.to_string());
        }
        if let Some(text) = overload::backlog_warning(&self.limiter) {
            add(ProblemKind::WriteBacklog, text);
        }

        for warning in durability::store_warnings(&self.config, store) {
            let kind = match warning {
                StoreWarning::SettingsUnknown => ProblemKind::StoreSettingsUnknown,
                _ => ProblemKind::StoreSettings,
            };
            add(kind, warning.to_string());
        }
        if let Some(setting) = store.unusable_credentials() {
            let text = format!(
                "the new credentials in `{setting}` do not work, so the node could not restart: see its log, and \
                 correct the file"
            );
            add(ProblemKind::StoreSettings, text);
        }
    }
}
