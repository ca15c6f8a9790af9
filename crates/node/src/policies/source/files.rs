//! File and directory policy sources.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use async_trait::async_trait;
use tidegate_system::file_watch::FileWatch;
use tokio::task;

use super::{PolicySource, SourceError};
use crate::policies::{LoadError, PolicyDocument, PolicyTexts, texts::MAX_SOURCE_BYTES};

/// The maximum number of policy files in a directory.
const MAX_FILES: usize = 1_000;

pub(super) struct FileSource {
    path: PathBuf,
    read: fn(&Path) -> Result<PolicyTexts, LoadError>,
    watch: FileWatch,
}

impl FileSource {
    pub(super) fn file(path: &Path) -> Self {
        Self { path: path.into(), read: read_file, watch: FileWatch::new(&[path]) }
    }

    pub(super) fn dir(path: &Path) -> Self {
        let dir = path.to_owned();
        let watch = FileWatch::of_list(move || policy_files(&dir).ok());
        Self { path: path.into(), read: read_directory, watch }
    }
}

#[async_trait]
impl PolicySource for FileSource {
    async fn read(&mut self) -> Result<PolicyTexts, SourceError> {
        let read = self.read;
        let path = self.path.clone();
        let texts = task::spawn_blocking(move || read(&path)).await;
        let texts = texts.map_err(|panic| SourceError::Wrong(panic.to_string()))?;
        texts.map_err(|error| SourceError::Wrong(error.to_string()))
    }

    async fn changed(&mut self) {
        self.watch.changed().await;
    }
}

/// Reads a policy file or every policy file in a directory.
pub fn read_path(path: &Path) -> Result<PolicyTexts, LoadError> {
    if path.is_dir() { read_directory(path) } else { read_file(path) }
}

pub(crate) fn read_file(path: &Path) -> Result<PolicyTexts, LoadError> {
    Ok(vec![document(path)?].into())
}

pub(crate) fn read_directory(dir: &Path) -> Result<PolicyTexts, LoadError> {
    let mut documents = Vec::new();
    let mut bytes = 0;
    for path in policy_files(dir).map_err(|error| LoadError::Read(dir.into(), error))? {
        let document = document(&path)?;
        bytes += document.text.len();
        if bytes > MAX_SOURCE_BYTES {
            return Err(LoadError::TooLarge(dir.into()));
        }
        documents.push(document);
    }
    Ok(documents.into())
}

fn document(path: &Path) -> Result<PolicyDocument, LoadError> {
    let text = tidegate_text::read(path, MAX_SOURCE_BYTES as u64)
        .map_err(|error| LoadError::Read(path.into(), error))?;
    Ok(PolicyDocument { name: path.display().to_string(), text })
}

/// Lists a directory's `*.toml` files by name, skipping the dotfiles that editors and Kubernetes create.
fn policy_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let bytes = name.as_encoded_bytes();
        if bytes.ends_with(b".toml") && !bytes.starts_with(b".") {
            files.push(dir.join(name));
        }
        if files.len() > MAX_FILES {
            return Err(io::Error::other(format!("it has more than {MAX_FILES} files")));
        }
    }
    files.sort();
    Ok(files)
}
