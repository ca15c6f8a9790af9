//! The part of `advise` that shows what six customers get of a limit.

use super::{
    Caution, PageCell, PageColumn, PageRow, PageTable,
    words::{count, number},
};
use crate::{
    advise::{Advice, Candidate, LimitAdvice, Situation},
    customers::{Customer, Outcome},
};

fn of(outcomes: &[Outcome], customer: Customer) -> Option<&Outcome> {
    outcomes.iter().find(|outcome| outcome.customer == customer)
}

/// `got` requests of `due`. It has no bar, since too many are as wrong as too few.
fn cell(got: u64, due: u64, detail: String) -> PageCell {
    let text = format!("{} of {}", number(got as f64), number(due as f64));
    PageCell { text, detail, value: None, worst: None }
}

fn outcome_cell(outcome: &Outcome) -> PageCell {
    let first = outcome.admitted[0];
    let detail = match outcome.most_after(2) {
        Some(later) => format!("later up to {}", number(later as f64)),
        None if outcome.retried > 0 => format!("{} after a retry", number(first as f64)),
        None if outcome.store_refusals > 0 => "names the store".into(),
        None => String::new(),
    };
    cell(first - outcome.retried, outcome.due, detail)
}

pub(super) fn table(advice: &Advice, limit: &LimitAdvice) -> PageTable {
    let row = |candidate: &Candidate, waits: bool| {
        let outcomes = if waits { &candidate.customers_with_wait } else { &candidate.customers };
        let scripted = Customer::ALL
            .map(|customer| of(outcomes, customer).map_or(PageCell::part(None), outcome_cell));
        let calm = candidate.when(Situation::Calm);
        let got = limit.requests as f64 * calm.greedy_admitted_pct / 100.0;
        // The busy customer has no run with `wait`.
        let busy = if waits {
            PageCell::part(None)
        } else {
            cell(libm::round(got) as u64, limit.requests, String::new())
        };
        PageRow {
            name: if waits {
                format!("{} with wait", candidate.consistency)
            } else {
                candidate.consistency.into()
            },
            note: String::new(),
            is_chosen: candidate.consistency == limit.take && waits == limit.take_wait.is_some(),
            cells: scripted.into_iter().chain([busy]).collect(),
        }
    };
    let rows = limit.candidates.iter().flat_map(|candidate| {
        let with_wait = (!candidate.customers_with_wait.is_empty()).then(|| row(candidate, true));
        [row(candidate, false)].into_iter().chain(with_wait)
    });
    let titles = Customer::ALL.map(Customer::name).into_iter().chain(["Is busy"]);
    PageTable {
        title: "What six customers get".into(),
        caption: format!(
            "Admitted requests, of those that are due. The first sends all at once to {home}, and the second one every 2 s. The third sends three times the limit to all regions at once, at most 1,000 requests to each. The fourth has used a third in {home}, which is cut off, and moves on. The fifth meets a frozen store. The last one sends too much all the time.",
            home = advice.cut_region
        ),
        first: "Consistency",
        columns: titles.map(|title| PageColumn::new(title, "% of what is due")).collect(),
        rows: rows.collect(),
    }
}

/// The sentence on what a spray gets of a candidate, if that is more than its due.
pub(super) fn spray(candidate: &Candidate) -> Option<String> {
    let outcome =
        of(&candidate.customers, Customer::Sprays).filter(|one| one.admitted[0] > one.due)?;
    let (got, due) = (number(outcome.admitted[0] as f64), number(outcome.due as f64));
    Some(format!("gives {got} of {due} to a customer who sends to all regions at once"))
}

/// What `wait` brings, if it is recommended.
pub(super) fn wait(limit: &LimitAdvice) -> Option<Caution> {
    let (wait, chosen) = (limit.take_wait.as_ref()?, limit.chosen());
    let at_once = |outcomes| {
        of(outcomes, Customer::Bursts).map(|one| (one.admitted[0] - one.retried, one.due))
    };
    let ((without, due), (with, _)) =
        at_once(&chosen.customers).zip(at_once(&chosen.customers_with_wait))?;
    let text = format!(
        "A customer who sends {} at once gets {} with `wait = \"{wait}\"`, and {} without it. A check then waits for units from another region. Add that time to the timeouts of your clients and gateways.",
        count(due, "request"),
        number(with as f64),
        number(without as f64),
    );
    Some(Caution { title: "Why wait".into(), text, is_failure: false })
}
