//! Warnings about policies that are valid but probably do not behave as intended.

use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};

use super::{
    Algorithm, Condition, Limit, Override, Policy, PolicySet, ValuePattern, error::QuotedText,
    match_index::MatchIndex, suggest::nearest,
};
use tidegate_model::time::Micros;

/// Number of warnings that are reported; a generated file may repeat one for each of its overrides.
const MAX_WARNINGS: usize = 100;
/// How many others an override is compared with, which keeps generated files from taking quadratic time.
const MAX_COMPARISONS: usize = 64;
/// A limit of at most this many units in at least this time probably guards something, such as logins.
const GUARD: (u64, Micros) = (10, Micros::from_secs(60));

/// The default timeout of all clients and gateway recipes.
const CLIENT_TIMEOUT_MS: u64 = 1_000;
/// The part of that timeout that a check needs besides its `wait`, for calls to the store and for the network.
const TIMEOUT_MARGIN_MS: u64 = 500;

/// The attributes that gateways send. Other names are allowed, since services may send any.
const COMMON_ATTRIBUTES: [&str; 7] = ["api_key", "ip", "method", "route", "tenant", "tier", "user"];
/// The attributes that every request through a gateway has.
const ALWAYS_SENT: [&str; 3] = ["ip", "method", "route"];
/// Attribute names used by other products, and their Tidegate equivalents.
const OTHER_NAMES: [(&str, &str); 11] = [
    ("forwarded_for", "ip"),
    ("real_ip", "ip"),
    ("original_uri", "route"),
    ("path", "route"),
    ("uri", "route"),
    ("url", "route"),
    ("client_ip", "ip"),
    ("remote_addr", "ip"),
    ("remote_address", "ip"),
    ("user_id", "user"),
    ("tenant_id", "tenant"),
];

impl PolicySet {
    /// Returns one-line warnings about conditions that are unlikely to match and, with `has_regions`, about unsuitable
    /// consistency settings.
    pub fn warnings(&self, has_regions: bool) -> Vec<String> {
        let mut warnings = Vec::new();
        for policy in &self.policies {
            let location = format!("policy \"{}\"", policy.name);
            warnings.extend(
                attribute_warnings(policy).iter().map(|text| format!("{location}, {text}")),
            );
            warnings.extend(
                unreachable_overrides(policy).iter().map(|text| format!("{location}, {text}")),
            );
            warnings.extend(missing_key_warning(policy).map(|text| format!("{location}, {text}")));
            warnings.extend(nameless_warning(policy).map(|text| format!("{location}, {text}")));
            for limit in &policy.limits {
                let location = format!("{location}, limit \"{}\"", limit.name);
                let texts = global_warning(limit).filter(|_| has_regions).into_iter();
                let texts = texts.chain(notify_warning(policy, limit).map(String::from));
                let texts = texts.chain(timeout_warning(limit));
                warnings.extend(texts.map(|text| format!("{location}: {text}")));
            }
        }
        let more = warnings.len().saturating_sub(MAX_WARNINGS);
        warnings.truncate(MAX_WARNINGS);
        warnings.extend((more > 0).then(|| format!("and {more} more warnings")));
        warnings
    }
}

impl Limit {
    /// Whether it probably guards something, such as logins: it admits at most 10 units in a minute or longer.
    pub fn is_guard(&self) -> bool {
        self.capacity() <= GUARD.0 && self.refill_time() >= GUARD.1
    }
}

/// Names the timeout that clients need, if the default would expire while a check is still waiting.
fn timeout_warning(limit: &Limit) -> Option<String> {
    let wait_ms = limit.wait.as_millis_ceil();
    let timeout_ms = wait_ms + TIMEOUT_MARGIN_MS;
    (timeout_ms > CLIENT_TIMEOUT_MS).then(|| format!(
        "with a wait of {wait_ms} ms, requests can outlast the default timeout of {CLIENT_TIMEOUT_MS} ms and pass \
         unchecked: set the timeout of your clients and gateways to {timeout_ms} ms"
    ))
}

/// Why the events of a limit will probably be of no use.
fn notify_warning(policy: &Policy, limit: &Limit) -> Option<&'static str> {
    if limit.notify.is_empty() {
        None
    } else if policy.labels.is_empty() && !policy.key.is_empty() {
        Some(
            "its events do not identify the caller: add labels = [\"customer\"], or other attributes, to the policy",
        )
    } else {
        (limit.window.nominal_length() < Micros::from_secs(60)).then_some(
            "a busy caller raises events in every window, and they delay all others: put `notify` on a longer limit",
        )
    }
}

/// Warns if the consistency of a global limit handles bursts in a way that is probably unintended.
fn global_warning(limit: &Limit) -> Option<String> {
    if limit.is_strict() && limit.wait == Micros::ZERO {
        return Some(
            "strict without `wait` denies a request that exceeds its region's share, even if other regions have quota \
             left: write wait = \"500ms\""
                .into(),
        );
    }

    (limit.is_eventual() && limit.is_guard()).then(|| {
        let capacity = limit.capacity();
        let is_fixed = limit.algorithm == Algorithm::FixedWindow;
        let algorithm = if is_fixed { "" } else { "algorithm = \"fixed-window\", " };
        format!(
            "under eventual, an attacker who sends to all regions at once gets {capacity} in each: write \
             {algorithm}consistency = \"strict\" and wait = \"500ms\""
        )
    })
}

/// Whether every request that matches the policy has this attribute.
fn is_always_present(policy: &Policy, name: &str) -> bool {
    ALWAYS_SENT.contains(&name)
        || policy.has_path_parameter(name)
        || policy
            .matches
            .iter()
            .any(|condition| *condition.attribute == *name && !condition.negated)
}

/// Warns if a fallback in a billed policy's key admits requests that probably have none of its labels.
fn nameless_warning(policy: &Policy) -> Option<String> {
    let is_certain = |name: &str| is_always_present(policy, name);
    let first = policy.key.first()?;
    let missing = first.iter().find(|name| !is_certain(name))?;
    if !policy.limits.iter().any(|limit| limit.billed)
        || policy.labels.iter().any(|name| is_certain(name))
    {
        return None;
    }

    // Other labels, such as a customer, may come with any credential, but not with an anonymous request.
    let has_only_key_labels = policy.labels.iter().all(|name| first.contains(name));
    let fallback = policy.key.iter().skip(1).find(|names| {
        !names.iter().any(|name| policy.labels.contains(name))
            && (has_only_key_labels || names.iter().all(|name| is_certain(name)))
    })?;
    Some(format!(
        "field \"labels\": the policy is billed, but requests without {} may have none of its labels, so their rows \
         name nobody: exempt them with match = {{ {missing} = \"**\" }}, add {} to the labels, or set billed = false \
         on its limits",
        QuotedText(missing),
        QuotedText(fallback.first()?)
    ))
}

/// Warns if some requests may match a policy without having any of its keys.
fn missing_key_warning(policy: &Policy) -> Option<String> {
    let is_certain = |name: &str| is_always_present(policy, name);
    // A policy for request limits gets its key from the same code that sends the limits.
    if policy.limits.is_empty()
        || policy.key.iter().any(|names| names.iter().all(|name| is_certain(name)))
    {
        return None;
    }
    let missing = policy.key.first()?.iter().find(|name| !is_certain(name))?;
    if policy.limits.iter().any(|limit| limit.billed) {
        return Some(format!(
            "field \"key\": the policy is billed, so requests without {}, such as CORS preflights, are rejected: \
             exempt them with match = {{ {missing} = \"**\" }}, or set billed = false on its limits",
            QuotedText(missing)
        ));
    }

    // Such a policy exists to count the requests that lack it.
    let selects_missing = |one: &Condition| {
        one.attribute == *missing && one.applies_to(&[]) && !one.applies_to(&[(missing, "any")])
    };
    if policy.matches.iter().any(selects_missing) {
        return None;
    }
    Some(format!(
        "field \"key\": all requests without {}, such as CORS preflights, share one count: end the key with \"ip\", \
         or exempt them with match = {{ {missing} = \"**\" }}",
        QuotedText(missing)
    ))
}

/// Warnings about names of attributes and their patterns.
fn attribute_warnings(policy: &Policy) -> Vec<String> {
    let names = policy.key.iter().flatten();
    let in_key = names.filter_map(|name| Some(format!("field \"key\": {}", unusual(name)?)));
    let odd = |condition: &Condition| {
        unusual(&condition.attribute)
            .or_else(|| foreign_syntax(condition))
            .or_else(|| never_matches(condition))
    };
    let in_match =
        policy.matches.iter().filter_map(odd).map(|text| format!("field \"match\": {text}"));
    let mut warnings: Vec<_> = in_key.chain(in_match).collect();
    for (number, rule) in (1..).zip(&policy.costs) {
        let found = rule.matches.iter().filter_map(odd);
        warnings.extend(found.map(|text| format!("cost {number}, field \"match\": {text}")));
    }
    for (number, one) in (1..).zip(policy.overrides.iter()) {
        let found = one.matches.iter().filter_map(odd);
        warnings.extend(found.map(|text| format!("override {number}, field \"match\": {text}")));
    }
    warnings
}

/// Warns about each quota in an override that another override always outranks.
fn unreachable_overrides(policy: &Policy) -> Vec<String> {
    let overrides: Vec<&Override> = policy.overrides.iter().collect();
    let index = MatchIndex::new(overrides.iter().map(|entry| &entry.matches[..]));
    let mut warnings = Vec::new();
    for (position, entry) in overrides.iter().enumerate() {
        // An override that covers this one is a candidate for any request that this one matches.
        let sample: Vec<_> = entry.matches.iter().filter_map(sample_attribute).collect();
        let sample: Vec<_> = sample.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let mut covering: Vec<usize> = Vec::new();
        index.visit(&sample, [], |others| {
            let others = others.iter().take(MAX_COMPARISONS).map(|other| *other as usize);
            covering.extend(others.filter(|other| covers(overrides[*other], entry)));
        });

        for (limit, Limit { name, .. }) in policy.limits.iter().enumerate() {
            let rank = |at: usize| Some((!policy.is_block(overrides[at].quotas.of(limit)?), at));
            if let Some(own) = rank(position)
                && let Some(best) = covering.iter().copied().filter_map(rank).min()
                && best < own
            {
                let (number, winner) = (position + 1, best.1 + 1);
                warnings.push(format!(
"override {number}: its quota for \"{name}\" never applies, because override {winner} takes \
                     precedence for all of its requests: remove one of them, or narrow override {winner}"
));
            }
        }
    }
    warnings
}

fn sample_attribute(condition: &Condition) -> Option<(&str, String)> {
    let value = match condition.patterns.first()? {
        ValuePattern::Glob(glob) => glob.without_wildcards(),
        ValuePattern::Network(network) => network.net().addr().to_string(),
    };
    Some((&condition.attribute, value))
}

/// Whether `wide` certainly matches whenever `narrow` does.
fn covers(wide: &Override, narrow: &Override) -> bool {
    wide.until.0 >= narrow.until.0
        && wide
            .matches
            .iter()
            .all(|wanted| narrow.matches.iter().any(|given| implies(given, wanted)))
}

/// Whether every request that satisfies `given` certainly satisfies `wanted`.
fn implies(given: &Condition, wanted: &Condition) -> bool {
    let is_covered = |pattern: &ValuePattern| {
        if let ValuePattern::Glob(glob) = pattern
            && let Some(value) = glob.literal()
        {
            return wanted.applies_to(&[(&*given.attribute, value)]);
        }
        !wanted.negated && wanted.patterns.includes(pattern)
    };
    given == wanted
        || (given.attribute == wanted.attribute
            && !given.negated
            && (!given.patterns.ignores_case() || wanted.patterns.ignores_case())
            && given.patterns.iter().all(is_covered))
}

/// Warns if an attribute name resembles a standard one.
fn unusual(name: &str) -> Option<String> {
    if COMMON_ATTRIBUTES.contains(&name) {
        return None;
    }
    let meant = likely_attribute(name, &COMMON_ATTRIBUTES)?;
    Some(format!(
        "gateways do not send the attribute {}: did you mean \"{meant}\"?",
        QuotedText(name)
    ))
}

/// The one of the `known` attributes that `name` was most likely meant to be. It may be misspelled, or be the name of
/// a header such as `X-API-Key`.
pub fn likely_attribute<'a>(name: &str, known: &[&'a str]) -> Option<&'a str> {
    let plain = name.to_ascii_lowercase().replace('-', "_");
    let plain = plain.strip_prefix("x_").unwrap_or(&plain);
    let usual = OTHER_NAMES.iter().find(|(other, _)| *other == plain).map(|(_, ours)| *ours);
    usual.and_then(|usual| nearest(usual, known)).or_else(|| nearest(plain, known))
}

/// Warns if a pattern may be written for another tool. Those that certainly are do not load.
fn foreign_syntax(condition: &Condition) -> Option<String> {
    const REGEX_PARTS: [&str; 11] =
        [".*", ".+", "(?", "|", "\\d", "\\w", "\\b", "\\.", "[0-9", "[a-z", "[^"];
    condition.patterns.iter().filter_map(ValuePattern::glob).find_map(|glob| {
        let text = glob.as_str();
        // `/favicon.*` and `/.*` are sensible globs, and `auth0|123` a user's ID.
        let is_regex = |part: &&str| match *part {
            ".*" => text.starts_with(".*") || text.contains("/.*") && !text.starts_with("/.*"),
            "|" => text.contains('(') && text.contains('|'),
            _ => text.contains(part),
        };
        let advice = if text.starts_with(['^', '~']) || text.ends_with('$') || REGEX_PARTS.iter().any(is_regex) {
            "looks like a regular expression, but patterns have only the wildcards `*`, `**` and `?`"
        } else if text.trim() != text {
            "begins or ends with whitespace, which gateways remove"
        } else {
            return None;
        };
        Some(format!("{} {advice}", QuotedText(text)))
    })
}

/// Warns if a condition is unlikely to match the values that gateways send.
fn never_matches(condition: &Condition) -> Option<String> {
    let mut texts = condition.patterns.iter().filter_map(|pattern| Some(pattern.glob()?.as_str()));
    match &*condition.attribute {
        "route" => texts.find_map(|text| {
            let shown = QuotedText(text).to_string();
            if !text.starts_with(['/', '*', '?', '\\']) {
                return Some(format!("no route matches {shown}: routes begin with \"/\""));
            }
            let is_folder = text.len() > 1 && text.ends_with('/') && !text.contains(['*', '?']);
            is_folder.then(|| {
                format!("{shown} matches only this route, not those below it: write \"{text}**\"")
            })
        }),
        "method" if !condition.patterns.ignores_case() => texts.find_map(|text| {
            let upper = text.to_ascii_uppercase();
            (upper != text)
                .then(|| format!("no method matches {}: write \"{upper}\"", QuotedText(text)))
        }),
        _ => None,
    }
}
