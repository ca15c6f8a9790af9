//! The validator of descriptors: turns drafts into trees, or reports every mistake in them.

use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
    sync::Arc,
    vec::Vec,
};

use super::{
    DescriptorLevel, DescriptorNode, DescriptorRule, DescriptorSettings, Descriptors, Domain,
    DomainSettings, Rate, TimeUnit, policy_name,
};
use crate::{
    ids::{CallerHasher, Secret},
    policy::{
        ATTRIBUTES_MAX, Draft, Limit, OnStoreFailure, Policy, PolicyError, Scope,
        error::{ErrorCollector, QuotedText},
        fields::{Field, Fields},
        load,
        quantities::AdjustedLimit,
    },
};

/// The most domains.
const DOMAINS_MAX: usize = 2_000;
/// The most elements of one list.
const ELEMENTS_MAX: usize = 1_000_000;

/// The fields at the top of a file. Envoy Gateway writes `name`, which has no effect.
const FILE_FIELDS: [&str; 3] = ["domain", "descriptors", "name"];
const NODE_FIELDS: [&str; 9] = [
    "key",
    "value",
    "rate_limit",
    "descriptors",
    "shadow_mode",
    "quota_mode",
    "share_threshold",
    "value_to_metric",
    "detailed_metric",
];
const RULE_FIELDS: [&str; 5] = ["unit", "requests_per_unit", "unlimited", "name", "replaces"];

impl Descriptors {
    /// Validates documents in the shape of envoyproxy/ratelimit's files. Each comes with the name of its source.
    ///
    /// # Errors
    ///
    /// Every mistake, one line each, with its source and line.
    pub fn from_drafts(
        documents: &[(String, Draft)],
        settings: &DescriptorSettings,
    ) -> Result<Self, Vec<String>> {
        let (mut trees, mut mistakes, mut warnings) = (BTreeMap::new(), Vec::new(), Vec::new());
        for (source, draft) in documents {
            let (notes, remarks) = (ErrorCollector::default(), ErrorCollector::default());
            let reader = TreeReader { source, warnings: &remarks, merges: settings.merge_domains };
            reader.document(&Field::new(&notes, String::new(), draft), &mut trees);
            let in_source = |line: PolicyError| line.in_source(source);
            mistakes.extend(notes.into_errors().into_iter().map(in_source));
            warnings.extend(remarks.into_errors().into_iter().map(in_source));
        }
        let domain = |(name, (_, root)): (Box<str>, (&str, DescriptorLevel))| {
            let own = settings.domains.get(&*name).or_else(|| settings.domains.get("*"));
            Domain::new(name, own.copied().unwrap_or_default(), root)
        };
        let domains: Vec<_> = trees.into_iter().map(domain).collect();
        mistakes.extend(collisions(&domains));
        if !mistakes.is_empty() {
            return Err(mistakes);
        }
        let is_unused =
            |name: &&String| *name != "*" && !domains.iter().any(|domain| *domain.name == **name);
        for name in settings.domains.keys().filter(is_unused).map(|name| QuotedText(name)) {
            warnings.push(format!(
                "[envoy.domain] has settings for {name}, but no descriptors have this domain"
            ));
        }
        let fingerprint = fingerprint(&domains, settings);
        Ok(Self { domains, settings: settings.clone(), warnings, fingerprint })
    }
}

impl DomainSettings {
    /// Validates a table with `scope`, `consistency` and `on_store_failure`, which are as in policies.
    ///
    /// # Errors
    ///
    /// Every mistake in it.
    pub fn from_draft(draft: &Draft) -> Result<Self, Vec<PolicyError>> {
        let notes = ErrorCollector::default();
        let fields = Field::new(&notes, String::new(), draft).table(String::new(), "a table");
        let settings = fields.as_ref().and_then(Self::from_fields);
        let mistakes = notes.into_errors();
        settings.filter(|_| mistakes.is_empty()).ok_or(mistakes)
    }

    fn from_fields(fields: &Fields<'_>) -> Option<Self> {
        fields.allow_with_removed(
            &["scope", "consistency", "on_store_failure"],
            load::REMOVED_FIELDS,
        );
        // envoyproxy/ratelimit counts in its own Redis alone, and its files were written for that.
        let scope = load::scope(fields, Scope::Region);
        let on_store_failure = load::on_store_failure(fields);
        let consistency = load::consistency(fields, scope)?;
        if consistency.is_strict() && on_store_failure? == OnStoreFailure::Open {
            return fields.get("on_store_failure")?.refuse(
                "must not be \"open\": strict limits could be exceeded without the store; write \"closed\"",
            );
        }
        Some(Self { scope: scope?, consistency, on_store_failure: on_store_failure? })
    }
}

/// The trees so far, by domain, each with its first source.
type TreesByDomain<'s> = BTreeMap<Box<str>, (&'s str, DescriptorLevel)>;

/// Reads one document.
struct TreeReader<'s, 'w> {
    source: &'s str,
    warnings: &'w ErrorCollector,
    merges: bool,
}

impl<'s> TreeReader<'s, '_> {
    fn document(&self, document: &Field<'_>, trees: &mut TreesByDomain<'s>) {
        let wanted = "a table with \"domain\" and \"descriptors\"";
        let Some(fields) = document.table(String::new(), wanted) else { return };
        self.allow(&fields, &FILE_FIELDS);
        // The descriptors of a wrong domain are read too, so that all mistakes are reported.
        let mut unused = DescriptorLevel::default();
        self.level(&fields, self.root(&fields, trees).unwrap_or(&mut unused), 1);
    }

    /// The tree that a document adds to.
    fn root<'t>(
        &self,
        fields: &Fields<'_>,
        trees: &'t mut TreesByDomain<'s>,
    ) -> Option<&'t mut DescriptorLevel> {
        let field =
            fields.require("domain", "the domain of Envoy's filter, such as domain: edge")?;
        let name = not_empty(&field)?;
        match trees.get(name) {
            Some((first, _)) if !self.merges => field.refuse(format_args!(
                "{first} has this domain already: join the two, or set envoy.merge_domains"
            )),
            None if trees.len() == DOMAINS_MAX => {
                field.refuse(format_args!("there are more than {DOMAINS_MAX} domains"))
            }
            _ => Some(&mut trees.entry(name.into()).or_insert((self.source, Default::default())).1),
        }
    }

    /// Adds the `descriptors` of a table to a level.
    fn level(&self, parent: &Fields<'_>, level: &mut DescriptorLevel, depth: usize) {
        let Some(field) = parent.get("descriptors") else { return };
        let elements =
            field.list("a list of descriptors, each of which begins with \"- key:\"", ELEMENTS_MAX);
        for (index, element) in elements.iter().flatten().enumerate() {
            if depth > ATTRIBUTES_MAX {
                let message = format_args!("a descriptor has at most {ATTRIBUTES_MAX} entries");
                field.refuse_key::<()>(message);
                return;
            }
            let location = location_of(parent, element, index);
            let Some(fields) = element.table(location, "a table with \"key\"") else { continue };
            if self.node(&fields, depth).is_some_and(|node| !level.insert(node)) {
                let message = "an earlier descriptor has this key and value: join the two";
                fields.notes.add(fields.at, &fields.location, message);
            }
        }
    }

    fn node(&self, fields: &Fields<'_>, depth: usize) -> Option<DescriptorNode> {
        self.allow(fields, &NODE_FIELDS);
        let key = fields.require("key", "the key of an entry, such as key: remote_address");
        let key = key.and_then(|field| not_empty(&field));
        let (is_shadow, is_quota) = (fields.flag("shadow_mode"), fields.flag("quota_mode"));
        let rule = fields.get("rate_limit").and_then(|field| self.rule(&field, fields));
        let mut node = DescriptorNode {
            key: key.unwrap_or_default().into(),
            value: optional_text(fields, "value").into(),
            rule: rule.map(|rule| DescriptorRule { is_shadow, is_quota, ..rule }),
            shares_threshold: fields.flag("share_threshold"),
            shows_value: fields.flag("value_to_metric"),
            shows_all_values: fields.flag("detailed_metric"),
            children: DescriptorLevel::default(),
        };
        self.level(fields, &mut node.children, depth + 1);
        if node.shares_threshold && !node.has_wildcard() {
            return fields
                .get("share_threshold")?
                .refuse_key("needs a value with a wildcard, such as value: files/*");
        }
        key.and(Some(node))
    }

    fn rule(&self, field: &Field<'_>, node: &Fields<'_>) -> Option<DescriptorRule> {
        let fields = field
            .table(node.location.clone(), "a table with \"unit\" and \"requests_per_unit\"")?;
        self.allow(&fields, &RULE_FIELDS);
        let name = optional_text(&fields, "name");
        let replaces =
            fields.get("replaces").and_then(|field| self.replaces(&field, name, &fields));
        let rate = if fields.flag("unlimited") {
            // Generated files have the unit "UNKNOWN" here.
            if unit_named(optional_text(&fields, "unit")).is_some() {
                return fields
                    .get("unit")?
                    .refuse_key("cannot stand beside unlimited: true; leave one of them out");
            }
            None
        } else {
            Some(self.rate(&fields)?)
        };
        Some(DescriptorRule {
            name: name.into(),
            rate,
            replaces: replaces.unwrap_or_default(),
            ..DescriptorRule::default()
        })
    }

    fn rate(&self, fields: &Fields<'_>) -> Option<Rate> {
        let unit = fields.require("unit", "unit: minute, or unlimited: true").and_then(|field| {
            let (word, known) = (field.text()?, TimeUnit::ALL.map(TimeUnit::as_str));
            unit_named(word).or_else(|| field.refuse_value(word, &known))
        });
        let quantity = match fields.get("requests_per_unit") {
            Some(field) => field.whole(0, u32::MAX.into())? as u32,
            None => {
                let message = "has no \"requests_per_unit\", so it refuses every request";
                self.warnings.add(fields.at, &fields.location, message);
                0
            }
        };
        Some(Rate { unit: unit?, multiplier: 1, quantity })
    }

    fn replaces(&self, field: &Field<'_>, own: &str, rule: &Fields<'_>) -> Option<Vec<Box<str>>> {
        const WANTED: &str = "a list of elements such as \"- name: default\"";
        let name = |element: &Field<'_>| {
            let fields = element.table(rule.location.clone(), WANTED)?;
            self.allow(&fields, &["name"]);
            let field = fields.require("name", "the name of the limit that this one replaces")?;
            match not_empty(&field)? {
                name if name == own => {
                    field.refuse("a limit cannot replace itself: name another one")
                }
                name => Some(name.into()),
            }
        };
        Some(field.list(WANTED, ELEMENTS_MAX)?.iter().filter_map(name).collect())
    }

    /// Refuses unknown fields. A field that belongs into another table is a warning: envoyproxy/ratelimit ignores it,
    /// so files in use have such fields.
    fn allow(&self, fields: &Fields<'_>, known: &[&str]) {
        let homes = [
            (&NODE_FIELDS[..], "beside \"key\""),
            (&RULE_FIELDS, "below \"rate_limit\""),
            (&FILE_FIELDS, "at the top"),
        ];
        for (name, (at, _)) in fields.table.iter().filter(|(name, _)| !known.contains(&&***name)) {
            let warn =
                |message: &str| self.warnings.add(*at, &fields.field_location(name), message);
            match homes.iter().find(|(names, _)| names.contains(&&**name)) {
                Some((_, home)) => warn(&format!("has no effect here: it belongs {home}")),
                // envoyproxy/ratelimit accepts it with any content, and copies it into its answers.
                None if &**name == "metadata" => warn("has no effect: answers have no metadata"),
                None => fields.refuse_unknown(name, *at, known),
            }
        }
    }
}

/// How people find a descriptor: `descriptor "route=/login" > "remote_address"`.
fn location_of(parent: &Fields<'_>, element: &Field<'_>, index: usize) -> String {
    let start = match &*parent.location {
        "" => "descriptor".into(),
        parent => format!("{parent} >"),
    };
    match (element.text_in("key"), element.text_in("value")) {
        (None, _) => format!("{start} {}", index + 1),
        (Some(key), None | Some("")) => format!("{start} {}", QuotedText(key)),
        (Some(key), Some(value)) => format!("{start} {}", QuotedText(&format!("{key}={value}"))),
    }
}

fn unit_named(word: &str) -> Option<TimeUnit> {
    TimeUnit::ALL.into_iter().find(|unit| unit.as_str().eq_ignore_ascii_case(word))
}

fn not_empty<'a>(field: &Field<'a>) -> Option<&'a str> {
    match field.text()? {
        "" => field.refuse("must not be empty"),
        text => Some(text),
    }
}

fn optional_text<'a>(fields: &Fields<'a>, name: &str) -> &'a str {
    fields.get(name).and_then(|field| field.text()).unwrap_or_default()
}

impl Domain {
    fn new(name: Box<str>, settings: DomainSettings, root: DescriptorLevel) -> Self {
        let mut rates = BTreeSet::new();
        root.visit(&mut Vec::new(), &mut |path| {
            let rule = path.last().and_then(|step| step.node.rule.as_ref());
            rates.extend(
                rule.and_then(|rule| Some((rule.rate?, !rule.is_shadow && !rule.is_quota))),
            );
        });
        let mut whole = Policy {
            on_store_failure: settings.on_store_failure,
            ..Policy::new(&policy_name(&name), Vec::new())
        };
        let mut by_rate = hashbrown::HashMap::new();
        // The largest quantity of each window comes first, and stands for the limit.
        for (rate, refuses) in rates.into_iter().rev() {
            let policy = settings.policy(&name, rate, refuses).expect("a year is a valid window");
            let mut limit = policy.limit(0).clone();
            if whole.limits.last().is_none_or(|last| last.id != limit.id) {
                whole.limits.push(limit.clone());
                // A descriptor may bring any quantity, and peers are believed up to the largest one.
                limit = Limit { quantity: u32::MAX.into(), ..limit };
            }
            whole.adjusted.push(AdjustedLimit { limit, tier: "".into() });
            by_rate.insert((rate, refuses), Arc::new(policy));
        }
        Self { name, settings, root, policy: whole.into(), by_rate }
    }
}

/// Mistakes for domains whose limits have the same number.
fn collisions(domains: &[Domain]) -> impl Iterator<Item = String> {
    let mut owners = BTreeMap::new();
    let limits = domains
        .iter()
        .flat_map(|domain| domain.policy.limits.iter().map(|limit| (limit.id, &domain.name)));
    limits.filter_map(move |(id, name)| {
        let (one, other) = (QuotedText(owners.insert(id, name)?), QuotedText(name));
        Some(format!("limits of the domains {one} and {other} have by chance the same number: rename one of them"))
    })
}

/// A hash of everything that decides.
fn fingerprint(domains: &[Domain], settings: &DescriptorSettings) -> u64 {
    let mut hasher = CallerHasher::new(&Secret([0; 16]))
        .numbers(&[settings.count_refused.into(), settings.shadow.into()]);
    for Domain { name, settings, root, .. } in domains {
        let DomainSettings { scope, consistency, on_store_failure } = settings;
        let (scope, promise, failure) =
            (scope.as_str(), consistency.as_str(), on_store_failure.as_str());
        hasher.add(&format!("{name} {scope} {promise} {failure}"));
        root.visit(&mut Vec::new(), &mut |path| {
            let Some(step) = path.last() else { return };
            let DescriptorNode { key, value, rule, shares_threshold, .. } = step.node;
            [key, value].into_iter().for_each(|part| hasher.add(part));
            hasher.add(&format!("{} {shares_threshold}", path.len()));
            if let Some(DescriptorRule { name, rate, replaces, is_shadow, is_quota }) = rule {
                let (window, quantity) =
                    rate.map(|rate| (rate.window_name(), rate.quantity)).unwrap_or_default();
                hasher
                    .add(&format!("{quantity} {window} {is_shadow} {is_quota} {}", replaces.len()));
                replaces.iter().chain([name]).for_each(|part| hasher.add(part));
            }
        });
    }
    hasher.finish().0[0]
}
