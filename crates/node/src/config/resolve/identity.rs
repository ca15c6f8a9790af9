//! `[identity]`: attribute extraction from forwarded requests.

use axum::http::{HeaderName, StatusCode};
use tidegate_core::policy::{API_KEY, MAX_ATTRIBUTE_BYTES, MAX_ATTRIBUTES};
use tidegate_limiter::config::{Resolver, raw::SpannedText};
use toml::Spanned;

use super::listen::read_proxy_network;
use crate::config::{
    AttributeHeader, IdentityConfig, IpNetwork,
    raw::{HeaderNames, IdentityTable},
};

/// How many attributes may come from headers and claims: every request also has a route, a method and an address.
const MAX_HEADERS: usize = MAX_ATTRIBUTES - 3;

/// A header that is in use, and what it says about a request.
pub(super) struct HeaderPurpose {
    header: String,
    meaning: String,
}

pub(super) fn read_identity(
    resolver: &mut Resolver<'_>,
    raw: &IdentityTable,
) -> Option<IdentityConfig> {
    let default = IdentityConfig::default();
    let trusted_proxies = read_trusted_proxies(resolver, &raw.trusted_proxies);
    let ipv6_prefix = resolver.number("identity.ipv6_prefix", &raw.ipv6_prefix);
    let deny_status = resolver.number("identity.deny_status", &raw.deny_status);

    let claims = match &raw.jwt {
        Some(jwt) => super::jwt::read_claims(resolver, jwt.get_ref()),
        None => Some(Vec::new()),
    };
    let comes_from_token =
        |attribute: &str| claims.iter().flatten().any(|claim| claim.attribute == attribute);

    let written_headers = read_header_lists(resolver, raw);
    let mut headers = default.headers;
    headers.retain(|AttributeHeader { attribute, .. }| {
        !raw.headers.contains_key(attribute) && !comes_from_token(attribute)
    });
    let mut in_use = vec![HeaderPurpose {
        header: "X-Forwarded-For".into(),
        meaning: "the address of the client".into(),
    }];
    in_use.extend(headers.iter().map(|usual| HeaderPurpose {
        header: usual.header.clone(),
        meaning: format!("the attribute `{}`", usual.attribute),
    }));
    // Invalid headers are skipped here. The recorded error still rejects the file.
    let route_header = raw.route_header.as_ref().and_then(|written| {
        read_header(resolver, "identity.route_header", written, "the route", &mut in_use)
    });
    let method_header = raw.method_header.as_ref().and_then(|written| {
        read_header(resolver, "identity.method_header", written, "the method", &mut in_use)
    });
    let ip_header =
        written_headers.iter().find(|(name, _)| *name == "ip").and_then(|(_, written)| {
            read_header(
                resolver,
                "identity.headers.ip",
                written,
                "the address of the client",
                &mut in_use,
            )
        });
    for (attribute, written) in written_headers.iter().filter(|(name, _)| *name != "ip") {
        if comes_from_token(attribute) {
            let message = "comes from the client's token, so no header may supply it: remove it here, or write \
                           `identity.jwt.claims` without it";
            resolver.reject::<()>(&format!("identity.headers.{attribute}"), written, message);
            continue;
        }
        headers.extend(read_attribute_header(resolver, attribute, written, &mut in_use));
    }
    let count = headers.len() + claims.iter().flatten().count();
    let written_claims = raw.jwt.iter().flat_map(|jwt| jwt.get_ref().claims.values());
    let last = written_headers.iter().map(|(_, written)| written).chain(written_claims).last();
    if let (true, Some(written)) = (count > MAX_HEADERS, last) {
        let message = format_args!(
            "{count} attributes come from headers and claims, but at most {MAX_HEADERS} are allowed"
        );
        return resolver.reject("identity", written, message);
    }
    let jwt = match &raw.jwt {
        Some(jwt) => super::jwt::read_jwt(resolver, jwt, claims, &mut in_use).map(Some),
        None => Some(None),
    };
    Some(IdentityConfig {
        trusted_proxies: trusted_proxies?,
        ip_header,
        ipv6_prefix: ipv6_prefix?,
        route_header,
        method_header,
        ignore_case: resolver.flag("identity.ignore_case", raw.ignore_case),
        decode_slashes: resolver.flag("identity.decode_slashes", raw.decode_slashes),
        deny_status: StatusCode::from_u16(deny_status?).ok()?,
        headers,
        trusted_attributes: raw.trusted_attributes.clone(),
        jwt: jwt?,
    })
}

/// Lists each header with its attribute.
fn read_header_lists<'a>(
    resolver: &mut Resolver<'_>,
    raw: &'a IdentityTable,
) -> Vec<(&'a str, SpannedText)> {
    let mut headers = Vec::new();
    for (attribute, written) in &raw.headers {
        let names = match written.get_ref() {
            HeaderNames::One(name) => std::slice::from_ref(name),
            HeaderNames::Several(names) if attribute == API_KEY && !names.is_empty() => names,
            HeaderNames::Several(_) => {
                let message =
                    "must name a header. Only `api_key` may have a list, which must not be empty";
                resolver
                    .reject(&format!("identity.headers.{attribute}"), written, message)
                    .unwrap_or_default()
            }
        };
        headers.extend(
            names.iter().map(|name| (&**attribute, Spanned::new(written.span(), name.clone()))),
        );
    }
    headers
}

fn read_trusted_proxies(
    resolver: &mut Resolver<'_>,
    written: &[SpannedText],
) -> Option<Vec<IpNetwork>> {
    let networks = written.iter().map(|text| read_proxy_network(resolver, text));
    // All networks are parsed first, so that every problem is recorded.
    let networks: Vec<_> = networks.collect();
    networks.into_iter().collect()
}

/// An attribute that comes from a header.
fn read_attribute_header(
    resolver: &mut Resolver<'_>,
    attribute: &str,
    written: &SpannedText,
    in_use: &mut Vec<HeaderPurpose>,
) -> Option<AttributeHeader> {
    check_attribute(resolver, "identity.headers", attribute, written)?;
    let field = format!("identity.headers.{attribute}");
    let meaning = format!("the attribute `{attribute}`");
    let header = read_header(resolver, &field, written, &meaning, in_use)?;
    Some(AttributeHeader { attribute: attribute.into(), header })
}

/// Rejects an attribute in `table` whose name has an invalid length or that has a dedicated setting.
pub(super) fn check_attribute(
    resolver: &mut Resolver<'_>,
    table: &str,
    attribute: &str,
    written: &SpannedText,
) -> Option<()> {
    let other_setting = match attribute {
        "ip" => Some("identity.headers.ip"),
        "route" => Some("identity.route_header"),
        "method" => Some("identity.method_header"),
        _ => None,
    };
    if let Some(setting) = other_setting {
        let message = format_args!("`{attribute}` has a setting of its own: use {setting} instead");
        return resolver.reject(&format!("{table}.{attribute}"), written, message);
    }
    if !(1..=MAX_ATTRIBUTE_BYTES).contains(&attribute.len()) {
        let message = format_args!("attribute names must be 1 to {MAX_ATTRIBUTE_BYTES} bytes");
        return resolver.reject(table, written, message);
    }
    Some(())
}

/// Validates a header name and checks that it is not already in use.
pub(super) fn read_header(
    resolver: &mut Resolver<'_>,
    field: &str,
    written: &SpannedText,
    meaning: &str,
    in_use: &mut Vec<HeaderPurpose>,
) -> Option<String> {
    let header = written.get_ref();
    if HeaderName::from_bytes(header.as_bytes()).is_err() {
        let message =
            format_args!("{header:?} is not a valid header name: use one such as \"X-Device-ID\"");
        return resolver.reject(field, written, message);
    }
    if let Some(other) = in_use.iter().find(|other| other.header.eq_ignore_ascii_case(header)) {
        let message = format_args!(
            "the header {header} already contains {}: use a different header",
            other.meaning
        );
        return resolver.reject(field, written, message);
    }
    in_use.push(HeaderPurpose { header: header.clone(), meaning: meaning.into() });
    Some(header.clone())
}
