//! The script sources, and the constants shared between Rust and Lua.

use tidegate_core::{
    algorithm,
    ids::{Caller, RegionNumber, StoreEpoch},
    store,
};

use super::script::{LuaScript, StaticScript};

pub(super) static STEP: StaticScript = StaticScript::new(|| LuaScript::new(assemble(STEP_SCRIPT)));
pub(super) static UPKEEP: StaticScript =
    StaticScript::new(|| LuaScript::new(assemble(UPKEEP_SCRIPT)));

pub(super) static CATALOG: StaticScript =
    StaticScript::new(|| LuaScript::new(assemble(CATALOG_SCRIPT)));

/// The cost of reading a page of records or annotations, in plain charges.
pub(super) const PAGE_COST: u32 = 128;

/// Estimates the cost of any other upkeep or catalog call, in plain charges.
pub(super) const fn script_cost(keys: &[Vec<u8>]) -> u32 {
    8 + keys.len() as u32
}

/// The script that applies commands: a Lua port of the core's `step`.
pub(super) const STEP_SCRIPT: &str = include_str!("step.lua");
/// The script for markers, pages of records and memory.
pub(super) const UPKEEP_SCRIPT: &str = include_str!("upkeep.lua");
/// The script for annotations, rankings and events.
const CATALOG_SCRIPT: &str = include_str!("catalog.lua");

macro_rules! files {
    ($($path:literal,)*) => { &[$(($path, include_str!($path))),*] };
}

/// The files that a script may include, by path.
const FRAGMENTS: &[(&str, &str)] = files![
    "claim.lua",
    "clock.lua",
    "marker.lua",
    "pages.lua",
    "part.lua",
    "space.lua",
    "step/allowance.lua",
    "step/any.lua",
    "step/arguments.lua",
    "step/charge_record.lua",
    "step/charge_value.lua",
    "step/charges.lua",
    "step/epoch.lua",
    "step/extended.lua",
    "step/finish.lua",
    "step/general/bucket.lua",
    "step/general/counts.lua",
    "step/general/demand_shares.lua",
    "step/general/entries.lua",
    "step/general/escrow.lua",
    "step/general/holds.lua",
    "step/general/idempotency.lua",
    "step/general/lists.lua",
    "step/general/merge.lua",
    "step/general/meters.lua",
    "step/general/operations.lua",
    "step/general/records.lua",
    "step/general/reports.lua",
    "step/general/reservations.lua",
    "step/general/sliding_log.lua",
    "step/general/sliding_window.lua",
    "step/general/staged_writes.lua",
    "step/general/step.lua",
    "step/last_tenth.lua",
    "step/merges.lua",
    "step/parts.lua",
    "step/response.lua",
    "step/sliding_window.lua",
    "step/terms.lua",
    "step/values.lua",
    "step/write_value.lua",
    "unreadable.lua",
    "value.lua",
];

/// Returns a script as Redis runs it, with each line `--#include PATH` replaced by that file. Redis has no `require`.
pub(super) fn assemble(script: &str) -> String {
    let expanded = script.split_inclusive('\n').map(|line| {
        let Some(path) = line.trim().strip_prefix("--#include ") else { return line };
        FRAGMENTS.iter().find(|(known, _)| *known == path).expect("it is listed in FRAGMENTS").1
    });
    with_numbers(&expanded.collect::<String>())
}

/// Replaces the names of [`NUMBERS`] by their values, unless they begin a string. As local variables, they would cost
/// each call a quarter of its time: Lua allocates every outer variable that a function uses.
fn with_numbers(script: &str) -> String {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '_';
    let mut text = String::with_capacity(script.len());
    for piece in script.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        let may_be_name = word.starts_with(char::is_uppercase) && !text.ends_with('\'');
        match may_be_name.then(|| NUMBERS.iter().find(|(name, _)| *name == word)).flatten() {
            Some((_, value)) => text += &piece.replace(word, &value.to_string()),
            None => text += piece,
        }
    }
    text
}

/// Defines each number as a constant of this module, and lists it in [`NUMBERS`].
macro_rules! script_constants {
    ($($(#[$comment:meta])* $name:ident = $value:literal;)*) => {
        $($(#[$comment])* pub(super) const $name: u64 = $value;)*

        /// The numbers that the scripts know by name.
        const NUMBERS: &[(&str, u64)] = &[$((stringify!($name), $name)),*];
    };
}

script_constants! {
    // Operation kinds.
    PEEK = 0;
    CHARGE = 1;
    REFRESH = 2;
    TRANSFER = 3;
    REFUND = 4;
    SETTLE = 5;
    RESET = 6;
    CONFIRM = 7;
    REPORT = 8;
    EXTEND = 9;
    MERGE = 10;

    // Limit kinds. A record's meter starts with SLIDING_LOG or BUCKET.
    COUNT = 0;
    SLIDING_WINDOW = 1;
    SLIDING_LOG = 2;
    BUCKET = 3;
    CONCURRENCY = 4;
    STRICT = 5;

    // The action taken when an unsettled hold expires. Also stored in records.
    EXPIRY_REFUND = 0;
    EXPIRY_ROLLBACK = 1;
    EXPIRY_CHARGE = 2;
    EXPIRY_LAPSED = 3;

    // Whether a refund may return less than its amount.
    SHORTFALL_ALLOWED = 0;
    SHORTFALL_UNLESS_LOST = 1;
    SHORTFALL_FORBIDDEN = 2;

    // The bits of a charge's flags, and of an operation's. The scripts test them by arithmetic, which is cheaper than
    // a call of `bit.band`, and relies on there being two.
    FLAG_ENFORCE = 1;
    /// The high bit of a fast-path charge.
    FLAG_DEMAND_CAP = 2;
    /// The high bit of a general operation.
    FLAG_ACCEPTS_LAPSED = 2;

    // Reply codes, in addition to 1 for admitted and 0 for denied.
    WRONG_WINDOW = 2;
    REPEATED = 3;
    IDEMPOTENCY_MISMATCH = 4;

    // The detail of an operation's reply: none, a status, or whether the store lets a `strict` request spend.
    NO_DETAIL = 0;
    STATUS = 1;
    OPEN = 2;
    RECOVERING = 3;
    STALE_WEIGHTS = 4;
    /// The detail of a fast-path report, whose reply the node builds.
    REPLAY = 5;
    /// Precedes the detail if the operation has refunded anything, and is followed by the amount.
    WITH_REFUND = 6;

    // The first byte of a value, and of an annotation.
    VALUE_VERSION = 15;
    ANNOTATION = 12;
    // The kinds of records.
    COMPACT = 1;
    COMPACT_BUCKET = 2;
    GENERAL = 3;
    /// The first value of an idempotency record.
    OUTCOME_VERSION = 4;
    // The largest count of a compact record, its largest quota (and any record's largest expiry), and its largest window ID.
    MAX_COMPACT_COUNT = 16_777_215;
    MAX_COMPACT_NUMBER = 4_294_967_295;
    MAX_COMPACT_WINDOW_ID = 1_099_511_627_775;
    /// Larger counts take the general step, which saturates its sums.
    MAX_FAST_COUNT = 1_000_000_000_000_000;
    /// The position of a value's first record, counted from 1.
    FIRST_RECORD = 6;
    /// The bytes of a record that precede its name.
    FRAME_OFFSET = 14;
    // The sizes of a record's name and of all that precedes its tail, of a level, and of an entry and its name.
    NAME_BYTES = 6;
    RECORD_HEAD_BYTES = 33;
    LEVEL_BYTES = 21;
    ENTRY_BYTES = 16;
    ENTRY_NAME_BYTES = 13;
    /// The periods by which a hash's TTL is extended.
    PERIOD_SECONDS = 300;

    // The indices of the values in the terms of a charge.
    TERM_STAMP = 2;
    TERM_NAME = 3;
    TERM_EXPIRY = 4;
    TERM_WINDOW_ID = 5;
    TERM_QUOTA = 6;
    TERM_COST = 7;
    TERM_MAX_USED = 8;
    TERM_SAFE_USAGE = 9;
    TERM_NOT_BEFORE = 10;
    TERM_FLAGS = 11;
    TERM_POSITION = 12;
    TERM_LIMIT_KIND = 13;
    TERM_PARAMETERS = 14;

    /// The length of a value's field. Longer fields have the pages of holds and logs.
    CALLER_BYTES = 16;
    /// The bytes that a field takes beside its value: its name, its slot in the hashtable, and rounding.
    FIELD_OVERHEAD = 80;
    /// The bytes that a hash takes beside its fields: its key, the padding of its header, and its entry in the list.
    HASH_OVERHEAD = 600;
    /// The index of the first hash in the step's keys.
    FIRST_HASH = 3;
    /// How long a marker keeps an idle node's write count: two hours, in microseconds.
    CALL_RETENTION = 7_200_000_000;
    /// A shard has a list of check IDs for each second, named by a letter from `a` on.
    FIRST_ID_LIST = 97;
    /// The number of names. A list expires before its name is used again.
    ID_LISTS = 16;
    ID_LIST_SECONDS = 10;
    // The sizes of a node's field in the marker: of its name, and of its call count and time.
    NODE_BYTES = 8;
    CALLS_BYTES = 16;

    // The bounds of the catalog, and how long its queue outlasts the last event: four days.
    MAX_RANKED = 512;
    MAX_EVENTS = 100_000;
    QUEUE_SECONDS = 345_600;

    // Constants of the core.
    LOCAL_REGION = 0;
    NO_REGION = 4_294_967_295;
    RECOVERY_TIMEOUT = 25_000_000;
    MAX_ENTRIES = 16_384;
    MAX_HOLDS = 1_000;
    MAX_ENDED_HOLDS = 16;
    LAPSED_RETENTION = 900_000_000;
    MAX_COUNT = 9_007_199_254_740_991;
    MAX_WASTED_RANGE = 4_503_599_627_370_496;
    MIN_RANGE_PER_HELD_UNIT = 4_294_967_296;
    MAX_TICKS = 1_048_576;
    EPOCH_GAP = 1;
    MAX_DRAINS = 345_600_000_000_000;
    MAX_LOG_ENTRIES = 1_000;
}

const _: () = assert!(
    CALLER_BYTES == size_of::<Caller>() as u64
        && MAX_RANKED == crate::catalog::MAX_RANKED as u64
        && MAX_EVENTS == crate::catalog::MAX_EVENTS as u64
        && LOCAL_REGION == RegionNumber::LOCAL.0 as u64
        && NO_REGION == RegionNumber::NONE.0 as u64
        && RECOVERY_TIMEOUT == store::RECOVERY_TIMEOUT.0
        && MAX_ENTRIES == store::MAX_ENTRIES as u64
        && MAX_HOLDS == store::MAX_HOLDS as u64
        && MAX_ENDED_HOLDS == store::MAX_ENDED_HOLDS as u64
        && LAPSED_RETENTION == store::LAPSED_RETENTION.0
        && MAX_COUNT == store::MAX_COUNT
        && MAX_WASTED_RANGE == store::MAX_WASTED_RANGE
        && MIN_RANGE_PER_HELD_UNIT == store::MIN_RANGE_PER_HELD_UNIT
        && EPOCH_GAP == StoreEpoch::APART
        && MAX_DRAINS == algorithm::MAX_DRAINS.0
        && MAX_LOG_ENTRIES == algorithm::MAX_LOG_QUOTA,
    "the script has other constants than the core"
);

#[cfg(test)]
mod tests {
    use std::{fs, process::Command};

    use super::*;

    /// A fragment cannot be linted alone, because it uses the local variables of those before it.
    #[test]
    #[ignore = "needs Luacheck: scripts/internal/lint"]
    fn assembled_scripts_pass_luacheck() {
        let directory = tempfile::tempdir().unwrap();
        let scripts = [
            ("step.lua", STEP_SCRIPT),
            ("upkeep.lua", UPKEEP_SCRIPT),
            ("catalog.lua", CATALOG_SCRIPT),
            ("inspect.lua", include_str!("inspect.lua")),
        ];
        for (name, script) in scripts {
            fs::write(directory.path().join(name), assemble(script)).unwrap();
        }

        let output = Command::new("luacheck")
            .args(["--config", concat!(env!("CARGO_MANIFEST_DIR"), "/../../.luacheckrc")])
            .args(["--std", "lua51+redis", "--no-color"])
            .arg(directory.path())
            .output()
            .expect("luacheck is installed");
        assert!(
            output.status.success(),
            "{}{}\nThe line numbers refer to the files in {}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr),
            directory.keep().display()
        );
    }
}
