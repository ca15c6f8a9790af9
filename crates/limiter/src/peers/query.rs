//! The form of queries between nodes. Each job defines its own, and `fleet/dispatch.rs` lists them all.

use std::time::Duration;

use bincode::{Decode, Encode};
use tidegate_core::finality::Process;

use super::RegionError;
use crate::codec;

/// A request that one node of a region responds to. Limits and callers are identified by their raw IDs.
pub(crate) trait Query: Encode + Sync {
    /// Identifies it on the wire.
    const NAME: &str;
    /// Whether another node may be tried after one has failed with it.
    const IS_REPEATABLE: bool = true;
    type Response: Encode + Decode<()> + Send;

    fn to_request(&self) -> Request
    where
        Self: Sized,
    {
        let (name, body) = (Self::NAME.to_owned(), codec::encode(self));
        Request { name, body, is_repeatable: Self::IS_REPEATABLE, every_node: None }
    }

    fn read_response(bytes: &[u8]) -> Result<Self::Response, RegionError> {
        read(bytes)
    }
}

/// A query as it travels.
#[derive(Debug, Clone, Encode, Decode)]
pub(crate) struct Request {
    pub(crate) name: String,
    pub(crate) body: Vec<u8>,
    pub(super) is_repeatable: bool,
    /// If it is for [`EveryNode`], the time that each has.
    pub(super) every_node: Option<Duration>,
}

impl Request {
    /// Returns the query, if it is a `Q`.
    pub(crate) fn to_query<Q: Query + Decode<()>>(&self) -> Option<Q> {
        (self.name == Q::NAME).then(|| codec::decode(&self.body)).flatten()
    }
}

/// Has the responding node put a query to itself and to its connected siblings.
#[derive(Encode)]
pub(crate) struct EveryNode<Q> {
    pub(crate) query: Q,
    /// How long a sibling may take.
    pub(crate) within: Duration,
}

impl<Q: Query> Query for EveryNode<Q> {
    const NAME: &str = Q::NAME;
    type Response = NodeResponses<Q::Response>;

    fn to_request(&self) -> Request {
        Request { every_node: Some(self.within), ..self.query.to_request() }
    }

    fn read_response(bytes: &[u8]) -> Result<Self::Response, RegionError> {
        Ok(read::<NodeResponses<Vec<u8>>>(bytes)?.decode::<Q>())
    }
}

/// The responses of a region's nodes.
#[derive(Encode, Decode)]
pub(crate) struct NodeResponses<T> {
    pub(crate) results: Vec<(Process, Result<T, RegionError>)>,
    /// Whether a node has no result because it stopped or crashed meanwhile.
    pub(super) has_departures: bool,
}

impl NodeResponses<Vec<u8>> {
    pub(super) fn decode<Q: Query>(self) -> NodeResponses<Q::Response> {
        let decode = |result: Result<Vec<u8>, _>| Q::read_response(&result?);
        let results = self.results.into_iter().map(|(node, result)| (node, decode(result)));
        NodeResponses { results: results.collect(), has_departures: self.has_departures }
    }
}

impl<T> NodeResponses<T> {
    /// Whether every node that was asked has succeeded.
    pub(crate) fn is_complete(&self) -> bool {
        !self.has_departures && self.results.iter().all(|(_, result)| result.is_ok())
    }

    /// The responses of the nodes that have succeeded.
    pub(crate) fn successes(self) -> impl Iterator<Item = T> {
        self.results.into_iter().filter_map(|(_, result)| result.ok())
    }
}

/// Decodes a peer's message. Some senders can do without a response, so a failure is also logged.
pub(crate) fn read<T: Decode<()>>(bytes: &[u8]) -> Result<T, RegionError> {
    codec::decode(bytes).ok_or_else(RegionError::undecodable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Encode)]
    struct CountQuery;

    impl Query for CountQuery {
        const NAME: &str = "count";
        type Response = u64;
    }

    #[test]
    fn an_unreadable_response_or_a_departure_is_not_complete() {
        let receive = |bodies: &[&[u8]], has_departures| {
            let result =
                |body: &&[u8]| (Process { node: "eu/a".into(), boot: 1 }, Ok(body.to_vec()));
            let sent =
                NodeResponses { results: bodies.iter().map(result).collect(), has_departures };
            let all = EveryNode::<CountQuery>::read_response(&codec::encode(&sent)).unwrap();
            (all.is_complete(), all.successes().collect::<Vec<_>>())
        };
        assert_eq!(receive(&[&[7], &[8]], false), (true, vec![7, 8]));
        assert_eq!(receive(&[&[7], &[8, 8]], false), (false, vec![7]));
        assert_eq!(receive(&[&[7]], true), (false, vec![7]));
    }
}
