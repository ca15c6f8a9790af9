//! Key extractors: who sends a request. They are named as those of the crate `tower_governor`.

use hyper::{StatusCode, http::request::Parts};

/// The attributes that identify the sender of a request, as names and values.
pub type RequestKey = Vec<(&'static str, String)>;

/// A request has no key. The layer responds with this status, and sends no check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyMissing(pub StatusCode);

/// Finds the attributes that policies identify a caller by, such as `api_key`, `user`, `tenant` or `ip`.
///
/// A function of the request's head is an extractor. A pair of extractors returns the attributes of both.
pub trait KeyExtractor: Send + Sync + 'static {
    /// The attributes of a request, each name once. An empty value counts as absent.
    ///
    /// # Errors
    ///
    /// If the request must not go on without a key.
    fn extract(&self, request: &Parts) -> Result<RequestKey, KeyMissing>;
}

impl<F> KeyExtractor for F
where
    F: Fn(&Parts) -> Result<RequestKey, KeyMissing> + Send + Sync + 'static,
{
    fn extract(&self, request: &Parts) -> Result<RequestKey, KeyMissing> {
        self(request)
    }
}

impl<A: KeyExtractor, B: KeyExtractor> KeyExtractor for (A, B) {
    fn extract(&self, request: &Parts) -> Result<RequestKey, KeyMissing> {
        let mut key = self.0.extract(request)?;
        key.extend(self.1.extract(request)?);
        Ok(key)
    }
}

/// No attribute: all requests count as those of one caller.
#[derive(Debug, Clone, Copy)]
pub struct GlobalKeyExtractor;

impl KeyExtractor for GlobalKeyExtractor {
    fn extract(&self, _: &Parts) -> Result<RequestKey, KeyMissing> {
        Ok(Vec::new())
    }
}

/// An attribute from a header. Without the header, the attribute is absent.
///
/// A header that is repeated or is not UTF-8 gets a 400.
#[derive(Debug, Clone, Copy)]
pub struct HeaderKeyExtractor {
    /// The name of the header, such as `x-api-key`.
    pub header: &'static str,
    /// The name of the attribute, such as `api_key`.
    pub attribute: &'static str,
}

impl HeaderKeyExtractor {
    /// The attribute `api_key`, from `X-API-Key`.
    pub const API_KEY: Self = Self { header: "x-api-key", attribute: "api_key" };
}

impl KeyExtractor for HeaderKeyExtractor {
    fn extract(&self, request: &Parts) -> Result<RequestKey, KeyMissing> {
        let mut values = request.headers.get_all(self.header).iter();
        let value = values.next().filter(|value| !value.is_empty());
        // The service might authenticate one value, while the limit counts the other.
        if values.next().is_some() {
            return Err(KeyMissing(StatusCode::BAD_REQUEST));
        }
        let Some(value) = value else { return Ok(Vec::new()) };
        // A lossy conversion would merge different keys into one caller.
        let text =
            str::from_utf8(value.as_bytes()).map_err(|_| KeyMissing(StatusCode::BAD_REQUEST))?;
        Ok(vec![(self.attribute, text.to_owned())])
    }
}
