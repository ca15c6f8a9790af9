//! The means to reach other nodes, and operations on the nodes themselves. Nothing here imports from `usage`.

pub(super) mod admission;
pub(super) mod error;
pub(super) mod held_customers;
pub(super) mod messages;
pub(super) mod override_set;
pub(super) mod overrides;
pub(super) mod reconfigure;
pub(super) mod routing;
pub(super) mod stored_list;
