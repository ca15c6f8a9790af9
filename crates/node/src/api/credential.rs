//! Lets a lookup name a key with or without its scheme, although each form has its own count.

use tidegate_core::policy::{API_KEY, Attributes, attribute, credential_forms};
use tidegate_limiter::RateLimiter;

/// The form of a request's key that has usage, if the given one has none.
pub(super) async fn counted_key(
    limiter: &impl RateLimiter,
    attributes: &Attributes<'_>,
) -> Option<String> {
    let given = attribute(attributes, API_KEY)?;
    let others = credential_forms(given).filter(|form| form != given).map(String::from);
    let forms: Vec<_> = [given.to_owned()].into_iter().chain(others).collect();

    for form in forms {
        let with_form = |&(name, value)| (name, if name == API_KEY { &*form } else { value });
        let attributes: Vec<_> = attributes.iter().map(with_form).collect();
        let usage = limiter.usage(&attributes, &[]).await.ok()?;
        let mut verdicts = usage.limits.iter().chain(&usage.hidden).filter(|it| it.used > 0);
        if verdicts
            .any(|it| it.policy.identity(&attributes).iter().any(|(name, _)| *name == API_KEY))
        {
            return Some(form);
        }
    }
    None
}
