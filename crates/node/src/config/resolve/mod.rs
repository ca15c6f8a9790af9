//! Resolves a parsed file into node settings, reporting every validation error.

use std::path::Path;

use tidegate_limiter::config::{ConfigError, Resolver};
use toml::Spanned;

use super::{EnvoyConfig, ListenConfig, NodeConfig, raw};
use crate::needs_feature;

mod customers;
mod envoy;
mod identity;
mod jwt;
mod listen;
mod policies;
#[cfg(feature = "webhooks")]
mod webhook;

/// Checks a configuration as a whole. Paths in it are relative to `directory`.
pub(super) fn config(
    raw: &raw::ConfigFile,
    text: &str,
    directory: &Path,
) -> Result<NodeConfig, ConfigError> {
    Resolver::run::<raw::ConfigFile, _>(text, directory, |resolver| node(resolver, raw))
}

fn node(resolver: &mut Resolver<'_>, raw: &raw::ConfigFile) -> Option<NodeConfig> {
    let limiter = resolver.limiter(&raw.limiter());
    let policies = match &raw.policies {
        Some(written) => policies::read_policies(resolver, written, limiter.as_ref()).map(Some),
        None => Some(None),
    };
    let customers = raw
        .customers
        .as_ref()
        .map_or(Some(None), |table| customers::read_customers(resolver, table.get_ref()).map(Some));
    let listen = read_listen(resolver, &raw.listen);
    let identity = identity::read_identity(resolver, &raw.identity);
    let envoy = envoy::read_envoy(resolver, &raw.envoy);
    let webhook = raw.webhook.as_ref().map_or(Some(None), |table| {
        #[cfg(feature = "webhooks")]
        return webhook::read_webhook(resolver, table, limiter.as_ref().map(|own| &own.store))
            .map(Some);
        #[cfg(not(feature = "webhooks"))]
        resolver.reject("webhook", table, needs_feature("webhooks"))
    });
    let notify = raw.notify.as_ref().map_or(Some(None), |table| {
        #[cfg(feature = "webhooks")]
        return webhook::read_notify(resolver, table.get_ref()).map(Some);
        #[cfg(not(feature = "webhooks"))]
        resolver.reject("notify", table, needs_feature("webhooks"))
    });
    if let Some(grpc) = raw.listen.grpc.as_ref().filter(|_| !cfg!(feature = "envoy")) {
        resolver.reject::<()>("listen.grpc", grpc, needs_feature("envoy"));
    }
    if !cfg!(feature = "envoy") && envoy != EnvoyConfig::default() {
        resolver.reject::<()>("envoy", &Spanned::new(0..0, ()), needs_feature("envoy"));
    }
    Some(NodeConfig {
        limiter: limiter?,
        policies: policies?,
        customers: customers?,
        listen: listen?,
        identity: identity?,
        envoy,
        webhook: webhook?,
        notify: notify?,
    })
}

fn read_listen(resolver: &mut Resolver<'_>, raw: &raw::ListenTable) -> Option<ListenConfig> {
    let http = listen::read_http_address(resolver, &resolver.text("listen.http", &raw.http));
    let admin = resolver.address("listen.admin", &resolver.text("listen.admin", &raw.admin));
    let grpc = listen::read_grpc_address(resolver, raw, http.as_ref(), admin);
    let age = resolver.span("listen.grpc_connection_age", &raw.grpc_connection_age);
    let max_connections = resolver.number("listen.max_connections", &raw.max_connections);
    let drain = resolver.span("listen.drain", &raw.drain);
    let tls = listen::read_listen_tls(resolver, raw);
    let token = listen::read_token(resolver, "listen.token_file", raw.token_file.as_ref());
    let check_token =
        listen::read_token(resolver, "listen.check_token_file", raw.check_token_file.as_ref());
    let admin_token =
        listen::read_token(resolver, "listen.admin_token_file", raw.admin_token_file.as_ref());
    let read_token = match &raw.read_token_file {
        Some(file) if raw.admin_token_file.is_none() => {
            let message =
                "also set `listen.admin_token_file`, or local clients can still change anything";
            resolver.reject("listen.read_token_file", file, message)
        }
        file => listen::read_token(resolver, "listen.read_token_file", file.as_ref()),
    };
    let http = http?;
    let admin = admin?;
    // The defaults do not collide, so at least one address was set explicitly.
    if let (true, Some(text)) =
        (listen::collide(&http, admin), raw.admin.as_ref().or(raw.http.as_ref()))
    {
        let message = format_args!(
            "{admin} overlaps with listen.http, which is {http}: give them different ports"
        );
        return resolver.reject("listen.admin", text, message);
    }
    Some(ListenConfig {
        http,
        grpc: grpc?,
        grpc_connection_age: age?,
        admin,
        max_connections: max_connections?,
        health: resolver.flag("listen.health", raw.health),
        drain: drain?,
        tls: tls?,
        token: token?,
        check_token: check_token?,
        trusted_network: resolver.flag("listen.trusted_network", raw.trusted_network),
        ratelimit_http: None,
        admin_token: admin_token?,
        read_token: read_token?,
    })
}
