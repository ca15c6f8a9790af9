//! `tidegate schema`: the JSON Schemas by which editors check the files of a node.

use super::{exit::Exit, output};

/// A kind of file that has a schema.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum FileKind {
    /// A policy file.
    Policies,
    /// The settings of a node.
    Node,
}

impl FileKind {
    const fn schema(self) -> &'static str {
        match self {
            Self::Policies => include_str!("../../schemas/policies.json"),
            Self::Node => include_str!("../../schemas/node.json"),
        }
    }
}

/// Prints the schema of a kind of file.
pub(crate) fn print(kind: FileKind) -> Exit {
    output::line(kind.schema().trim_end());
    Exit::Done
}

/// A reader lists what it knows when it meets an unknown name or value. These tests compare those lists with the schemas.
#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, path::Path};

    use serde_json::{Value, json};
    use tidegate_core::{policy::PolicySet, time::CalendarUnit};
    use tidegate_node::config::NodeConfig;

    use super::FileKind;

    const UNKNOWN: &str = "zz";

    /// Every part of a schema, with the path of its value in a file. `x` stands for any name, and `0` for any element.
    fn parts(kind: FileKind) -> Vec<(String, Value)> {
        let root: Value = serde_json::from_str(kind.schema()).expect("it is JSON");
        let mut open = vec![(String::new(), &root)];
        let mut found = Vec::new();
        while let Some((path, part)) = open.pop() {
            if let Some(target) = part["$ref"].as_str() {
                open.push((path.clone(), root.pointer(&target[1..]).expect(target)));
            }
            for forms in [&part["allOf"], &part["anyOf"]] {
                for form in forms.as_array().into_iter().flatten() {
                    open.push((path.clone(), form));
                }
            }
            for (name, field) in part["properties"].as_object().into_iter().flatten() {
                open.push((format!("{path}/{name}"), field));
            }
            for (step, inner) in [("x", &part["additionalProperties"]), ("0", &part["items"])] {
                if inner.is_object() {
                    open.push((format!("{path}/{step}"), inner));
                }
            }
            found.push((path, part.clone()));
        }
        found
    }

    /// A file with enough in it that its reader looks at every field.
    fn file(kind: FileKind) -> Value {
        match kind {
            FileKind::Policies => {
                let (conditions, quantity) = (json!({ "x": { "in": "a" } }), json!({ "x": 2 }));
                json!({ "policy": [{
                    "name": "x",
                    "match": conditions,
                    "key": [],
                    "limit": [{ "name": "x", "quantity": 1, "window": "1s" }],
                    "tier": { "x": { "quantity": quantity } },
                    "override": [{ "match": conditions, "quantity": quantity }]
                }] })
            }
            FileKind::Node => {
                let sender =
                    json!({ "signature": "github", "secrets_file": "a", "deliver_to": "http://a" });
                json!({
                    "policies": { "source": "file:a" },
                    "store": { "kind": "redis", "url": "redis://a:1" },
                    "cluster": {},
                    "identity": { "jwt": { "keys": "a" } },
                    "envoy": { "domain": { "x": { "scope": "global" } } },
                    "webhook": { "listen": "127.0.0.1:1", "sender": { "x": sender } }
                })
            }
        }
    }

    fn entries(table: &Value) -> Vec<String> {
        let entries = table.as_object().into_iter().flatten();
        entries.map(|(name, value)| format!("{name} = {}", inline_toml(value))).collect()
    }

    fn inline_toml(value: &Value) -> String {
        match value {
            Value::Object(_) => format!("{{ {} }}", entries(value).join(", ")),
            Value::Array(list) => {
                format!("[{}]", list.iter().map(inline_toml).collect::<Vec<_>>().join(", "))
            }
            _ => value.to_string(),
        }
    }

    fn mistakes(kind: FileKind, file: &Value) -> Vec<String> {
        let text = entries(file).join("\n");
        match kind {
            FileKind::Policies => {
                let errors = PolicySet::parse(&text).err().into_iter().flatten();
                errors.map(|error| error.message).collect()
            }
            FileKind::Node => {
                let error = NodeConfig::parse(&text, Path::new("")).err().into_iter();
                error.flat_map(|error| error.problems).map(|problem| problem.message).collect()
            }
        }
    }

    /// The words that the reader offers instead of an unknown one at this path.
    fn offered(kind: FileKind, path: &str) -> BTreeSet<String> {
        let mut file = file(kind);
        let before = mistakes(kind, &file);
        let mut location = &mut file;
        for step in path.split('/').skip(1) {
            if step == "0" && location.is_null() {
                *location = json!([null]);
            }
            location = if step == "0" { &mut location[0] } else { &mut location[step] };
        }
        *location = json!(UNKNOWN);
        let mut new = mistakes(kind, &file);
        new.retain(|mistake| !before.contains(mistake));
        assert_eq!(new.len(), 1, "{path}: {new:?}");
        // A second sentence names what was removed.
        let sentence = new[0].split(". ").next().expect("there is a first part");
        let words: Vec<_> = match sentence.split_once("is not supported: write ") {
            Some((_, list)) => list.split(", ").flat_map(|words| words.split(" or ")).collect(),
            None => sentence.split(['"', '`']).skip(1).step_by(2).collect(),
        };
        words.into_iter().filter(|word| *word != UNKNOWN).map(str::to_owned).collect()
    }

    #[test]
    fn tables_have_the_fields_that_their_readers_know() {
        for kind in [FileKind::Policies, FileKind::Node] {
            let mut tables = 0;
            for (path, part) in parts(kind) {
                let Some(fields) = part["properties"].as_object() else { continue };
                let names: BTreeSet<_> = fields.keys().cloned().collect();
                assert_eq!(names, offered(kind, &format!("{path}/{UNKNOWN}")), "{path}");
                assert_eq!(part["additionalProperties"], false, "{path}");
                for (name, field) in fields {
                    assert!(field["description"].is_string(), "{path}/{name}");
                }
                tables += 1;
            }
            assert!(tables > 5, "{kind:?}");
        }
    }

    #[test]
    fn choices_have_the_values_that_their_readers_know() {
        for kind in [FileKind::Policies, FileKind::Node] {
            let mut choices = 0;
            for (path, part) in parts(kind) {
                let Some(values) = part.get("enum") else { continue };
                let values: BTreeSet<String> =
                    serde_json::from_value(values.clone()).expect("they are words");
                let known: BTreeSet<String> = if path.ends_with("/window") {
                    CalendarUnit::ALL.map(|unit| unit.as_str().to_owned()).into()
                } else {
                    offered(kind, &path)
                };
                assert_eq!(values, known, "{path}");
                choices += 1;
            }
            assert!(choices > 5, "{kind:?}");
        }
    }
}
