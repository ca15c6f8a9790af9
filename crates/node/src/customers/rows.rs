//! Rows packed into one buffer, since an allocation for each would double their memory.

use std::iter;

use hashbrown::HashTable;

/// A keyed hash of a row's key. The key itself is never kept.
pub(super) type Digest = [u8; 16];

/// The bytes before a row's text: its digest, and the text's length.
pub(super) const HEAD_BYTES: usize = size_of::<Digest>() + size_of::<u16>();

/// One row. Its text has its values, separated by NUL.
#[derive(Clone, Copy)]
pub(super) struct Row<'a> {
    /// Its offset in the buffer.
    pub(super) at: u32,
    pub(super) digest: &'a Digest,
    pub(super) text: &'a str,
}

/// Rows with distinct digests.
#[derive(Default)]
pub(super) struct Rows {
    bytes: Vec<u8>,
    offsets: HashTable<u32>,
}

/// A digest is uniformly distributed already. Its first bytes choose the shard, so this takes the last ones.
fn hash(digest: &[u8]) -> u64 {
    u64::from_le_bytes(digest[8..16].try_into().expect("a digest has 16 bytes"))
}

impl Rows {
    /// Copies rows without spare capacity. Among those with the same digest, the first wins.
    pub(super) fn collect<'a>(rows: impl Iterator<Item = Row<'a>>) -> Self {
        let rows: Vec<_> = rows.collect();
        let bytes = Vec::with_capacity(rows.iter().map(|row| HEAD_BYTES + row.text.len()).sum());
        let mut all = Self { bytes, offsets: HashTable::with_capacity(rows.len()) };
        for Row { digest, text, .. } in rows {
            if all.find(digest).is_none() {
                all.push(digest, text);
            }
        }
        all
    }

    pub(super) fn len(&self) -> usize {
        self.offsets.len()
    }

    /// The rows as the cache stores them.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The offset of the row with this digest.
    #[inline]
    pub(super) fn find(&self, digest: &Digest) -> Option<u32> {
        let is_same = |at: &u32| self.bytes[*at as usize..].starts_with(digest);
        self.offsets.find(hash(digest), is_same).copied()
    }

    pub(super) fn get(&self, digest: &Digest) -> Option<Row<'_>> {
        self.find(digest).map(|at| self.row(at))
    }

    /// The row at an offset.
    #[inline]
    pub(super) fn row(&self, at: u32) -> Row<'_> {
        let (digest, rest) =
            self.bytes[at as usize..].split_first_chunk().expect("a row starts here");
        let (length, rest) = rest.split_first_chunk().expect("a row has a length");
        let text = str::from_utf8(&rest[..usize::from(u16::from_le_bytes(*length))]);
        Row { at, digest, text: text.expect("it was pushed as text") }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Row<'_>> {
        let row_at = |at: usize| (at < self.bytes.len()).then(|| self.row(at as u32));
        iter::successors(row_at(0), move |row| {
            row_at(row.at as usize + HEAD_BYTES + row.text.len())
        })
    }

    /// Adds a row with a new digest.
    pub(super) fn push(&mut self, digest: &Digest, text: &str) {
        let Self { bytes, offsets } = self;
        let at = u32::try_from(bytes.len()).expect("the directory's bound keeps a shard small");
        let length = u16::try_from(text.len()).expect("the bounds on columns keep a row short");
        // Doubling would leave a quarter of the memory unused after the first read.
        if bytes.capacity() - bytes.len() < HEAD_BYTES + text.len() {
            bytes.reserve_exact(HEAD_BYTES + text.len() + bytes.len() / 8);
        }
        bytes.extend(digest.iter().chain(&length.to_le_bytes()));
        bytes.extend(text.as_bytes());
        offsets.insert_unique(hash(digest), at, |at| hash(&bytes[*at as usize..]));
    }
}
