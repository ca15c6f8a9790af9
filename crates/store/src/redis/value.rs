//! Values, which hold all records of a caller under a policy. See `value.lua` for the format.

use tidegate_core::{
    algorithm::Rule,
    ids::{Caller, Key, LimitId},
    store::{EpochTag, LimitKind, Operation, Record},
    time::StoreTime,
};

use super::{
    names::PartNumber,
    record::{read_fields, read_record},
    scripts::{
        CALLER_BYTES, COMPACT, COMPACT_BUCKET, FIRST_RECORD, FRAME_OFFSET, MAX_COMPACT_NUMBER,
        NAME_BYTES, RECORD_HEAD_BYTES,
    },
};

/// The low bits of a record's name, which are the top bits of its key's caller. They hold the billing day.
const ANCHOR_BITS: u32 = 16;
const STAMP_BYTES: usize = 24;

/// Where a value is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ValueId {
    pub(super) part: PartNumber,
    /// Its field in that hash. All billing periods of a caller share it.
    pub(super) caller: Caller,
}

impl ValueId {
    /// The value that has a key's record.
    pub(super) fn of(key: &Key) -> Self {
        Self { part: PartNumber::of(key), caller: key.caller.without_anchor() }
    }

    /// The distinct values of some operations, in the order of their first use.
    pub(super) fn all_of(operations: &[Operation]) -> Vec<Self> {
        let mut values = Vec::with_capacity(1);
        for value in operations.iter().map(|operation| Self::of(&operation.key)) {
            if !values.contains(&value) {
                values.push(value);
            }
        }
        values
    }

    /// Its position in a list that [`all_of`](Self::all_of) has returned for its operation.
    pub(super) fn index_in(self, values: &[Self]) -> usize {
        values.iter().position(|value| *value == self).expect("every operation has a value")
    }

    /// The inverse of [`name_of`].
    pub(super) const fn key_of(self, name: u64) -> Key {
        let Caller([low, high]) = self.caller;
        Key {
            caller: Caller([low, high | name << (u64::BITS - ANCHOR_BITS)]),
            limit: LimitId::new(self.part.group(), (name >> ANCHOR_BITS) as u32),
        }
    }
}

/// The name of a key's record within its value.
pub(super) fn name_of(key: &Key) -> u64 {
    let anchor = key.caller.0[1] ^ key.caller.without_anchor().0[1];
    u64::from(key.limit.member()) << ANCHOR_BITS | anchor >> (u64::BITS - ANCHOR_BITS)
}

/// The field of a key's value, followed by the name of its record.
pub(super) fn address(key: &Key) -> [u8; (CALLER_BYTES + NAME_BYTES) as usize] {
    let mut address = [0; _];
    let (caller, name) = address.split_at_mut(CALLER_BYTES as usize);
    caller.copy_from_slice(&ValueId::of(key).caller.to_bytes());
    write_fields(name, [(name_of(key), NAME_BYTES as usize)]);
    address
}

/// The expiry that an operation needs, in the seconds that records store.
pub(super) fn expiry_of(operation: &Operation) -> u64 {
    operation.expires.0.div_ceil(1_000_000).min(MAX_COMPACT_NUMBER)
}

/// The stamp that a compact record typically has after a charge. `None` if the quota is too large for one.
pub(super) fn stamp(charge: &Operation, epoch: EpochTag) -> Option<[u8; STAMP_BYTES]> {
    let is_bucket = matches!(charge.limit_kind, LimitKind::Meter(Rule::Bucket(..)));
    let fields = [
        (if is_bucket { COMPACT_BUCKET } else { COMPACT }, 1),
        (charge.window_id.0, 5),
        (epoch.0.into(), 4),
        (charge.quota, 4),
        (name_of(&charge.key), NAME_BYTES as usize),
        (expiry_of(charge), 4),
    ];
    let mut stamp = [0; STAMP_BYTES];
    write_fields(&mut stamp, fields);
    (charge.quota <= MAX_COMPACT_NUMBER).then_some(stamp)
}

/// Fills `bytes` with big-endian numbers, each given with its size.
fn write_fields<const N: usize>(mut bytes: &mut [u8], fields: [(u64, usize); N]) {
    for (number, size) in fields {
        let field = bytes.split_off_mut(..size).expect("the fields fit");
        field.copy_from_slice(&number.to_be_bytes()[size_of::<u64>() - size..]);
    }
}

/// A value that the script cannot have written.
#[derive(Debug)]
pub(super) struct Damaged;

/// Removes the first record from `records`. Returns its name, its expiry and its bytes.
fn split_record<'a>(records: &mut &'a [u8]) -> Option<(u64, StoreTime, &'a [u8])> {
    let frame = &mut records.get(FRAME_OFFSET as usize..)?;
    let [name, expiry, tail] = read_fields(frame, [NAME_BYTES as usize, 4, 3])?;
    let bytes = records.split_off(..(RECORD_HEAD_BYTES + tail) as usize)?;
    Some((name, StoreTime(expiry * 1_000_000), bytes))
}

/// Parses a key's unexpired record in a value, which is empty if Redis has none.
pub(super) fn find_record(
    value: &[u8],
    key: &Key,
    now: StoreTime,
) -> Result<Option<Record>, Damaged> {
    let mut records = value.get(FIRST_RECORD as usize - 1..).unwrap_or_default();
    let wanted = name_of(key);
    while !records.is_empty() {
        let (name, expires, bytes) = split_record(&mut records).ok_or(Damaged)?;
        // The fast path ignores an expired record, so that may have pages of holds or of a log, which only Redis reads.
        if name == wanted && expires > now {
            return read_record(bytes).map(Some).ok_or(Damaged);
        }
    }
    Ok(None)
}

/// Parses bytes that are exactly one record.
pub(super) fn read_only_record(mut bytes: &[u8]) -> Option<Record> {
    let (.., record) = split_record(&mut bytes)?;
    read_record(record).filter(|_| bytes.is_empty())
}

/// Parses some records of a value, each with its name. A damaged one does not hide the others.
pub(super) fn read_records(
    mut records: &[u8],
) -> impl Iterator<Item = Result<(u64, Record), Damaged>> {
    std::iter::from_fn(move || {
        if records.is_empty() {
            return None;
        }
        let Some((name, _, bytes)) = split_record(&mut records) else {
            records = &[];
            return Some(Err(Damaged));
        };
        Some(read_record(bytes).map(|record| (name, record)).ok_or(Damaged))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_value_and_a_name_identify_the_key(caller: [u64; 2], limit: u64) {
            let key = Key { caller: Caller(caller), limit: LimitId(limit) };
            prop_assert_eq!(ValueId::of(&key).key_of(name_of(&key)), key);
        }
    }
}
