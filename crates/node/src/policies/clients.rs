//! Parses database rows that assign a tier or quotas to individual clients, and reports invalid ones.

use std::{
    fmt,
    io::{self, BufRead},
    str::FromStr,
    sync::Arc,
};

use serde_json::{Map, Value};
use tidegate_core::{
    policy::{ClientRow, PolicySet, RowError, RowTable, Until},
    time::Anchor,
};
use tidegate_system::sanitize::sanitize;
use tidegate_text::{CsvReader, CsvRow};

/// Why a CSV export of the client table cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub enum CsvError {
    /// The input is unreadable or not CSV.
    #[error(transparent)]
    Read(#[from] io::Error),
    /// The header lacks a required column.
    #[error("it needs the columns policy, client, tier and quotas")]
    MissingColumns,
    /// The given line has more or fewer values than the header.
    #[error("line {0} has more or fewer values than the header")]
    Misaligned(u64),
    /// The given line has an invalid expiry.
    #[error("line {0}: `until` {1}")]
    Until(u64, <Until as FromStr>::Err),
}

/// Client rows from the PostgreSQL table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClientTable {
    pub(crate) name: String,
    pub(crate) rows: Arc<RowTable>,
}

impl ClientTable {
    /// Parses CSV with a header: policy, client, tier, quotas, and optionally until and anchor. Empty fields are NULL.
    pub(super) fn from_csv(name: &str, text: impl BufRead) -> Result<Self, CsvError> {
        let mut csv = CsvReader::new(text)?;
        let width = csv.header().len();
        let required = |name| csv.column(name)?.ok_or(CsvError::MissingColumns);
        let (policy, client) = (required("policy")?, required("client")?);
        let (tier, quotas) = (required("tier")?, required("quotas")?);
        let nullable = [Some(tier), Some(quotas), csv.column("until")?, csv.column("anchor")?];

        let mut rows = RowTable::default();
        while let Some(CsvRow { line, fields, .. }) = csv.next_row()? {
            if fields.len() != width {
                return Err(CsvError::Misaligned(line));
            }
            let [tier, quotas, until, anchor] =
                nullable.map(|at| at.map(|at| fields[at]).filter(|text| !text.is_empty()));
            let until =
                until.filter(|text| *text != "infinity").map_or(Ok(Until::NEVER), str::parse);
            let until = until.map_err(|error| CsvError::Until(line, error))?;
            // A node ignores dates such as `infinity` too.
            let anchor = anchor.and_then(Anchor::parse_date).map(Anchor::month_and_day);
            let row = ClientRow { tier, quotas, until, anchor };
            rows.apply((fields[policy], fields[client], Some(row)));
        }
        Ok(Self { name: name.into(), rows: rows.into() })
    }

    /// Applies the rows to `set`, returning the result and the rows that were invalid.
    pub(crate) fn add_to(&self, set: &PolicySet) -> (PolicySet, IgnoredRows) {
        let (set, wrong) = set.with_rows(&self.rows, read_quotas);
        let line = |[policy, client, error]: &[String; 3]| {
            let name = &self.name;
            let policy = sanitize(policy);
            let client = abridged(client);
            format!("table {name}, policy \"{policy}\", client \"{client}\": {}", sanitize(error))
        };
        (set, IgnoredRows { count: wrong.count, listed: wrong.listed.iter().map(line).collect() })
    }
}

/// Invalid rows in the client table. The affected clients are treated as having no row.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IgnoredRows {
    /// The number of invalid rows.
    pub count: u64,
    /// Error messages for a sample of them.
    listed: Vec<String>,
}

impl fmt::Display for IgnoredRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invalid rows are ignored, {} in total:\n{}", self.count, self.listed.join("\n"))
    }
}

/// Elides the middle of a client name, which may be an API key, since errors appear in logs.
fn abridged(client: &str) -> String {
    const MAX_WHOLE: usize = 15;
    const END: usize = 4;
    let characters: Vec<_> = client.chars().collect();
    if characters.len() <= MAX_WHOLE {
        return sanitize(client);
    }
    let (first, last) = (&characters[..END], &characters[characters.len() - END..]);
    sanitize(&first.iter().chain(&['…']).chain(last).collect::<String>())
}

/// Parses the `quotas` column.
fn read_quotas(json: &str) -> Result<Vec<(String, Option<u64>)>, RowError> {
    let all: Map<String, Value> = serde_json::from_str(json).map_err(|_| RowError::NotAnObject)?;
    let one = |(limit, quota): (String, Value)| match quota.as_u64() {
        None if quota != "unlimited" => Err(RowError::NotAQuota { limit }),
        quota => Ok((limit, quota)),
    };
    all.into_iter().map(one).collect()
}

#[cfg(test)]
mod tests {
    use tidegate_core::time::ClusterTime;

    use super::*;

    const POLICIES: &str = "[[policy]]\nname = 'api'\nkey = ['tenant', 'ip']\n\
        limit = [{ name = 'hourly', quota = 10, window = '1h' }, { name = 'daily', quota = 100, window = '1d' }]\n\
        tier.premium.quota.hourly = 50\ntier.huge.quota.daily = 'unlimited'\n\
        [[policy.override]]\nmatch = { tenant = 'blocked' }\nquota = { hourly = 0 }\n\
        [[policy.override]]\nmatch = { tenant = 'trial' }\nquota = { hourly = 99 }\nuntil = '1970-01-01T00:00:10Z'\n";

    /// Validates rows of policy, client, tier, quotas and until.
    fn validate(rows: &[[&str; 5]]) -> (PolicySet, IgnoredRows) {
        let mut csv = csv::Writer::from_writer(Vec::new());
        [["policy", "client", "tier", "quotas", "until"]]
            .iter()
            .chain(rows)
            .for_each(|row| csv.write_record(row).unwrap());
        let table = ClientTable::from_csv("t", &*csv.into_inner().unwrap()).unwrap();
        table.add_to(&PolicySet::parse(POLICIES).unwrap())
    }

    fn quotas(set: &PolicySet, tenant: &str, tier: &str) -> Vec<u64> {
        let policy = &set.policies[0];
        let positions = policy.limits_for(&[("tenant", tenant), ("tier", tier)]);
        positions.map(|position| policy.limit(position).quota).collect()
    }

    #[test]
    fn row_sets_tier_and_quotas() {
        let (set, ignored) = validate(&[
            ["api", "a", "premium", "", ""],
            ["api", "b", "premium", r#"{"daily": 7, "hourly": 700}"#, ""],
            ["api", "*", "", r#"{"hourly": "unlimited"}"#, ""],
            ["api", "d", "", "", ""],
            ["api", "0.0.0.0/0", "premium", "", "infinity"],
        ]);
        assert_eq!(ignored.count, 0, "{ignored}");
        assert_eq!(quotas(&set, "a", "huge"), [50, 100]);
        assert_eq!(quotas(&set, "b", ""), [700, 7]);
        assert_eq!(quotas(&set, "*", ""), [100]);
        assert_eq!(quotas(&set, "d", "premium"), [50, 100]);
        assert_eq!(quotas(&set, "10.1.2.3", ""), [10, 100], "a name is not a network");
        assert_eq!(quotas(&set, "0.0.0.0/0", ""), [50, 100]);

        // Transfers and recovery look up limits by quota.
        let [hourly, daily] = [0, 1].map(|at| set.policies[0].limits[at].id);
        assert_eq!(set.largest_limit(hourly).unwrap().1.quota, 700);
        assert!(set.limit_with_quota(daily, 7).is_some());
        assert_eq!(set.hash, PolicySet::parse(POLICIES).unwrap().hash);
    }

    #[test]
    fn rows_apply_by_name_or_id() {
        let renamed = "[[policy]]\nname = 'plan'\nid = 'api'\nkey = ['tenant']\n\
            limit = [{ name = 'cap', id = 'hourly', quota = 1, window = '1h' }]";
        let csv = r#"policy,client,tier,quotas
api,a,,"{""hourly"": 5}"
plan,b,,"{""cap"": 6}""#;
        let table = ClientTable::from_csv("t", csv.as_bytes()).unwrap();
        let (set, ignored) = table.add_to(&PolicySet::parse(renamed).unwrap());
        assert_eq!(ignored.count, 0, "{ignored}");
        assert_eq!(["a", "b"].map(|tenant| quotas(&set, tenant, "")), [[5], [6]]);
    }

    #[test]
    fn row_applies_after_override_until_it_expires() {
        let (set, ignored) = validate(&[["api", "trial", "premium", "", "1970-01-01 00:00:20+00"]]);
        assert_eq!(ignored.count, 0, "{ignored}");
        for (seconds, hourly) in [(9, 99), (10, 50), (20, 10)] {
            set.set_time(ClusterTime(seconds * 1_000_000));
            assert_eq!(quotas(&set, "trial", ""), [hourly, 100]);
        }
    }

    #[test]
    fn row_applies_to_limits_not_overridden() {
        let rows = ["trial", "blocked"].map(|client| ["api", client, "", r#"{"daily": 7}"#, ""]);
        let (set, ignored) = validate(&rows);
        assert_eq!(ignored.count, 0, "{ignored}");
        assert_eq!(quotas(&set, "trial", "huge"), [99, 7]);
        assert_eq!(quotas(&set, "blocked", ""), [0, 7]);
        let explained = set.explain(&[("tenant", "trial")]);
        assert_eq!(explained[0].limits[1].applied.as_ref().unwrap().quota, 7);
    }

    #[test]
    fn anchor_survives_row_expiry_and_override() {
        let csv =
            "Anchor;Client;policy;tier;quotas;until\n2026-01-31;blocked;api;;;1970-01-01T00:00:00Z";
        let table = ClientTable::from_csv("t", csv.as_bytes()).unwrap();
        let (set, ignored) = table.add_to(&PolicySet::parse(POLICIES).unwrap());
        let anchor = |tenant| set.policies[0].row_anchor(&[("tenant", tenant)]);
        assert_eq!((anchor("blocked"), anchor("other"), ignored.count), (Some((1, 31)), None, 0));
    }

    #[test]
    fn invalid_row_is_reported_and_isolated() {
        for ([policy, client, tier, own], expected) in [
            (["shop", "a", "", ""], "policy \"shop\", client \"a\": there is no such policy"),
            (
                ["api", "blocked", "", r#"{"hourly": 5}"#],
                "client \"blocked\": override 1 already covers",
            ),
            (["api", "sk_live_0123456789", "gold", ""], "client \"sk_l…6789\": the policy has no"),
            (["api", "a", "gold", r#"{"hourly": 1000}"#], "[policy.tier.gold]"),
            (["api", "a", "", "[1]"], "client \"a\": `quotas` must be an object"),
            (["api", "a", "", r#"{"hourly": -1}"#], "client \"a\": \"hourly\": "),
            (["api", "a", "", r#"{"hourli": 1}"#], "client \"a\": \"hourli\": is not a limit"),
        ] {
            let (set, ignored) =
                validate(&[["api", "right", "premium", "", ""], [policy, client, tier, own, ""]]);
            let report = ignored.to_string();
            assert!(
                report.contains("1 in total:\ntable t, ") && report.contains(expected),
                "{report}"
            );
            assert_eq!(quotas(&set, "right", ""), [50, 100]);
            assert_eq!(quotas(&set, "a", ""), [10, 100]);
            assert_eq!(set.largest_limit(set.policies[0].limits[0].id).unwrap().1.quota, 99);
        }
    }

    #[test]
    fn counts_all_invalid_rows_but_lists_ten() {
        let names: Vec<_> = (0..300).map(|n| n.to_string()).collect();
        let rows: Vec<_> =
            names.iter().map(|name| ["api", name.as_str(), "", r#"{"x": 1}"#, ""]).collect();
        let (_, ignored) = validate(&rows);
        assert_eq!((ignored.count, ignored.listed.len()), (300, 10));
    }
}
