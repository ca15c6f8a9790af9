//! The validator: turns a draft into policies, or reports every mistake in it.

use alloc::{boxed::Box, collections::BTreeMap, format, string::String, sync::Arc, vec::Vec};

use super::{
    AdjustedLimit, Algorithm, Consistency, Draft, Limit, OnStoreFailure, Overrides, Policy,
    PolicySet, QUANTITY_MAX, SHOW_MAX, Scope, TextPosition, ban,
    error::{ErrorCollector, PolicyError, QuotedText},
    fields::{Field, Fields},
    units,
};
use crate::{
    algorithm::Bucket,
    ids::LimitId,
    time::{Micros, Window},
};

use self::{adjustments::adjustments, conditions::conditions};

mod adjustments;
mod conditions;
mod window;

/// Limit fields of earlier releases, each with its migration advice.
pub(super) const REMOVED_FIELDS: &[(&str, &str)] = &[(
    "overdraft",
    "was removed along with consistency = \"bounded\": delete it, and add the margin to the quantity if you need one",
)];

/// The longest policy file, in bytes.
pub const FILE_BYTES_MAX: usize = 4 << 20;
/// The most policies of one file.
pub const POLICIES_MAX: usize = 1_000;
/// The most limits of one policy: as many as one check may have.
pub const LIMITS_MAX: usize = 16;
/// The most attributes that `match` or `key` name: as many as a request may have.
pub const ATTRIBUTES_MAX: usize = 32;
/// The longest name of an attribute, in bytes.
pub const ATTRIBUTE_BYTES_MAX: usize = 64;
/// The most thresholds in `notify`.
const NOTIFY_MAX: usize = 8;
/// The longest `wait` of a limit.
pub const WAIT_MAX: Micros = Micros::from_secs(5);
/// The longest name of a policy or a limit.
pub const NAME_CHARS_MAX: usize = 64;

impl PolicySet {
    /// Parses a whole policy file, or returns every mistake in it, in the order of the text. If the text is not TOML,
    /// that is the only mistake.
    pub fn parse(text: &str) -> Result<Self, Vec<PolicyError>> {
        if text.len() > FILE_BYTES_MAX {
            let message = format!("the file has more than {FILE_BYTES_MAX} bytes");
            return Err([PolicyError::at(TextPosition::START, message)].into());
        }
        Self::from_draft(&Draft::from_toml(text).map_err(|mistake| [mistake])?)
    }

    /// Validates policies from any source, or returns every mistake in them. The draft has the shape of a policy file.
    pub fn from_draft(draft: &Draft) -> Result<Self, Vec<PolicyError>> {
        let notes = ErrorCollector::default();
        let file =
            Field::new(&notes, String::new(), draft).table(String::new(), "a table of policies");
        let policies = file.as_ref().map(policies).unwrap_or_default();
        let mistakes = notes.into_errors();
        if mistakes.is_empty() { Ok(Self::new(policies)) } else { Err(mistakes) }
    }
}

/// Names and numbers that must be unique in a file, with their locations.
#[derive(Default)]
struct NamesInUse<'a> {
    policies: BTreeMap<&'a str, TextPosition>,
    limits: BTreeMap<LimitId, String>,
}

fn policies(file: &Fields<'_>) -> Vec<Arc<Policy>> {
    file.allow(&["policy"]);
    let Some(field) = file.get("policy") else { return Vec::new() };
    let tables = field.list("one or more tables, each under its own [[policy]]", POLICIES_MAX);
    let mut seen = NamesInUse::default();
    let mut policies = Vec::new();
    for (index, field) in tables.iter().flatten().enumerate() {
        let location = field.named_location("", "policy", index);
        let Some(fields) = field.table(location, "a table under [[policy]]") else { continue };
        policies.extend(policy(&fields, &mut seen).map(Arc::new));
    }
    policies
}

fn policy<'a>(fields: &Fields<'a>, seen: &mut NamesInUse<'a>) -> Option<Policy> {
    fields.allow(&[
        "name",
        "id",
        "match",
        "key",
        "show",
        "on_store_failure",
        "shadow",
        "reserve",
        "reserve_max",
        "request_limits",
        "limit",
        "tier",
        "override",
    ]);
    let name = name(fields, "\"public-api\"", &mut seen.policies);
    let id = stable_id(fields, name, &mut seen.policies);
    let matches = fields.get("match").map_or(Some(Vec::new()), |field| conditions(&field, fields));
    let key = fields
        .require("key", "key = [\"api_key\", \"ip\"], or key = [] to count all requests together")
        .and_then(|field| key(&field));
    let show = fields.get("show").map_or(Some(Vec::new()), |field| show(&field));
    let on_store_failure = on_store_failure(fields);
    let shadow = fields.get("shadow").map_or(Some(false), |field| field.boolean());
    check_reserve(fields);
    let reserve_max =
        fields.get("reserve_max").map_or(Some(None), |field| percent(&field).map(Some));
    let request_limits = fields.get("request_limits").map_or(Some(false), |field| field.boolean());
    let mistakes = fields.notes.count();
    let limits = if request_limits == Some(true) && fields.get("limit").is_none() {
        Some(Vec::new())
    } else {
        let field = fields.require("limit", "at least one [[policy.limit]] below the policy");
        field.and_then(|field| limits(&field, fields, id, seen))
    };
    // A limit with a mistake is missing, and each tier that names it would be reported too.
    let limits_are_whole = fields.notes.count() == mistakes;
    if let (Some(limits), Some(on_store_failure)) = (&limits, on_store_failure) {
        check_strict_fails_closed(limits, fields, on_store_failure);
    }
    let limits = limits.filter(|_| limits_are_whole)?;
    let mut adjustments = adjustments(fields, &limits)?;
    if request_limits? {
        let largest = |limit: &Limit| AdjustedLimit { limit: limit.largest(), tier: "".into() };
        adjustments.adjusted.extend(limits.iter().map(largest));
    }
    let policy = Policy {
        id: id?.into(),
        matches: matches?,
        key: key?,
        show: show?,
        on_store_failure: on_store_failure?,
        shadow: shadow?,
        reserve_max: reserve_max?,
        request_limits: request_limits?,
        tiers: adjustments.tiers,
        overrides: Overrides::new(adjustments.overrides),
        adjusted: adjustments.adjusted,
        ..Policy::new(name?, limits)
    };
    let bans = policy.limits.iter().filter(|limit| limit.ban.is_some()).count();
    if policy.limits.len() + bans > LIMITS_MAX {
        return fields.get("limit")?.refuse(format_args!(
            "has more than {LIMITS_MAX} limits, since one with `ban` counts twice: remove some"
        ));
    }
    Some(policy.with_unlimited_counts().with_bans())
}

/// How checks are decided without the store; `degrade` by default.
pub(super) fn on_store_failure(fields: &Fields<'_>) -> Option<OnStoreFailure> {
    fields.get("on_store_failure").map_or(Some(OnStoreFailure::Degrade), |field| {
        let known = [OnStoreFailure::Degrade, OnStoreFailure::Open, OnStoreFailure::Closed];
        field.choice(&known.map(|choice| (choice.as_str(), choice)))
    })
}

/// Notes a mistake unless `reserve` is left out or `"full"`.
fn check_reserve(fields: &Fields<'_>) {
    let Some(field) = fields.get("reserve") else { return };
    if field.text().is_some_and(|text| text != "full") {
        field.refuse::<()>(
            "must be \"full\" or left out. \"expected\" was removed, because a caller could train it to \
             exceed a budget. To hold less, reserve a smaller cost and settle the actual one",
        );
    }
}

/// Returns what is wrong with the name of a policy or a limit.
pub(super) fn check_name(name: &str) -> Result<(), String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if (1..=NAME_CHARS_MAX).contains(&name.len()) && name.chars().all(is_plain) {
        return Ok(());
    }
    Err(format!(
        "{} is not a name: use 1 to {NAME_CHARS_MAX} letters, digits, \"-\", \"_\" or \".\"",
        QuotedText(name)
    ))
}

/// The name of a policy or limit, which must not be in `seen` yet.
fn name<'a>(
    fields: &Fields<'a>,
    example: &str,
    seen: &mut BTreeMap<&'a str, TextPosition>,
) -> Option<&'a str> {
    let field = fields.require("name", &format!("name = {example}"))?;
    let name = field.text()?;
    field.accept(check_name(name))?;
    if let Some(first) = seen.get(name) {
        let line = first.line;
        return field.refuse(format_args!("line {line} has this name already: names are unique"));
    }
    seen.insert(name, field.position());
    Some(name)
}

/// The `id` of a policy or limit, or else its name. Rows and requests may refer to either, so they share `seen`.
fn stable_id<'a>(
    fields: &Fields<'a>,
    name: Option<&'a str>,
    seen: &mut BTreeMap<&'a str, TextPosition>,
) -> Option<&'a str> {
    let Some(field) = fields.get("id") else { return name };
    let id = field.text()?;
    field.accept(check_name(id))?;

    if Some(id) != name
        && let Some(first) = seen.insert(id, field.position())
    {
        let line = first.line;
        return field.refuse(format_args!(
            "line {line} already uses \"{id}\" as a name or id: choose a unique one"
        ));
    }
    Some(id)
}

fn key(field: &Field<'_>) -> Option<Vec<Vec<Box<str>>>> {
    const WANTED: &str = "a list of attribute names, or of lists of them, such as [\"api_key\", [\"tenant\", \"route\"]]";
    let elements = field.list(WANTED, ATTRIBUTES_MAX)?;
    let alternatives = elements.iter().map(|element| {
        let names = if element.is_list() {
            element.list(WANTED, ATTRIBUTES_MAX)?
        } else {
            [element.clone()].into()
        };
        if names.is_empty() {
            return element.refuse(
                "an alternative names no attribute: write key = [] to count all requests together",
            );
        }
        let names = names.iter().map(|name| attribute_name(name, name.text()?));
        names.collect::<Vec<_>>().into_iter().collect()
    });
    alternatives.collect::<Vec<_>>().into_iter().collect()
}

fn show(field: &Field<'_>) -> Option<Vec<Box<str>>> {
    let mut names = Vec::new();
    for element in field.list("a list of attribute names, such as [\"customer\"]", SHOW_MAX)? {
        let name = attribute_name(&element, element.text()?)?;
        if names.contains(&name) {
            return element.refuse(format_args!("names {} twice", QuotedText(&name)));
        }
        names.push(name);
    }
    Some(names)
}

fn attribute_name(field: &Field<'_>, name: &str) -> Option<Box<str>> {
    if (1..=ATTRIBUTE_BYTES_MAX).contains(&name.len()) {
        return Some(name.into());
    }
    field.refuse(format_args!(
        "{} is not the name of an attribute: it has {} bytes, not 1 to {ATTRIBUTE_BYTES_MAX}",
        QuotedText(name),
        name.len()
    ))
}

fn limits<'a>(
    field: &Field<'a>,
    policy: &Fields<'a>,
    policy_id: Option<&str>,
    seen: &mut NamesInUse<'a>,
) -> Option<Vec<Limit>> {
    let tables =
        field.list("one or more tables, each under its own [[policy.limit]]", LIMITS_MAX)?;
    if tables.is_empty() {
        return field.refuse("is empty: a policy has at least one [[policy.limit]]");
    }
    let mut names = BTreeMap::new();
    let limits = tables.iter().enumerate().filter_map(|(index, field)| {
        let location = field.named_location(&policy.location, "limit", index);
        let fields = field.table(location, "a table under [[policy.limit]]")?;
        limit(&fields, policy_id, &mut names, &mut seen.limits)
    });
    units::check_count(field, limits.collect())
}

fn limit<'a>(
    fields: &Fields<'a>,
    policy: Option<&str>,
    names: &mut BTreeMap<&'a str, TextPosition>,
    ids: &mut BTreeMap<LimitId, String>,
) -> Option<Limit> {
    let known = [
        "name",
        "id",
        "quantity",
        "unit",
        "window",
        "time_zone",
        "anchor",
        "algorithm",
        "burst",
        "shaper",
        "scope",
        "consistency",
        "wait",
        "ban",
        "notify",
    ];
    fields.allow_with_removed(&known, REMOVED_FIELDS);
    let name = name(fields, "\"hourly\"", names);
    let stable_id = stable_id(fields, name, names);
    let quantity = fields
        .require("quantity", "how much may be used in one window, such as quantity = 5000")
        .and_then(|field| field.whole(1, QUANTITY_MAX));
    let unit = fields.get("unit").map_or(Some(None), |field| units::read(&field).map(Some));
    let window = window::of(fields);
    let algorithm = algorithm(fields, quantity, window);
    // With a `consistency`, a global limit was meant. The error then says why there can be none.
    let is_regional =
        algorithm.and_then(why_not_global).is_some() && fields.get("consistency").is_none();
    let scope = scope(fields, if is_regional { Scope::Region } else { Scope::Global });
    let consistency = consistency(fields, scope);
    let (window, anchor) = window::with_anchor(fields, window);
    let wait = wait(fields, consistency);
    let ban = fields.get("ban").map_or(Some(None), |field| ban::read(&field, algorithm).map(Some));
    let notify = fields.get("notify").map_or(Some([].into()), |field| notify(&field, algorithm));
    let (name, window, algorithm, scope) = (name?, window?, algorithm?, scope?);
    if scope == Scope::Global {
        check_global(fields, algorithm)?;
    }
    let is_strict = consistency.is_some_and(Consistency::is_strict);
    if is_strict && algorithm != Algorithm::FixedWindow {
        return fields.get("algorithm")?.refuse(format_args!(
            "a {} cannot be strict: write algorithm = \"fixed-window\" for a hard cap, or consistency = \"eventual\" to keep the algorithm",
            algorithm.as_str()
        ));
    }
    let id = limit_id(
        [policy?, stable_id?, algorithm.as_str(), &window.shape(), scope.as_str()],
        is_strict,
    );
    if let Some(other) = ids.insert(id, fields.location.clone()) {
        let message = format_args!("has by chance the same number as {other}: rename one of them");
        fields.notes.add(fields.at, &fields.location, message);
    }
    let (quantity, consistency, wait, notify) = (quantity?, consistency?, wait?, notify?);
    Some(Limit {
        name: name.into(),
        explicit_id: stable_id.filter(|id| *id != name).map(Into::into),
        quantity,
        unit: unit?,
        window,
        anchor,
        algorithm,
        scope,
        consistency,
        wait,
        ban: ban?,
        notify,
        id,
    })
}

/// The number of a limit, from its policy's `id`, its own `id`, its algorithm, its window and its scope.
pub(super) fn limit_id(names: [&str; 5], is_strict: bool) -> LimitId {
    // Usage admitted under `eventual` may exceed a region's share, so a limit that becomes strict starts from zero.
    let shape: Vec<_> = names.into_iter().chain(is_strict.then_some("strict")).collect();
    LimitId::of(&shape)
}

/// Refuses what only one store can do.
fn check_global(fields: &Fields<'_>, algorithm: Algorithm) -> Option<()> {
    let Some((field, why)) = why_not_global(algorithm) else { return Some(()) };
    let conjunction = if algorithm == Algorithm::Concurrency { "and" } else { "or" };
    fields.get(field)?.refuse(format_args!("{why}, {conjunction} write scope = \"region\""))
}

/// The field that keeps a limit with this algorithm from being global, and the reason with its remedy.
pub(super) fn why_not_global(algorithm: Algorithm) -> Option<(&'static str, &'static str)> {
    Some(match algorithm {
        Algorithm::SlidingLog => (
            "algorithm",
            "a sliding-log cannot be global, since regions would have to exchange every request: write algorithm = \"sliding-window\"",
        ),
        Algorithm::Concurrency => (
            "algorithm",
            "a concurrency limit cannot be global, since requests end before other regions learn of them: divide the quantity among the regions",
        ),
        Algorithm::LeakyBucket(bucket) if bucket.shapes => (
            "shaper",
            "a shaper cannot be global, since it needs one queue for all requests: leave it out",
        ),
        Algorithm::FixedWindow
        | Algorithm::SlidingWindow
        | Algorithm::TokenBucket(_)
        | Algorithm::LeakyBucket(_) => return None,
    })
}

/// A limit's algorithm; fixed windows by default.
fn algorithm(
    fields: &Fields<'_>,
    quantity: Option<u64>,
    window: Option<Window>,
) -> Option<Algorithm> {
    const FIXED: &str = Algorithm::FixedWindow.as_str();
    let word = match fields.get("algorithm") {
        Some(field) => field.choice(&Algorithm::NAMES.map(|word| (word, word)))?,
        None => FIXED,
    };
    if let Some((unit, _)) = window.and_then(Window::unit)
        && word != FIXED
        && let Some(field) = fields.get("algorithm")
    {
        let unit = unit.as_str();
        return field.refuse(format_args!(
            "{word} needs a window of fixed length, and a calendar {unit} has none: write algorithm = \"fixed-window\", or a length such as window = \"1d\""
        ));
    }
    let burst = fields.get("burst");
    let has_burst = word.ends_with("bucket");
    if let Some(field) = burst.as_ref().filter(|_| !has_burst) {
        return field.refuse_key(
            "is for buckets: leave it out, or write algorithm = \"token-bucket\" or \"leaky-bucket\"",
        );
    }
    let shaper = fields.get("shaper");
    if let Some(field) = shaper.as_ref().filter(|_| word != "leaky-bucket") {
        return field.refuse_key(
            "is for leaky buckets: leave it out, or write algorithm = \"leaky-bucket\"",
        );
    }
    let shapes = shaper.map_or(Some(false), |field| field.boolean())?;
    let capacity = match &burst {
        Some(field) => field.whole(1, QUANTITY_MAX)?,
        None => quantity?,
    };
    let bucket = if has_burst {
        let Some(bucket) = Bucket::new(quantity?, window?, capacity) else {
            let field = burst.or_else(|| fields.get("quantity"))?;
            return field.refuse(format_args!(
                "a bucket of {capacity} cannot be counted exactly with this quantity and window: make the bucket smaller, or the window shorter or rounder"
            ));
        };
        Some(if shapes { bucket.shaping() } else { bucket })
    } else {
        None
    };
    let algorithm = Algorithm::named(word, bucket).expect("each of the names has an algorithm");
    match algorithm.check_quantity(quantity?) {
        Ok(()) => Some(algorithm),
        Err(wrong) => fields.get("quantity")?.refuse(wrong),
    }
}

/// Where counts add up.
pub(super) fn scope(fields: &Fields<'_>, default: Scope) -> Option<Scope> {
    fields.get("scope").map_or(Some(default), |field| {
        field.choice(&[Scope::Region, Scope::Global].map(|scope| (scope.as_str(), scope)))
    })
}

/// A global limit's consistency; `eventual` by default.
pub(super) fn consistency(fields: &Fields<'_>, scope: Option<Scope>) -> Option<Consistency> {
    let Some(field) = fields.get("consistency") else { return Some(Consistency::Eventual) };
    if scope? == Scope::Region {
        return field.refuse_key(
            "is for global limits: leave it out of a regional one, which is exact, or write scope = \"global\"",
        );
    }

    match field.text()? {
        "plain" => field.refuse("\"plain\" was removed: write \"eventual\""),
        "bounded" => field.refuse(
            "\"bounded\" was removed: write \"strict\" if the quota must not be exceeded, or else \"eventual\"",
        ),
        _ => {
            let known = [Consistency::Eventual, Consistency::Strict];
            field.choice(&known.map(|consistency| (consistency.as_str(), consistency)))
        }
    }
}

/// How long a check may wait for units of other regions; by default not at all.
fn wait(fields: &Fields<'_>, consistency: Option<Consistency>) -> Option<Micros> {
    let Some(field) = fields.get("wait") else { return Some(Micros::ZERO) };
    if !consistency?.is_strict() {
        return field.refuse_key(
            "is for strict limits, whose units another region may hold: leave it out, or write consistency = \"strict\"",
        );
    }
    let text = field.text()?;
    let shown = QuotedText(text);
    match text.parse::<Micros>() {
        Ok(wait) if wait <= WAIT_MAX => Some(wait),
        Ok(_) => field.refuse(format_args!(
            "{shown} is longer than \"{}s\": write about two round trips between your regions, such as \"500ms\"",
            WAIT_MAX.as_secs_ceil()
        )),
        Err(error) => field.refuse(format_args!("{shown} is {error}")),
    }
}

/// The thresholds of a limit's events, in ascending order.
fn notify(field: &Field<'_>, algorithm: Option<Algorithm>) -> Option<Box<[u32]>> {
    if algorithm == Some(Algorithm::Concurrency) {
        return field
            .refuse_key("is for use in a window, and a concurrency limit has none: leave it out");
    }
    let elements = field.list("a list of percentages, such as [\"80%\", \"100%\"]", NOTIFY_MAX)?;
    let mut parts = elements.iter().map(percent).collect::<Option<Vec<_>>>()?;
    parts.sort_unstable();
    parts.dedup();
    Some(parts.into())
}

fn percent(field: &Field<'_>) -> Option<u32> {
    field.accept(parse_percent(field.text()?))
}

/// Reads a percentage such as `"2%"` or `"0.25%"`, in millionths: 1 to 1,000,000. The error says what to write.
pub fn parse_percent(text: &str) -> Result<u32, String> {
    let parsed = text.strip_suffix('%').and_then(|number| {
        let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
        let digits = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        if !digits(whole) || !digits(fraction) || whole.len() > 3 || fraction.len() > 4 {
            return None;
        }
        let fraction = format!("{fraction:0<4}");
        Some(whole.parse::<u32>().ok()? * 10_000 + fraction.parse::<u32>().ok()?)
    });
    parsed.filter(|parsed| (1..=1_000_000).contains(parsed)).ok_or_else(|| {
        let shown = QuotedText(text);
        format!("{shown} is not a percentage such as \"2%\": write \"0.0001%\" to \"100%\"")
    })
}

/// Writes millionths as [`parse_percent`] reads them.
pub fn percent_text(millionths: u32) -> String {
    format!("{}%", f64::from(millionths) / 1e4)
}

/// Rejects `on_store_failure = "open"` in a policy with a strict limit.
fn check_strict_fails_closed(
    limits: &[Limit],
    policy: &Fields<'_>,
    on_store_failure: OnStoreFailure,
) {
    if on_store_failure == OnStoreFailure::Open
        && let Some(limit) = limits.iter().find(|limit| limit.is_strict())
        && let Some(field) = policy.get("on_store_failure")
    {
        let name = &limit.name;
        field.refuse::<()>(format_args!(
            "must not be \"open\": limit \"{name}\" is strict, and could be exceeded without the store; write \"closed\""
        ));
    }
}

#[cfg(test)]
mod tests;
