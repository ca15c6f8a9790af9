//! Synthetic callers: request attributes that match a policy.

use std::net::IpAddr;

use tidegate_core::{
    ids::Key,
    policy::{Algorithm, Limit, Policy, PolicySet, ValuePattern, attribute, parse_address},
};

use crate::{subjects::SECRET, workload::borrowed};

/// A limit that applies to a caller, with the quota of the caller's tier.
#[derive(Clone, Copy)]
pub(crate) struct Counter<'a> {
    pub key: Key,
    pub policy: &'a Policy,
    pub limit: &'a Limit,
}

#[derive(Clone)]
pub(crate) struct Caller<'a> {
    policies: &'a PolicySet,
    /// The policy that it was generated for. Others may match too.
    pub policy: &'a Policy,
    pub name: String,
    pub attributes: Vec<(String, String)>,
}

impl<'a> Caller<'a> {
    /// A caller that matches `policy`, or `None` if none is found in this tier. Callers with different numbers have
    /// separate counters wherever the policies allow it.
    pub(crate) fn new(
        policies: &'a PolicySet,
        policy: &'a Policy,
        tier: Option<&str>,
        role: &str,
        number: usize,
    ) -> Option<Self> {
        let name = format!("{role}-{number}");
        let attributes = tier.iter().map(|&tier| ("tier".into(), tier.into())).collect();
        let mut caller = Self { policies, policy, name, attributes };

        // A missing attribute satisfies a negated condition.
        for condition in policy.matches.iter().filter(|condition| !condition.negated) {
            let value = example(&condition.patterns[0], &caller.name, number);
            caller.set_if_missing(&condition.attribute, &value);
        }
        if !caller.matches(policy) {
            return None;
        }

        caller.identify(policy);
        for other in &policies.policies {
            caller.identify(other);
        }
        // Loads with equal attributes count as one caller, even if they only share a quota.
        if caller.attributes.iter().all(|(_, value)| !value.contains(&caller.name)) {
            caller.set_if_missing("caller", &caller.name.clone());
        }
        Some(caller)
    }

    fn matches(&self, policy: &Policy) -> bool {
        policy.applies_to(&borrowed(&self.attributes))
    }

    fn set_if_missing(&mut self, name: &str, value: &str) {
        if attribute(&borrowed(&self.attributes), name).is_none() {
            self.attributes.push((name.into(), value.into()));
        }
    }

    /// Adds the attributes of the first key of `policy` that the caller's own policy permits.
    fn identify(&mut self, policy: &Policy) {
        if !self.matches(policy) {
            return;
        }
        for name in policy.limits.iter().filter_map(|limit| limit.anchor.as_deref()) {
            self.set_if_missing(name, "2026-01-01");
        }
        for key in &policy.key {
            let mut identified = self.clone();
            for name in key {
                identified.set_if_missing(name, &self.name);
            }
            if identified.matches(self.policy) {
                *self = identified;
                return;
            }
        }
    }

    /// The counters that its requests charge, in all policies.
    pub(crate) fn counters(&self) -> Vec<Counter<'a>> {
        let attributes = borrowed(&self.attributes);
        let mut counters = Vec::new();
        for policy in self.policies.policies.iter().filter(|policy| self.matches(policy)) {
            let caller = policy.caller(&SECRET, &attributes);
            for limit in policy.limits_for(&attributes).map(|index| policy.limit(index)) {
                counters.push(Counter { key: Key { caller, limit: limit.id }, policy, limit });
            }
        }
        counters
    }

    pub(super) fn charges(&self, key: Key) -> bool {
        self.counters().iter().any(|counter| counter.key == key)
    }

    /// Whether its requests occupy a concurrency slot, which only a reservation releases early.
    pub(super) fn holds_slots(&self) -> bool {
        self.counters().iter().any(|counter| counter.limit.algorithm == Algorithm::Concurrency)
    }

    /// An attribute that it can rotate to evade other limits while still charging `target`, as when one address tries
    /// many accounts. Returns the attribute's index and the counters that it evades.
    pub(super) fn evasion(&self, target: Key) -> Option<(usize, Vec<Key>)> {
        (0..self.attributes.len()).find_map(|index| {
            let mut alias = self.clone();
            alias.attributes[index].1.push_str(".0");

            let keys = self.counters().into_iter().map(|counter| counter.key);
            let evaded: Vec<_> = keys.filter(|key| !alias.charges(*key)).collect();
            let is_generated = self.attributes[index].1.ends_with(&self.name);
            (is_generated && alias.charges(target) && !evaded.is_empty()).then_some((index, evaded))
        })
    }
}

/// A value that matches `pattern`, made unique by `name` or `number` if the pattern has room for that.
fn example(pattern: &ValuePattern, name: &str, number: usize) -> String {
    match pattern {
        ValuePattern::Glob(glob) => {
            let mut value = String::new();
            let mut source = glob.as_str().chars().peekable();
            while let Some(character) = source.next() {
                match character {
                    '\\' => value.extend(source.next()),
                    '?' => value.push('x'),
                    '*' if source.peek() == Some(&'*') => {}
                    '*' => value.push_str(name),
                    literal => value.push(literal),
                }
            }
            value
        }
        ValuePattern::Network(network) => {
            let first = network.to_string().split('/').next().and_then(parse_address);
            let first = first.expect("a network is displayed as address/prefix");
            let address = match first {
                IpAddr::V4(v4) => IpAddr::V4((v4.to_bits() | number as u32).into()),
                // IPv6 callers are counted per /64.
                IpAddr::V6(v6) => IpAddr::V6((v6.to_bits() | (number as u128) << 64).into()),
            };
            if network.contains(address) { address } else { first }.to_string()
        }
    }
}
