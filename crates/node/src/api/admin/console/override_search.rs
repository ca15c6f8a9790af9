//! `POST /v1/overrides/search`: the run-time overrides of a caller, or of one value.
//!
//! Most values are stored only as keyed hashes, so the page cannot compare them itself.

use std::collections::{BTreeMap, BTreeSet};

use axum::{Extension, extract::State, http::StatusCode, response::Response};
use serde::{Deserialize, Serialize};
use tidegate_customers::Customers;
use tidegate_limiter::fleet::{Fleet, ListedOverride, OverrideEffect};
use tidegate_listener::response;

use crate::api::admin::{json_body::JsonBody, selector::as_attributes};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::api::admin) struct OverrideQuery {
    #[serde(default)]
    attributes: BTreeMap<String, String>,
    /// A value to try for every other attribute.
    value: Option<String>,
}

#[derive(Serialize)]
struct FoundOverrides {
    overrides: Vec<ListedOverride>,
    /// The attributes that have blocks, but no value in the query.
    unchecked: BTreeSet<String>,
}

pub(in crate::api::admin) async fn search(
    State(fleet): State<Fleet>,
    Extension(customers): Extension<Customers>,
    JsonBody(OverrideQuery { mut attributes, value }): JsonBody<OverrideQuery>,
) -> Response {
    attributes.extend(customers.find(&as_attributes(&attributes)).shown().unwrap_or_default());
    let mut overrides =
        fleet.overrides.find(|name| attributes.get(name).or(value.as_ref()).map(String::as_str));

    // The value may be a key, and the overrides of its customer apply to it too.
    let row = customers.by().zip(value.as_deref()).and_then(|key| customers.find(&[key]).shown());
    let of_row = fleet.overrides.find(|name| row.as_ref()?.get(name).map(String::as_str));
    overrides.retain(|entry| of_row.iter().all(|other| other.id != entry.id));
    overrides.extend(of_row);

    let blocks = fleet.overrides.select(|entry| {
        entry.effect == OverrideEffect::Block
            && value.is_none()
            && !attributes.contains_key(&entry.attribute)
    });
    let unchecked = blocks.into_iter().map(|entry| entry.attribute).collect();
    response::json(StatusCode::OK, &FoundOverrides { overrides, unchecked })
}
