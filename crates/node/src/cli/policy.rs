//! `tidegate policy`, and policy validation before a cluster starts.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::anyhow;
use clap::{Args, Subcommand};
use tidegate_core::{
    check::PlanError,
    policy::{
        Attributes, Condition, Descriptors, ExplainedLimit, Limit, Policy, PolicyExplanation,
        PolicySet, QuotaSource, Scope, attribute,
    },
    time::ClusterTime,
};
use tidegate_customers::Customers;
use tidegate_node::{
    api::http::{DescribedRequest, Gateway},
    config::{EnvoyConfig, NodeConfig, parse_flag},
    customers::ignored_customer_header,
    jwt::TokenVerifier,
    policies::{PolicyTexts, Strictness, read_path},
    policy_summary::{patterns_text, window_text},
    server::{is_yaml, read_descriptors},
};
use tidegate_system::{
    clock::{self, SystemClock},
    sanitize::sanitize,
};

use super::{
    canary::CanaryArguments,
    commands,
    customers::{self, CustomerSettings},
    exit::{CliError, Exit},
    output,
    plan::Plan,
    print_error,
};

/// `tidegate policy`.
#[derive(Debug, Subcommand)]
pub(crate) enum PolicyCommand {
    /// Validate a policy file or Envoy descriptors, printing one error per line.
    Check {
        /// A policy file, a YAML descriptor file, or a directory of either.
        file: PathBuf,
        /// A customer directory: a CSV file with the column `api_key`, or a TOML file with a `[customers]` table.
        #[arg(long, value_name = "FILE")]
        customers: Option<PathBuf>,
        /// Allow multiple descriptor files to share a domain.
        #[arg(long, env = "MERGE_DOMAIN_CONFIG", value_parser = ratelimit_flag)]
        merge_domains: bool,
    },
    /// Show which policies, tiers and overrides apply to a request, who its caller is, and why the others do not apply.
    Explain(Explain),
    /// List what a policy change does, and warn if it resets usage. Exits with 1 if the policies differ.
    Plan(Plan),
    /// Inspect or control a canary rollout of new policies across all regions.
    Canary(CanaryArguments),
}

/// `tidegate policy explain`.
#[derive(Debug, Args)]
pub(crate) struct Explain {
    /// A policy file or directory.
    pub(crate) file: PathBuf,
    /// The node's configuration, for its `[identity]` and `[customers]`.
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// A customer directory: a CSV file with the column `api_key`, or a TOML file with a `[customers]` table.
    #[arg(long, value_name = "FILE")]
    pub(crate) customers: Option<PathBuf>,
    /// A header that the gateway sends to `/v1/authorize`, such as `X-API-Key: k`. May be repeated.
    #[arg(long = "header", short = 'H', value_name = "NAME: VALUE", value_parser = header_field)]
    pub(crate) headers: Vec<(String, String)>,
    /// Request attributes, such as `api_key=k route=/x`. A path is read as in a gateway's check.
    #[arg(value_name = "NAME=VALUE", value_parser = super::arguments::attribute)]
    pub(crate) attributes: Vec<(String, String)>,
}

/// Parses a boolean the same way as `tidegate ratelimit` parses environment variables.
fn ratelimit_flag(text: &str) -> Result<bool, &'static str> {
    if text.is_empty() { Ok(false) } else { parse_flag(text).ok_or("expected true or false") }
}

fn header_field(text: &str) -> anyhow::Result<(String, String)> {
    match text.split_once(':') {
        Some((name, value)) if !name.is_empty() && !name.contains([' ', '=']) => {
            Ok((name.into(), value.trim_ascii().into()))
        }
        _ => Err(anyhow!("expected a name, a colon and a value, such as 'X-API-Key: k'")),
    }
}

/// Prints one line per error in a policy file. Warnings go to stderr and assume the default `cluster.max_clock_skew`.
pub(crate) fn check(
    file: &Path,
    customers: Option<&Path>,
    merge_domains: bool,
) -> Result<Exit, CliError> {
    let texts = read_path(file);
    let has_no_policies = texts.as_ref().is_ok_and(|texts| texts.documents.is_empty());
    if has_no_policies || is_yaml(file) {
        return check_descriptors(file, merge_domains);
    }
    match texts.map_err(CliError::usage)?.validate() {
        Ok(policies) => {
            for warning in policies.warnings(true) {
                print_error(&format_args!("warning: {}: {warning}", file.display()));
            }
            let (Customers(directory), policies) = with_customers(policies, customers)?;
            let keys =
                directory.map(|it| format!(", customer keys: {}", it.keys())).unwrap_or_default();
            let count = policies.policies.len();
            let hash = &policies.hash;
            confirm(file, &format!("policies: {count}, hash: {hash}{keys}"));
            Ok(Exit::Done)
        }
        Err(errors) => {
            output::line(&errors.to_string());
            Ok(Exit::Usage)
        }
    }
}

/// Prints one line per descriptor error. Finding no descriptors is also an error, which catches a mistyped path.
fn check_descriptors(path: &Path, merge_domains: bool) -> Result<Exit, CliError> {
    let errors = match descriptors(path, merge_domains)? {
        Ok(found) if found.is_empty() => format!(
            "{} has no policies and no descriptors: specify a directory of *.toml or *.yaml files",
            path.display()
        ),
        Ok(found) => {
            let domains: Vec<_> = found.domains().iter().map(|domain| domain.name()).collect();
            confirm(path, &format!("domains: {}", domains.join(", ")));
            return Ok(Exit::Done);
        }
        Err(errors) => errors.to_string(),
    };
    output::line(&errors);
    Ok(Exit::Usage)
}

/// Reports success on stderr, because scripts treat every line on stdout as an error.
fn confirm(path: &Path, content: &str) {
    print_error(&format_args!("{} is valid ({content})", path.display()));
}

/// Loads descriptors from a file or directory, printing any warnings to stderr.
fn descriptors(path: &Path, merge_domains: bool) -> Result<anyhow::Result<Descriptors>, CliError> {
    commands::start_logs(commands::LogFormat::Text)?;
    let mut config = EnvoyConfig::default();
    config.settings.merge_domains = merge_domains;
    let descriptors = read_descriptors(path, &config).map_err(|errors| {
        anyhow::anyhow!(errors.to_string().replace("envoy.merge_domains", "--merge-domains"))
    });
    for warning in descriptors.iter().flat_map(Descriptors::warnings) {
        print_error(&format_args!("warning: {warning}"));
    }
    Ok(descriptors)
}

/// Explains what the policies in a file mean for a request, which it reads as `/v1/authorize` does.
pub(crate) fn explain(arguments: &Explain) -> Result<Exit, CliError> {
    let config = NodeConfig::load(arguments.config.as_deref()).map_err(CliError::usage)?;
    let policies = load(&arguments.file)?.with_ipv6_prefix(config.identity.ipv6_prefix);
    let (customers, policies) = match (&arguments.customers, &config.customers) {
        (None, Some(directory)) => customers::load(directory, &policies)?,
        (file, _) => with_customers(policies, file.as_deref())?,
    };
    let outline = customers.0.as_ref().and_then(|directory| directory.outline());
    if let Some(warning) = outline.and_then(|it| ignored_customer_header(&it, &config.identity)) {
        print_error(&format_args!("warning: {warning}"));
    }
    let policies = Arc::new(policies);
    policies.set_time(ClusterTime(clock::unix_millis() * 1_000));

    let tokens = config.identity.jwt.clone().map(TokenVerifier::new).transpose();
    let tokens = tokens.map_err(CliError::usage)?.map(Arc::new);
    let gateway = Gateway::new(config.identity, tokens, Arc::default(), SystemClock::start());
    let request =
        DescribedRequest { attributes: &arguments.attributes, headers: &arguments.headers };
    let (attributes, row) = match request.read(&gateway, &customers, &policies) {
        Ok(read) => read,
        Err(problem) => {
            let cause = problem.in_full();
            output::line(&sanitize(&format!("A gateway's check is rejected: {cause}")));
            return Ok(Exit::No);
        }
    };
    let attributes: Vec<_> =
        attributes.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let sent = arguments.attributes.iter().find(|(name, _)| name == "route");
    if let Some(route) = attribute(&attributes, "route")
        && sent.is_some_and(|(_, sent)| sent != route)
    {
        output::line(&format!("A gateway's check has route={route}."));
    }

    match (customers.by(), row.shown()) {
        (None, _) => {}
        (Some(by), None) if attributes.iter().all(|(name, _)| *name != by) => {}
        (Some(by), None) => {
            output::line(&format!("The customer directory has no row for this `{by}`."));
        }
        (Some(_), Some(added)) => {
            let pairs: Vec<_> =
                added.iter().map(|(name, value)| format!("{name}={value}")).collect();
            output::line(&sanitize(&format!("The customer directory adds {}.", pairs.join(", "))));
        }
    }

    if policies.denies_unknown_key(&attributes) {
        output::line(
            "The request is denied with `unknown_key`, because a policy needs its customer.",
        );
        return Ok(Exit::Done);
    }

    let explained = policies.explain(&attributes);
    for policy in &explained {
        output::line(&explanation(policy, &attributes));
    }
    if explained.iter().any(|policy| policy.failed.is_empty()) {
        return Ok(Exit::Done);
    }
    output::line("No policy applies to this request: every node admits it.");
    Ok(Exit::No)
}

/// Reads the customer directory that `file` describes, if any, and adds its quotas to the policies.
fn with_customers(
    policies: PolicySet,
    file: Option<&Path>,
) -> Result<(Customers, PolicySet), CliError> {
    match file {
        Some(file) => CustomerSettings::read(file)?.load(&policies),
        None => Ok((Customers::default(), policies)),
    }
}

/// Loads policies from a file or directory as a starting node does, reporting all errors at once.
pub(crate) fn load(path: &Path) -> Result<PolicySet, CliError> {
    let (policies, _) = texts(path)?.validate_as(Strictness::Start).map_err(CliError::usage)?;
    for (policy, error) in policies.route_errors() {
        print_error(&format_args!("warning: policy \"{}\": {error}", policy.name));
    }
    Ok(policies)
}

/// Reads a policy file, or a directory containing at least one.
pub(super) fn texts(path: &Path) -> Result<PolicyTexts, CliError> {
    let texts = read_path(path).map_err(CliError::usage)?;
    if texts.documents.is_empty() {
        return Err(CliError::usage(format_args!("{} contains no *.toml files", path.display())));
    }
    Ok(texts)
}

/// Formats a multi-line explanation of how a policy treats a request.
fn explanation(explained: &PolicyExplanation<'_>, attributes: &Attributes<'_>) -> String {
    let name = &explained.policy.name;
    if !explained.failed.is_empty() {
        let reasons = explained.failed.iter().map(|condition| reason(condition, attributes));
        let reasons: Vec<_> = reasons.collect();
        return format!("{name} does not apply: {}", reasons.join("; "));
    }
    let shadow = if explained.policy.shadow { ", in shadow mode: it denies nothing" } else { "" };
    let identity = explained.identity.iter().map(|(name, value)| {
        let network = explained.policy.counted_network(name, value);
        format!("{name}={}", network.as_deref().unwrap_or(value))
    });
    let identity: Vec<_> = identity.collect();
    let caller = if explained.policy.key.is_empty() {
        "all requests together".to_owned()
    } else if identity.is_empty()
        && let Some(entry) = explained.limits.iter().find(|entry| entry.limit.billed)
    {
        let error = PlanError::missing_key(explained.policy, entry.limit.id, attributes);
        format!("unknown\n  rejected: {error}")
    } else if identity.is_empty() {
        "unknown, since the request has none of the attributes in `key`. All such requests are counted together"
            .to_owned()
    } else {
        identity.join(", ")
    };
    let limits = explained.limits.iter().map(limit_line);
    let lines = [format!("{name} applies{shadow}"), format!("  caller: {caller}")];
    let cost = (explained.cost != 1).then(|| format!("  cost: {}", explained.cost));
    let undated = explained
        .limits
        .iter()
        .filter_map(|entry| undated_line(explained.policy, entry.limit, attributes));
    lines.into_iter().chain(cost).chain(limits).chain(undated).collect::<Vec<_>>().join("\n")
}

/// Says what happens to a request that lacks a limit's billing date.
fn undated_line(policy: &Policy, limit: &Limit, attributes: &Attributes<'_>) -> Option<String> {
    let outcome = if policy.shadow { "skipped" } else { "rejected" };
    let is_undated = limit.anchor.is_some() && policy.anchor_of(limit, attributes).is_none();
    is_undated.then(|| format!("  {outcome}: {}", PlanError::missing_date(limit)))
}

/// Explains why a condition failed.
fn reason(condition: &Condition, attributes: &Attributes<'_>) -> String {
    let name = &condition.attribute;
    let patterns = patterns_text(condition);
    match attribute(attributes, name) {
        Some(value) if condition.negated => format!("{name}={value} matches {patterns}"),
        Some(value) => format!("{name}={value} does not match {patterns}"),
        None => format!("the request has no attribute {name}"),
    }
}

/// `  hourly: 50000 in 1h in all regions (tier "premium" instead of 1000)`.
fn limit_line(explained: &ExplainedLimit<'_>) -> String {
    let Limit { name, quota, window, scope, .. } = explained.limit;
    let source = match explained.source {
        QuotaSource::Limit => String::new(),
        source => format!(" ({source} instead of {quota})"),
    };
    let applied = match explained.applied.as_deref() {
        None => "unlimited".to_owned(),
        Some(limit) if limit.ceiling() == 0 => "blocked".to_owned(),
        Some(limit) => {
            let regions = match scope {
                Scope::Region => "in each region",
                Scope::Global => "in all regions",
            };
            let unit = limit.unit.as_ref().map_or_else(String::new, |unit| format!(" {unit}"));
            let overage = if limit.allows_overage() { ", then overage" } else { "" };
            format!("{}{unit} in {} {regions}{overage}", limit.quota, window_text(*window))
        }
    };
    format!("  {name}: {applied}{source}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_file_is_a_usage_error() {
        let failure =
            check(Path::new("/no/such/file"), None, false).expect_err("there is no such file");
        assert_eq!(failure.exit, Exit::Usage);
        assert!(failure.to_string().contains("/no/such/file"));
    }
}
