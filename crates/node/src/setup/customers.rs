//! The customer directory's settings and files, as each region gets them.

use super::{read, texts::Files};
use crate::cli::{customers::CustomerSettings, exit::CliError};

/// The settings in the output directory, for later runs.
pub(super) const SETTINGS_FILE: &str = "customers.toml";
/// The settings that may name a file, each with the prefix of its path and the name of the copy.
const FILES: [(&str, &str, &str); 4] = [
    ("source", "file:", "customers.csv"),
    ("ca", "", "customers-ca.pem"),
    ("cert", "", "customers-cert.pem"),
    ("key", "", "customers-key.pem"),
];

/// Settings that refer to copies of their files.
pub(super) struct RegionCustomers {
    pub(super) settings: CustomerSettings,
    pub(super) copies: Files,
}

impl RegionCustomers {
    pub(super) fn new(mut settings: CustomerSettings, is_for_helm: bool) -> Result<Self, CliError> {
        settings.validate()?;
        let mut copies = Files::new();
        for (name, prefix, copy) in FILES {
            let Some(value) = settings.customers.get_mut(name) else { continue };
            if let Some(path) = value.strip_prefix(prefix) {
                copies.insert(copy, read(path.as_ref())?);
                *value = format!("{prefix}{copy}");
            }
        }
        if is_for_helm && !copies.is_empty() {
            return Err(CliError::usage(
                "with --helm, --customers must name a database and no files: mount those yourself, and set \
                 `config.customers` in the values",
            ));
        }
        Ok(Self { settings, copies })
    }

    /// The files from which a later run reads the same directory.
    pub(super) fn files(&self) -> Files {
        let mut files = self.copies.clone();
        files.insert(SETTINGS_FILE, self.settings.text("[customers]", "", " = "));
        files
    }
}
