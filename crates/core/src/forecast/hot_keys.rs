//! Hot keys: a bounded table of demand forecasts.
//!
//! A forecast costs several times what a counter does, and pays only for a key with more than one request under way at
//! a time. Without room for a forecast, the key's limit is decided as a `plain` one.

use super::Forecast;
use crate::{
    ids::Key,
    key_table::KeyTable,
    time::{Micros, MonoTime, Window, WindowId},
};

/// Entries that a full table examines for idle keys.
const ROOM_SWEEP_PLACES: u32 = 64;
/// The shortest time without requests after which a key is idle.
const IDLE_MIN: Micros = Micros::from_secs(10);

#[derive(Debug)]
struct HotKey {
    forecast: Forecast,
    /// When it was last requested, or reported by a peer.
    touched: MonoTime,
    /// It is removed this long after that.
    idle_after: Micros,
}

impl HotKey {
    fn is_idle(&self, now: MonoTime) -> bool {
        now.since(self.touched) > self.idle_after
    }
}

/// The table of hot keys.
#[derive(Debug)]
pub(crate) struct HotKeys {
    table: KeyTable<HotKey>,
    /// How often there was no room.
    refused: u64,
}

impl HotKeys {
    /// An empty table for `keys_max` keys.
    pub(crate) const fn new(keys_max: usize) -> Self {
        Self { table: KeyTable::new(keys_max), refused: 0 }
    }

    /// How often a key found no room.
    pub(crate) const fn refused(&self) -> u64 {
        self.refused
    }

    /// Bytes held.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.table.memory_bytes(|watch| watch.forecast.memory_bytes())
    }

    /// The forecast of a key, if there is one.
    pub(crate) fn get(&self, key: &Key) -> Option<&Forecast> {
        Some(&self.table.get(key)?.forecast)
    }

    /// The forecast of a key, if there is one. Marks the key as in use now.
    pub(crate) fn touch(&mut self, key: &Key, now: MonoTime) -> Option<&mut Forecast> {
        let watch = self.table.get_mut(key)?;
        watch.touched = watch.touched.max(now);
        Some(&mut watch.forecast)
    }

    /// Begins to watch a key, if there is room.
    pub(crate) fn watch(
        &mut self,
        key: &Key,
        window: Window,
        label: WindowId,
        now: MonoTime,
    ) -> Option<&mut Forecast> {
        if self.table.is_full() {
            self.table.sweep_places(ROOM_SWEEP_PLACES, |watch| watch.is_idle(now));
        }
        let idle_after = window.usual_length().times(2).max(IDLE_MIN).min(Micros::from_secs(3_600));
        let new =
            || HotKey { forecast: Forecast::new(window, label, now), touched: now, idle_after };
        let watch = self.table.entry(key, new);
        self.refused += u64::from(watch.is_none());
        Some(&mut watch?.forecast)
    }

    /// Removes idle keys from the next part of the table.
    pub(crate) fn sweep(&mut self, now: MonoTime) {
        self.table.sweep(|watch| watch.is_idle(now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Caller, LimitId};

    fn key(n: u64) -> Key {
        Key { caller: Caller([n, 0]), limit: LimitId(1) }
    }

    #[test]
    fn it_is_bounded_and_forgets_who_is_idle_only() {
        let window = Window::new(Micros::from_secs(1)).expect("a second");
        let mut watched = HotKeys::new(2);
        for n in 0..2 {
            assert!(watched.watch(&key(n), window, WindowId(1), MonoTime(0)).is_some());
        }
        assert!(watched.watch(&key(2), window, WindowId(1), MonoTime(1)).is_none());
        assert_eq!(watched.refused(), 1);
        let later = MonoTime(IDLE_MIN.0 + 2);
        assert!(watched.touch(&key(1), later).is_some());
        assert!(watched.watch(&key(2), window, WindowId(12), later).is_some());
        assert!(watched.get(&key(0)).is_none(), "nobody asked for it");
        assert!(watched.get(&key(1)).is_some() && watched.get(&key(2)).is_some());
    }
}
