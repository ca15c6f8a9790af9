//! Rights: what a region may spend of a global limit on its own, so that all together never exceed it.
//!
//! [`RegionWeights`] divides a quantity among the configured regions, and [`RegionShares`] track how a region's part changes
//! with them. A [`RightsAccount`] holds what a region has given to others and received from them. Only the store's
//! atomic step changes it. The store's [`Roster`] lists the sessions that may spend. A store that has lost its data
//! waits for these. What a node does with them is in `engine/rights`.
//!
//! What must hold, checked by the tests beside the types and by model checkers (and where one node can, for every reply
//! of the store, see [`invariants`](crate::invariants)):
//!
//! - INV-12 *Split*: the bases of all regions add up to the quantity;
//! - INV-13 *Covered*: in a store, spent and given are at most base, received and overdraft;
//! - INV-14 *Given first*: no region has received more than its giver has counted as given;
//! - INV-15 *Forfeited*: nothing is spent in windows of which a store may lack use.
//!
//! All of it is integers, since the model checkers use these very types.

pub use account::RightsAccount;
pub use regions::Regions;
pub(crate) use regions::{ConfigSummary, WindowSplit};
pub use roster::{MemberList, RegionFacts, Roster, RosterChange, SessionSet};
pub use row::RegionTotals;
pub use shares::{RegionConfigs, RegionShare, RegionShares, ShareWeights, StoreConfig};
pub use split::{REGIONS_MAX, RegionWeights, RegionWeightsError, WEIGHT_MAX};

mod account;
mod regions;
mod roster;
mod row;
mod shares;
mod split;
