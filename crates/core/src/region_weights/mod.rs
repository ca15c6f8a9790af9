//! Region weights: each region holds a share of a `strict` quota and spends it without coordination.
//!
//! [`RegionWeights`] divides a quota among the regions, and [`Regions`] is the replicated history of those weights.
//! The base shares of a window never add up to more than its quota (INV-12), even while regions know different
//! versions of the history. Transfers between regions are ordinary [entries](crate::store::Entry).
//!
//! Everything here uses integers, because the model checkers run these same types.

pub use allocation::{AllocationRequest, Inherited};
pub(crate) use regions::ConfigSummary;
pub use regions::Regions;
pub use split::{MAX_REGIONS, MAX_WEIGHT, RegionWeights, RegionWeightsError};

mod allocation;
mod regions;
mod split;
