//! Compares a run's results with its expectations.

use crate::{
    report::{MissedExpectation, RunReport},
    scenario::{Expectations, FloodExpectations},
    table::percent,
};

impl Expectations {
    /// The thresholds that a run exceeded or could not measure.
    pub(crate) fn missed_by(&self, report: &RunReport) -> Vec<MissedExpectation> {
        let mut missed = Vec::new();
        for limit in &report.limits {
            let over = limit.over_admission_pct.ok_or("no request charged this limit");
            let name = with_caller(&limit.name, limit.most_over_admitted.as_deref());
            missed.extend(check_percent("over_admission", &name, over, self.over_admission));

            if !limit.shadow {
                let denials = over.and(limit.wrongful_denials_pct.ok_or(NO_HONEST_CALLER));
                let name = with_caller(&limit.name, limit.most_denied.as_deref());
                missed.extend(self.check_denials(&name, denials));
            }
        }

        // The denials of several limits add up, so the total can miss although no single limit does.
        if missed.iter().all(|miss| miss.key != "wrongful_denials") {
            let denials = if report.limits.iter().all(|limit| limit.shadow) {
                Err("every policy is in shadow mode")
            } else {
                report.wrongful_denials_pct.ok_or(NO_HONEST_CALLER)
            };
            let caller = report.limits.iter().find_map(|limit| limit.most_denied.as_deref());
            missed.extend(self.check_denials(&with_caller("all limits together", caller), denials));
        }

        let is_charged = report.limits.iter().any(|limit| limit.charged > 0);
        let if_charged = |value| is_charged.then_some(value).ok_or("no request charged a limit");
        let lost = match report.followed {
            Some(0) => Err("it is not tracked for `streams`"),
            _ => if_charged(report.lost),
        };
        let bytes = if_charged(libm::ceil(report.bytes_per_admitted) as u64);
        missed.extend(check_count("lost", lost, self.lost));
        missed.extend(check_count("bytes_per_admitted", bytes, self.bytes_per_admitted));
        missed.extend(self.flood.iter().flat_map(|flood| flood.missed_by(report)));
        missed
    }

    fn check_denials(&self, limit: &str, measured: Measured<f64>) -> Option<MissedExpectation> {
        check_percent("wrongful_denials", limit, measured, self.wrongful_denials)
    }
}

impl FloodExpectations {
    fn missed_by(&self, report: &RunReport) -> Vec<MissedExpectation> {
        let flood = report.flood.ok_or("no load has `flood = true`");
        let goodput =
            flood.and_then(|flood| flood.goodput_pct.ok_or("`store.per_second` is not set"));
        let degraded = flood
            .and_then(|flood| flood.others_degraded_pct.ok_or("the flood is the only traffic"));
        let replication = flood.map(|flood| flood.replication_ms);
        let drain = flood.and_then(|flood| flood.drain_ms.ok_or("the backlog outlasted the run"));
        let trips = Ok(report.breaker_opened.values().sum());

        let missed = [
            self.check_goodput(goodput),
            check_percent(
                "flood.others_degraded",
                "the worst load",
                degraded,
                self.others_degraded,
            ),
            check_count("flood.replication_ms", replication, self.replication_ms),
            check_count("flood.drain_ms", drain, self.drain_ms),
            check_count("flood.breaker_trips", trips, self.breaker_trips),
        ];
        missed.into_iter().flatten().collect()
    }

    fn check_goodput(&self, measured: Measured<f64>) -> Option<MissedExpectation> {
        let key = "flood.goodput";
        let min = self.goodput?;
        let message = match measured {
            Ok(value) if value >= min => return None,
            Ok(value) => format!("`{key}` is {}; expected at least {min} %.", percent(value)),
            Err(reason) => format!("`{key}` cannot be measured: {reason}."),
        };
        Some(MissedExpectation { key, message })
    }
}

/// A result, or the reason why there is none.
type Measured<T> = Result<T, &'static str>;

const NO_HONEST_CALLER: &str = "no caller stays within its limits";

fn with_caller(limit: &str, caller: Option<&str>) -> String {
    caller.map_or_else(|| limit.to_owned(), |caller| format!("{limit} (caller `{caller}`)"))
}

fn check_percent(
    key: &'static str,
    limit: &str,
    measured: Measured<f64>,
    max: Option<f64>,
) -> Option<MissedExpectation> {
    let max = max?;
    let message = match measured {
        Ok(value) if value <= max => return None,
        Ok(value) => {
            format!("`{key}` is {} for {limit}; expected at most {max} %.", percent(value))
        }
        Err(reason) => format!("`{key}` cannot be measured for {limit}: {reason}."),
    };
    Some(MissedExpectation { key, message })
}

fn check_count(
    key: &'static str,
    measured: Measured<u64>,
    max: Option<u64>,
) -> Option<MissedExpectation> {
    let max = max?;
    let message = match measured {
        Ok(value) if value <= max => return None,
        Ok(value) => format!("`{key}` is {value}; expected at most {max}."),
        Err(reason) => format!("`{key}` cannot be measured: {reason}."),
    };
    Some(MissedExpectation { key, message })
}
