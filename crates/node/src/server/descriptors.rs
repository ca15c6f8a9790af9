//! Loads Envoy descriptors from a directory of YAML files, and reloads them atomically on change.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use tidegate_core::policy::{DescriptorDocument, Descriptors, PolicySet};
use tidegate_limiter::{LimiterControl, telemetry::ReloadResult};
use tidegate_system::{
    file_watch::FileWatch,
    reload_state::{ReloadState, keep_reloading},
};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::config::{EnvoyConfig, NodeConfig};

const MAX_FILE_BYTES: u64 = 32 << 20;
/// The maximum number of directory entries.
const MAX_FILES: usize = 10_000;

/// Why Envoy descriptors cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum DescriptorError {
    /// A file or directory cannot be read.
    #[error("cannot read the descriptors in {0}: {1}")]
    Read(PathBuf, io::Error),
    /// Lists every problem with its location.
    #[error("{}", .0.join("\n"))]
    Invalid(Vec<String>),
}

/// Reads and validates a YAML file or a directory of them.
///
/// # Errors
///
/// Lists every error, one per line.
pub fn read_descriptors(path: &Path, config: &EnvoyConfig) -> Result<Descriptors, DescriptorError> {
    let documents = read_documents(path, config)?;
    Descriptors::from_documents(&documents, &config.settings).map_err(DescriptorError::Invalid)
}

fn read_documents(
    path: &Path,
    config: &EnvoyConfig,
) -> Result<Vec<(String, DescriptorDocument)>, DescriptorError> {
    let files = files_in(path, config.ignore_dot_files)
        .map_err(|error| DescriptorError::Read(path.into(), error))?;
    let mut documents = Vec::new();
    let mut errors = Vec::new();
    for file in files {
        if file.is_dir() {
            warn!("{} is not read: move its descriptor files up one directory", file.display());
            continue;
        }
        if file != path && !is_yaml(&file) {
            warn!("{} is not read: descriptor files need a .yaml extension", file.display());
            continue;
        }
        let text = tidegate_text::read(&file, MAX_FILE_BYTES)
            .map_err(|error| DescriptorError::Read(file.clone(), error).to_string());
        match text.and_then(|text| {
            DescriptorDocument::from_yaml(&text).map_err(|error| error.in_source(file.display()))
        }) {
            Ok(document) => documents.push((file.display().to_string(), document)),
            Err(problem) => errors.push(problem),
        }
    }
    if errors.is_empty() { Ok(documents) } else { Err(DescriptorError::Invalid(errors)) }
}

/// Whether `file` has a YAML extension.
pub fn is_yaml(file: &Path) -> bool {
    file.extension().is_some_and(|ending| ending == "yaml" || ending == "yml")
}

/// Returns a directory's sorted entries, or `path` itself if it is a file. Skips hidden directories, where a ConfigMap
/// mount duplicates every file.
fn files_in(path: &Path, ignore_dot_files: bool) -> io::Result<Vec<PathBuf>> {
    if !path.metadata()?.is_dir() {
        return Ok(vec![path.into()]);
    }
    let mut files = Vec::new();
    for (count, entry) in fs::read_dir(path)?.enumerate() {
        if count == MAX_FILES {
            return Err(io::Error::other(format!("it has more than {MAX_FILES} files")));
        }
        let entry = entry?;
        let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        if !(is_hidden && (ignore_dot_files || entry.path().is_dir())) {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}

/// Loads the configured descriptors, or an empty set if no directory is configured.
pub(super) fn read_configured(config: &NodeConfig) -> Result<Descriptors, DescriptorError> {
    let documents = match &config.envoy.dir {
        Some(dir) => read_documents(dir, &config.envoy)?,
        None => return Ok(Descriptors::default()),
    };
    let descriptors = validate(&documents, config)?;
    log_warnings(&descriptors);
    Ok(descriptors)
}

/// Validates documents for a node with this configuration.
fn validate(
    documents: &[(String, DescriptorDocument)],
    config: &NodeConfig,
) -> Result<Descriptors, DescriptorError> {
    let settings = &config.envoy.settings;
    let strict = settings.domains.iter().find(|(_, domain)| domain.consistency.is_strict());
    if let (Some((name, domain)), Some(obstacle)) = (strict, config.limiter.strict_obstacle()) {
        return Err(DescriptorError::Invalid(vec![format!(
            "field \"envoy.domain.{name}.consistency\": {} {obstacle}",
            domain.consistency.as_str()
        )]));
    }
    Descriptors::from_documents(documents, settings).map_err(DescriptorError::Invalid)
}

fn log_warnings(descriptors: &Descriptors) {
    descriptors.warnings().iter().for_each(|warning| warn!("{warning}"));
}

/// Keeps a node's descriptors current.
pub(super) struct NodeDescriptors {
    config: NodeConfig,
    control: Arc<LimiterControl>,
    pub(super) reload: ReloadState,
    /// Whether the directory had entries that are not read, at the last reload.
    has_unread_files: AtomicBool,
}

impl NodeDescriptors {
    pub(super) fn new(config: NodeConfig, control: Arc<LimiterControl>) -> Arc<Self> {
        Arc::new(Self {
            config,
            control,
            reload: ReloadState::new("descriptors"),
            has_unread_files: AtomicBool::default(),
        })
    }

    /// Explains why limits in the descriptor directory may have no effect.
    pub(super) fn problem(&self) -> Option<String> {
        self.config.envoy.dir.as_ref()?;
        let text = if self.has_unread_files.load(Ordering::Relaxed) {
            "the descriptor directory has subdirectories or files without .yaml, which are not read: move or rename \
             those that the node's log names"
        } else if self.control.limiter().policies().descriptors.is_empty() {
            "there are no descriptors, so none of their limits applies: add a file to their directory"
        } else {
            return None;
        };
        Some(text.to_owned())
    }

    /// Activates `(source name, document)` pairs if all of them are valid.
    ///
    /// # Errors
    ///
    /// Lists every error, one per line. The failure is also logged and counted.
    pub(super) fn activate(
        &self,
        documents: &[(String, DescriptorDocument)],
    ) -> Result<(), DescriptorError> {
        let descriptors =
            validate(documents, &self.config).inspect_err(|errors| self.reject(errors))?;
        if *self.control.limiter().policies().descriptors != descriptors {
            log_warnings(&descriptors);
            let descriptors = Arc::new(descriptors);
            // The policies are unchanged, but a canary has two versions of them.
            let only_descriptors = |set: &PolicySet| {
                PolicySet::default().with_descriptors(Arc::clone(&set.descriptors))
            };
            let hash = self.control.replace_policies(|in_force| {
                let new = in_force.with_descriptors(descriptors);
                for warning in only_descriptors(in_force).reset_warnings(&only_descriptors(&new)) {
                    warn!("{warning}");
                }
                new
            });
            info!(policy_hash = %hash, "descriptors reloaded");
            self.control.limiter().metrics().envoy.count_load(ReloadResult::Loaded);
            self.control.limiter().metrics().policies_reloaded(ReloadResult::Loaded);
        }
        self.reload.accept();
        Ok(())
    }

    fn reject(&self, error: &DescriptorError) {
        self.reload.reject(&error.to_string());
        self.control.limiter().metrics().envoy.count_load(ReloadResult::Rejected);
        self.control.limiter().metrics().policies_reloaded(ReloadResult::Rejected);
    }

    /// Reloads the directory whenever it changes or `requests` is signalled. Never returns.
    pub(super) async fn keep_reloading(self: Arc<Self>, requests: watch::Receiver<()>) {
        let config = &self.config.envoy;
        let Some(dir) = config.dir.clone() else { return std::future::pending().await };
        let listed = dir.clone();
        let ignore_dot_files = config.ignore_dot_files;
        let files = FileWatch::of_list(move || {
            // Other files are not read. A broken link among them must not hide changes.
            let mut files = files_in(&listed, ignore_dot_files).ok()?;
            files.retain(|file| *file == listed || is_yaml(file));
            Some(files)
        });
        let reload = move || {
            let entries = files_in(&dir, ignore_dot_files).unwrap_or_default();
            let is_unread = |file: &PathBuf| *file != dir && (file.is_dir() || !is_yaml(file));
            self.has_unread_files.store(entries.iter().any(is_unread), Ordering::Relaxed);
            match read_documents(&dir, &self.config.envoy) {
                Ok(documents) => drop(self.activate(&documents)),
                Err(errors) => self.reject(&errors),
            }
        };
        keep_reloading(files, requests, reload).await;
    }
}
