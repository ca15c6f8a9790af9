//! The demo cluster's policy file. It is generated, because the quotas depend on the machine's speed.

/// How a limit is shared between regions. The demo compares all three under the same traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Regional,
    Eventual,
    Strict,
}

impl Mode {
    pub(crate) const ALL: [Self; 3] = [Self::Regional, Self::Eventual, Self::Strict];

    /// The name of the policy that demonstrates this mode.
    pub(crate) fn policy(self) -> &'static str {
        match self {
            Self::Regional => "regional",
            Self::Eventual => "eventual",
            Self::Strict => "strict",
        }
    }

    /// The mode's row heading in tables.
    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Regional => "a separate limit per region",
            Self::Eventual => "global, `eventual` (default)",
            Self::Strict => "global, `strict`",
        }
    }
}

/// A policy with one fixed-window limit per `api_key`, which applies to the route `/demo/<name>`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Policy {
    pub(crate) name: &'static str,
    pub(crate) mode: Mode,
    pub(crate) quota: u64,
    pub(crate) window_secs: u64,
    /// How long a `strict` check may wait for quota from other regions. Other modes ignore it.
    pub(crate) wait_ms: u64,
}

pub(crate) const SECS_PER_DAY: u64 = 86_400;

/// The policy that the cluster starts with, for readiness probes and calibration. Its quota is never reached.
pub(crate) const WARM_UP: Policy = Policy {
    name: "warm-up",
    mode: Mode::Strict,
    quota: 1_000_000_000,
    window_secs: SECS_PER_DAY,
    wait_ms: 0,
};

/// The route that selects a policy.
pub(crate) fn route(policy: &str) -> String {
    format!("/demo/{policy}")
}

impl Policy {
    pub(crate) fn to_toml(self) -> String {
        let Self { name, mode, quota, window_secs, wait_ms } = self;
        let route = route(name);
        let sharing = match mode {
            Mode::Regional => "scope = \"region\"".to_owned(),
            Mode::Eventual => "consistency = \"eventual\"".to_owned(),
            Mode::Strict => format!("consistency = \"strict\"\nwait = \"{wait_ms}ms\""),
        };

        format!(
            r#"[[policy]]
name = "{name}"
match = {{ route = "{route}" }}
key = ["api_key"]

[[policy.limit]]
name = "requests"
quota = {quota}
window = "{window_secs}s"
{sharing}

"#
        )
    }
}
