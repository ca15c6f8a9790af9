//! Policies: which requests they match, whom they count, and under which limits.
//!
//! The feature `parse` adds the file formats and spelling suggestions, whose libraries need `std`. The engine does not
//! enable it.
#![no_std]
#![cfg_attr(not(feature = "parse"), allow(dead_code, reason = "only the parser builds policies"))]

extern crate alloc;
#[cfg(feature = "parse")]
extern crate std;

pub use algorithms::{Algorithm, AlgorithmKind};
pub use attributes::{Attributes, attribute};
pub use budget::{CheckBudget, MatchBudget};
pub use canary::SHARE_ALL;
pub use columns::{resembled_column, spelled_as};
pub use compiled::{IPV6_PREFIX, Policy};
pub use condition::Condition;
pub use contract::AppliedLimit;
pub use credential::{API_KEY, BEARER, credential_forms, split_credential};
pub use definition::PolicyDefinition;
#[cfg(feature = "parse")]
pub use descriptors::{DescriptorDocument, DescriptorTable, Located};
pub use descriptors::{
    DescriptorEntry, DescriptorMatch, DescriptorRule, DescriptorSettings, Descriptors, Domain,
    DomainSettings, Rate, TimeUnit,
};
pub use directory::{CUSTOMER, DirectoryOutline, Lookup, QUOTA_PREFIX, is_valid_date};
pub use discard::BilledCount;
pub use enforcement::Enforcement;
pub use error::PolicyError;
pub use explain::{ExplainedLimit, PolicyExplanation, QuotaSource};
pub use failure::OnStoreFailure;
pub use folding::{FoldedRoute, lower_case};
pub use glob::{Glob, GlobError, MAX_GLOB_BYTES};
pub use host::normal_host;
pub use labels::{MAX_LABEL_BYTES, MAX_LABELS};
pub use limit::{Consistency, Limit, MAX_QUOTA, Scope};
#[cfg(feature = "parse")]
pub use load::{DomainTable, PolicyFile, json_schema, too_deep, unknown_field_hint};
pub use network::{IpNetwork, IpNetworkError, KeyPrefix, counted_address, parse_address};
pub use overrides::{Override, Overrides};
pub use patterns::{Patterns, ValuePattern};
pub use quotas::{Adjustment, Adjustments, QuotaError, Tier};
pub use request::{RequestLimit, RequestLimitError};
pub use routes::CostRule;
pub use row_table::{ClientRow, RowChange, RowTable};
pub use rows::{InvalidRows, QuotaReader, RowError};
pub use runtime::{
    MAX_RUNTIME_OVERRIDES, MatchCount, RuntimeOverride, RuntimeOverrideError, Selector,
};
pub use set::PolicySet;
pub use spec::{Counting, LimitSpec};
pub use status::{ParseStatusError, StatusPattern};
pub use syntax::{
    MAX_ATTRIBUTE_BYTES, MAX_ATTRIBUTES, MAX_FILE_BYTES, MAX_LIMITS, MAX_NAME_CHARS, MAX_POLICIES,
    MAX_WAIT, SyntaxError, parse_millionths, parse_percent, percent_text,
};
pub use units::{Costs, UnknownUnit, cost_in};
pub use until::{MAX_EXPIRY_DELAY, Until};
pub use warnings::likely_attribute;

use attributes::{canonical_value, matched_value};
use compiled::Origin;
use quotas::AdjustedLimit;

mod ad_hoc;
mod algorithms;
mod anchor;
mod attributes;
mod ban;
mod billing;
mod budget;
mod canary;
mod columns;
mod compiled;
mod condition;
mod contract;
mod credential;
mod credit;
mod definition;
mod descriptors;
mod directory;
mod discard;
mod enforcement;
mod error;
mod explain;
mod failure;
mod fingerprint;
mod folding;
mod glob;
mod hash;
mod host;
mod identity;
mod labels;
mod limit;
#[cfg(feature = "parse")]
mod load;
mod match_index;
mod matching_cost;
mod memo;
mod network;
mod overrides;
#[doc(hidden)]
pub mod path;
mod patterns;
mod precedence;
mod quotas;
mod request;
mod requirements;
mod routes;
mod row_table;
mod rows;
mod runtime;
mod set;
mod spec;
mod status;
mod suggest;
mod syntax;
mod units;
mod unknown_tier;
mod until;
mod warnings;
