//! OpenAPI schemas for the keywords in requests and responses.

#![allow(dead_code, reason = "these types exist only for their schemas")]

use tidegate_core::policy;
use utoipa::{
    PartialSchema, ToSchema,
    openapi::{ObjectBuilder, RefOr, Schema, Type},
};

/// Whether usage is counted per region or globally.
#[derive(ToSchema)]
#[schema(rename_all = "snake_case")]
pub(in crate::api) enum Scope {
    Region,
    Global,
}

/// The consistency mode of a global limit. Regional limits have none.
#[derive(ToSchema)]
#[schema(rename_all = "snake_case")]
pub(super) enum Consistency {
    Eventual,
    Strict,
}

/// [Why](http-behaviour.md#reasons) the request was denied, or decided without the store.
#[derive(ToSchema)]
#[schema(rename_all = "snake_case")]
pub(super) enum Reason {
    Limit,
    QuotaElsewhere,
    CostExceedsLimit,
    MaxReserve,
    TooManyReservations,
    Blocked,
    UnknownKey,
    Banned,
    StoreUnavailable,
    Overload,
    StoreRecovering,
}

pub(super) struct Algorithm;

impl PartialSchema for Algorithm {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .schema_type(Type::String)
            .description(Some("The rate limiting algorithm."))
            .enum_values(Some(policy::Algorithm::NAMES))
            .into()
    }
}

impl ToSchema for Algorithm {}
