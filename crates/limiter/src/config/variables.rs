//! Expands `${NAME}` environment variables in configuration strings.
//!
//! Expansion happens after parsing, so values need no escaping and cannot inject settings.

use std::{cmp::Reverse, collections::BTreeMap, env::VarError, ops::Range};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use super::{ConfigError, ConfigProblem};

/// The percent-encoding set for URL usernames and passwords.
const LITERAL: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
/// URL settings whose credentials are percent-encoded on expansion.
const URLS: [&str; 3] = ["store.url", "policies.source", "customers.source"];
/// Shorter values are not redacted. They are unlikely to be secrets and could match unrelated text.
const MIN_SECRET_BYTES: usize = 8;

/// The reason that a `${NAME}` cannot be expanded.
#[derive(Debug, thiserror::Error)]
enum VariableError {
    /// The message omits the name, which may be part of a password.
    #[error(
        "has a \"${{…}}\" that names no environment variable: a name has letters, digits and \"_\". For the \
         characters ${{, write $${{"
    )]
    InvalidName,
    #[error(
        "has a \"${{\" without a \"}}\": write ${{NAME}} for an environment variable, or $${{ for the characters ${{"
    )]
    Unterminated,
    #[error("the environment variable {0} is not set")]
    NotSet(String),
    #[error("the environment variable {0} is not UTF-8")]
    NotUnicode(String),
}

/// The environment variables that a configuration uses.
pub struct Variables<'a> {
    look_up: &'a dyn Fn(&str) -> Result<String, VarError>,
    /// The values by name.
    used: BTreeMap<String, String>,
}

impl<'a> Variables<'a> {
    /// Variables whose values come from `look_up`.
    pub fn new(look_up: &'a dyn Fn(&str) -> Result<String, VarError>) -> Self {
        Self { look_up, used: BTreeMap::new() }
    }

    /// Expands the variables in every string in `table`, and returns any errors.
    pub(super) fn replace(&mut self, text: &str, table: &mut DeTable<'_>) -> Vec<ConfigProblem> {
        let mut errors = Vec::new();
        for (name, value) in table.iter_mut() {
            self.replace_in(name.get_ref(), value, &mut |location, field, message| {
                errors.push(ConfigProblem::at(text, Some(location), field, message));
            });
        }
        errors.sort_by_key(|problem| problem.line);
        errors
    }

    /// Redacts variable values in errors by replacing them with the variable names.
    pub fn hide(&self, mut error: ConfigError) -> ConfigError {
        let is_secret = |(_, value): &(&String, &String)| value.len() >= MIN_SECRET_BYTES;
        let mut secrets: Vec<_> = self.used.iter().filter(is_secret).collect();
        // A value may contain a shorter one.
        secrets.sort_by_key(|(_, value)| Reverse(value.len()));
        for (name, value) in secrets {
            let shown = format!("${{{name}}}");
            let quoted = format!("{value:?}");
            for problem in &mut error.problems {
                let message = problem.message.replace(value, &shown);
                problem.message = message.replace(quoted.trim_matches('"'), &shown);
            }
        }
        error
    }

    fn value(&mut self, name: &str) -> Result<String, VariableError> {
        if !is_variable_name(name) {
            return Err(VariableError::InvalidName);
        }
        let value = (self.look_up)(name).map_err(|error| match error {
            VarError::NotPresent => VariableError::NotSet(name.into()),
            VarError::NotUnicode(_) => VariableError::NotUnicode(name.into()),
        })?;
        self.used.insert(name.to_owned(), value.clone());
        Ok(value)
    }

    /// Recursively expands the variables in `value`, calling `reject` with the span and field of each error.
    fn replace_in(
        &mut self,
        field: &str,
        value: &mut Spanned<DeValue<'_>>,
        reject: &mut impl FnMut(Range<usize>, &str, VariableError),
    ) {
        let location = value.span();
        match value.get_mut() {
            DeValue::Table(table) => {
                for (name, value) in table.iter_mut() {
                    self.replace_in(&format!("{field}.{}", name.get_ref()), value, reject);
                }
            }
            DeValue::Array(values) => {
                for value in values.iter_mut() {
                    self.replace_in(field, value, reject);
                }
            }
            DeValue::String(written) if written.contains("${") => {
                let reject = |message| reject(location.clone(), field, message);
                *written = self.replaced(field, written, reject).into();
            }
            _ => {}
        }
    }

    /// Expands the variables in a string. Errors never include values, which may be secrets.
    fn replaced(
        &mut self,
        field: &str,
        written: &str,
        mut reject: impl FnMut(VariableError),
    ) -> String {
        let login = if URLS.contains(&field) { login_in(written) } else { 0..0 };
        let mut replaced = String::new();
        let mut at = 0;
        while let Some(begin) = written[at..].find("${").map(|found| at + found) {
            if let Some(before) = written[at..begin].strip_suffix('$') {
                replaced += before;
                replaced += "${";
                at = begin + 2;
                continue;
            }
            replaced += &written[at..begin];
            let Some(end) = written[begin..].find('}').map(|found| begin + found) else {
                reject(VariableError::Unterminated);
                return replaced;
            };
            match self.value(&written[begin + 2..end]) {
                Ok(value) if login.contains(&begin) => {
                    replaced.extend(utf8_percent_encode(&value, LITERAL));
                }
                Ok(value) => replaced += &value,
                Err(message) => reject(message),
            }
            at = end + 1;
        }
        replaced + &written[at..]
    }
}

fn is_variable_name(name: &str) -> bool {
    let has_valid_start = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    has_valid_start && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Returns the range of a URL's userinfo.
fn login_in(url: &str) -> Range<usize> {
    match (url.find("://"), url.rfind('@')) {
        (Some(scheme), Some(end)) if scheme < end => scheme..end,
        _ => 0..0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a file's string values and errors.
    fn replaced(text: &str) -> (Vec<String>, Vec<String>) {
        let variable = |name: &str| match name {
            "REGION" => Ok("eu".to_owned()),
            "PASSWORD" => Ok("a/b#c?d@e:f%g\"\n".to_owned()),
            "URL" => Ok("redis://:p%40@h:1/0".to_owned()),
            _ => Err(VarError::NotPresent),
        };
        let mut table = DeTable::parse(text).expect("TOML").into_inner();
        let problems = Variables::new(&variable).replace(text, &mut table);
        let mut texts = Vec::new();
        collect(&DeValue::Table(table), &mut texts);
        (texts, problems.iter().map(ConfigProblem::to_string).collect())
    }

    fn collect(value: &DeValue<'_>, texts: &mut Vec<String>) {
        match value {
            DeValue::Table(table) => table.values().for_each(|it| collect(it.get_ref(), texts)),
            DeValue::Array(values) => values.iter().for_each(|it| collect(it.get_ref(), texts)),
            DeValue::String(text) => texts.push(text.to_string()),
            _ => {}
        }
    }

    /// Returns the only string value in a valid file.
    fn only(text: &str) -> String {
        let (mut texts, problems) = replaced(text);
        assert_eq!((texts.len(), &problems), (1, &vec![]), "{text}");
        texts.remove(0)
    }

    #[test]
    fn variables_are_replaced_everywhere() {
        assert_eq!(only("node = \"${REGION}-0.${REGION}\""), "eu-0.eu");
        assert_eq!(only("[cluster]\nseeds = [\"${REGION}:1\"]"), "eu:1");
        assert_eq!(only("identity.headers = { a = \"X-${REGION}\" }"), "X-eu");
        assert_eq!(only("region = \"$REGION $${REGION} $\""), "$REGION ${REGION} $");
        assert_eq!(only("region = \"${PASSWORD}${REGION}\""), "a/b#c?d@e:f%g\"\neu");
    }

    #[test]
    fn percent_encodes_credentials_but_not_whole_urls() {
        let encoded = "a%2Fb%23c%3Fd%40e%3Af%25g%22%0A";
        for (written, expected) in [
            ("redis://:${PASSWORD}@h/0", format!("redis://:{encoded}@h/0")),
            ("redis://${REGION}:x${PASSWORD}@${REGION}", format!("redis://eu:x{encoded}@eu")),
            ("${URL}", "redis://:p%40@h:1/0".into()),
        ] {
            assert_eq!(only(&format!("[store]\nurl = \"{written}\"")), expected);
        }
    }

    #[test]
    fn errors_give_location_without_leaking_values() {
        let text = "region = \"${REGION}\"\n[cluster]\nseeds = [\n\"${A}${B}\",\n\"${PASSWORD}${\"]\nca = \"${REGION:-x}\"\n";
        let (_, problems) = replaced(text);
        let expected = [
            "4: field \"cluster.seeds\": the environment variable A is not set",
            "4: field \"cluster.seeds\": the environment variable B is not set",
            "5: field \"cluster.seeds\": has a \"${\" without a \"}\"",
            "6: field \"cluster.ca\": has a \"${…}\" that names no environment variable",
        ];
        assert_eq!(problems.len(), expected.len(), "{problems:#?}");
        for (problem, expected) in problems.iter().zip(expected) {
            assert!(problem.starts_with(expected), "{problem}");
        }
    }
}
