//! Redirections and similar errors of a cluster's servers. They mean that a command was not applied: its slot is on
//! another server, or is being moved.

use redis::{ErrorKind, RedisError, ServerErrorKind};

use super::slot_map::Address;

/// Where to send the command instead. It was certainly not applied.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Redirect {
    /// `MOVED`: to the server that has the slot; `None` if the address cannot be parsed.
    Moved(Option<Address>),
    /// `ASK`: this once, to the server that the slot is moving to.
    Ask(Option<Address>),
    /// `TRYAGAIN`: a little later, since only some of the keys have moved.
    TryAgain,
    /// `CLUSTERDOWN`: no server has the slot.
    Down,
}

/// Whether an error is a [`Redirect`].
pub(in crate::redis) fn is_redirect(error: &RedisError) -> bool {
    use ServerErrorKind::{Ask, ClusterDown, Moved, TryAgain};
    matches!(error.kind(), ErrorKind::Server(Moved | Ask | TryAgain | ClusterDown))
}

impl Redirect {
    /// Parses an error from `sent_by`. Returns `None` if it is not a redirection.
    pub(super) fn of(error: &RedisError, sent_by: &Address) -> Option<Self> {
        let to = || Address::parse(error.redirect_node()?.0, sent_by);
        match error.kind() {
            ErrorKind::Server(ServerErrorKind::Moved) => Some(Self::Moved(to())),
            ErrorKind::Server(ServerErrorKind::Ask) => Some(Self::Ask(to())),
            ErrorKind::Server(ServerErrorKind::TryAgain) => Some(Self::TryAgain),
            ErrorKind::Server(ServerErrorKind::ClusterDown) => Some(Self::Down),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirections_are_distinguished_from_errors() {
        let by = Address::new("10.0.0.1", 7_001);
        let hop = |message: &str| {
            let value =
                redis::parse_redis_value(format!("-{message}\r\n").as_bytes()).expect("RESP");
            Redirect::of(&value.extract_error().expect_err("an error"), &by)
        };
        let there = Some(Address::new("10.0.0.2", 7_002));
        assert_eq!(hop("MOVED 7 10.0.0.2:7002"), Some(Redirect::Moved(there.clone())));
        assert_eq!(
            hop("MOVED 7 :7002"),
            Some(Redirect::Moved(Some(Address::new("10.0.0.1", 7_002))))
        );
        assert_eq!(hop("ASK 7 10.0.0.2:7002"), Some(Redirect::Ask(there)));
        assert_eq!(hop("MOVED nonsense"), Some(Redirect::Moved(None)));
        assert_eq!(hop("TRYAGAIN Multiple keys request"), Some(Redirect::TryAgain));
        assert_eq!(hop("CLUSTERDOWN Hash slot not served"), Some(Redirect::Down));
        assert_eq!(hop("ERR MOVED is not here"), None);
        assert_eq!(hop("OOM command not allowed"), None);
    }
}
