//! The syntax of string settings, for the JSON Schema that editors validate against.
//!
//! An editor cannot expand `${NAME}`, so every syntax also accepts any string that contains a variable.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema, transform::transform_subschemas};

const VARIABLE: &str = r"\$\{\w+\}";

/// Widens every `enum` in a schema to also accept a variable.
pub fn allow_variables(schema: &mut Schema) {
    // Subschemas come first, or the `enum` inserted below would be widened again.
    transform_subschemas(&mut allow_variables, schema);

    if let Some(values) = schema.remove("enum") {
        let listed = json_schema!({ "enum": values });
        let variable = json_schema!({ "type": "string", "pattern": VARIABLE });
        schema.insert("anyOf".into(), vec![listed, variable].into());
    }
}

/// Declares a marker type per pattern, for use in `#[schemars(with = "…")]`.
macro_rules! patterns {
    ($($name:ident = $pattern:literal;)*) => {$(
        pub struct $name;

        impl JsonSchema for $name {
            fn schema_name() -> Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                json_schema!({ "type": "string", "pattern": format!("{}|{VARIABLE}", $pattern) })
            }
        }
    )*};
}

patterns! {
    CustomerSource = r"^(file:.|postgres(ql)?://)";
    Duration = r"^[0-9]+(ms|s|m|h|d)$";
    DurationOrOff = r"^([0-9]+(ms|s|m|h|d)|off)$";
    HeaderName = r"^[A-Za-z0-9!#$%&'*+.^_`|~-]+$";
    HostAndPort = r"^([A-Za-z0-9._-]+|\[[0-9A-Fa-f:.%]+\]):[0-9]{1,5}$";
    HttpUrl = r"^https?://[^/@]+([/?]|$)";
    ListenAddress = r"^(([0-9]{1,3}(\.[0-9]{1,3}){3}|\[[0-9A-Fa-f:.%]+\]):[0-9]{1,5}|unix:.+)$";
    Name = r"^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$";
    Namespace = r"^[A-Za-z0-9_-]{1,32}$";
    Network = r"^(unix:|[0-9A-Fa-f:.]+/[0-9]{1,3})$";
    Path = r".";
    Percentage = r"^(100(\.0{1,4})?|0?[0-9]{1,2}(\.[0-9]{1,4})?)%$";
    PolicySource = r"^((file|dir):.|(etcds?|postgres(ql)?)://)";
    RedisUrl = r"^(rediss?(-proxy|-sentinel|-cluster)?|(redis\+)?unix)://";
    SocketAddress = r"^([0-9]{1,3}(\.[0-9]{1,3}){3}|\[[0-9A-Fa-f:.%]+\]):[0-9]{1,5}$";
}
