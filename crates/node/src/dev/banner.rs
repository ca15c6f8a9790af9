//! The startup banner, and the example policies used without `--policies`.

use std::{
    io::{self, Write as _},
    path::Path,
};

use super::layout::RegionLayout;

/// The quota is small enough to exhaust by hand.
const EXAMPLE_POLICY: &str = r#"# Each API key can send 5 requests per minute across all regions.

[[policy]]
name = "example"
match = { adapter = { not = "**" } }
key = ["api_key", "ip"]

[[policy.limit]]
name = "minute"
quota = 5
window = "1m"
"#;

/// The policy that the storage adapters need.
const ADAPTERS_POLICY: &str = r#"
# Adapters, such as those for express-rate-limit and slowapi, send their limits with each check.
[[policy]]
name = "adapters"
match = { adapter = "**" }
key = [["adapter", "key"]]
request_limits = true
"#;

/// The default service token. It is fixed so that it survives restarts; the nodes listen only on loopback.
pub(super) const DEV_TOKEN: &str = "tidegate-dev-token";

/// The policy file that is used without `--policies`.
pub(super) fn example_policies() -> String {
    [EXAMPLE_POLICY, ADAPTERS_POLICY].concat()
}

/// Prints the addresses and a sample request to stderr. Stdout is reserved for machine-readable lines.
pub(super) fn print(
    regions: &[RegionLayout],
    policies: &Path,
    is_example: bool,
    token: Option<&str>,
) {
    let firsts = || regions.iter().filter_map(|region| Some((&region.name, region.nodes.first()?)));
    let Some((_, first)) = firsts().next() else { return };
    let width = regions.iter().map(|region| region.name.len()).max().unwrap_or(0);
    let rows: Vec<_> =
        firsts().map(|(name, node)| format!("  {name:width$}  http://{}", node.http)).collect();
    let advice = if is_example {
        "The sixth request within a minute is denied, whichever region receives it."
    } else {
        "Give it the attributes that your policies match."
    };
    let token = token.map(|token| format!(" TIDEGATE_TOKEN={token}")).unwrap_or_default();
    let exports: Vec<_> = firsts()
        .map(|(_, node)| format!("  export TIDEGATE_URL=http://{}{token}", node.http))
        .collect();
    let text = format!(
        r#"
Tidegate is ready. The console is at http://{admin}/

Send checks to any region:
{rows}

Try this request. {advice}

  curl -i http://{http}/v1/check -d '{{"attributes":{{"api_key":"ada"}}}}'

Clients and `tidegate check` read these variables. To see one shared limit, run a copy of your app in each region:

{exports}

The nodes reload automatically when you edit {policies}
Ctrl-C stops them.

"#,
        admin = first.admin,
        http = first.http,
        exports = exports.join("\n"),
        rows = rows.join("\n"),
        policies = policies.display(),
    );
    // Keep the cluster running even if stderr is closed.
    let _ = io::stderr().write_all(text.as_bytes());
}
