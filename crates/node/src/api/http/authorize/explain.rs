//! What a gateway's check makes of a request, for `tidegate policy explain`.

use std::sync::Arc;

use tidegate_core::policy::{PolicySet, parse_address};
use tidegate_customers::{CustomerRow, Customers};
use tidegate_listener::{problem::HttpProblem, request::HeaderList};

use super::{
    Gateway, RequestReader,
    header_reader::{EscapedHeaders, HeaderReader},
    original::OriginalRequest,
};
use crate::api::http::attributes::AttributePairs;

/// A request as an operator describes it.
pub struct DescribedRequest<'a> {
    /// `route` is the URI as a client has sent it, and `ip` the address of the gateway's connection.
    pub attributes: &'a [(String, String)],
    /// The headers that the gateway sends.
    pub headers: &'a [(String, String)],
}

impl DescribedRequest<'_> {
    /// Returns the attributes that `/v1/authorize` would check, and the customer's row.
    ///
    /// # Errors
    ///
    /// The response of `/v1/authorize`, if it would reject the request.
    pub fn read(
        &self,
        gateway: &Gateway,
        customers: &Customers,
        policies: &Arc<PolicySet>,
    ) -> Result<(Vec<(String, String)>, CustomerRow), HttpProblem> {
        let fields = self.headers.iter().map(|(name, value)| (&**name, value.as_bytes()));
        let list: HeaderList<'_> = fields.collect();
        let escaped = EscapedHeaders::of(&list);
        let escaped = escaped.as_ref().map(EscapedHeaders::list);
        let mut headers = HeaderReader::new(escaped.as_ref().unwrap_or(&list));

        let mut given: AttributePairs<'_> =
            self.attributes.iter().map(|(name, value)| (name.into(), value.into())).collect();
        let mut take = |wanted: &str, is_valid: fn(&str) -> bool| {
            let (_, value) = self.attributes.iter().find(|it| it.0 == wanted && is_valid(&it.1))?;
            given.retain(|(name, _)| name != wanted);
            Some(value.as_str())
        };
        // Only middleware can send a route that is no path, such as `GetUser`.
        let uri = take("route", |route| route.starts_with('/') || route.contains("://"));
        let method = take("method", |_| true).unwrap_or_default();
        let peer = take("ip", |ip| parse_address(ip).is_some()).and_then(parse_address);

        let mut original = if self.headers.is_empty() {
            OriginalRequest {
                route: uri.map(|uri| gateway.route_of(uri)),
                other_routes: uri.map(|uri| gateway.other_routes(uri)).unwrap_or_default(),
                method: method.into(),
                ip: None,
            }
        } else {
            OriginalRequest::read(&mut headers, &gateway.settings, uri.unwrap_or_default(), method)
        };
        original.ip = peer.map(|peer| gateway.client_address(peer, &mut headers));

        let mut row = CustomerRow::default();
        let reader = RequestReader { gateway, customers, policies: || Arc::clone(policies) };
        let pairs = reader.attributes(headers, original, given, &mut row)?;
        let pairs = pairs.into_iter().filter(|(name, value)| name != "method" || !value.is_empty());
        let pairs = pairs.map(|(name, value)| (name.into_owned(), value.into_owned())).collect();
        Ok((pairs, row))
    }
}
