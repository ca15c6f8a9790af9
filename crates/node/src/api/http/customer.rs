//! Finds the customer of a request that is more than a plain check: a retry, past usage, or a refund.

use std::time::Duration;

use axum::http::StatusCode;
use tidegate_core::{
    check::Purpose,
    policy::{Attributes, PolicySet, RequestLimit},
};
use tidegate_customers::CustomerRow;
use tidegate_limiter::{CheckRequest, RateLimiter};
use tidegate_listener::problem::HttpProblem;

use super::Api;

impl<L: RateLimiter> Api<L> {
    fn unix_millis(&self) -> u64 {
        (self.unix_now)().as_millis() as u64
    }

    /// Finds the customer of usage that has already occurred, which may have a key that was removed since.
    pub(crate) fn customer_of_usage(
        &self,
        sent: &Attributes<'_>,
    ) -> Result<CustomerRow, HttpProblem> {
        let Some(by) = self.customers.by() else { return Ok(CustomerRow::default()) };
        let row = self.customers.find_for_usage(sent, self.unix_millis());
        if !row.is_found() && self.limiter.policies().denies_unknown_key(&row.added_to(sent)) {
            let message = format!(
                "this `{by}` is not in the customer directory, and this node has not seen it there within a day, so its \
                 usage belongs to nobody: send `customer` too"
            );
            return Err(HttpProblem::field("attributes", message));
        }
        Ok(row)
    }

    /// Gives a retry the terms of its first attempt. Under others, its idempotency key may be stored with another policy,
    /// and it would be charged again.
    pub(super) async fn as_first_attempt(
        &self,
        row: CustomerRow,
        request: CheckRequest<'_>,
        purpose: Purpose,
    ) -> CustomerRow {
        if request.idempotency_key.is_none() || !row.is_found() {
            return row;
        }
        let age_under = async |row: &CustomerRow, at_least| {
            let attributes = row.added_to(request.attributes);
            self.limiter
                .first_attempt_age(request.resolved_to(&attributes), purpose, at_least)
                .await
        };

        let mut other = None;
        for (earlier, replaced) in row.earlier(self.unix_millis()) {
            match age_under(&earlier, replaced).await {
                Some(age) if age >= replaced => return earlier,
                // Either the first attempt reached a node that lagged, or both terms store the key in one place.
                Some(_) => other = Some(earlier),
                None => {}
            }
        }
        match other {
            Some(earlier) if age_under(&row, Duration::ZERO).await.is_none() => earlier,
            _ => row,
        }
    }

    /// Explains a refund that has found nothing, if neither the directory nor the store knows its customer or the billing
    /// day of its window.
    pub(super) async fn require_known_customer(
        &self,
        row: &CustomerRow,
        attributes: &Attributes<'_>,
        limits: &[RequestLimit],
        window: u64,
    ) -> Result<(), HttpProblem> {
        let Some(outline) = self.customers.0.as_ref().and_then(|directory| directory.outline())
        else {
            return Ok(());
        };
        let policies = self.limiter.policies();
        let other_day = other_billing_day(&policies, attributes, window);
        let is_unlisted = !row.is_found()
            && policies.matching(attributes).any(|it| outline.should_list(it, attributes));
        if !is_unlisted && other_day.is_none() {
            return Ok(());
        }

        let mut attributes = attributes.to_vec();
        if let Some((name, date)) = &other_day {
            attributes.retain(|(own, _)| own != name);
            attributes.push((name, date));
        }
        let Ok(usage) = self.limiter.usage(&attributes, limits).await else { return Ok(()) };
        let mut verdicts = usage
            .limits
            .iter()
            .chain(&usage.hidden)
            .filter(|it| other_day.is_none() || it.anchor.is_some());
        if verdicts.any(|it| {
            outline.governs(&it.policy)
                && it.record.as_ref().is_some_and(|it| !it.entries.all().is_empty())
        }) {
            return Ok(());
        }
        let subject = if is_unlisted { "customer" } else { "window's billing day" };
        let detail = format!(
            "neither the customer directory nor the store knows this {subject}, so nothing was refunded"
        );
        Err(HttpProblem::new(StatusCode::NOT_FOUND, detail))
    }
}

/// The attribute and a date for the billing day of a window, if the request has another.
fn other_billing_day(
    policies: &PolicySet,
    attributes: &Attributes<'_>,
    window: u64,
) -> Option<(String, String)> {
    policies.matching(attributes).find_map(|policy| {
        policy.limits.iter().find_map(|limit| {
            let anchor = limit.window.with_public_id(window)?.0.anchor()?;
            let (month, day) = anchor.month_and_day();
            // Only the day and the month matter, and this year has every date.
            let date = (limit.anchor.as_deref()?.to_owned(), format!("2000-{month:02}-{day:02}"));
            (policy.anchor_of(limit, attributes) != Some(anchor)).then_some(date)
        })
    })
}
