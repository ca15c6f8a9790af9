//! The MessagePack subset that the scripts use: integers, strings and lists.

use rmp::{
    Marker, decode,
    encode::{self, ByteBuf},
};
use tidegate_core::store::MAX_COUNT;

/// Writes values one after the other.
pub(super) struct Packer(ByteBuf);

impl Packer {
    pub(super) fn with_capacity(bytes: usize) -> Self {
        Self(ByteBuf::with_capacity(bytes))
    }

    /// Begins a list. The next `items` values are in it.
    pub(super) fn list(&mut self, items: usize) {
        let Ok(_) = encode::write_array_len(&mut self.0, items as u32);
    }

    /// Writes a string, which in Lua has arbitrary bytes.
    pub(super) fn bytes(&mut self, bytes: &[u8]) {
        let Ok(_) = encode::write_str_len(&mut self.0, bytes.len() as u32);
        self.0.as_mut_vec().extend_from_slice(bytes);
    }

    /// Writes numbers, each at most [`MAX_COUNT`]: Lua cannot represent larger integers exactly.
    pub(super) fn numbers(&mut self, numbers: &[u64]) {
        for &number in numbers {
            // Most are small, and then their own encoding.
            if let Ok(small @ ..128) = u8::try_from(number) {
                self.0.as_mut_vec().push(small);
            } else {
                let Ok(_) = encode::write_uint(&mut self.0, MAX_COUNT.min(number));
            }
        }
    }

    /// Writes a whole list of numbers.
    pub(super) fn list_of(&mut self, numbers: &[u64]) {
        self.list(numbers.len());
        self.numbers(numbers);
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        self.0.as_slice()
    }

    /// Appends values that are already packed.
    pub(super) fn append(&mut self, other: &Self) {
        self.0.as_mut_vec().extend_from_slice(other.as_bytes());
    }

    /// Removes what was written from this offset on.
    pub(super) fn truncate(&mut self, offset: usize) {
        self.0.as_mut_vec().truncate(offset);
    }

    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.0.into_vec()
    }
}

/// Reads values one after the other. Each method returns `None` if the next value is of another kind.
pub(super) struct Unpacker<'a>(pub(super) &'a [u8]);

impl<'a> Unpacker<'a> {
    pub(super) const fn is_at_end(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn number(&mut self) -> Option<u64> {
        decode::read_int(&mut self.0).ok()
    }

    pub(super) fn signed(&mut self) -> Option<i64> {
        decode::read_int(&mut self.0).ok()
    }

    /// Reads the start of a list, and returns how many values it has.
    pub(super) fn list(&mut self) -> Option<usize> {
        let items = decode::read_array_len(&mut self.0).ok()? as usize;
        // Each value takes at least one byte.
        (items <= self.0.len()).then_some(items)
    }

    /// Whether the next value is a list.
    pub(super) fn is_at_list(&self) -> bool {
        let marker = self.0.first().copied().map(Marker::from_u8);
        matches!(marker, Some(Marker::FixArray(_) | Marker::Array16 | Marker::Array32))
    }

    pub(super) fn list_of_numbers(&mut self) -> Option<Vec<u64>> {
        let items = self.list()?;
        let mut numbers = Vec::with_capacity(items);
        for _ in 0..items {
            numbers.push(self.number()?);
        }
        Some(numbers)
    }

    /// Skips the next value.
    pub(super) fn skip(&mut self) -> Option<()> {
        let mut left = 1;
        while left > 0 {
            left -= 1;
            match Marker::from_u8(*self.0.first()?) {
                _ if self.is_at_list() => left += self.list()?,
                Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32 => {
                    self.bytes()?;
                }
                Marker::F32 => _ = self.0.split_off(..5)?,
                Marker::F64 => _ = self.0.split_off(..9)?,
                _ => _ = decode::read_int::<i128, _>(&mut self.0).ok()?,
            }
        }
        Some(())
    }

    /// Reads a string, which in Lua has arbitrary bytes.
    pub(super) fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = decode::read_str_len(&mut self.0).ok()? as usize;
        self.0.split_off(..length)
    }
}
