//! Translates trees of descriptors into a policy file.

use alloc::{collections::BTreeSet, format, string::String, vec::Vec};

use super::{
    DescriptorNode, DescriptorRule, Descriptors, Domain, Rate,
    tree::{PathStep, fits},
};
use crate::{IpNetwork, IpNetworkError, MAX_NAME_CHARS};

const HEAD: &str = "\
# Policies for Tidegate, translated from descriptors of envoyproxy/ratelimit.
#
# Policies differ from descriptors in three ways:
# - They ignore the order of entries, and entries that they do not name.
# - A denied request is not counted.
# - Descriptors of one call that match the same limit and caller are charged once.
";

impl Descriptors {
    /// Returns a policy file with one policy per limit, and a one-line warning for each inexact translation.
    pub fn to_policy_file(&self) -> (String, Vec<String>) {
        let mut file =
            PolicyFileWriter { text: HEAD.into(), differences: Vec::new(), names: BTreeSet::new() };
        for domain in &self.domains {
            domain.root.visit(&mut Vec::new(), &mut |path| file.add(domain, path));
        }
        (file.text, file.differences)
    }
}

struct PolicyFileWriter {
    text: String,
    differences: Vec<String>,
    names: BTreeSet<String>,
}

impl PolicyFileWriter {
    /// Writes the policy for the node at the end of a path, if it has a limit.
    fn add(&mut self, domain: &Domain, path: &[PathStep<'_>]) {
        let Some(last) = path.last().map(|step| step.node) else { return };
        let Some(rule) = &last.rule else { return };
        let name = self.unique_name(domain, path, rule);
        let mut differences = Vec::new();
        if !rule.replaces.is_empty() {
            differences
                .push("policies cannot replace each other: write a tier or an override instead");
        }
        if rule.is_quota {
            differences.push("policies have no quota_mode: this limit denies requests on its own");
        }
        let policy = rule.rate.map(|rate| {
            let (matches, key) = conditions_and_key(domain, path, &mut differences);
            policy_text(&name, &matches, &key, rate, rule.is_shadow)
        });
        differences.dedup();
        self.text += "\n";
        for difference in differences {
            self.text += &format!("# Differs: {difference}.\n");
            self.differences.push(format!("policy \"{name}\": {difference}"));
        }
        self.text +=
            &policy.unwrap_or_else(|| format!("# {name} is unlimited, and needs no policy.\n"));
    }

    fn unique_name(
        &mut self,
        domain: &Domain,
        path: &[PathStep<'_>],
        rule: &DescriptorRule,
    ) -> String {
        let parts = path
            .iter()
            .map(|step| if step.node.value.is_empty() { &step.node.key } else { &step.node.value });
        let parts: Vec<_> =
            if rule.name.is_empty() { parts.collect() } else { [&rule.name].into() };
        let words = [&domain.name].into_iter().chain(parts).flat_map(|part| {
            part.split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
                .filter(|word| !word.is_empty())
        });
        let mut name = words.collect::<Vec<_>>().join("-");
        // Leaves room for a number.
        name.truncate(MAX_NAME_CHARS - 8);
        if name.is_empty() || self.names.contains(&name) {
            name += &format!(".{}", self.names.len() + 1);
        }
        self.names.insert(name.clone());
        name
    }
}

/// The items of a policy's `match`, and the attributes of its `key`.
fn conditions_and_key(
    domain: &Domain,
    path: &[PathStep<'_>],
    differences: &mut Vec<&'static str>,
) -> (Vec<String>, Vec<String>) {
    let mut matches = Vec::from([format!("domain = {}", pattern(&domain.name))]);
    let mut named = BTreeSet::from(["domain"]);
    let mut key = Vec::new();
    for &PathStep { level, node } in path {
        if !named.insert(&node.key) {
            differences.push(
                "policies see only the first of two entries with one key, and \"domain\" is taken",
            );
            continue;
        }
        let siblings =
            level.nodes.iter().filter(|other| other.key == node.key && !other.value.is_empty());
        let condition = if node.value.is_empty() {
            match siblings.flat_map(|other| globs(&other.value)).collect::<Vec<_>>().join(", ") {
                none if none.is_empty() => pattern("*"),
                others => {
                    differences.push("\"not\" also matches descriptors that lack the entry");
                    format!("{{ not = [{others}] }}")
                }
            }
        } else {
            if node.has_wildcard() && siblings.into_iter().any(|other| may_overlap(node, other)) {
                differences
                    .push("its wildcard may also match values that have a limit of their own");
            }
            pattern(&node.value)
        };
        matches.push(format!("{} = {condition}", attribute(&node.key)));
        if node.value.is_empty() || node.has_wildcard() && !node.shares_threshold {
            key.push(quoted(&node.key));
        }
    }
    // Longer descriptors match the nested limits instead.
    for child in path.last().iter().flat_map(|step| &step.node.children.nodes) {
        if named.insert(&child.key) {
            matches.push(format!("{} = {{ not = \"**\" }}", attribute(&child.key)));
        }
    }
    (matches, key)
}

/// Whether a value that matches `node`'s wildcards could belong to `other`.
fn may_overlap(node: &DescriptorNode, other: &DescriptorNode) -> bool {
    match (node.value.split_once('*'), other.value.split_once('*')) {
        _ if node.value == other.value => false,
        (Some((one, _)), Some((other, _))) => one.starts_with(other) || other.starts_with(one),
        _ => fits(&node.value, other.value.as_bytes()),
    }
}

fn policy_text(
    name: &str,
    matches: &[String],
    key: &[String],
    rate: Rate,
    is_shadow: bool,
) -> String {
    let key = if key.len() > 1 {
        format!("[[{}]]", key.join(", "))
    } else {
        format!("[{}]", key.concat())
    };
    let shadow = if is_shadow { "shadow = true\n" } else { "" };
    let limit = format!("per-{}", rate.unit.as_str());
    let seconds = rate.unit.length().as_secs_ceil();
    let window = match seconds {
        86_400.. => format!("{}d", seconds / 86_400),
        3_600 => "1h".into(),
        60 => "1m".into(),
        _ => "1s".into(),
    };
    let mut text = format!(
        "[[policy]]\nname = \"{name}\"\nmatch = {{ {} }}\nkey = {key}\n{shadow}\
         limit = [{{ name = \"{limit}\", quota = {}, window = \"{window}\", scope = \"region\" }}]\n",
        matches.join(", "),
        rate.quota.max(1),
    );
    if rate.quota == 0 {
        // Only an override can block.
        text += &format!("override = [{{ match = {{}}, quota = {{ {limit} = 0 }} }}]\n");
    }
    text
}

/// Converts a descriptor value to an equivalent `match` pattern.
fn pattern(value: &str) -> String {
    match &globs(value)[..] {
        [only] => only.clone(),
        several => format!("{{ in = [{}] }}", several.join(", ")),
    }
}

/// Converts a descriptor value to an equivalent set of quoted globs.
fn globs(value: &str) -> Vec<String> {
    let escaped = value.replace('\\', "\\\\").replace('?', "\\?").replace('*', "**");
    let start = escaped.trim_end_matches('*');
    if value.parse::<IpNetwork>() != Err(IpNetworkError::Form) {
        // A policy would read it as a network.
        [quoted(&format!("\\{escaped}"))].into()
    } else if start.len() < escaped.len() && start.ends_with('/') {
        // A trailing `/**` would also match the value without the slash.
        [quoted(start), quoted(&format!("{start}?**"))].into()
    } else {
        [quoted(&escaped)].into()
    }
}

/// Formats an attribute name as a TOML key.
fn attribute(name: &str) -> String {
    let is_bare = name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-'));
    if is_bare { name.into() } else { quoted(name) }
}

/// Formats `text` as a TOML string.
fn quoted(text: &str) -> String {
    let escaped = text.chars().map(|c| match c {
        '"' | '\\' => format!("\\{c}"),
        _ if c.is_control() => format!("\\u{:04X}", u32::from(c)),
        _ => c.into(),
    });
    format!("\"{}\"", escaped.collect::<String>())
}
