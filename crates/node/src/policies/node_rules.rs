//! Checks policies against the node's configuration. For example, `strict` limits require `cluster.regions`.

use std::fmt::Display;

use tidegate_core::policy::PolicySet;
use tracing::warn;

use super::LoadError;
use crate::config::{NodeConfig, forgetfulness};

/// Adapts valid policies to this node's configuration and logs any warnings.
///
/// # Errors
///
/// Lists the limits that the node cannot serve, one per line, each prefixed with `source`.
pub(crate) fn adapt(
    policies: PolicySet,
    source: &dyn Display,
    config: &NodeConfig,
) -> Result<PolicySet, LoadError> {
    let policies = policies.with_ipv6_prefix(config.identity.ipv6_prefix);
    let mut rejections = config.limiter.unsupported_limits(&policies, source);
    let lacks_token = policies
        .policies
        .iter()
        .filter(|policy| policy.request_limits && config.listen.token.is_none());
    rejections.extend(lacks_token.map(|policy| {
        format!(
            "{source}: policy \"{}\", field \"request_limits\": needs a token, or any client could choose its limit: \
             write listen.token_file in the node's configuration",
            policy.name,
        )
    }));
    let labeled = policies.policies.iter().find(|policy| !policy.labels.is_empty());
    if let Some((policy, reason)) = labeled.zip(forgetfulness(&config.limiter)) {
        rejections.push(format!(
            "{source}: policy \"{}\", field \"labels\": its usage must outlast a restart, but {reason}",
            policy.name,
        ));
    }
    if let Some((policy, limit)) = policies.billed_limits().next()
        && let Some(reason) = config.risk_to_bills()
    {
        rejections.push(format!(
            "{source}: policy \"{}\", limit \"{}\": is billed, but {reason}",
            policy.name, limit.name,
        ));
    }
    if let Some(((policy, limit), (setting, address))) =
        policies.billed_limits().next().zip(config.listen.unguarded())
    {
        rejections.push(format!(
            "{source}: policy \"{}\", limit \"{}\": is billed, but anyone who can reach {address} (`{setting}`) could \
             charge any customer: run `openssl rand -hex 32 > check-token`, write check_token_file = \"check-token\" under \
             [listen], and give your clients that token. Instead of listen.check_token_file, you can set listen.client_ca, \
             or write listen.trusted_network = true if only your own services can reach it. If the limit is not money, \
             write billed = false",
            policy.name, limit.name,
        ));
    }
    if !rejections.is_empty() {
        return Err(LoadError::Invalid(rejections));
    }
    for warning in policies.warnings(config.limiter.may_have_other_regions()) {
        warn!("{source}: {warning}");
    }
    Ok(policies)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use crate::{config::NodeConfig, server::check_files};

    #[test]
    fn billed_limits_on_redis_need_a_state_directory() {
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join("secret"), "a".repeat(64)).unwrap();
        let problems = |setting: &str, billed: bool| {
            let policies = format!(
                "[[policy]]\nname = 'api'\nkey = ['customer']\nlabels = ['customer']\n\
                 limit = [{{ name = 'daily', quota = 9, window = 'day', billed = {billed} }}]"
            );
            fs::write(home.path().join("policies.toml"), policies).unwrap();
            let text = format!(
                "{setting}\npolicies = 'policies.toml'\nstore.url = 'redis://127.0.0.1:1'\n\
                 cluster = {{ secret_file = 'secret', listen = '127.0.0.1:1' }}"
            );
            check_files(&NodeConfig::parse(&text, home.path()).unwrap()).concat()
        };

        assert!(problems("", true).contains("set `state_dir`"), "{}", problems("", true));
        for (setting, billed) in
            [("", false), ("state_dir = false", true), ("state_dir = 'new'", true)]
        {
            assert_eq!(problems(setting, billed), "", "{setting}");
        }
    }
}
