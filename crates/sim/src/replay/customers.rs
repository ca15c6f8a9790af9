//! Loads the customer directory of a replay.

use std::{
    fmt::Display,
    path::{Path, PathBuf},
    sync::Arc,
};

use serde::Deserialize;
use tidegate_core::policy::PolicySet;
use tidegate_customers::{Customers, Directory, Extent, KeySettings, Needs, Reading};

use super::ReplayError;

const MAX_SETTINGS_BYTES: u64 = 1 << 20;

/// A node's configuration, as far as it matters here.
#[derive(Deserialize)]
struct Settings {
    customers: CustomersTable,
}

#[derive(Deserialize)]
struct CustomersTable {
    source: String,
    by: Option<String>,
    hash: Option<KeyHash>,
    unknown_keys: Option<UnknownKeys>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum KeyHash {
    Sha256,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum UnknownKeys {
    Allow,
    Deny,
}

/// Reads a CSV file, or the one that a TOML file names. Returns it with the policies that take its quotas.
pub(super) fn load(
    path: &Path,
    policies: &PolicySet,
    warnings: &mut Vec<String>,
) -> Result<(Customers, PolicySet), ReplayError> {
    let (file, settings) = match path.extension() {
        Some(extension) if extension == "toml" => read_settings(path)?,
        _ => (path.into(), KeySettings::default()),
    };

    let directory = Arc::new(Directory::new(&settings));
    let needs = Needs::of(policies.clone().into(), None);
    let mut reading = Reading::begin(&directory, Extent::All, needs.into());
    let report = reading.read_file(&file).and_then(|()| reading.commit(false, 0, |_| ()));
    let report = report.map_err(|error| invalid(&file, error))?;

    if report.invalid.count > 0 {
        warnings.push(format!("{} has {}", file.display(), report.invalid));
    }
    warnings.extend(report.warnings);
    let policies = policies.with_directory(&directory.outline().expect("a read was committed"));
    Ok((Customers(Some(directory)), policies))
}

fn read_settings(path: &Path) -> Result<(PathBuf, KeySettings), ReplayError> {
    let text =
        tidegate_text::read(path, MAX_SETTINGS_BYTES).map_err(|error| invalid(path, error))?;
    // The whole error would quote a line, which may have a password.
    let Settings { customers } =
        toml::from_str(&text).map_err(|error| invalid(path, error.message()))?;

    let file = customers.source.strip_prefix("file:").ok_or_else(|| {
        invalid(path, "a replay reads no database: save the query's rows as CSV, and set source = \"file:PATH\"")
    })?;
    if file.contains("${") {
        return Err(invalid(
            path,
            "a replay expands no variables: write out the path in `customers.source`",
        ));
    }
    let settings = KeySettings {
        by: customers.by.unwrap_or(KeySettings::default().by),
        is_hashed: customers.hash.is_some(),
        allows_unknown_keys: customers.unknown_keys == Some(UnknownKeys::Allow),
    };
    Ok((path.with_file_name("").join(file), settings))
}

fn invalid(path: &Path, error: impl Display) -> ReplayError {
    ReplayError::Customers(error.to_string()).in_file(path)
}
