//! Resolves a caller from a name, an ID or attributes.

use std::{borrow::Cow, collections::BTreeMap};

use axum::http::StatusCode;
use futures_util::future::{join_all, try_join_all};
use tidegate_core::{
    ids::Secret,
    policy::{
        API_KEY, Attributes, CUSTOMER, Limit, Lookup, MAX_LABEL_BYTES, PolicyExplanation,
        PolicySet, QUOTA_PREFIX, RequestLimit, attribute, credential_forms,
    },
};
use tidegate_customers::{CustomerRow, Customers};
use tidegate_limiter::{
    bounds::MAX_ATTRIBUTES,
    fleet::{Fleet, ResolvedCaller},
    internal::CallerId,
};
use tidegate_listener::problem::HttpProblem;

use super::query_errors::problem;
use crate::{
    api::{
        choice::{ChoiceError, choose_among},
        credential::counted_key,
        http::{errors::to_problem, json::LimitObject},
    },
    audit::AuditEvent,
};

pub(super) type Labels = BTreeMap<String, String>;

/// Reads the `request_limit` field. No names are stored for such a limit, so only attributes can select its caller.
pub(super) fn request_limits(
    limit: Option<LimitObject>,
    attributes: &Attributes<'_>,
) -> Result<Vec<RequestLimit>, HttpProblem> {
    if limit.is_some() && attributes.is_empty() {
        let message = "needs the caller's attributes, such as `adapter` and `key`";
        return Err(HttpProblem::field("request_limit", message.to_owned()));
    }
    Ok(limit.into_iter().map(Into::into).collect())
}

/// A caller as an operator has named it, with its row in the customer directory.
pub(super) struct NamedCaller {
    name: Option<String>,
    id: Option<String>,
    given: Labels,
    pub(super) row: CustomerRow,
}

impl NamedCaller {
    pub(super) async fn new(
        fleet: Option<&Fleet>,
        customers: &Customers,
        mut name: Option<String>,
        id: Option<String>,
        mut given: Labels,
    ) -> Self {
        // The directory also knows the customers that have sent no request yet.
        if let Some(own) = name.as_deref().filter(|_| id.is_none() && given.is_empty())
            && customers.find(&[(CUSTOMER, own)]).is_found()
            && !has_namesake(fleet, own).await
        {
            given.extend(name.take().map(|name| (CUSTOMER.to_owned(), name)));
        }
        if let Some(fleet) = fleet.filter(|_| customers.by().is_none()) {
            let counted = counted_key(fleet.limiter(), &as_attributes(&given)).await;
            given.extend(counted.map(|key| (API_KEY.to_owned(), key)));
        }
        Self { row: customers.find(&as_attributes(&given)), name, id, given }
    }

    /// The attributes of the caller's next check, except that a given date selects its own billing period.
    pub(super) fn attributes(&self, policies: &PolicySet) -> Vec<(&str, &str)> {
        let mut attributes = as_attributes(&self.given);
        self.row.add_to(&mut attributes);
        for (name, date) in
            self.given.iter().filter(|(name, _)| policies.billing_dates().any(|date| date == *name))
        {
            attributes.retain(|(own, _)| own != name);
            attributes.push((name, date));
        }
        attributes
    }

    /// `attributes` are the result of [`attributes`](Self::attributes).
    pub(super) fn selector<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
    ) -> Result<Selector<'a>, HttpProblem> {
        if self.given.len() > MAX_ATTRIBUTES {
            return Err(HttpProblem::field(
                "attributes",
                format!("expected at most {MAX_ATTRIBUTES}"),
            ));
        }
        match (&self.name, &self.id, attributes) {
            (None, None, _) => Ok(Selector::Attributes(attributes)),
            (Some(name), None, []) => Ok(Selector::Name(name)),
            (None, Some(id), []) => id
                .parse::<CallerId>()
                .map(Selector::Id)
                .map_err(|error| HttpProblem::field("id", error.to_string())),
            _ => Err(HttpProblem::field(
                "body",
                "expected only one of `name`, `id` and `attributes`",
            )),
        }
    }
}

/// Whether a caller other than this customer has its name among its labels, such as a user with the same number.
async fn has_namesake(fleet: Option<&Fleet>, customer: &str) -> bool {
    let Some(fleet) = fleet else { return false };
    let is_namesake = |labels: &Labels| {
        labels.get(CUSTOMER).is_none_or(|own| own != customer)
            && identifying(labels).any(|(_, value)| value == customer)
    };
    let found = fleet.search.exact(customer).await;
    found.is_ok_and(|found| found.callers.iter().any(|caller| is_namesake(&caller.labels)))
}

/// How a request identifies a caller.
#[derive(Clone, Copy)]
pub(super) enum Selector<'a> {
    /// The exact value of an attribute in `labels`.
    Name(&'a str),
    Id(CallerId),
    Attributes(&'a Attributes<'a>),
}

/// Callers that were found in the store.
#[derive(Default)]
pub(super) struct Matches<'a> {
    pub(super) callers: Vec<ResolvedCaller<'a>>,
    /// The reason the list may be incomplete.
    pub(super) incomplete: Option<String>,
}

/// One limit of one caller.
pub(super) type Target<'a> = (ResolvedCaller<'a>, &'a Limit);

/// Resolves selectors, optionally within one policy or limit.
pub(super) struct Resolver<'a> {
    pub(super) fleet: Option<&'a Fleet>,
    pub(super) policies: &'a PolicySet,
    pub(super) secret: Secret,
    pub(super) policy: Option<&'a str>,
    pub(super) limit: Option<&'a str>,
}

impl<'a> Resolver<'a> {
    /// The limits to change. Fails rather than guess the caller. Their billing windows may be unknown.
    pub(super) async fn limits(
        &self,
        selector: Selector<'a>,
    ) -> Result<Vec<Target<'a>>, HttpProblem> {
        let callers = match selector {
            Selector::Attributes(attributes) => self.by_attributes(attributes).await?,
            _ => self.unambiguous(self.stored(selector).await?)?,
        };

        let mut targets = Vec::new();
        for caller in callers {
            for limit in caller.policy.limits.iter().filter(|limit| self.selects(limit)) {
                targets.push((caller.clone(), limit));
            }
        }

        match selector {
            _ if !targets.is_empty() => Ok(targets),
            Selector::Attributes(_) => Err(ChoiceError::NoLimit.into()),
            _ => Err(unknown_caller()),
        }
    }

    fn selects(&self, limit: &Limit) -> bool {
        self.limit.is_none_or(|name| limit.is_known_as(name))
    }

    /// Prefers policies that match. Otherwise the attributes may be a key that lacks a `route`, or a name.
    async fn by_attributes(
        &self,
        attributes: &'a Attributes<'a>,
    ) -> Result<Vec<ResolvedCaller<'a>>, HttpProblem> {
        let matching = self.by_key(attributes, false).await?;
        if !matching.is_empty() {
            return Ok(matching);
        }

        let keyed = self.by_key(attributes, true).await?;
        let named = self.unambiguous(self.stored(Selector::Attributes(attributes)).await?)?;
        if keyed.is_empty() || named.is_empty() {
            return Ok([keyed, named].concat());
        }
        let policies: Vec<_> =
            keyed.iter().chain(&named).map(|caller| &*caller.policy.name).collect();
        Err(ChoiceError::SeveralCallers(policies.join(", ")).into())
    }

    async fn by_key(
        &self,
        attributes: &'a Attributes<'a>,
        allow_partial: bool,
    ) -> Result<Vec<ResolvedCaller<'a>>, ChoiceError> {
        let mut candidates = candidates(self.policies, attributes);
        candidates.retain(|candidate| allow_partial || candidate.failed.is_empty());
        let chosen = choose_among(
            candidates.iter().map(|candidate| candidate.policy),
            attributes,
            self.policy,
            self.limit,
        )?;
        candidates.retain(|candidate| {
            chosen.iter().any(|(policy, _)| policy.name == candidate.policy.name)
        });

        let resolve = |candidate| ResolvedCaller::from_request(candidate, attributes, &self.secret);
        let mut callers: Vec<_> = candidates.iter().map(resolve).collect();
        if let Some(fleet) = self.fleet {
            join_all(callers.iter_mut().map(|caller| fleet.lookup.complete_caller(caller))).await;
        }
        Ok(callers)
    }

    /// Looks a selector up among the stored profiles.
    pub(super) async fn stored(&self, selector: Selector<'_>) -> Result<Matches<'a>, HttpProblem> {
        match selector {
            Selector::Id(id) => {
                let policy = self
                    .policy
                    .ok_or_else(|| HttpProblem::field("policy", "is required with `id`"))?;
                let caller = self.load(policy, id).await?;
                Ok(Matches { callers: caller.into_iter().collect(), incomplete: None })
            }
            Selector::Name(name) => {
                let shows_keys = self
                    .policies
                    .policies
                    .iter()
                    .any(|it| it.labels.iter().any(|label| **label == *API_KEY));
                let others = credential_forms(name).filter(|form| shows_keys && form != name);
                let mut found = Matches::default();
                for name in [name.into()].into_iter().chain(others).collect::<Vec<Cow<'_, str>>>() {
                    found = self
                        .search(&name, |labels| {
                            identifying(labels).any(|(_, value)| *value == name)
                        })
                        .await?;
                    if !found.callers.is_empty() {
                        break;
                    }
                }
                Ok(found)
            }
            Selector::Attributes(given) => {
                // A billing date selects one of the caller's periods, and need not be among its labels.
                let limits = self.policies.policies.iter().flat_map(|policy| &policy.limits);
                let is_date =
                    |name| limits.clone().any(|limit| limit.anchor.as_deref() == Some(name));
                // The stored labels may have other terms than the directory has now.
                let is_listed = Lookup::Found.is_in(given);
                let is_term =
                    |name: &str| is_listed && (name == "tier" || name.starts_with(QUOTA_PREFIX));
                let attributes: Vec<_> = given
                    .iter()
                    .copied()
                    .filter(|(name, _)| !is_date(name) && !is_term(name))
                    .collect();
                let attributes = &attributes;

                // A search scans every profile, so skip it unless some policy shows these attributes but has another key.
                let mut policies = self.policies.policies.iter();
                let are_shown = policies.any(|policy| {
                    self.policy.is_none_or(|name| *name == *policy.name)
                        && policy.is_anonymous(attributes)
                        && policy.shown(attributes).count() == attributes.len()
                });
                let Some((_, name)) =
                    attributes.iter().find(|(key, _)| are_shown && *key != "tier")
                else {
                    return Ok(Matches::default());
                };
                let has_all = |labels: &Labels| {
                    attributes.iter().all(|pair| as_attributes(labels).contains(pair))
                };
                let mut found = self.search(name, has_all).await?;
                found.callers.retain(|caller| caller.policy.is_anonymous(attributes));
                found.callers.iter_mut().for_each(|caller| caller.select_periods(given));
                Ok(found)
            }
        }
    }

    /// The callers that have `name` among their labels and pass `filter`.
    pub(super) async fn search(
        &self,
        name: &str,
        filter: impl Fn(&Labels) -> bool + Send,
    ) -> Result<Matches<'a>, HttpProblem> {
        let Some(fleet) = self.fleet.filter(|_| (1..=MAX_LABEL_BYTES).contains(&name.len())) else {
            return Ok(Matches::default());
        };
        let mut found = fleet.search.exact(name).await.map_err(|error| problem(&error))?;
        let policy =
            self.policy.map(|given| self.policies.named(given).map_or(given, |known| &known.name));
        found.callers.retain(|caller| {
            filter(&caller.labels) && policy.is_none_or(|name| name == caller.policy)
        });

        let incomplete = if found.missing_regions.is_empty() {
            found.more.then(|| "more callers may have this name than one search returns".to_owned())
        } else {
            Some(format!("callers in {} could not be searched", found.missing_regions.join(", ")))
        };

        let loads: Vec<_> =
            found.callers.iter().map(|caller| self.load(&caller.policy, caller.id)).collect();
        let mut callers: Vec<_> = try_join_all(loads).await?.into_iter().flatten().collect();
        // One region may still hold a name that the caller has since changed in another.
        callers.retain(|caller| filter(&caller.labels));
        Ok(Matches { callers, incomplete })
    }

    async fn load(
        &self,
        policy: &str,
        id: CallerId,
    ) -> Result<Option<ResolvedCaller<'a>>, HttpProblem> {
        let Some((fleet, policy)) = self.fleet.zip(self.policies.named(policy)) else {
            return Ok(None);
        };
        fleet.lookup.stored_caller(policy, id.0).await.map_err(|error| problem(&error))
    }

    /// Accepts matches only if they are one caller, possibly under several policies with the same key.
    fn unambiguous(&self, matches: Matches<'a>) -> Result<Vec<ResolvedCaller<'a>>, HttpProblem> {
        let Matches { mut callers, incomplete } = matches;
        callers.retain(|caller| caller.policy.limits.iter().any(|limit| self.selects(limit)));
        callers.retain(|caller| self.policy.is_some() || !self.is_shared(caller));

        let is_ambiguous = callers.iter().enumerate().any(|(index, caller)| {
            callers[..index].iter().any(|other| {
                other.policy.name == caller.policy.name
                    || other.policy.key != caller.policy.key
                    || !labels_agree(&other.labels, &caller.labels)
            })
        });
        let reason = match incomplete {
            Some(reason) => reason,
            None if is_ambiguous => "several callers have this name".to_owned(),
            None => return Ok(callers),
        };

        let mut options = vec!["its key attributes".to_owned()];
        options.extend(callers.iter().map(|caller| {
            format!(
                "`--policy {} --id {}` for {:?}",
                caller.policy.name,
                CallerId(caller.id),
                caller.labels
            )
        }));
        let detail = format!(
            "{reason}, so nothing was changed. Select the caller by {}",
            options.join(", or ")
        );
        Err(HttpProblem::new(StatusCode::CONFLICT, detail))
    }

    /// A shared counter carries the name of whoever used it last, but does not belong to them.
    fn is_shared(&self, caller: &ResolvedCaller<'_>) -> bool {
        let mut key = caller.policy.key.iter().flatten();
        key.all(|name| matches!(&**name, "route" | "method" | "tier"))
            || caller.id == caller.policy.caller(&self.secret, &[])
    }
}

/// Fails unless it is clear which of the caller's billing periods is meant.
pub(super) fn require_one_period((caller, limit): &Target<'_>) -> Result<(), HttpProblem> {
    caller.require_date(limit).map_err(to_problem)?;
    let dates = caller.billing_dates(limit);
    let Some(attribute) = limit.anchor.as_ref().filter(|_| dates.len() > 1) else { return Ok(()) };

    let options: Vec<_> = dates.iter().map(|date| format!("{attribute}={date}")).collect();
    let detail = format!(
        "the caller has several running billing periods under limit \"{}\", so nothing was changed. Select the \
         caller by NAME=VALUE, and add any date on its billing day, such as {}",
        limit.name,
        options.join(", or ")
    );
    Err(HttpProblem::new(StatusCode::CONFLICT, detail))
}

/// The policies that match these attributes, or could if more were given.
pub(super) fn candidates<'a>(
    policies: &'a PolicySet,
    attributes: &Attributes<'a>,
) -> Vec<PolicyExplanation<'a>> {
    let mut explained = policies.explain(attributes);
    explained.retain(|policy| {
        policy.failed.iter().all(|condition| attribute(attributes, &condition.attribute).is_none())
    });
    explained
}

pub(super) fn as_attributes(labels: &Labels) -> Vec<(&str, &str)> {
    labels.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
}

/// The labels that can identify a customer. The tier is excluded because it identifies a plan.
fn identifying(labels: &Labels) -> impl Iterator<Item = (&String, &String)> {
    labels.iter().filter(|(name, _)| *name != "tier")
}

/// Whether two callers have an identifying label in common, and none that differs.
pub(super) fn labels_agree(left: &Labels, right: &Labels) -> bool {
    let mut common =
        identifying(left).filter_map(|(name, value)| Some(right.get(name)? == value)).peekable();
    common.peek().is_some() && common.all(|is_equal| is_equal)
}

pub(super) fn unknown_caller() -> HttpProblem {
    let detail = "no caller has this exact name or id under the selected limits. Names are stored only for callers with \
                  usage under a policy with `labels`: otherwise, give the key attributes, such as customer=acme";
    HttpProblem::new(StatusCode::NOT_FOUND, detail)
}

/// A warning if the reported quota may not be the caller's.
pub(super) fn tier_warning(caller: &ResolvedCaller<'_>) -> Option<String> {
    let policy = &caller.policy.name;
    caller.assumes_default_tier.then(|| {
        format!("policy {policy} shows its default quota because the caller's tier is unknown: add the attribute `tier`")
    })
}

pub(super) fn audit_event<'a>(
    action: &'static str,
    target: &Target<'a>,
    amount: Option<u64>,
) -> AuditEvent<'a> {
    let (caller, limit) = target;
    AuditEvent {
        policy: Some(&caller.policy.name),
        limit: Some(&limit.name),
        caller: Some(caller.id),
        amount,
        ..AuditEvent::new(action)
    }
}
