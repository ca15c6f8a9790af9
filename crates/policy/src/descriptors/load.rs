//! Builds the trees and the policies of all domains from their documents.

use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
    sync::Arc,
    vec::Vec,
};

use super::{
    DescriptorDocument, DescriptorLevel, DescriptorNode, DescriptorRule, DescriptorSettings,
    Descriptors, Domain, DomainSettings, policy_name,
    validate::{Trees, Validator},
};
use crate::{AdjustedLimit, Limit, Policy, PolicyDefinition, PolicyError, error::QuotedText};
use tidegate_model::ids::{CallerHasher, Secret};

impl Descriptors {
    /// Validates documents in the shape of envoyproxy/ratelimit's files. Each comes with the name of its source.
    ///
    /// # Errors
    ///
    /// Every error, one line each, with its source and line.
    pub fn from_documents(
        documents: &[(String, DescriptorDocument)],
        settings: &DescriptorSettings,
    ) -> Result<Self, Vec<String>> {
        let mut trees = Trees::new();
        let mut errors = Vec::new();
        let mut warnings = Vec::new();
        for (source, document) in documents {
            let mut validator = Validator::default();
            validator.document(source, document, settings.merge_domains, &mut trees);
            let in_source = |error: &PolicyError| error.in_source(source);
            errors.extend(validator.errors.finish(|error| error).iter().map(in_source));
            warnings.extend(validator.warnings.finish(|warning| warning).iter().map(in_source));
        }

        let domain = |(name, (_, root)): (Box<str>, (&str, DescriptorLevel))| {
            let own = settings.domains.get(&*name).or_else(|| settings.domains.get("*"));
            Domain::new(name, own.copied().unwrap_or_default(), root)
        };
        let domains: Vec<_> = trees.into_iter().map(domain).collect();
        errors.extend(collisions(&domains));
        if !errors.is_empty() {
            return Err(errors);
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

impl Domain {
    fn new(name: Box<str>, settings: DomainSettings, root: DescriptorLevel) -> Self {
        let mut rates = BTreeSet::new();
        root.visit(&mut Vec::new(), &mut |path| {
            let rule = path.last().and_then(|node| node.rule.as_ref());
            rates.extend(
                rule.and_then(|rule| Some((rule.rate?, !rule.is_shadow && !rule.is_quota))),
            );
        });
        let mut whole = Policy::from(PolicyDefinition {
            on_store_failure: settings.on_store_failure,
            ..PolicyDefinition::new(&policy_name(&name), Vec::new())
        });
        let mut by_rate = hashbrown::HashMap::new();
        // The largest quota of each window comes first, and stands for the limit.
        for (rate, denies) in rates.into_iter().rev() {
            let policy = settings.policy(&name, rate, denies).expect("a year is a valid window");
            let mut limit = policy.limit(0).clone();
            if whole.limits.last().is_none_or(|last| last.id != limit.id) {
                whole.definition.limits.push(limit.clone());
                // A descriptor can supply any quota, and counts from peers are only trusted up to the largest one.
                limit = Limit { quota: u32::MAX.into(), ..limit };
            }
            whole.adjusted.push(AdjustedLimit { limit, tier: "".into() });
            by_rate.insert((rate, denies), Arc::new(policy));
        }
        Self { name, settings, root, policy: whole.into(), by_rate }
    }
}

/// Reports limit ID collisions between domains.
fn collisions(domains: &[Domain]) -> impl Iterator<Item = String> {
    let mut owners = BTreeMap::new();
    let limits = domains
        .iter()
        .flat_map(|domain| domain.policy.limits.iter().map(|limit| (limit.id, &domain.name)));
    limits.filter_map(move |(id, name)| {
        let one = QuotedText(owners.insert(id, name)?);
        let other = QuotedText(name);
        Some(format!(
            "limits of the domains {one} and {other} have an ID hash collision: rename one of them"
        ))
    })
}

/// Hashes everything that affects decisions.
fn fingerprint(domains: &[Domain], settings: &DescriptorSettings) -> u64 {
    let mut hasher = CallerHasher::new(&Secret([0; 16]))
        .numbers(&[settings.count_denied.into(), settings.shadow.into()]);
    for Domain { name, settings, root, .. } in domains {
        let DomainSettings { scope, consistency, on_store_failure } = settings;
        let scope = scope.as_str();
        let promise = consistency.as_str();
        let failure = on_store_failure.as_str();
        hasher.add(&format!("{name} {scope} {promise} {failure}"));
        root.visit(&mut Vec::new(), &mut |path| {
            let Some(node) = path.last() else { return };
            let DescriptorNode { key, value, rule, shares_threshold, .. } = node;
            [key, value].into_iter().for_each(|part| hasher.add(part));
            hasher.add(&format!("{} {shares_threshold}", path.len()));
            if let Some(DescriptorRule { name, rate, replaces, is_shadow, is_quota }) = rule {
                let (window, quota) =
                    rate.map(|rate| (rate.window_name(), rate.quota)).unwrap_or_default();
                hasher.add(&format!("{quota} {window} {is_shadow} {is_quota} {}", replaces.len()));
                replaces.iter().chain([name]).for_each(|part| hasher.add(part));
            }
        });
    }
    hasher.finish().0[0]
}
