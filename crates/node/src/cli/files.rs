//! The open file limit, which also bounds the number of connections.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors reserved for everything other than connections.
const OTHER_FILES: u64 = 64;

/// The number of connections that the open file limit allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ConnectionLimit {
    /// Between zero and the number requested.
    pub(crate) connections: u32,
    /// The open file limit, or `None` if unlimited.
    pub(crate) files: Option<u64>,
}

/// Raises the soft open file limit to fit `connections`, up to the hard limit.
pub(crate) fn allow(connections: u32) -> ConnectionLimit {
    let needed = files_for(connections);
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let files = match current {
        Some(current) if current < needed => {
            let raised = maximum.map_or(needed, |maximum| maximum.min(needed));
            match setrlimit(Resource::Nofile, Rlimit { current: Some(raised), maximum }) {
                Ok(()) => Some(raised),
                Err(_) => Some(current),
            }
        }
        current => current,
    };
    ConnectionLimit { connections: within(files, connections), files }
}

/// How many open files a process needs for this number of connections.
pub(crate) fn files_for(connections: u32) -> u64 {
    u64::from(connections) + OTHER_FILES
}

/// How many of these connections fit into the limit.
fn within(files: Option<u64>, connections: u32) -> u32 {
    let fit = files.map_or(u64::MAX, |files| files.saturating_sub(OTHER_FILES));
    u32::try_from(fit).unwrap_or(u32::MAX).min(connections)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserves_descriptors_for_other_files() {
        assert_eq!(within(None, 10_000), 10_000);
        for (files, fit) in [(0, 0), (64, 0), (65, 1), (10_063, 9_999), (10_064, 10_000)] {
            assert_eq!(within(Some(files), 10_000), fit, "{files}");
        }
        assert_eq!(within(Some(files_for(u32::MAX)), u32::MAX), u32::MAX);
    }
}
