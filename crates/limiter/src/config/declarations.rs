//! The declarations of settings, as the resolver reads them.
//!
//! A setting is declared once, as a field in a `raw` module. Its JSON Schema has the default, the range and the choices,
//! so validation takes them from there:
//!
//! ```text
//! /// How often the snapshot is written: {range}.
//! #[schemars(with = "Option<syntax::Duration>", extend("default" = "10s", "range" = ["1s", "1h"]))]
//! pub snapshot_interval: Option<SpannedText>,
//! ```

use schemars::{JsonSchema, Schema, generate::SchemaSettings};
use serde_json::Value;

/// The declarations of all settings in a file.
pub struct Declarations(Schema);

impl Declarations {
    /// Collects the declarations of a file's type.
    pub fn of<T: JsonSchema>() -> Self {
        let settings = SchemaSettings::draft07().with(|settings| settings.inline_subschemas = true);
        Self(settings.into_generator().into_root_schema_for::<T>())
    }

    /// Returns the schema of a setting, such as `store.timeout`.
    pub(super) fn get(&self, setting: &str) -> &Value {
        let declaration = setting.split('.').try_fold(self.0.as_value(), member);
        declaration.unwrap_or_else(|| panic!("the setting {setting} is not declared"))
    }
}

/// Finds a name in a table, which may be one of several forms.
fn member<'a>(table: &'a Value, name: &str) -> Option<&'a Value> {
    let in_forms = || table["anyOf"].as_array()?.iter().find_map(|form| member(form, name));
    table["properties"].get(name).or_else(in_forms)
}

/// Moves the `range` of a duration into its description, since JSON Schema has no such keyword.
pub fn describe_range(schema: &mut Schema) {
    let Some(Value::Array(range)) = schema.remove("range") else { return };
    let ends: Vec<_> =
        range.iter().filter_map(Value::as_str).map(|end| format!("`{end}`")).collect();
    if let Some(Value::String(description)) = schema.get_mut("description") {
        *description = description.replace("{range}", &ends.join(" to "));
    }
}
