//! Jobs that concern the nodes themselves. Nothing here imports from `usage`.

pub(super) mod admission;
pub(super) mod held_customers;
pub(super) mod override_set;
pub(super) mod overrides;
pub(super) mod reconfigure;
