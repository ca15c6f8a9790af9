//! Settings of Envoy's rate-limit service.

use axum::http::HeaderName;
use tidegate_core::policy::{DescriptorSettings, DomainSettings, DomainTable};
use tidegate_limiter::config::Resolver;

use crate::config::{EnvoyConfig, raw::EnvoyTable};

/// Invalid settings are recorded as errors and replaced with their defaults.
pub(super) fn read_envoy(resolver: &mut Resolver<'_>, raw: &EnvoyTable) -> EnvoyConfig {
    let dir = raw.descriptors.as_ref().and_then(|path| resolver.path("envoy.descriptors", path));
    let headers = raw.headers.as_ref().and_then(|names| {
        let [limit, remaining, reset] =
            [&names.limit, &names.remaining, &names.reset].map(|name| {
                let parsed = HeaderName::try_from(name.get_ref()).map(|_| name.get_ref().clone());
                resolver.taken(
                    "envoy.headers",
                    name,
                    parsed.map_err(|_| "must be the name of a header, such as \"RateLimit-Limit\""),
                )
            });
        Some([limit?, remaining?, reset?])
    });
    let domains: Vec<_> = raw
        .domain
        .iter()
        .filter_map(|(name, table)| Some((name.clone(), read_domain(resolver, name, table)?)))
        .collect();
    EnvoyConfig {
        settings: DescriptorSettings {
            merge_domains: resolver.flag("envoy.merge_domains", raw.merge_domains),
            count_denied: resolver.flag("envoy.count_denied", raw.count_denied),
            shadow: resolver.flag("envoy.shadow", raw.shadow),
            domains: domains.into_iter().collect(),
        },
        dir,
        headers,
        ..EnvoyConfig::default()
    }
}

fn read_domain(
    resolver: &mut Resolver<'_>,
    name: &str,
    table: &DomainTable,
) -> Option<DomainSettings> {
    let report = |errors| {
        for (field, message) in errors {
            resolver.reject::<()>(&format!("envoy.domain.{name}.{field}"), &message, &message);
        }
    };
    table.validate().map_err(report).ok()
}
