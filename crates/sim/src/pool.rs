//! A pool of entries for things under way, named by small numbers that are reused.

/// A list with reusable entries.
#[derive(Debug)]
pub(crate) struct EntryPool<T> {
    slots: Vec<Option<T>>,
    free: Vec<usize>,
}

impl<T> Default for EntryPool<T> {
    fn default() -> Self {
        Self { slots: Vec::new(), free: Vec::new() }
    }
}

impl<T> EntryPool<T> {
    /// Stores `value` and returns its entry's number.
    pub(crate) fn insert(&mut self, value: T) -> usize {
        if let Some(at) = self.free.pop() {
            self.slots[at] = Some(value);
            return at;
        }
        self.slots.push(Some(value));
        self.slots.len() - 1
    }

    /// The value of an entry.
    pub(crate) fn get_mut(&mut self, at: usize) -> Option<&mut T> {
        self.slots.get_mut(at)?.as_mut()
    }

    /// Removes a value; its entry is free.
    pub(crate) fn remove(&mut self, at: usize) -> Option<T> {
        let value = self.slots.get_mut(at)?.take()?;
        self.free.push(at);
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_are_used_again() {
        let mut slots = EntryPool::default();
        let (a, b) = (slots.insert('a'), slots.insert('b'));
        assert_eq!(slots.remove(a), Some('a'));
        assert_eq!(slots.remove(a), None);
        assert_eq!(slots.insert('c'), a);
        assert_eq!(slots.get_mut(a), Some(&mut 'c'));
        assert_eq!(slots.get_mut(b), Some(&mut 'b'));
    }
}
