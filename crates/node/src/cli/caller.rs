//! `tidegate usage`, `reset` and `credit`: inspect and adjust a caller's usage.

use std::time::Duration;

use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use tidegate_system::{clock, sanitize::sanitize};

use super::{
    arguments::{AnyNode, attribute},
    exit::{CliError, Exit},
    output,
    request::NodeListener,
};

/// The age at which another region's count is reported as stale.
const STALE_AFTER_MS: u64 = 5_000;
/// Finding a name scans every profile, which the node allows 15 s for.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// `tidegate usage`.
#[derive(Debug, Args)]
pub(crate) struct Usage {
    #[command(flatten)]
    pub(crate) node: AnyNode,
    /// Also show a limit that an adapter or client sends with its checks, such as `{"name":"login","quota":5,"window":"1m"}`.
    #[arg(long, value_name = "JSON")]
    pub(crate) request_limit: Option<String>,
    /// Print JSON instead of a table.
    #[arg(long)]
    pub(crate) json: bool,
    /// A name from a policy's `labels`, such as `acme`, or attributes, such as `api_key=k`.
    #[arg(required = true)]
    pub(crate) caller: Vec<String>,
}

/// The caller that a command changes.
#[derive(Debug, Args)]
pub(crate) struct CallerSelector {
    /// The caller's id, if several callers have the same name.
    #[arg(long, requires = "policy", conflicts_with = "caller")]
    pub(crate) id: Option<String>,
    /// A name from a policy's `labels`, such as `acme`, or attributes, such as `api_key=k`.
    #[arg(required_unless_present = "policy")]
    pub(crate) caller: Vec<String>,
}

/// `tidegate reset`.
#[derive(Debug, Args)]
pub(crate) struct Reset {
    #[command(flatten)]
    pub(crate) node: AnyNode,
    /// Reset only a limit that an adapter or client sends with its checks, such as `{"name":"login","quota":5,"window":"1m"}`.
    #[arg(long, value_name = "JSON")]
    pub(crate) request_limit: Option<String>,
    /// Reset only this policy. Required to reset a policy that is shared with other callers.
    #[arg(long, value_name = "NAME")]
    pub(crate) policy: Option<String>,
    /// Reset only limits with this name. Required to erase billed usage. Default: all of the caller's bans, and all
    /// its limits that are not billed.
    #[arg(long, value_name = "NAME")]
    pub(crate) limit: Option<String>,
    /// List the limits that would be reset without resetting them.
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) selector: CallerSelector,
}

/// `tidegate credit`.
#[derive(Debug, Args)]
pub(crate) struct Credit {
    #[command(flatten)]
    pub(crate) node: AnyNode,
    /// The policy, if more than one matches.
    #[arg(long, value_name = "NAME")]
    pub(crate) policy: Option<String>,
    /// The limit, if the caller has several.
    #[arg(long, value_name = "NAME")]
    pub(crate) limit: Option<String>,
    /// Number of units to add.
    #[arg(long, value_name = "N")]
    pub(crate) amount: u64,
    /// A unique key, such as a support ticket number. Retrying with the same key does not add the credit again.
    #[arg(long, value_name = "KEY")]
    pub(crate) idempotency_key: Option<String>,
    /// Credit a customer or billing day that neither the customer directory nor the store knows.
    #[arg(long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) selector: CallerSelector,
}

/// Prints a caller's usage and recent denials.
pub(crate) async fn usage(args: &Usage) -> Result<Exit, CliError> {
    let body = select_caller(&args.caller, json!({}))?;
    let body = with_request_limit(body, args.request_limit.as_deref())?;
    let response = admin(&args.node).send(Method::POST, "/v1/callers/usage", Some(body)).await?;
    items(&response["warnings"]).iter().for_each(print_warning);
    if args.json {
        output::json(&response);
        return Ok(Exit::Done);
    }
    if let Some(added) = key_text(&response["directory"]) {
        output::line(&format!("The customer directory adds {added}."));
    }
    if let Some(source) = response["blocked_by"].as_str() {
        output::line(&format!(
            "Blocked in all policies by a {source}: see `tidegate override list`."
        ));
    }
    let policies = items(&response["policies"]);
    let callers = items(&response["callers"]);
    for caller in callers {
        print_caller(caller, policies.iter().find(|policy| covers(caller, policy)));
    }
    for policy in policies {
        if !callers.iter().any(|caller| covers(caller, policy)) {
            output::line(policy_text(policy).trim_end());
        }
    }
    if policies.is_empty() && callers.is_empty() {
        output::line(
            "No limit applies to a request with these attributes. Policies may also need `route`, `method` or others: \
             `tidegate policy explain` says which. Envoy's descriptors are not shown.",
        );
    }
    Ok(Exit::Done)
}

/// Resets a caller's usage in all regions and lists the affected limits.
pub(crate) async fn reset(args: &Reset) -> Result<Exit, CliError> {
    let options = json!({ "id": args.selector.id, "policy": args.policy, "limit": args.limit, "dry_run": args.dry_run });
    let body = select_caller(&args.selector.caller, options)?;
    let body = with_request_limit(body, args.request_limit.as_deref())?;
    let node = admin(&args.node);
    let response = node.send(Method::POST, "/v1/reset", Some(body)).await?;
    for (field, done, planned) in [
        ("limits", "resetting", "would reset"),
        ("unbanned", "lifting any ban of", "would lift any ban of"),
        ("kept", "keeping the usage of billed", "would keep the usage of billed"),
    ] {
        let verb = if args.dry_run { planned } else { done };
        for limit in items(&response[field]) {
            let name = text_of(&limit["limit"]);
            let policy = text_of(&limit["policy"]);
            let whom = key_text(&limit["key"]).unwrap_or_else(|| "all callers".to_owned());
            output::line(&format!("{verb} limit {policy}/{name} for {whom}"));
        }
    }
    print_warning(&response["warning"]);
    for region in items(&response["missing_regions"]) {
        super::print_error(&format!(
            "regional limits and buckets were not reset in {}: repeat the reset there when it is reachable",
            text_of(region)
        ));
    }
    Ok(Exit::Done)
}

/// Adds units to a caller's quota and prints the new total.
pub(crate) async fn credit(args: &Credit) -> Result<Exit, CliError> {
    let options = json!({ "id": args.selector.id, "policy": args.policy, "limit": args.limit, "amount": args.amount, "force": args.force });
    let body = select_caller(&args.selector.caller, options)?;
    let mut node = admin(&args.node);
    node.idempotency_key = args.idempotency_key.as_deref();
    let response = node.send(Method::POST, "/v1/credit", Some(body)).await?;
    let [limit, policy, until] = ["limit", "policy", "until"].map(|name| text_of(&response[name]));
    let [credit, used, quota] = ["credit", "used", "quota"].map(|name| number(&response[name]));
    let whom = key_text(&response["key"]).unwrap_or_else(|| "all callers".to_owned());
    let reach =
        if response["scope"] == "region" { "in this region only" } else { "in all regions" };
    output::line(&format!(
        "limit {policy}/{limit} for {whom}: {credit} more until {until}, {reach}; {used} of {quota} used"
    ));
    print_warning(&response["warning"]);
    Ok(Exit::Done)
}

fn admin(node: &AnyNode) -> NodeListener<'_> {
    let mut listener = NodeListener::admin(&node.url, &node.access);
    listener.timeout = LOOKUP_TIMEOUT;
    listener
}

fn with_request_limit(mut body: Value, limit: Option<&str>) -> Result<Value, CliError> {
    if let Some(text) = limit {
        // `null` would mean no limit, and so reset all of the caller's other limits.
        let object = serde_json::from_str(text).map_err(|error| {
            CliError::usage(format!("--request-limit must be a JSON object: {error}"))
        })?;
        body["request_limit"] = Value::Object(object);
    }
    Ok(body)
}

/// Adds the caller's name or attributes to a request body.
fn select_caller(words: &[String], mut body: Value) -> Result<Value, CliError> {
    match words {
        [name] if !name.contains('=') => body["name"] = json!(name),
        _ => {
            for word in words {
                let (name, value) = attribute(word).map_err(CliError::usage)?;
                body["attributes"][name] = json!(value);
            }
        }
    }
    Ok(body)
}

fn print_warning(warning: &Value) {
    if let Some(text) = warning.as_str() {
        super::print_error(&format_args!("warning: {text}"));
    }
}

/// Whether an entry of `callers` has all the limits in an entry of `policies`.
fn covers(caller: &Value, policy: &Value) -> bool {
    let has_limit = |local: &Value| {
        items(&caller["limits"]).iter().any(|limit| limit["limit"] == local["name"])
    };
    caller["policy"] == policy["policy"] && items(&policy["limits"]).iter().all(has_limit)
}

/// Prints a caller's usage in all regions, with notes from the responding node's `local` view of the policy.
fn print_caller(caller: &Value, local: Option<&Value>) {
    let labels = key_text(&caller["labels"]).unwrap_or_default();
    output::line(&format!("{}, {labels}", text_of(&caller["policy"])));

    for limit in items(&caller["limits"]) {
        let name = text_of(&limit["limit"]);
        let used = number(&limit["used"]);
        let quota = limit["quota"]
            .as_u64()
            .map_or_else(|| "unlimited".to_owned(), |quota| quota.to_string());
        let scope = if limit["scope"] == "region" { " per region" } else { "" };
        let regions = regions_text(limit);
        let reset = duration_text(number(&limit["reset_after_ms"]));
        let source = sanitize(text_of(&limit["quota_source"]));
        let same_name = items(&caller["limits"]).iter().filter(|other| other["limit"] == name);
        let has_periods = same_name.count() > 1;
        let period =
            if has_periods { format!(" (period {})", limit["window_id"]) } else { String::new() };
        let is_same = |entry: &&Value| {
            entry["name"] == name && (!has_periods || entry["window_id"] == limit["window_id"])
        };
        let local = local
            .and_then(|policy| items(&policy["limits"]).iter().find(is_same))
            .unwrap_or(&Value::Null);
        let notes = credit_and_ban(local);
        output::line(&format!(
            "  {name}{period}: {used} of {quota}{scope} used{regions}, resets in {reset}{notes}; quota source: {source}"
        ));
        for note in missing_units(local).chain(items(&limit["days"]).iter().map(day_text)) {
            output::line(&format!("    {note}"));
        }
    }
    for region in items(&caller["missing_regions"]) {
        output::line(&format!("  {} did not respond, so usage may be higher", text_of(region)));
    }
    print_denials(&caller["denials"]);
}

/// `2027-03-17: 1200, with an overage of 200`
fn day_text(day: &Value) -> String {
    let name = day["day"].as_str().unwrap_or(match text_of(&day["source"]) {
        "import" => "imported",
        "before_upgrade" => "before the upgrade",
        _ => "on unknown days",
    });
    match number(&day["overage"]) {
        0 => format!("{name}: {}", day["used"]),
        overage => format!("{name}: {}, with an overage of {overage}", day["used"]),
    }
}

/// The attributes that identify a caller, such as `api_key=k, route=/x`; `None` without any.
pub(super) fn key_text(key: &Value) -> Option<String> {
    let pairs = key.as_object().into_iter().flatten();
    let pairs: Vec<_> =
        pairs.map(|(name, value)| format!("{name}={}", sanitize(text_of(value)))).collect();
    (!pairs.is_empty()).then(|| pairs.join(", "))
}

/// One policy: its caller, and each limit on a line.
fn policy_text(policy: &Value) -> String {
    let key = key_text(&policy["key"]).map(|key| format!(", {key}")).unwrap_or_default();
    let mut text = format!("{}{key}\n", text_of(&policy["policy"]));
    for limit in items(&policy["limits"]) {
        text += &limit_line(limit);
        text.extend(missing_units(limit).map(|note| format!("    {note}\n")));
    }
    text
}

/// ` (eu 55, us 45)`, or nothing if no region has usage.
fn regions_text(limit: &Value) -> String {
    let regions =
        limit["regions"].as_object().into_iter().flatten().filter_map(|(region, usage)| {
            Some(format!(
                "{region} {}",
                usage["used"].as_u64()?.saturating_sub(number(&usage["refunded"]))
            ))
        });
    let regions: Vec<_> = regions.collect();
    if regions.is_empty() { String::new() } else { format!(" ({})", regions.join(", ")) }
}

/// `  hourly: 100 of 100 used (eu 55, us 45), resets in 1 h 2 m`
fn limit_line(limit: &Value) -> String {
    let regions = regions_text(limit);
    let used = number(&limit["used"]);
    let quota = number(&limit["quota"]);
    let name = text_of(&limit["name"]);
    if limit["quota"] == 0 {
        return format!(
            "  {name}: blocked by its policy or a run-time override: see `tidegate override list`\n"
        );
    }
    let reset = duration_text(number(&limit["reset_after_ms"]));
    let notes = credit_and_ban(limit);
    format!("  {name}: {used} of {quota} used{regions}, resets in {reset}{notes}\n")
}

fn credit_and_ban(limit: &Value) -> String {
    let credit = limit["credit"].as_u64().map(|units| format!(", with a credit of {units}"));
    let ban =
        limit["banned_for_ms"].as_u64().map(|ms| format!(", banned for {}", duration_text(ms)));
    credit.into_iter().chain(ban).collect()
}

/// Prints a denial history as a table, newest first.
fn print_denials(history: &Value) {
    let entries = items(&history["entries"]);
    if !entries.is_empty() {
        let rows = entries.iter().map(|entry| {
            let at_ms = number(&entry["at_ms"]);
            let age = duration_text(clock::unix_millis().saturating_sub(at_ms));
            let time =
                format!("{:02}:{:02} ({age} ago)", at_ms / 3_600_000 % 24, at_ms / 60_000 % 60);
            let [limit, reason, region] =
                ["limit", "reason", "region"].map(|name| text_of(&entry[name]).to_owned());
            [time, entry["count"].to_string(), limit, reason, region]
        });
        let header = ["from (UTC)", "denied", "limit", "reason", "region"];
        output::line("\nDenials in the last day, in 5-minute intervals:");
        output::line(&output::table(&header, 1..2, rows));
    }
    if history["incomplete"] == true {
        output::line("Some denials may be missing, because of a restart, an outage or a flood.");
    }
}

pub(super) fn text_of(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_default()
}

pub(super) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Notes that explain a denial below the quota: stale counts and stranded units.
fn missing_units(limit: &Value) -> impl Iterator<Item = String> {
    let regions = limit["regions"].as_object().into_iter().flatten();
    let old = regions.filter_map(|(region, one)| {
        let age = one["staleness_ms"].as_u64().filter(|age| *age >= STALE_AFTER_MS)?;
        Some(format!("the count of {region} is {} old: it may have used more", duration_text(age)))
    });
    let stranded = limit["allocation"]["stranded"].as_u64().filter(|units| *units > 0);
    let note = |units| format!("{units} units are with regions that cannot transfer them now");
    old.chain(stranded.map(note))
}

/// Formats a duration using its two largest units: `2 h 5 m`, `12 s`, `340 ms`.
pub(super) fn duration_text(millis: u64) -> String {
    let units = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000)];
    let Some(index) = units.iter().position(|(_, length)| millis >= *length) else {
        return format!("{millis} ms");
    };
    let (unit, length) = units[index];
    let whole = format!("{} {unit}", millis / length);
    match units.get(index + 1).map(|(unit, length)| (unit, millis % units[index].1 / length)) {
        Some((unit, rest)) if rest > 0 => format!("{whole} {rest} {unit}"),
        _ => whole,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_limits() {
        let policy = json!({
            "policy": "api",
            "key": { "api_key": "k" },
            "limits": [{
                "name": "hourly", "quota": 100, "used": 100, "reset_after_ms": 3_723_000,
                "regions": { "eu": { "used": 60, "refunded": 5 }, "us": { "used": 45, "refunded": 0 } },
            }],
        });
        let expected = "api, api_key=k\n  \
                        hourly: 100 of 100 used (eu 55, us 45), resets in 1 h 2 m\n";
        assert_eq!(policy_text(&policy), expected);
    }

    #[test]
    fn reports_stale_counts_and_stranded_units() {
        let limit = json!({
            "regions": { "eu": { "staleness_ms": 0 }, "ap": { "staleness_ms": 209_000 } },
            "allocation": { "stranded": 332 },
        });
        let expected = [
            "the count of ap is 3 m 29 s old: it may have used more",
            "332 units are with regions that cannot transfer them now",
        ];
        assert_eq!(missing_units(&limit).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn times_have_two_units_at_most() {
        let shown = [340, 12_000, 61_000, 90_061_000].map(duration_text);
        assert_eq!(shown, ["340 ms", "12 s", "1 m 1 s", "1 d 1 h"]);
    }
}
