//! The JSON Schema of policy files, and of the values whose syntax serde does not know.

use alloc::{borrow::Cow, vec::Vec};

use schemars::{
    JsonSchema, Schema, SchemaGenerator, generate::SchemaSettings, transform::RecursiveTransform,
};
use tidegate_model::time::CalendarUnit;

use super::{
    tables::{FileTable, MatcherTable},
    values::{CONSISTENCIES, FAILURE_MODES, SCOPES},
};
use crate::{
    AlgorithmKind, MAX_ATTRIBUTE_BYTES, MAX_ATTRIBUTES, MAX_FILE_BYTES, MAX_GLOB_BYTES, MAX_QUOTA,
};

/// The JSON Schema (draft 7) of a policy file.
pub fn json_schema() -> Schema {
    // TOML has no null.
    let remove_null_default = RecursiveTransform(|schema: &mut Schema| {
        if schema.get("default").is_some_and(|default| default.is_null()) {
            schema.remove("default");
        }
    });
    let mut settings = SchemaSettings::draft07().with_transform(remove_null_default);
    settings.inline_subschemas = true;
    settings.into_generator().into_root_schema_for::<FileTable>()
}

/// Declares marker types for `#[schemars(with = "…")]`.
macro_rules! syntax {
    ($($name:ident($generator:pat) $schema:tt)+) => {$(
        pub(super) enum $name {}

        impl JsonSchema for $name {
            fn schema_name() -> Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema($generator: &mut SchemaGenerator) -> Schema {
                schemars::json_schema!($schema)
            }
        }
    )+};
}

syntax! {
    Name(_) { "type": "string", "pattern": "^[A-Za-z0-9._-]{1,64}$" }
    Attribute(_) { "type": "string", "minLength": 1, "maxLength": MAX_ATTRIBUTE_BYTES }
    Duration(_) { "type": "string", "pattern": "^[0-9]+(ms|s|m|h|d)$" }
    Percentage(_) { "type": "string", "pattern": r"^[0-9]{1,5}(\.[0-9]{1,4})?%$" }
    Status(_) { "type": "string", "pattern": "^[345]([0-9]{2}|[xX]{2})$" }
    Timestamp(_) { "type": "string", "pattern": "^[0-9]{4}-[0-9]{2}-[0-9]{2}[Tt ][0-9:.]+([Zz]|[+-][0-9:]+)$" }
    Pattern(_) { "type": "string", "maxLength": MAX_GLOB_BYTES }
    Quota(_) { "type": "integer", "minimum": 1, "maximum": MAX_QUOTA }
    Scope(_) { "type": "string", "enum": SCOPES.map(crate::Scope::as_str) }
    OnStoreFailure(_) { "type": "string", "enum": FAILURE_MODES.map(crate::OnStoreFailure::as_str) }
    Consistency(_) {
        "type": "string",
        "enum": CONSISTENCIES.map(crate::Consistency::as_str),
        "x-taplo": { "docs": { "enumValues": CONSISTENCIES.map(describe_consistency) } },
    }
    Algorithm(_) {
        "type": "string",
        "enum": crate::Algorithm::NAMES,
        "x-taplo": {
            "docs": { "enumValues": AlgorithmKind::ALL.iter().copied().map(describe_algorithm).collect::<Vec<_>>() },
        },
    }
    Window(generator) {
        "type": "string",
        "anyOf": [{ "enum": CalendarUnit::ALL.map(CalendarUnit::as_str) }, Duration::json_schema(generator)],
    }
    KeyAlternative(generator) { "anyOf": one_or_many::<Attribute>(generator, MAX_ATTRIBUTES) }
    Patterns(generator) { "anyOf": one_or_many::<Pattern>(generator, MAX_FILE_BYTES) }
    Conditions(generator) {
        "type": "object",
        "maxProperties": MAX_ATTRIBUTES,
        "propertyNames": Attribute::json_schema(generator),
        "additionalProperties": { "anyOf": [Pattern::json_schema(generator), MatcherTable::json_schema(generator)] },
    }
    Quotas(_) {
        "type": "object",
        "minProperties": 1,
        "additionalProperties": {
            "anyOf": [{ "type": "integer", "minimum": 0, "maximum": MAX_QUOTA }, { "enum": ["unlimited"] }],
        },
    }
}

fn one_or_many<T: JsonSchema>(generator: &mut SchemaGenerator, max: usize) -> [Schema; 2] {
    let one = T::json_schema(generator);
    let many =
        schemars::json_schema!({ "type": "array", "minItems": 1, "maxItems": max, "items": one });
    [one, many]
}

const fn describe_algorithm(algorithm: AlgorithmKind) -> &'static str {
    match algorithm {
        AlgorithmKind::FixedWindow => {
            "Counts usage per window. A burst across a window boundary can use twice the quota."
        }
        AlgorithmKind::SlidingWindow => {
            "Counts the current window, and a proportional part of the previous one."
        }
        AlgorithmKind::SlidingLog => "Counts exactly what was used within the last `window`.",
        AlgorithmKind::TokenBucket => "Refills `quota` tokens per `window`, up to `burst`.",
        AlgorithmKind::LeakyBucket => {
            "A bucket of `burst` units leaks `quota` units in each `window`."
        }
        AlgorithmKind::Concurrency => {
            "Allows `quota` requests at a time. Each holds a slot until it is released, for `window` at most."
        }
    }
}

const fn describe_consistency(consistency: crate::Consistency) -> &'static str {
    match consistency {
        crate::Consistency::Eventual => {
            "Over-admission is small under steady traffic, and at worst whatever other regions admit before their counts replicate. Near the limit, requests within the quota may briefly be denied."
        }
        crate::Consistency::Strict => {
            "The quota is never exceeded unless Redis loses writes, since each region spends only its own share. Requests may be denied while other regions hold the remaining units."
        }
    }
}
