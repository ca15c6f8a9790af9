//! Keys of policy and node files that were renamed in 0.3. The old spellings still work, with a warning.

use alloc::{format, string::String, vec::Vec};
use core::ops::Range;

use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

/// The path of a table, the old key and the new key. A `*` in a path matches any name.
///
/// Policy files and node files have no top-level table in common, so one list serves both.
const RENAMED_KEYS: &[(&str, &str, &str)] = &[
    ("policy", "reserve_max", "max_reserve"),
    ("policy", "show", "labels"),
    ("policy.limit", "quantity", "quota"),
    ("policy.override", "quantity", "quota"),
    ("policy.tier.*", "quantity", "quota"),
    ("cluster", "clock_error", "max_clock_skew"),
    ("cluster", "gossip", "gossip_interval"),
    ("envoy", "count_refused", "count_denied"),
    ("listen", "connections_max", "max_connections"),
    ("policies.canary", "max_refused_increase", "max_denied_increase"),
    ("policies.canary", "watch", "step_duration"),
    ("store", "calls_max", "max_calls"),
    ("store", "records_max", "max_records"),
    ("store", "remember", "idempotency_ttl"),
    ("store", "snapshot_every", "snapshot_interval"),
    ("store.breaker", "in_a_row", "consecutive_failures"),
    ("webhook", "age_max", "max_age"),
    ("webhook", "attempts_max", "max_attempts"),
    ("webhook", "backoff_max", "max_backoff"),
    ("webhook", "body_bytes_max", "max_body_bytes"),
    ("webhook", "queue_bytes_max", "max_queue_bytes"),
    ("webhook", "queue_max", "max_queue_length"),
];

/// An occurrence of a deprecated key.
#[derive(Debug)]
pub struct DeprecatedKey {
    /// The key's byte range in the file.
    pub span: Range<usize>,
    /// Names the key and says how to fix it.
    pub message: String,
}

/// Replaces the deprecated keys of a parsed policy or node file with their current names.
///
/// Returns warnings in file order. A key that many tables repeat is reported only once.
///
/// # Errors
///
/// Fails if a table has both spellings of a key.
pub fn upgrade_keys(root: &mut DeTable<'_>) -> Result<Vec<DeprecatedKey>, DeprecatedKey> {
    let mut warnings = Vec::new();
    for &(path, old, new) in RENAMED_KEYS {
        let mut spans = Vec::new();
        for table in tables_at(root, path) {
            let Some((key, value)) = table.remove_entry(old) else { continue };
            if table.insert(Spanned::new(key.span(), new.into()), value).is_some() {
                let message = format!(
                    "`{path}.{old}` was renamed to `{new}`, and both are set: remove `{old}`"
                );
                return Err(DeprecatedKey { span: key.span(), message });
            }
            spans.push(key.span());
        }

        if let Some(span) = spans.into_iter().min_by_key(|span| span.start) {
            let message = format!("`{path}.{old}` is deprecated: rename it to `{new}`");
            warnings.push(DeprecatedKey { span, message });
        }
    }

    warnings.sort_by_key(|warning| warning.span.start);
    Ok(warnings)
}

/// Finds every table at `path`, descending into arrays of tables.
fn tables_at<'a, 'i>(root: &'a mut DeTable<'i>, path: &str) -> Vec<&'a mut DeTable<'i>> {
    let mut tables = Vec::from([root]);
    for segment in path.split('.') {
        let mut children = Vec::new();
        for (key, value) in tables.into_iter().flatten() {
            if segment == "*" || key.get_ref() == segment {
                collect_tables(value.get_mut(), &mut children);
            }
        }
        tables = children;
    }
    tables
}

fn collect_tables<'a, 'i>(value: &'a mut DeValue<'i>, tables: &mut Vec<&'a mut DeTable<'i>>) {
    match value {
        DeValue::Table(table) => tables.push(table),
        DeValue::Array(items) => {
            for item in items.iter_mut() {
                collect_tables(item.get_mut(), tables);
            }
        }
        // Deserialization reports values of the wrong type.
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use alloc::sync::Arc;

    use super::*;
    use crate::PolicySet;

    const OLD_POLICY: &str = "[[policy]]
        name = 'api'
        key = ['user']
        show = ['user']
        reserve_max = '50%'
        limit = [
            { name = 'hourly', quantity = 100, window = '1h' },
            { name = 'daily', quantity = 1000, window = '1d' },
        ]
        tier.pro.quantity = { hourly = 200 }
        override = [{ match = { user = 'ann' }, quantity = { hourly = 300 } }]";

    #[test]
    fn old_and_new_keys_produce_the_same_policies() {
        let text = OLD_POLICY
            .replace("quantity", "quota")
            .replace("show", "labels")
            .replace("reserve_max", "max_reserve");
        let new = PolicySet::parse(&text).unwrap();
        let old = PolicySet::parse(OLD_POLICY).unwrap();

        assert_eq!(old.policies, new.policies);
        assert_eq!(old.hash, new.hash);
        assert_eq!(new.warnings(false), [""; 0]);
    }

    #[test]
    fn warns_once_per_key_even_after_the_set_is_rebuilt() {
        let set = PolicySet::parse(OLD_POLICY).unwrap();
        let warnings = set.with_descriptors(Arc::default()).with_ipv6_prefix(48).warnings(false);

        assert_eq!(warnings.len(), 5, "{warnings:?}");
        assert_eq!(
            warnings[2],
            "line 7: `policy.limit.quantity` is deprecated: rename it to `quota`"
        );
    }

    #[test]
    fn rejects_both_spellings_in_one_table() {
        let text = OLD_POLICY.replace("name = 'daily'", "name = 'daily', quota = 5");
        let errors = PolicySet::parse(&text).unwrap_err();

        assert_eq!(errors[0].line, 8);
        assert!(errors[0].message.ends_with("both are set: remove `quantity`"), "{errors:?}");
    }

    #[test]
    fn leaves_user_defined_names_alone() {
        let text = "[[policy]]\nmatch.show = 'x'\ntier.quantity.quota.quantity = 1";
        let mut root = DeTable::parse(text).unwrap().into_inner();

        assert!(upgrade_keys(&mut root).unwrap().is_empty());
    }
}
