//! Jobs that read, move or protect callers' usage across nodes.

pub(super) mod barrier;
pub(super) mod billed_usage;
pub(super) mod choice;
pub(super) mod credits;
pub(super) mod free;
pub(super) mod handoff;
pub(super) mod incidents;
pub(super) mod label_replication;
pub(super) mod orphans;
pub(super) mod queries;
pub(super) mod resets;
pub(super) mod review;
pub(super) mod snapshot_move;
pub(super) mod threshold_events;
pub(super) mod unstored;
