//! Streams saves to the [checkpoint file](super::file): appends what has changed, or else rewrites it.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, BufWriter, Seek as _, SeekFrom, Write as _},
    os::unix::fs::FileExt as _,
    path::Path,
    sync::Arc,
};

use tidegate_core::{
    engine::SavedWrites,
    finality::SavedReporter,
    time::{ClusterTime, Micros},
};
use tidegate_system::files;

use super::file::{Body, Entry};
use crate::{codec, hints::Hint};

/// A smaller file is rewritten by every save, which costs no more than an append.
const MIN_APPEND_BYTES: u64 = 64 << 10;
/// A saved write expires as counted from when it was copied, so unchanged ones are copied again after this long.
const MAX_FILE_AGE: Micros = Micros::from_secs(300);

/// A checkpoint's contents apart from the backlog. They must be collected before the backlog is read.
pub(super) struct Save {
    pub(super) saved_at: ClusterTime,
    pub(super) region: String,
    pub(super) hints: Vec<Hint>,
    pub(super) reporter: SavedReporter,
    /// Whether it is that of a stopping node, which always rewrites the file.
    pub(super) is_final: bool,
}

/// The output of a save in progress.
pub(super) struct Entries<'a> {
    output: BufWriter<&'a File>,
    body: &'a mut Body,
    /// Whether the file is new, so that the save must have the whole backlog.
    pub(super) is_full: bool,
}

impl Entries<'_> {
    pub(super) fn push(&mut self, entry: &Entry) -> io::Result<()> {
        let bytes = codec::encode(entry);
        self.body.add(&bytes);
        self.output.write_all(&bytes)
    }
}

#[derive(Debug, Default)]
pub(super) struct CheckpointWriter {
    /// The file on disk, if saves may be appended to it.
    growing: Option<Contents>,
}

/// The state of a file that this process has written.
#[derive(Debug, Default)]
struct Contents {
    body: Body,
    writes: SavedWrites,
    /// The remaining fields describe its first save.
    full_size: u64,
    created: ClusterTime,
    hints: Vec<Hint>,
    is_in_sync: bool,
}

impl CheckpointWriter {
    /// Stores `save` with the entries that `backlog` pushes, and syncs them. If `backlog` fails, the previous save stays
    /// in effect. After any failure, the next save rewrites the file.
    pub(super) fn write(
        &mut self,
        path: &Path,
        save: &Save,
        backlog: impl FnOnce(&mut Entries<'_>, &mut SavedWrites) -> io::Result<()>,
    ) -> io::Result<()> {
        if let Some(mut contents) = self.growing.take().filter(|it| it.can_append(path, save)) {
            let file = OpenOptions::new().write(true).open(path)?;
            contents.add(&file, save, backlog)?;
            // The header must not reach the disk first. It lies within one sector, so it is replaced atomically.
            file.sync_data()?;
            file.write_all_at(&contents.body.header(true), 0)?;
            file.sync_data()?;
            self.growing = Some(contents);
            return Ok(());
        }

        self.growing = files::replace(path, |file| {
            let mut contents = Contents {
                created: save.saved_at,
                hints: save.hints.clone(),
                is_in_sync: save.reporter.is_in_sync(),
                ..Contents::default()
            };
            contents.add(file, save, backlog)?;
            contents.full_size = contents.body.end();

            let may_grow = !save.is_final && contents.full_size >= MIN_APPEND_BYTES;
            file.write_all_at(&contents.body.header(may_grow), 0)?;
            Ok(may_grow.then_some(contents))
        })?;
        Ok(())
    }
}

impl Contents {
    fn can_append(&self, path: &Path, save: &Save) -> bool {
        let is_same = |(saved, held): (&Hint, &Hint)| {
            saved.id == held.id && Arc::ptr_eq(&saved.writes, &held.writes)
        };
        let has_same_hints =
            self.hints.len() == save.hints.len() && self.hints.iter().zip(&save.hints).all(is_same);
        let has_doubled = self.body.end() >= 2 * self.full_size;
        let is_recent = (self.created..self.created + MAX_FILE_AGE).contains(&save.saved_at);

        !save.is_final
            && self.is_in_sync == save.reporter.is_in_sync()
            && has_same_hints
            && !has_doubled
            && is_recent
            && fs::metadata(path).is_ok_and(|file| file.len() == self.body.end())
    }

    /// Writes a save after the earlier ones, but not the header.
    fn add(
        &mut self,
        mut file: &File,
        save: &Save,
        backlog: impl FnOnce(&mut Entries<'_>, &mut SavedWrites) -> io::Result<()>,
    ) -> io::Result<()> {
        file.seek(SeekFrom::Start(self.body.end()))?;
        let is_full = self.full_size == 0;
        let mut entries = Entries { output: BufWriter::new(file), body: &mut self.body, is_full };

        if is_full {
            for hint in &save.hints {
                entries.push(&Entry::Hint(Box::new(hint.clone())))?;
            }
        }
        backlog(&mut entries, &mut self.writes)?;
        entries.push(&Entry::End {
            saved_at: save.saved_at,
            region: save.region.clone(),
            reporter: Box::new(save.reporter.clone()),
        })?;
        entries.output.flush()
    }
}

#[cfg(test)]
mod tests;
