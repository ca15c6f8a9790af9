//! `tidegate policy plan`: previews a policy change and the callers it affects.

use std::{collections::BTreeSet, fs::File, path::Path};

use serde_json::json;
use tidegate_core::policy::{Algorithm, PolicySet};
use tidegate_node::{policies::abridged, policy_summary};
use tidegate_system::sanitize::sanitize;

use super::{
    arguments::Plan,
    exit::{CliError, Exit},
    output, policy, print_error,
};

use replay::{CallerChange, TraceComparison};
use trace::Trace;

mod replay;
mod trace;

/// Prints the plan. Exits with 1 if any decision changes or, when there are no requests to evaluate, if the policies
/// differ.
pub(crate) fn run(args: &Plan) -> Result<Exit, CliError> {
    let old = load(&args.old, args.rows.as_deref())?;
    let new = load(&args.new, args.rows.as_deref())?;
    let changes = policy_summary::changes(&old, &new);
    let mut text = changes.clone();
    if changes.is_empty() {
        text.push("The policies are equivalent.".to_owned());
    }
    let mut response = json!({ "changes": changes, "warnings": old.reset_warnings(&new) });
    let has_effect = if let Some(path) = &args.trace {
        let trace =
            Trace::read(path, args.format.as_deref(), &args.columns).map_err(CliError::usage)?;
        if let Some(warning) = &trace.warning {
            print_error(&format!("warning: {}: {}", path.display(), sanitize(warning)));
        }
        warn_of_gaps(&trace, [&old, &new]);
        let comparison = replay::compare(&trace, old, new).map_err(CliError::usage)?;
        text.extend(trace_text(&comparison, args.top));
        response["trace"] = json!(comparison);
        response["trace"]["skipped_lines"] = json!(trace.skipped_lines);
        !comparison.callers.is_empty()
    } else {
        !changes.is_empty()
    };
    if args.json {
        output::json(&response);
    } else {
        output::line(&text.join("\n"));
    }
    Ok(if has_effect { Exit::No } else { Exit::Done })
}

/// Loads policies from a file or directory, with optional client rows from a CSV file.
fn load(path: &Path, rows: Option<&Path>) -> Result<PolicySet, CliError> {
    let mut texts = policy::texts(path)?;
    if let Some(file) = rows {
        let name = file.display().to_string();
        let read = File::open(file).map_err(|error| error.to_string());
        let read =
            read.and_then(|csv| texts.with_rows(&name, csv).map_err(|error| error.to_string()));
        texts = read.map_err(|error| CliError::usage(format_args!("{name}: {error}")))?;
    }
    let (set, ignored) = texts.validate_rows().map_err(CliError::usage)?;
    if ignored.count > 0 {
        print_error(&format!("warning: with {}, {ignored}", path.display()));
    }
    Ok(set)
}

/// Warns about the trace's blind spots. For example, without the key attribute, all requests map to one caller.
fn warn_of_gaps(trace: &Trace, sets: [&PolicySet; 2]) {
    let mut warnings = BTreeSet::new();
    for policy in sets.into_iter().flat_map(|set| &set.policies) {
        let matched = policy.matches.iter().map(|condition| &*condition.attribute);
        let keys = policy.key.iter().flatten().map(|name| &**name);
        let tier = (!policy.tiers.is_empty()).then_some("tier");
        for name in matched.chain(keys).chain(tier).filter(|name| !trace.has(name)) {
            warnings.insert(format!(
                "warning: policy \"{}\" reads `{name}`, but no request in the trace has it: see --format, --column and --rows",
                policy.name
            ));
        }
        for limit in policy.limits.iter().filter(|limit| limit.algorithm == Algorithm::Concurrency)
        {
            warnings.insert(format!(
                "warning: {}/{} is not evaluated, since a trace does not show when requests end",
                policy.name, limit.name
            ));
        }
    }
    for policy in sets[1].policies.iter().filter(|policy| policy.shadow) {
        warnings.insert(format!(
            "warning: policy \"{}\" is in shadow mode and denies nothing: plan a copy without `shadow`",
            policy.name
        ));
    }
    warnings.iter().for_each(print_error);
}

fn trace_text(comparison: &TraceComparison, top: usize) -> Vec<String> {
    let TraceComparison { requests, denied_old, denied_new, callers, .. } = comparison;
    let mut lines = vec![format!(
        "\nOf {requests} requests, the old policies deny {denied_old}, and the new ones {denied_new}."
    )];
    if callers.is_empty() {
        lines.push("No decisions change.".into());
        return lines;
    }
    let denied = comparison.newly_denied;
    let admitted = comparison.newly_admitted;
    let count = callers.len();
    lines.push(format!("Newly denied: {denied}. Newly admitted: {admitted}. Callers: {count}."));
    let rows = callers.iter().take(top).map(|one| {
        let CallerChange { caller, requests, newly_denied, newly_admitted, limits } = one;
        let caller = shown(caller);
        let limits = Vec::from_iter(limits.iter().cloned()).join(", ");
        [
            requests.to_string(),
            newly_denied.to_string(),
            newly_admitted.to_string(),
            format!("{caller} ({limits})"),
        ]
    });
    let header = ["requests", "newly denied", "newly admitted", "caller (limits)"];
    lines.push(format!("\n{}", output::table(&header, 0..3, rows)));
    lines.extend(omitted_rows(count, top));
    lines
}

/// Formats a caller with its API key truncated, since the output may end up in CI logs.
fn shown(caller: &str) -> String {
    let pair = |pair: &str| match pair.strip_prefix("api_key=") {
        Some(key) => format!("api_key={}", abridged(key)),
        None => sanitize(pair),
    };
    match caller {
        "" => "all requests without a key".into(),
        _ => caller.split(' ').map(pair).collect::<Vec<_>>().join(" "),
    }
}

/// A note on the callers beyond the first `top`, if there are any.
fn omitted_rows(count: usize, top: usize) -> Option<String> {
    (count > top).then(|| format!("and {} more: see --top and --json", count - top))
}
