//! `--customers FILE`: a CSV file keyed by `api_key`, or a TOML file with a `[customers]` table.

use std::{
    collections::BTreeMap,
    path::{self, Path, PathBuf},
    sync::Arc,
};

use serde::Deserialize;
use tidegate_core::policy::PolicySet;
use tidegate_customers::{Customers, Directory, Needs, Report};
use tidegate_limiter::config::MAX_FILE_BYTES;
use tidegate_node::{
    config::{CustomersConfig, NodeConfig},
    customers,
};
use tidegate_system::files::directory_of;

use super::{exit::CliError, print_error, runtime};

/// The settings of a `[customers]` table as written, but with absolute paths.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(crate) struct CustomerSettings {
    pub(crate) customers: BTreeMap<String, String>,
}

impl CustomerSettings {
    pub(crate) fn read(file: &Path) -> Result<Self, CliError> {
        let invalid = |error: &dyn std::fmt::Display| {
            CliError::usage(format_args!("{}: {error}", file.display()))
        };
        let absolute = path::absolute(file).map_err(|error| invalid(&error))?;
        let literal = |path: &Path| path.to_string_lossy().replace("${", "$${");
        if file.extension().is_none_or(|extension| extension != "toml") {
            return Ok(Self {
                customers: [("source".into(), format!("file:{}", literal(&absolute)))].into(),
            });
        }

        // The whole error would quote a line, which may have a password.
        let text = tidegate_text::read(file, MAX_FILE_BYTES).map_err(|error| invalid(&error))?;
        let mut settings: Self =
            toml::from_str(&text).map_err(|error| invalid(&error.message()))?;
        let home = PathBuf::from(literal(directory_of(&absolute)));
        for (name, value) in &mut settings.customers {
            match (name.as_str(), value.strip_prefix("file:")) {
                ("source", Some(path)) => *value = format!("file:{}", home.join(path).display()),
                ("ca" | "cert" | "key" | "password_file", _) => {
                    *value = home.join(&*value).display().to_string();
                }
                _ => {}
            }
        }
        Ok(settings)
    }

    /// The table under `heading`, in TOML if `assign` is ` = `, or in YAML if it is `: `. JSON strings are valid in both.
    pub(crate) fn text(&self, heading: &str, indent: &str, assign: &str) -> String {
        let line = |(name, value): (&String, &String)| {
            format!("{indent}{name}{assign}{}\n", serde_json::json!(value))
        };
        format!("{heading}\n{}", self.customers.iter().map(line).collect::<String>())
    }

    /// The CSV file, if that is the source.
    pub(crate) fn file(&self) -> Option<&Path> {
        self.customers.get("source")?.strip_prefix("file:").map(Path::new)
    }

    fn resolve(&self) -> Result<CustomersConfig, CliError> {
        let config = NodeConfig::parse(&self.text("[customers]", "", " = "), Path::new(""));
        let config =
            config.map_err(|error| CliError::usage(format_args!("--customers: {error}")))?;
        Ok(config.customers.expect("the text has that table"))
    }

    /// Reads all rows, prints any warnings, and returns them with the policies that have their quotas.
    pub(crate) fn load(&self, policies: &PolicySet) -> Result<(Customers, PolicySet), CliError> {
        load(&self.resolve()?, policies)
    }
}

/// Like [`CustomerSettings::load`], for the directory of a node's configuration.
pub(super) fn load(
    config: &CustomersConfig,
    policies: &PolicySet,
) -> Result<(Customers, PolicySet), CliError> {
    let failed = |error| CliError::usage(format_args!("cannot read {}: {error}", config.source));
    let directory = Arc::new(Directory::new(&config.keys));
    let read = customers::read_all(
        &config.source,
        &directory,
        Needs::of(policies.clone().into(), None).into(),
    );
    let reading = runtime()?.block_on(read).map_err(failed)?;
    let Report { invalid, warnings, .. } =
        reading.commit(false, 0, |_| ()).map_err(|error| failed(error.into()))?;

    if invalid.count > 0 {
        print_error(&format_args!("warning: {} has {invalid}", config.source));
    }
    let outline = directory.outline().expect("a read was committed");
    for warning in warnings {
        print_error(&format_args!("warning: {warning}"));
    }
    Ok((Customers(Some(directory)), policies.with_directory(&outline)))
}
