//! The JSON Schema of a node's configuration file, derived from the types in `raw`.

use schemars::{Schema, generate::SchemaSettings, transform::RecursiveTransform};
use serde_json::Value;
use tidegate_limiter::config::{describe_range, syntax::allow_variables};

use super::raw::ConfigFile;

/// Generates the JSON Schema (draft 7) of a node's configuration file.
pub fn json_schema() -> Schema {
    SchemaSettings::draft07()
        .with(|settings| settings.inline_subschemas = true)
        .with_transform(RecursiveTransform(remove_null))
        .with_transform(RecursiveTransform(describe_range))
        .with_transform(allow_variables)
        .into_generator()
        .into_root_schema_for::<ConfigFile>()
}

/// TOML has no null, so editors should not offer it for optional settings.
fn remove_null(schema: &mut Schema) {
    if let Some(Value::Array(types)) = schema.get_mut("type") {
        types.retain(|name| name != "null");
    }
    if let Some(Value::Array(alternatives)) = schema.get_mut("anyOf") {
        alternatives.retain(|alternative| alternative["type"] != "null");
    }
}

/// A resolver could ignore a declared default or choice.
#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::Value;

    use crate::config::NodeConfig;

    /// The required settings of every table. `x` stands for any name.
    const BASE: &str = "
        region = 'local'
        policies.source = 'postgres://db/shop'
        policies.canary.start = 'automatic'
        customers.source = 'postgres://db/shop'
        customers.query = 'SELECT'
        cluster.advertise = '127.0.0.1:1'
        cluster.ca = 'a'
        cluster.cert = 'a'
        cluster.key = 'a'
        cluster.secret_file = 'secret'
        identity.jwt.keys = 'a'
    ";
    const MEMORY: &str = "
        store.snapshot = 'a'
        envoy.domain.x.on_store_failure = 'degrade'
    ";
    const REDIS: &str = "
        store.kind = 'redis'
        store.url = 'redis://a:1'
        envoy.domain.x.scope = 'global'
        webhook.listen = '127.0.0.1:1'
        webhook.sender.x.signature = 'github'
        webhook.sender.x.secrets_file = 'a'
        webhook.sender.x.deliver_to = 'http://a'
    ";

    /// Lists every setting and table below `schema`, by dotted path.
    fn settings(prefix: &str, schema: &Value) -> Vec<(String, Value)> {
        let mut found = Vec::new();
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            found.push((format!("{prefix}{name}"), field.clone()));
            found.extend(settings(&format!("{prefix}{name}."), field));
        }
        for alternative in schema["anyOf"].as_array().into_iter().flatten() {
            found.extend(settings(prefix, alternative));
        }
        if schema["additionalProperties"].is_object() {
            found.extend(settings(&format!("{prefix}x."), &schema["additionalProperties"]));
        }
        found
    }

    /// Resolves a file without and with a setting, using the first kind of store that accepts it.
    fn resolve(path: &str, value: &str) -> (NodeConfig, NodeConfig) {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("secret"), "0123456789abcdef".repeat(4)).unwrap();

        let key = format!("{path} =");
        let resolved = [MEMORY, REDIS].iter().find_map(|store| {
            let base = format!("{BASE}{store}");
            let others: Vec<_> = base.lines().filter(|line| !line.contains(&key)).collect();
            let text = format!("{}\n{key} {value}", others.join("\n"));
            let explicit = NodeConfig::parse(&text, directory.path()).ok()?;
            Some((NodeConfig::parse(&base, directory.path()).unwrap(), explicit))
        });
        resolved.unwrap_or_else(|| panic!("{key} {value} is rejected"))
    }

    #[test]
    fn documented_defaults_and_choices_match_the_resolver() {
        let settings = settings("", super::json_schema().as_value());
        assert!(settings.len() > 50);

        for (path, field) in settings {
            assert!(field["description"].is_string(), "{path} has no doc comment");
            assert!(!field["description"].to_string().contains("{range}"), "{path} has no range");
            if let Some(default) = field.get("default").filter(|value| !value.is_object()) {
                let (implicit, mut explicit) = resolve(&path, &default.to_string());
                // This field records only whether the timeouts were set explicitly.
                explicit.limiter.default_timeouts = implicit.limiter.default_timeouts;
                assert_eq!(implicit, explicit, "{path}");
            }
            for choice in field["anyOf"][0]["enum"].as_array().into_iter().flatten() {
                resolve(&path, &choice.to_string());
            }
            for choice in field["items"]["anyOf"][0]["enum"].as_array().into_iter().flatten() {
                resolve(&path, &format!("[{choice}]"));
            }
        }
    }
}
