//! Rows packed into one buffer, since an allocation for each would double their memory.

use hashbrown::HashTable;

/// A keyed hash of a key or of a customer's name. A key itself is never kept.
pub(crate) type Digest = [u8; 16];

/// The byte of a digest that is 0 for a key, and 1 for a customer.
pub(crate) const KIND_BYTE: usize = 2;
/// The bytes before a row's text: its digest, its state, and the text's length.
pub(crate) const HEAD_BYTES: usize = size_of::<Digest>() + size_of::<u8>() + size_of::<u16>();

/// How a row relates to the source. Copies store these numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RowState {
    /// It is as the source last stated it without a fault.
    Good = 0,
    /// A customer's rows have a fault, and have never been good.
    Provisional = 1,
    /// Its removal, or that of some of its cells, is held back.
    Held = 2,
    /// Its explicit revocation is held back.
    HeldRevocation = 3,
}

impl RowState {
    pub(crate) const ALL: [Self; 4] =
        [Self::Good, Self::Provisional, Self::Held, Self::HeldRevocation];

    pub(crate) const fn is_held(self) -> bool {
        matches!(self, Self::Held | Self::HeldRevocation)
    }
}

/// One row.
#[derive(Clone, Copy)]
pub(crate) struct Row<'a> {
    /// Its offset in the buffer.
    pub(crate) at: u32,
    pub(crate) digest: &'a Digest,
    pub(crate) state: RowState,
    /// Its [cells](super::cells).
    pub(crate) text: &'a str,
}

impl Row<'_> {
    pub(crate) const fn is_key(self) -> bool {
        self.digest[KIND_BYTE] == 0
    }

    pub(crate) fn is_like(self, other: Self) -> bool {
        (self.state, self.text) == (other.state, other.text)
    }
}

/// Rows, indexed by their digests.
#[derive(Default)]
pub(crate) struct Rows {
    bytes: Vec<u8>,
    offsets: HashTable<u32>,
    /// How many are of keys.
    pub(crate) keys: usize,
    /// How many are held back.
    pub(crate) held: usize,
}

/// A digest is uniformly distributed already. Its first bytes choose the shard, so this takes the last ones.
fn hash(digest: &[u8]) -> u64 {
    u64::from_le_bytes(digest[8..16].try_into().expect("a digest has 16 bytes"))
}

impl<'a> FromIterator<Row<'a>> for Rows {
    /// Copies rows without spare capacity.
    fn from_iter<I: IntoIterator<Item = Row<'a>>>(rows: I) -> Self {
        let rows = Vec::from_iter(rows);
        let bytes = Vec::with_capacity(rows.iter().map(|row| HEAD_BYTES + row.text.len()).sum());
        let mut all =
            Self { bytes, offsets: HashTable::with_capacity(rows.len()), keys: 0, held: 0 };
        rows.into_iter().for_each(|row| all.push(row.digest, row.state, row.text));
        all
    }
}

impl Rows {
    pub(crate) fn len(&self) -> usize {
        self.offsets.len()
    }

    /// The rows as the cache stores them.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The rows with this digest.
    #[inline]
    pub(crate) fn all(&self, digest: Digest) -> impl Iterator<Item = Row<'_>> {
        let offsets = self.offsets.iter_hash(hash(&digest));
        offsets
            .filter(move |at| self.bytes[**at as usize..].starts_with(&digest))
            .map(|at| self.row(*at))
    }

    #[inline]
    pub(crate) fn get(&self, digest: &Digest) -> Option<Row<'_>> {
        self.all(*digest).next()
    }

    /// The row at an offset.
    #[inline]
    pub(crate) fn row(&self, at: u32) -> Row<'_> {
        let (digest, rest) =
            self.bytes[at as usize..].split_first_chunk().expect("a row starts here");
        let (&[state, low, high], rest) = rest.split_first_chunk().expect("a row has a head");
        let text = str::from_utf8(&rest[..usize::from(u16::from_le_bytes([low, high]))]);
        Row {
            at,
            digest,
            state: RowState::ALL[usize::from(state)],
            text: text.expect("it was pushed as text"),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Row<'_>> {
        self.offsets.iter().map(|at| self.row(*at))
    }

    /// Adds a row, beside any other with its digest.
    pub(crate) fn push(&mut self, digest: &Digest, state: RowState, text: &str) {
        let Self { bytes, offsets, keys, held } = self;
        let at = u32::try_from(bytes.len()).expect("the directory's bound keeps a shard small");
        let length = u16::try_from(text.len()).expect("the bounds on columns keep a row short");
        // Doubling would leave a quarter of the memory unused after the first read.
        if bytes.capacity() - bytes.len() < HEAD_BYTES + text.len() {
            bytes.reserve_exact(HEAD_BYTES + text.len() + bytes.len() / 8);
        }
        bytes.extend(digest.iter().chain(&[state as u8]).chain(&length.to_le_bytes()));
        bytes.extend(text.as_bytes());
        offsets.insert_unique(hash(digest), at, |at| hash(&bytes[*at as usize..]));
        *keys += usize::from(digest[KIND_BYTE] == 0);
        *held += usize::from(state.is_held());
    }

    /// Replaces a good row's text. The old one stays in the buffer, so this suits only a read in progress.
    pub(crate) fn set(&mut self, digest: &Digest, text: &str) {
        let is_same = |at: &u32| self.bytes[*at as usize..].starts_with(digest);
        if let Ok(entry) = self.offsets.find_entry(hash(digest), is_same) {
            entry.remove();
        }
        self.push(digest, RowState::Good, text);
    }
}
