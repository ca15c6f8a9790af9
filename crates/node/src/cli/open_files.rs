//! Fits `listen.max_connections` to the open file limit.

use tidegate_node::{
    config::NodeConfig,
    server::{MAX_ADMIN_CONNECTIONS, RESERVED_CONNECTIONS},
};
use tracing::warn;

use super::{
    exit::CliError,
    files::{self, ConnectionLimit},
};

/// Raises the open file limit to fit the configured connections. If the hard limit is too low, lowers
/// `listen.max_connections` with a warning, or fails if none fit.
///
/// `ratelimit` is the number of extra admin ports when running as `ratelimit`.
pub(crate) fn ensure_capacity(
    config: &mut NodeConfig,
    ratelimit: Option<usize>,
) -> Result<(), CliError> {
    // Like `listen.http`, each of these accepts up to `listen.max_connections` connections.
    let further = [config.listen.grpc.is_some(), config.webhook.is_some(), ratelimit.is_some()];
    let listeners = 1 + further.into_iter().map(u32::from).sum::<u32>();
    let beside = RESERVED_CONNECTIONS + ratelimit.unwrap_or(0) * MAX_ADMIN_CONNECTIONS;
    let beside = u32::try_from(beside).expect("it is a few hundred");
    let listen = &mut config.listen;
    let wanted = u32::try_from(listen.max_connections).unwrap_or(u32::MAX);
    let all = wanted.saturating_mul(listeners).saturating_add(beside);
    let allowed = files::allow(all);
    let lowered = lowered(wanted, listeners, beside, allowed)?;
    if lowered < wanted {
        let needed = files::files_for(all);
        warn!(
            files = allowed.files,
            needed,
            max_connections = lowered,
            "`listen.max_connections` is lowered from {wanted} to {lowered}, because this process may not open more \
             files: raise the hard limit (`ulimit -Hn`) to {needed}, or lower the setting"
        );
        listen.max_connections = lowered as usize;
    }
    Ok(())
}

/// Returns the connection limit for each client listener. The `beside` connections are reserved first, so that
/// operators can still reach a saturated node.
fn lowered(
    wanted: u32,
    listeners: u32,
    beside: u32,
    allowed: ConnectionLimit,
) -> Result<u32, CliError> {
    match (allowed.connections.saturating_sub(beside) / listeners).min(wanted) {
        0 => Err(CliError::usage(format_args!(
            "this process may open only {} files, but a node needs at least {}, and one more for each connection of \
             `listen.max_connections`: raise the hard limit (`ulimit -Hn`)",
            allowed.files.unwrap_or_default(),
            files::files_for(beside.saturating_add(listeners)),
        ))),
        lowered => Ok(lowered),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserves_admin_connections_first() {
        let allowed = |connections| ConnectionLimit { connections, files: Some(500) };
        for (connections, callers) in [(401, 1), (1_000, 600), (10_400, 10_000)] {
            assert_eq!(lowered(10_000, 1, 400, allowed(connections)).ok(), Some(callers));
        }
        assert_eq!(
            lowered(10_000, 3, 400, allowed(1_000)).ok(),
            Some(200),
            "each of three listeners"
        );
        for connections in [0, 399, 400] {
            let rejected = lowered(10_000, 1, 400, allowed(connections)).expect_err("no room");
            let message = rejected.to_string();
            assert!(
                message.contains("only 500 files") && message.contains("at least 465"),
                "{message}"
            );
        }
    }
}
