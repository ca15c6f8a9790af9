//! The node's `[envoy.domain.NAME]` settings, which follow the rules of the policy fields with the same names.

use alloc::vec::Vec;

use schemars::JsonSchema;
use serde::Deserialize;
use toml::Spanned;

use super::{
    Text,
    diagnostics::{Invalid, invalid},
    schema, values,
};
use crate::{DomainSettings, OnStoreFailure, Scope};

/// Settings shared by all limits in an Envoy domain.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DomainTable {
    /// `region` counts each region separately, and `global` counts all regions together.
    #[schemars(with = "schema::Scope", default, extend("default" = "region"))]
    scope: Option<Text>,
    /// The consistency mode of global limits, as in a policy. `strict` needs `cluster.regions` in a cluster.
    #[schemars(with = "schema::Consistency", default, extend("default" = "eventual"))]
    consistency: Option<Text>,
    /// How calls are decided while the store is unavailable, as in a policy.
    #[schemars(with = "schema::OnStoreFailure", default, extend("default" = "degrade"))]
    on_store_failure: Option<Text>,
}

impl DomainTable {
    /// Validates the settings.
    ///
    /// # Errors
    ///
    /// The name of each invalid field, with a message that has the span of its value.
    pub fn validate(&self) -> Result<DomainSettings, Vec<(&'static str, Text)>> {
        let mut errors = Vec::new();
        let mut reject =
            |field, error: Invalid| errors.push((field, Spanned::new(error.span, error.message)));
        let mut settings = DomainSettings::default();

        // envoyproxy/ratelimit counts in its own Redis alone, and its files were written for that.
        settings.scope =
            values::scope(self.scope.as_ref(), settings.scope).unwrap_or_else(|error| {
                reject("scope", error);
                Scope::Global
            });
        match values::consistency(self.consistency.as_ref(), settings.scope) {
            Ok(consistency) => settings.consistency = consistency,
            Err(error) => reject("consistency", error),
        }

        let text = self.on_store_failure.as_ref();
        match (values::on_store_failure(text), text) {
            (Ok(OnStoreFailure::Open), Some(text)) if settings.consistency.is_strict() => {
                let message = "must not be \"open\": strict limits could be exceeded without the store; write \"closed\"";
                reject("on_store_failure", invalid(text, message));
            }
            (Ok(mode), _) => settings.on_store_failure = mode,
            (Err(error), _) => reject("on_store_failure", error),
        }

        if errors.is_empty() { Ok(settings) } else { Err(errors) }
    }
}
