//! Names callers without their keys.

use std::borrow::Cow;

use sha2::{Digest as _, Sha256};
use tidegate_core::policy::{
    API_KEY, Attributes, CUSTOMER, IPV6_PREFIX, KeyPrefix, Policy, attribute, counted_address,
    parse_address, split_credential,
};

/// The attributes that are no credentials, whichever column has them.
const PUBLIC: [&str; 6] = ["ip", "method", "route", "host", "tier", CUSTOMER];

pub(super) struct CallerNames {
    /// The attributes that are keys.
    keys: Vec<String>,
    /// Those from a column of the user's choice, which may have anything.
    mapped: Vec<String>,
}

impl CallerNames {
    /// `by` finds the rows of a directory, and `fields` are the attributes that the user has mapped to columns.
    pub(super) fn new(by: Option<&str>, fields: &[(String, String)]) -> Self {
        Self {
            keys: by.into_iter().chain([API_KEY]).map(String::from).collect(),
            mapped: fields.iter().map(|(name, _)| name.clone()).collect(),
        }
    }

    pub(super) fn of(&self, policy: &Policy, attributes: &Attributes<'_>) -> String {
        let KeyPrefix { ipv4, ipv6 } = policy.key_prefix;
        let identity = policy.identity(attributes);
        let part = |(name, value): &(&str, Cow<'_, str>)| match *name {
            "ip" if let Some(network) =
                counted_address(value, ipv4, ipv6.unwrap_or(IPV6_PREFIX)) =>
            {
                format!("ip={network}")
            }
            // A wrong `--field` may have put a key there.
            "ip" if parse_address(value).is_none() && self.mapped.iter().any(|own| own == name) => {
                format!("ip={}", fingerprint(value))
            }
            _ if self.is_secret(policy, name) => format!("{name}={}", fingerprint(value)),
            _ => format!("{name}={value}"),
        };
        let mut parts: Vec<_> = identity.iter().map(part).collect();

        if identity.iter().all(|(name, _)| self.is_secret(policy, name)) && !parts.is_empty() {
            parts.extend(attribute(attributes, CUSTOMER).map(|customer| format!("({customer})")));
        }
        match parts.join(" ") {
            name if !name.is_empty() => name,
            _ if policy.key.is_empty() => "everyone".into(),
            _ => "anonymous".into(),
        }
    }

    fn is_secret(&self, policy: &Policy, name: &str) -> bool {
        let is_in = |names: &[String]| names.iter().any(|own| own == name);
        let is_label = policy.labels.iter().any(|label| **label == *name);
        let is_shown = is_label || matches!(name, "user" | "tenant");
        !PUBLIC.contains(&name) && (is_in(&self.keys) || is_in(&self.mapped) || !is_shown)
    }
}

/// The start of a key's SHA-256, by which a node's log names it too.
fn fingerprint(credential: &str) -> String {
    let digest = Sha256::digest(split_credential(credential).1);
    format!("sha256:{:08x}", u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]))
}
