//! The gateway in front of the nodes, and the `[identity]` settings that its recipe needs.

use std::{net::IpAddr, str::FromStr};

use anyhow::{Context as _, anyhow, bail};
use serde_json::json;
use tidegate_core::policy::{IpNetwork, Policy, PolicySet};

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

/// The value of `--gateway`.
#[derive(Debug, Clone)]
pub(super) struct Gateway {
    pub(super) kind: String,
    /// The headers with the route and the method. Envoy sends both in its own protocol.
    headers: Option<[&'static str; 2]>,
    networks: Vec<IpNetwork>,
}

impl Gateway {
    pub(super) fn is_nginx(&self) -> bool {
        self.kind == "nginx"
    }

    /// The attributes that this gateway sends beyond [`ATTRIBUTES`], with their headers.
    fn own_headers(&self) -> &'static [(&'static str, &'static str)] {
        if self.kind == "kong" { &KONG_HEADERS } else { &[] }
    }

    /// The settings under `[identity]`, in TOML if `assign` is ` = `, or in YAML if it is `: `.
    pub(super) fn identity(&self, assign: &str) -> Vec<String> {
        let networks: Vec<_> = self.networks.iter().map(ToString::to_string).collect();
        let mut settings = vec![
            format!("trusted_proxies{assign}{}", json!(networks)),
            format!("decode_slashes{assign}true"),
        ];
        if let Some([route, method]) = self.headers {
            settings.push(format!("route_header{assign}\"{route}\""));
            settings.push(format!("method_header{assign}\"{method}\""));
        }
        let entry = |(attribute, header): &(&str, &str)| format!("{attribute}{assign}\"{header}\"");
        let headers: Vec<_> = self.own_headers().iter().map(entry).collect();
        if !headers.is_empty() {
            settings.push(format!("headers{assign}{{ {} }}", headers.join(", ")));
        }
        settings
    }

    /// Says why none of the policies could match this gateway's checks. One is enough: the rest may be for applications.
    pub(super) fn mismatch(&self, policies: &PolicySet) -> Option<String> {
        let kind = &self.kind;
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
                 attributes, omit --gateway and write [identity] with `headers` or `jwt` yourself.",
                sent.join(", ")
            )
        })
    }
}

impl FromStr for Gateway {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (kind, networks) =
            text.split_once('=').context("write it as nginx=10.0.1.5,10.0.2.5")?;
        let headers = match kind {
            "nginx" | "haproxy" | "kong" => Some(["X-Original-URI", "X-Original-Method"]),
            "caddy" | "traefik" => Some(["X-Forwarded-Uri", "X-Forwarded-Method"]),
            "envoy" => None,
            _ => {
                bail!("unknown kind {kind:?}: write nginx, envoy, haproxy, kong, caddy or traefik")
            }
        };
        let networks = networks.split(',').map(network).collect::<Result<_, _>>()?;
        Ok(Self { kind: kind.to_owned(), headers, networks })
    }
}

fn network(text: &str) -> anyhow::Result<IpNetwork> {
    let length = match text.parse() {
        Ok(IpAddr::V4(_)) => "/32",
        Ok(IpAddr::V6(_)) => "/128",
        Err(_) => "",
    };
    format!("{text}{length}").parse().map_err(|error| anyhow!("{text:?} {error}"))
}
