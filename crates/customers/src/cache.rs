//! The copy of the directory in the state directory.
//!
//! The file has a line of JSON, and then the rows of each table: a digest, a state, the length of the text in two bytes,
//! and the text. Version 1 has one table, whose rows have all their terms and no state.

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader, BufWriter, Read, Write},
    path::Path,
    sync::Arc,
};

use arc_swap::ArcSwap;
use serde::{Deserialize, Serialize};
use tidegate_core::policy::{PolicySet, QUOTA_PREFIX};

use crate::{
    cells::Columns,
    directory::{Directory, KeySettings},
    needs::Needs,
    reading::{Extent, Reading},
    rows::{Digest, KIND_BYTE, RowState, Rows},
    snapshot::{SHARDS, Snapshot, Table, shard_of},
};

/// The file's name in the state directory.
pub const FILE: &str = "customers.copy";
const VERSION: u32 = 2;

#[derive(Serialize, Deserialize)]
struct Header<C, R> {
    version: u32,
    by: String,
    is_hashed: bool,
    salt: [u8; 16],
    columns: C,
    rows: R,
}

/// In version 1, a row has a value for each attribute, and then one such as `monthly=5000,rate=unlimited`.
#[derive(Deserialize)]
struct ColumnsV1 {
    attributes: Vec<String>,
    limits: Vec<String>,
}

/// Writes the file's contents. Blocks.
pub fn write(file: impl Write, directory: &Directory) -> io::Result<()> {
    let snapshot = {
        let _after_commit = directory.commit.lock();
        directory.snapshot.load_full()
    };
    let tables = [&snapshot.keys, &snapshot.customers, &snapshot.former];
    let header = Header {
        version: VERSION,
        by: directory.by.clone(),
        is_hashed: directory.is_hashed,
        salt: directory.salt,
        columns: &snapshot.columns,
        rows: tables.map(|table| table.count(Rows::len)),
    };
    let mut out = BufWriter::new(file);
    serde_json::to_writer(&mut out, &header)?;
    out.write_all(b"\n")?;
    tables.iter().flat_map(|table| &table.0).try_for_each(|rows| out.write_all(rows.bytes()))?;
    out.flush()
}

/// Reads the file, which must have been written with the same `by` and `hash`. Blocks.
pub fn read(
    path: &Path,
    settings: &KeySettings,
    policies: Arc<PolicySet>,
) -> io::Result<Arc<Directory>> {
    let mut file = BufReader::new(File::open(path)?);
    let mut line = String::new();
    file.read_line(&mut line)?;
    let Header { version, by, is_hashed, salt, columns, rows } = serde_json::from_str(&line)?;
    if version > VERSION || (&by, is_hashed) != (&settings.by, settings.is_hashed) {
        return Err(io::Error::other(
            "it was written for another `by` or `hash`, or by a later release",
        ));
    }

    let directory = Directory { salt, ..Directory::new(settings) };
    if version == 1 {
        let directory = Arc::new(directory);
        migrate(
            &mut file,
            &serde_json::from_value(columns)?,
            serde_json::from_value(rows)?,
            &directory,
            policies,
        )?;
        return Ok(directory);
    }

    let columns: Columns = serde_json::from_value(columns)?;
    let counts: [usize; 3] = serde_json::from_value(rows)?;
    let [keys, customers, former] = counts.map(|count| read_table(&mut file, count));
    let outline = Some(Arc::new(columns.outline(&by))).into();
    let snapshot = Snapshot { columns, keys: keys?, customers: customers?, former: former? };
    Ok(Arc::new(Directory { snapshot: ArcSwap::from_pointee(snapshot), outline, ..directory }))
}

fn read_table(file: &mut impl Read, count: usize) -> io::Result<Table> {
    let mut shards: Vec<Rows> = (0..SHARDS).map(|_| Rows::default()).collect();
    for _ in 0..count {
        let (digest, [state]) = (read_array(file)?, read_array(file)?);
        let state = RowState::ALL
            .get(usize::from(state))
            .ok_or_else(|| io::Error::other("a row is damaged"))?;
        shards[shard_of(&digest)].push(&digest, *state, &read_text(file)?);
    }
    Ok(Table(shards.into_iter().map(|rows| Arc::new(rows.iter().collect())).collect()))
}

/// Reads the rows of version 1 as if they came from the source.
fn migrate(
    file: &mut impl Read,
    columns: &ColumnsV1,
    count: usize,
    directory: &Arc<Directory>,
    policies: Arc<PolicySet>,
) -> io::Result<()> {
    let quotas = columns.limits.iter().map(|limit| format!("{QUOTA_PREFIX}{limit}"));
    let names: Vec<_> = columns.attributes.iter().cloned().chain(quotas).collect();
    // Run-time overrides may use further columns, and are not loaded yet.
    let mut needs = Needs::of(policies, None);
    needs.names.extend(names.iter().cloned());
    let mut reading = Reading::begin(directory, Extent::All, needs.into());
    let header: Vec<_> = [&directory.by].into_iter().chain(&names).map(String::as_str).collect();
    reading.set_header(&header, false).map_err(io::Error::other)?;

    for _ in 0..count {
        let mut digest: Digest = read_array(file)?;
        digest[KIND_BYTE] = 0;
        let text = read_text(file)?;
        let mut values = text.split('\0');
        let mut cells = vec![""];
        cells.extend(values.by_ref().take(columns.attributes.len()));
        let quotas =
            values.next().unwrap_or_default().split(',').filter_map(|quota| quota.split_once('='));
        let quota_of = |limit: &String| {
            quotas.clone().find(|(name, _)| name == limit).map_or("", |(_, quota)| quota)
        };
        cells.extend(columns.limits.iter().map(quota_of));
        reading.add_copied(digest, &cells);
    }
    reading.commit(false, 0, |_| ()).map(drop).map_err(io::Error::other)
}

fn read_array<const N: usize>(file: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    file.read_exact(&mut bytes).map(|()| bytes)
}

fn read_text(file: &mut impl Read) -> io::Result<String> {
    let mut text = vec![0; u16::from_le_bytes(read_array(file)?).into()];
    file.read_exact(&mut text)?;
    String::from_utf8(text).map_err(io::Error::other)
}
