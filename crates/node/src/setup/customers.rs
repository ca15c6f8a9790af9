//! The customer directory: the settings for `--customers`, and the rows that the policies are checked against.

use std::{fs, path::Path};

use anyhow::{Context as _, Result};
use toml::Table;

use super::{OWN_DIRECTORY, folder::Folder, validate::has_variable};
use crate::cli::customers::CustomerSettings;

/// The settings that may name a file, each with the prefix of its path and the name of the copy.
const FILES: [(&str, &str, &str); 5] = [
    ("source", "file:", "customers.csv"),
    ("ca", "", "customers-ca.pem"),
    ("cert", "", "customers-cert.pem"),
    ("key", "", "customers-key.pem"),
    ("password_file", "", "customers-password"),
];

/// Copies the files of `--customers` to the folder, and returns a `[customers]` table that names the copies.
pub(super) fn import(file: &Path, folder: &mut Folder) -> Result<Table> {
    let mut settings = CustomerSettings::read(file)?.customers;
    for (name, prefix, copy) in FILES {
        let Some(value) = settings.get_mut(name) else { continue };
        if let Some(path) = value.strip_prefix(prefix).map(|path| path.replace("$${", "${")) {
            let bytes = fs::read(&path).with_context(|| format!("cannot read {path}"))?;
            folder.add(copy.as_ref(), bytes, &path)?;
            *value = format!("{prefix}{copy}");
        }
    }
    Ok(Table::try_from(settings)?)
}

/// A region's directory, if it is a CSV file in the folder. A database may be out of reach from here.
pub(super) fn csv(settings: &Table, region: &str, folder: &Folder) -> Option<CustomerSettings> {
    let mut settings: CustomerSettings = settings.clone().try_into().ok()?;
    let name = settings.file().filter(|path| path.is_relative())?;
    let paths = [Path::new(OWN_DIRECTORY).join(region).join(name), name.into()];
    let path =
        paths.iter().find(|path| folder.has(path)).filter(|path| !folder.is_pending(path))?;
    let source = format!("file:{}", folder.show(path).replace("${", "$${"));
    settings.customers.insert("source".into(), source);
    (!settings.customers.values().any(|text| has_variable(text))).then_some(settings)
}
