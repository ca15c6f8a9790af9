//! The output directory. Nothing is written until all is known to be valid, and a person's edit is never overwritten.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, DirBuilder},
    io::{self, Write as _},
    mem,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail};
use data_encoding::HEXLOWER;
use ring::digest;
use tidegate_system::files::directory_of;

use super::{BACKUP_DIRECTORY, DEPLOYMENT_FILE, HASH_KEY_FILE, MANIFEST_FILE, OWN_DIRECTORY};

/// The contents of files, by their relative paths.
pub(super) type Files = BTreeMap<PathBuf, Vec<u8>>;

pub(super) struct Folder {
    pub(super) root: PathBuf,
    /// Files for people to edit, which this run will write. Reads already see them.
    pending: Files,
    /// The paths and digests of what was generated. After an interruption, a path may have two.
    generated: BTreeSet<(PathBuf, String)>,
    is_adopted: bool,
}

pub(super) fn sha256(bytes: &[u8]) -> String {
    HEXLOWER.encode(digest::digest(&digest::SHA256, bytes).as_ref())
}

impl Folder {
    pub(super) fn open(root: &Path) -> Result<Self> {
        let folder = Self {
            root: root.into(),
            pending: Files::new(),
            generated: BTreeSet::new(),
            is_adopted: false,
        };
        let manifest =
            String::from_utf8(folder.get(MANIFEST_FILE)?.unwrap_or_default()).unwrap_or_default();
        let entries = manifest.lines().filter_map(|line| line.split_once("  "));
        Ok(Self {
            generated: entries.map(|(digest, path)| (path.into(), digest.into())).collect(),
            ..folder
        })
    }

    pub(super) fn show(&self, name: impl AsRef<Path>) -> String {
        self.root.join(name).display().to_string()
    }

    pub(super) fn has(&self, name: impl AsRef<Path>) -> bool {
        self.is_pending(&name) || self.root.join(name).exists()
    }

    pub(super) fn is_pending(&self, name: impl AsRef<Path>) -> bool {
        self.pending.contains_key(name.as_ref())
    }

    pub(super) fn get(&self, name: impl AsRef<Path>) -> Result<Option<Vec<u8>>> {
        match self
            .pending
            .get(name.as_ref())
            .map_or_else(|| fs::read(self.root.join(&name)), |it| Ok(it.clone()))
        {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).with_context(|| format!("cannot read {}", self.show(name))),
        }
    }

    pub(super) fn text(&self, name: impl AsRef<Path>) -> Result<String> {
        let shown = self.show(&name);
        let bytes = self
            .get(name)?
            .with_context(|| format!("{shown} is missing: restore it from a backup"))?;
        tidegate_text::decode(&bytes).with_context(|| format!("cannot read {shown}"))
    }

    /// The file `base/name`, or all files below that directory, by their paths from `base`.
    pub(super) fn tree(&self, base: &Path, name: &Path) -> Result<Files> {
        let (mut files, start) = (Files::new(), base.join(name));
        if self.root.join(&start).is_dir() {
            let context = || format!("cannot read {}", self.show(&start));
            for entry in fs::read_dir(self.root.join(&start)).with_context(context)? {
                files
                    .extend(self.tree(base, &name.join(entry.with_context(context)?.file_name()))?);
            }
        } else {
            files.extend(self.get(&start)?.map(|bytes| (name.into(), bytes)));
        }
        for (path, bytes) in self.pending.iter().filter(|(path, _)| path.starts_with(&start)) {
            files.insert(path.strip_prefix(base)?.into(), bytes.clone());
        }
        Ok(files)
    }

    /// The region's own version of a file or directory, or else the common one.
    pub(super) fn source(&self, region: &str, name: &Path) -> Result<Files> {
        let own = self.tree(&Path::new(OWN_DIRECTORY).join(region), name)?;
        if own.is_empty() { self.tree(Path::new(""), name) } else { Ok(own) }
    }

    pub(super) fn set(&mut self, name: impl Into<PathBuf>, bytes: impl Into<Vec<u8>>) {
        self.pending.insert(name.into(), bytes.into());
    }

    /// Adds the one copy of a file that came from `origin`. If there is one already, they must be the same.
    pub(super) fn add(&mut self, name: &Path, bytes: Vec<u8>, origin: &str) -> Result<()> {
        match self.get(name)? {
            None => self.set(name, bytes),
            Some(known) if known.trim_ascii() == bytes.trim_ascii() => {}
            Some(_) => bail!(
                "{} differs from {origin}, but there can be only one version: make them the same",
                self.show(name)
            ),
        }
        Ok(())
    }

    /// Treats a file from before `deployment.toml` as generated. A backup is kept if it changes.
    pub(super) fn take_over(&mut self, name: impl AsRef<Path>) -> Result<Option<Vec<u8>>> {
        let bytes = self.get(&name)?;
        self.generated.extend(bytes.as_ref().map(|bytes| (name.as_ref().into(), sha256(bytes))));
        self.is_adopted = true;
        Ok(bytes)
    }

    /// Writes the pending and the generated files, and removes those that are no longer generated. Returns a line for each.
    pub(super) fn save(mut self, files: &Files) -> Result<Vec<String>> {
        let (mut changes, mut edited) = (Vec::new(), Vec::new());
        let known = self.generated.iter().map(|(path, _)| path.clone());
        for path in known.chain(files.keys().cloned()).collect::<BTreeSet<_>>() {
            match (self.get(&path)?, files.get(&path)) {
                (old, new) if old.as_ref() == new => continue,
                (Some(old), _) if !self.generated.contains(&(path.clone(), sha256(&old))) => {
                    edited.push(self.show(&path));
                }
                (Some(old), _) if self.is_adopted => {
                    self.set(Path::new(BACKUP_DIRECTORY).join(&path), old);
                }
                _ => {}
            }
            changes.push(path);
        }
        if !edited.is_empty() {
            bail!(
                "these files are generated, but were edited:\n  {}\nMove a setting to {}, and a whole file beside it or to {}. \
                 Then delete the edited files, and run this again",
                edited.join("\n  "),
                self.show(DEPLOYMENT_FILE),
                self.show(format!("{OWN_DIRECTORY}/REGION/")),
            );
        }

        // This order lets the next run finish an interrupted one. A secret without a hash key is an existing cluster's,
        // and with `deployment.toml`, all else that people edit is there.
        let mut pending: Vec<_> = mem::take(&mut self.pending).into_iter().collect();
        pending.sort_by_key(|(path, _)| {
            (path == Path::new(DEPLOYMENT_FILE), path != Path::new(HASH_KEY_FILE))
        });
        if self.is_adopted {
            self.record(&self.generated)?;
        }
        let mut lines = Vec::new();
        for (path, bytes) in &pending {
            lines.push(self.write(path, bytes)?);
        }
        let current: BTreeSet<_> =
            files.iter().map(|(path, bytes)| (path.clone(), sha256(bytes))).collect();
        self.record(&(&current | &self.generated))?;
        for path in &changes {
            lines.push(
                files
                    .get(path)
                    .map_or_else(|| self.remove(path), |bytes| self.write(path, bytes))?,
            );
        }
        self.record(&current)?;
        Ok(lines)
    }

    fn record(&self, entries: &BTreeSet<(PathBuf, String)>) -> Result<()> {
        let lines: Vec<_> = entries
            .iter()
            .map(|(path, digest)| format!("{digest}  {}\n", path.display()))
            .collect();
        let text = lines.concat().into_bytes();
        if self.get(MANIFEST_FILE)?.as_ref() != Some(&text) {
            self.write(Path::new(MANIFEST_FILE), &text)?;
        }
        Ok(())
    }

    /// Replaces a file atomically. Only the owner has access, since the directory holds keys and passwords.
    fn write(&self, name: &Path, bytes: &[u8]) -> Result<String> {
        let path = self.root.join(name);
        let verb = if path.exists() { "Changed" } else { "Created" };
        let write = || -> io::Result<()> {
            DirBuilder::new().recursive(true).mode(0o700).create(directory_of(&path))?;
            // Not beside the file, where a leftover would be deployed.
            let mut file = tempfile::NamedTempFile::new_in(&self.root)?;
            file.write_all(bytes)?;
            file.as_file().sync_all()?;
            file.persist(&path)?;
            Ok(())
        };
        write().with_context(|| format!("cannot write {}", path.display()))?;
        Ok(format!("{verb} {}", path.display()))
    }

    /// Removes a file, and the directories that this leaves empty.
    fn remove(&self, name: &Path) -> Result<String> {
        fs::remove_file(self.root.join(name))
            .with_context(|| format!("cannot remove {}", self.show(name)))?;
        for directory in name.ancestors().skip(1) {
            if fs::remove_dir(self.root.join(directory)).is_err() {
                break;
            }
        }
        Ok(format!("Removed {}", self.show(name)))
    }
}
