//! The copy of the directory in the state directory.
//!
//! The file has a line of JSON, and then the rows: each a digest, the length of its text in two bytes, and the text.

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader, BufWriter, Read as _, Write as _},
    path::Path,
    sync::Arc,
};

use arc_swap::ArcSwap;
use serde::{Deserialize, Serialize};
use tidegate_system::files;

use super::{
    directory::{Columns, Directory, SHARDS, Shard, shard_of},
    reading::add_quotas,
    rows::{Digest, Rows},
};
use crate::config::CustomersConfig;

/// The file's name in the state directory.
pub(crate) const FILE: &str = "customers.copy";
const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Header {
    version: u32,
    by: String,
    is_hashed: bool,
    salt: [u8; 16],
    columns: Arc<Columns>,
    rows: usize,
}

/// Atomically replaces the file. Only its owner can read it. Blocks.
pub(crate) fn write(path: &Path, directory: &Directory) -> io::Result<()> {
    let shards: Vec<_> = {
        let _between_commits = directory.commit.lock();
        directory.shards.iter().map(ArcSwap::load_full).collect()
    };
    let header = Header {
        version: VERSION,
        by: directory.by.clone(),
        is_hashed: directory.is_hashed,
        salt: directory.salt,
        columns: Arc::clone(&shards[0].columns),
        rows: shards.iter().map(|shard| shard.rows.len()).sum(),
    };
    files::replace(path, |file| {
        let mut out = BufWriter::new(file);
        serde_json::to_writer(&mut out, &header)?;
        out.write_all(b"\n")?;
        shards.into_iter().try_for_each(|shard| out.write_all(shard.rows.bytes()))?;
        out.flush()
    })
}

/// Reads the file, which must have been written with the same `by` and `hash`. Blocks.
pub(crate) fn read(path: &Path, config: &CustomersConfig) -> io::Result<Directory> {
    let mut file = BufReader::new(File::open(path)?);
    let mut line = String::new();
    file.read_line(&mut line)?;
    let Header { version, by, is_hashed, salt, columns, rows } = serde_json::from_str(&line)?;
    if (version, &by, is_hashed) != (VERSION, &config.by, config.is_hashed) {
        return Err(io::Error::other(
            "it was written for another `by` or `hash`, or by a later release",
        ));
    }

    let mut shards: Vec<Rows> = (0..SHARDS).map(|_| Rows::default()).collect();
    let (mut digest, mut length, mut text) = (Digest::default(), [0; 2], Vec::new());
    for _ in 0..rows {
        file.read_exact(&mut digest)?;
        file.read_exact(&mut length)?;
        text.resize(u16::from_le_bytes(length).into(), 0);
        file.read_exact(&mut text)?;
        shards[shard_of(&digest)].push(&digest, str::from_utf8(&text).map_err(io::Error::other)?);
    }

    let mut outline = columns.outline(&by);
    shards.iter().for_each(|rows| add_quotas(&mut outline.quotas, &columns, rows));
    let shard = |rows| ArcSwap::from_pointee(Shard { columns: Arc::clone(&columns), rows });
    Ok(Directory {
        salt,
        shards: shards.into_iter().map(shard).collect(),
        outline: Some(Arc::new(outline)).into(),
        ..Directory::new(config)
    })
}
