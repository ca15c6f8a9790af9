//! JSON value types used in checks.

use std::{borrow::Cow, fmt};

use serde::{
    Deserialize,
    de::{Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor},
};
use tidegate_core::policy::RequestLimit;
use utoipa::ToSchema;

use crate::api::http::keywords::{Algorithm, Scope};

/// A limit supplied with the request.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields, expecting = "an object with `name` and `quota`")]
#[schema(as = RequestLimit)]
pub(crate) struct LimitObject {
    /// The name of one of the policy's limits, or a new name.
    name: String,
    /// The number of units allowed per window. 0 blocks the caller.
    quota: u64,
    /// The window, such as `1m` or `month`. Required for a new limit.
    window: Option<String>,
    #[schema(value_type = Option<Algorithm>)]
    algorithm: Option<String>,
    /// The bucket's capacity.
    burst: Option<u64>,
    /// How long a caller who exceeds the limit is denied, from `1ms` to `400d`.
    ban: Option<String>,
    /// Whether usage is counted per region or globally.
    #[schema(value_type = Option<Scope>)]
    scope: Option<String>,
    /// Required if several policies match.
    policy: Option<String>,
}

impl From<LimitObject> for RequestLimit {
    fn from(object: LimitObject) -> Self {
        let mut limit = Self::new(object.name, object.quota);
        limit.policy = object.policy;
        limit.window = object.window;
        limit.algorithm = object.algorithm;
        limit.burst = object.burst;
        limit.ban = object.ban;
        limit.scope = object.scope;
        limit
    }
}

/// A string, borrowed where it has no escapes.
#[derive(Deserialize)]
#[serde(transparent)]
pub(super) struct Text<'a>(#[serde(borrow)] pub(super) Cow<'a, str>);

/// Any JSON value. Only the types that are valid in a check keep their contents.
pub(super) enum Leaf<'a> {
    Text(Cow<'a, str>),
    Whole(u64),
    Other(&'static str),
}

impl fmt::Display for Leaf<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(_) => f.write_str("a string"),
            Self::Whole(number) => write!(f, "{number}"),
            Self::Other(kind) => f.write_str(kind),
        }
    }
}

impl<'de> Deserialize<'de> for Leaf<'de> {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        json.deserialize_any(LeafVisitor)
    }
}

struct LeafVisitor;

impl<'de> Visitor<'de> for LeafVisitor {
    type Value = Leaf<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_borrowed_str<E>(self, text: &'de str) -> Result<Leaf<'de>, E> {
        Ok(Leaf::Text(Cow::Borrowed(text)))
    }

    fn visit_str<E>(self, text: &str) -> Result<Leaf<'de>, E> {
        Ok(Leaf::Text(Cow::Owned(text.to_owned())))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Leaf<'de>, E> {
        Ok(Leaf::Whole(number))
    }

    fn visit_i64<E>(self, _: i64) -> Result<Leaf<'de>, E> {
        Ok(Leaf::Other("a negative number"))
    }

    fn visit_f64<E>(self, _: f64) -> Result<Leaf<'de>, E> {
        Ok(Leaf::Other("a number that is not whole or too large"))
    }

    fn visit_bool<E>(self, _: bool) -> Result<Leaf<'de>, E> {
        Ok(Leaf::Other("true or false"))
    }

    fn visit_unit<E>(self) -> Result<Leaf<'de>, E> {
        Ok(Leaf::Other("null"))
    }

    fn visit_seq<S: SeqAccess<'de>>(self, mut seq: S) -> Result<Leaf<'de>, S::Error> {
        while seq.next_element::<IgnoredAny>()?.is_some() {}
        Ok(Leaf::Other("an array"))
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<Leaf<'de>, M::Error> {
        while map.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
        Ok(Leaf::Other("an object"))
    }
}
