//! `tidegate top`: lists the top callers by usage, share of quota or denials.

use clap::Args;
use hyper::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use tidegate_system::sanitize::sanitize;

use super::{
    arguments::ListedLimit,
    caller::{duration_text, items, key_text, number, text_of},
    exit::{CliError, Exit},
    output, print_error,
    request::NodeListener,
};

/// `tidegate top`.
#[derive(Debug, Args)]
pub(crate) struct Top {
    #[command(flatten)]
    pub(crate) of: ListedLimit,
    /// Sort by usage, by denials in the last day, or by the share of quota used. `banned` lists active
    /// bans.
    #[arg(long, default_value = "used", value_parser = ["used", "denied", "share", "banned"])]
    pub(crate) by: String,
    /// Number of callers to list, up to 100.
    #[arg(long, default_value_t = 20, value_name = "N")]
    pub(crate) count: usize,
    /// Print JSON instead of a table.
    #[arg(long)]
    pub(crate) json: bool,
}

impl ListedLimit {
    pub(super) fn node(&self) -> NodeListener<'_> {
        NodeListener::admin(&self.node.url, &self.node.access)
    }

    /// Returns the policy and limit as query parameters to append to a URL.
    pub(super) fn parameters(&self) -> String {
        let given = [("policy", &self.policy), ("limit", &self.limit)].into_iter();
        let given = given.filter_map(|(name, value)| Some((name, value.as_ref()?)));
        given
            .map(|(name, value)| {
                format!("&{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC))
            })
            .collect()
    }
}

pub(crate) async fn top(args: &Top) -> Result<Exit, CliError> {
    let path = format!("/v1/top?by={}&count={}{}", args.by, args.count, args.of.parameters());
    let response = args.of.node().send(Method::GET, &path, None).await?;
    if args.json {
        output::json(&response);
        return Ok(Exit::Done);
    }
    let lists_bans = args.by == "banned" && !items(&response["callers"]).is_empty();
    output::line(if lists_bans { bans(&response) } else { table(&response) }.trim_end());
    let missing: Vec<_> = items(&response["missing_regions"]).iter().map(text_of).collect();
    if !missing.is_empty() {
        print_error(&format_args!(
            "the list excludes {}, which did not respond",
            missing.join(" and ")
        ));
    } else if response["estimate"] == true {
        print_error(&"this is an estimate: a caller may be missing, or have more denials");
    }
    Ok(Exit::Done)
}

fn bans(response: &Value) -> String {
    let line = |caller: &Value| {
        let [_, _, _, denied, name, ..] = row(caller);
        format!(
            "{name}: banned for {}, {denied} denied\n",
            duration_text(number(&caller["reset_after_ms"]))
        )
    };
    items(&response["callers"]).iter().map(line).collect()
}

fn table(response: &Value) -> String {
    let callers = items(&response["callers"]);
    if callers.is_empty() {
        return format!(
            "no callers under limit {} of policy {}",
            response["limit"], response["policy"]
        );
    }
    let header = ["used", "quota", "share", "denied", "caller", "regions", "quota source"];
    output::table(&header, 0..4, callers.iter().map(row))
}

fn row(caller: &Value) -> [String; 7] {
    let region = |(name, part): (&String, &Value)| {
        let used = part["used"].as_u64().map(|used| format!(" {used}")).unwrap_or_default();
        match number(&part["denied"]) {
            0 => format!("{name}{used}"),
            denied => format!("{name}{used} ({denied} denied)"),
        }
    };
    let regions: Vec<_> = caller["regions"].as_object().into_iter().flatten().map(region).collect();
    let each = if caller["scope"] == "region" { " each" } else { "" };
    [
        number(&caller["used"]).to_string(),
        caller["quota"].as_u64().map_or_else(|| "unlimited".into(), |all| format!("{all}{each}")),
        // Rounded down, so that 100 % means used up.
        caller["share"]
            .as_f64()
            .map_or_else(|| "-".into(), |share| format!("{} %", (share * 100.0 + 1e-9).floor())),
        number(&caller["denied"]).to_string(),
        // Names are caller-controlled and could contain terminal escape sequences.
        sanitize(&key_text(&caller["labels"]).unwrap_or_else(|| text_of(&caller["id"]).to_owned())),
        regions.join(", "),
        sanitize(text_of(&caller["quota_source"])),
    ]
}
