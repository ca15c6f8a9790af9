//! Settings of Envoy's rate-limit service.

use std::collections::BTreeMap;

use axum::http::HeaderName;
use tidegate_core::policy::{DescriptorSettings, DomainSettings, Draft, TextPosition};
use tidegate_limiter::config::{ConfigProblem, Resolver, raw::SpannedText};
use toml::Spanned;

use crate::config::{EnvoyConfig, raw::EnvoyTable};

/// A setting that is wrong is recorded, and has its default in the result.
pub(super) fn read_envoy(resolver: &mut Resolver<'_>, raw: &EnvoyTable) -> EnvoyConfig {
    let default = EnvoyConfig::default();
    let folder = raw.descriptors.as_ref().and_then(|path| resolver.path("envoy.descriptors", path));
    let near_limit_per_million = raw.near_limit_ratio.as_ref().and_then(|ratio| {
        let per_million =
            (0.0..=1.0).contains(ratio.get_ref()).then(|| (ratio.get_ref() * 1e6).round() as u32);
        per_million.or_else(|| {
            resolver.refuse("envoy.near_limit_ratio", ratio, "must be within 0 to 1, such as 0.8")
        })
    });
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
    let domains = raw
        .domain
        .iter()
        .filter_map(|(name, table)| Some((name.clone(), read_domain(resolver, name, table)?)));
    EnvoyConfig {
        settings: DescriptorSettings {
            merge_domains: raw.merge_domains.unwrap_or(default.settings.merge_domains),
            count_refused: raw.count_refused.unwrap_or(default.settings.count_refused),
            shadow: raw.shadow.unwrap_or(default.settings.shadow),
            domains: domains.collect(),
        },
        folder,
        ignore_dot_files: raw.ignore_dot_files.unwrap_or(default.ignore_dot_files),
        near_limit_per_million: near_limit_per_million.unwrap_or(default.near_limit_per_million),
        headers,
    }
}

/// The validator of policies reads these settings, since they are those of a limit.
fn read_domain(
    resolver: &mut Resolver<'_>,
    name: &str,
    table: &Spanned<BTreeMap<String, SpannedText>>,
) -> Option<DomainSettings> {
    let at = |offset: usize| {
        let line = ConfigProblem::at(resolver.text, Some(offset..offset), "", "").line;
        TextPosition { line: line.unwrap_or_default(), column: 0 }
    };
    let fields = table.get_ref().iter().map(|(field, text)| {
        (
            field.as_str(),
            Draft { at: at(text.span().start), ..Draft::text(text.get_ref().as_str()) },
        )
    });
    let draft = Draft { at: at(table.span().start), ..Draft::table(fields.collect()) };
    let mistakes = match DomainSettings::from_draft(&draft) {
        Ok(settings) => return Some(settings),
        Err(mistakes) => mistakes,
    };
    resolver.problems.extend(mistakes.into_iter().map(|mistake| {
        let field = mistake.location.trim_start_matches("field ").trim_matches('"');
        ConfigProblem {
            line: Some(mistake.line),
            field: format!("envoy.domain.{name}.{field}"),
            message: mistake.message,
        }
    }));
    None
}
