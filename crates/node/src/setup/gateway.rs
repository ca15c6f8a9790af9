//! The kinds of gateway, and the `[identity]` settings that their recipes need.

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};
use tidegate_core::policy::{Policy, PolicySet};
use toml::Table;

/// The attributes that every gateway's recipe sends.
const ATTRIBUTES: [&str; 4] = ["api_key", "ip", "method", "route"];
/// The further attributes that Kong's plugin takes from the consumer, with their headers.
const KONG_HEADERS: [(&str, &str); 5] = [
    ("user", "X-User-ID"),
    ("tenant", "X-Tenant-ID"),
    ("tier", "X-Tier"),
    ("customer", "X-Customer"),
    ("billing_date", "X-Billing-Date"),
];

/// A kind of gateway that has a recipe.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(try_from = "String")]
pub(super) struct Gateway(pub(super) String);

impl Gateway {
    pub(super) fn is_nginx(&self) -> bool {
        self.0 == "nginx"
    }

    /// The attributes that this gateway sends beyond [`ATTRIBUTES`], with their headers.
    fn own_headers(&self) -> &'static [(&'static str, &'static str)] {
        if self.0 == "kong" { &KONG_HEADERS } else { &[] }
    }

    /// The settings under `[identity]`.
    pub(super) fn identity(&self) -> Table {
        let mut identity = toml::toml! { decode_slashes = true };
        let (route, method) = match self.0.as_str() {
            // Envoy sends both in its own protocol.
            "envoy" => return identity,
            "caddy" | "traefik" => ("X-Forwarded-Uri", "X-Forwarded-Method"),
            _ => ("X-Original-URI", "X-Original-Method"),
        };
        identity.extend(toml::toml! { route_header = route method_header = method });
        let headers = self.own_headers().iter().map(|&(name, header)| (name.into(), header.into()));
        let headers: Table = headers.collect();
        if !headers.is_empty() {
            identity.insert("headers".into(), headers.into());
        }
        identity
    }

    /// Says why none of the policies could match this gateway's checks. One is enough: the rest may be for applications.
    pub(super) fn mismatch(&self, policies: &PolicySet) -> Option<String> {
        let kind = &self.0;
        let sent = ATTRIBUTES.into_iter().chain(self.own_headers().iter().map(|(name, _)| *name));
        let sent: Vec<_> = sent.collect();
        let reason = |policy: &Policy| {
            let required = policy.matches.iter().filter(|condition| !condition.negated);
            let mut required = required.map(|condition| &*condition.attribute);
            // Envoy's rate limit filter sends a domain, and whichever entries its routes list.
            if kind == "envoy" && required.clone().any(|name| name == "domain") {
                return None;
            }
            let missing = required.find(|name| !sent.contains(name))?;
            Some(format!("  policy \"{}\" needs the attribute `{missing}`\n", policy.name))
        };
        let reasons: String =
            policies.policies.iter().map(|it| reason(it)).collect::<Option<_>>()?;

        // A file without policies limits nothing on purpose.
        (!reasons.is_empty()).then(|| {
            format!(
                "no policy could match a check from {kind}, which sends only {}:\n{reasons}\
                 Remove that attribute from `match`, or add a policy for all visitors, with key = [\"ip\"]. To send more \
                 attributes, add the gateway later, in deployment.toml, with `headers` or `jwt` under [settings.identity].",
                sent.join(", ")
            )
        })
    }
}

impl TryFrom<String> for Gateway {
    type Error = anyhow::Error;

    fn try_from(kind: String) -> Result<Self> {
        if !["nginx", "envoy", "haproxy", "kong", "caddy", "traefik"].contains(&kind.as_str()) {
            bail!("unknown kind {kind:?}: write nginx, envoy, haproxy, kong, caddy or traefik");
        }
        Ok(Self(kind))
    }
}
