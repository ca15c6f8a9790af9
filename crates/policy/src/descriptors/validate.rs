//! Validates one document, and adds its descriptors to the tree of its domain.

use alloc::{
    boxed::Box,
    collections::BTreeMap,
    format,
    string::{String, ToString},
    vec::Vec,
};
use core::fmt::Display;

use super::{
    DescriptorLevel, DescriptorNode, DescriptorRule, DescriptorTable, Located, Rate, TimeUnit,
};
use crate::{
    MAX_ATTRIBUTES, PolicyError,
    error::{ErrorList, QuotedText},
    suggest::unknown_value,
};

const MAX_DOMAINS: usize = 2_000;

/// The trees by domain, each with the name of its first source.
pub(super) type Trees<'a> = BTreeMap<Box<str>, (&'a str, DescriptorLevel)>;

type Table = Located<Box<DescriptorTable>>;

/// The role of a mapping in the file.
#[derive(Clone, Copy, PartialEq)]
enum TableKind {
    Top,
    Descriptor,
    RateLimit,
    Replaces,
}

#[derive(Default)]
pub(super) struct Validator {
    pub(super) errors: ErrorList<PolicyError>,
    pub(super) warnings: ErrorList<PolicyError>,
    /// The labels of the current descriptor and its ancestors.
    path: Vec<String>,
}

impl Validator {
    pub(super) fn document<'a>(
        &mut self,
        source: &'a str,
        table: &Table,
        merge_domains: bool,
        trees: &mut Trees<'a>,
    ) {
        self.warn_misplaced(&table.value, TableKind::Top);
        let example = "the domain of Envoy's filter, such as domain: edge";
        let domain = self.required(table, "domain", table.value.domain.as_ref(), example);

        // The descriptors of an invalid domain are validated too, so that all errors are reported.
        let mut root = &mut DescriptorLevel::default();
        if let Some(Located { line, value: name }) = domain {
            match trees.get(name.as_str()) {
                Some((first, _)) if !merge_domains => {
                    let message = format!(
                        "{first} already defines this domain: merge them, or set envoy.merge_domains"
                    );
                    self.error(*line, "domain", message);
                }
                None if trees.len() == MAX_DOMAINS => {
                    self.error(
                        *line,
                        "domain",
                        format!("there are more than {MAX_DOMAINS} domains"),
                    );
                }
                _ => {
                    let empty = (source, DescriptorLevel::default());
                    root = &mut trees.entry(name.as_str().into()).or_insert(empty).1;
                }
            }
        }
        self.add_children(&table.value, root);
    }

    fn add_children(&mut self, parent: &DescriptorTable, level: &mut DescriptorLevel) {
        for (index, table) in parent.descriptors.iter().flat_map(|list| &list.value).enumerate() {
            if self.path.len() == MAX_ATTRIBUTES {
                let message = format!("a descriptor has at most {MAX_ATTRIBUTES} entries");
                return self.error(table.line, "descriptors", message);
            }

            self.path.push(label(&table.value, index));
            if self.descriptor(table).is_some_and(|node| !level.insert(node)) {
                let message = "an earlier descriptor has this key and value: merge them";
                self.error(table.line, "", message);
            }
            self.path.pop();
        }
    }

    fn descriptor(&mut self, table: &Table) -> Option<DescriptorNode> {
        let fields = &table.value;
        self.warn_misplaced(fields, TableKind::Descriptor);
        let example = "the key of an entry, such as key: remote_address";
        let key = self.required(table, "key", fields.key.as_ref(), example);

        let mut node = DescriptorNode {
            key: text(key).into(),
            value: text(fields.value.as_ref()).into(),
            rule: fields.rate_limit.as_ref().map(|limit| self.rule(limit, fields)),
            shares_threshold: flag(fields.share_threshold.as_ref()),
            shows_value: flag(fields.value_to_metric.as_ref()),
            shows_all_values: flag(fields.detailed_metric.as_ref()),
            children: DescriptorLevel::default(),
        };
        self.add_children(fields, &mut node.children);

        if let Some(Located { line, value: true }) = fields.share_threshold
            && !node.has_wildcard()
        {
            let message = "needs a value with a wildcard, such as value: files/*";
            self.error(line, "share_threshold", message);
        }
        key.and(Some(node))
    }

    fn rule(&mut self, table: &Table, descriptor: &DescriptorTable) -> DescriptorRule {
        let rate = self.rate(table);
        self.warn_misplaced(&table.value, TableKind::RateLimit);

        let name = text(table.value.name.as_ref());
        let replaces = table.value.replaces.iter().flat_map(|list| &list.value);
        DescriptorRule {
            name: name.into(),
            rate,
            replaces: replaces.filter_map(|other| self.replaced_name(other, name)).collect(),
            is_shadow: flag(descriptor.shadow_mode.as_ref()),
            is_quota: flag(descriptor.quota_mode.as_ref()),
        }
    }

    /// Returns `None` if the rate is unlimited or invalid.
    fn rate(&mut self, table: &Table) -> Option<Rate> {
        let name = table.value.unit.as_ref();
        let unit =
            TimeUnit::ALL.into_iter().find(|unit| unit.as_str().eq_ignore_ascii_case(text(name)));
        if flag(table.value.unlimited.as_ref()) {
            // Only a real unit conflicts: generated files have "UNKNOWN" here.
            if let Some(name) = unit.and(name) {
                let message = "cannot be combined with unlimited: true; remove one of them";
                self.error(name.line, "unit", message);
            }
            return None;
        }

        if let Some(name) = self.required(table, "unit", name, "unit: minute, or unlimited: true")
            && unit.is_none()
        {
            let known = TimeUnit::ALL.map(TimeUnit::as_str);
            self.error(name.line, "unit", unknown_value(&name.value, &known));
        }
        let quota = self.quota(table);
        Some(Rate { unit: unit?, multiplier: 1, quota })
    }

    fn quota(&mut self, table: &Table) -> u32 {
        let Some(Located { line, value }) = table.value.requests_per_unit else {
            self.warn(table.line, "", "has no \"requests_per_unit\", so it denies every request");
            return 0;
        };
        u32::try_from(value).unwrap_or_else(|_| {
            let message = format!("must be a whole number from 0 to {}", u32::MAX);
            self.error(line, "requests_per_unit", message);
            0
        })
    }

    fn replaced_name(&mut self, table: &Table, own_name: &str) -> Option<Box<str>> {
        self.warn_misplaced(&table.value, TableKind::Replaces);
        let example = "the name of the limit that this one replaces";
        let name = self.required(table, "name", table.value.name.as_ref(), example)?;
        if name.value == own_name {
            self.error(name.line, "name", "a limit cannot replace itself: name another one");
        }
        Some(name.value.as_str().into())
    }

    /// Reports a field that is missing or empty.
    fn required<'a>(
        &mut self,
        table: &Table,
        field: &str,
        text: Option<&'a Located<String>>,
        example: &str,
    ) -> Option<&'a Located<String>> {
        match text {
            None => self.error(table.line, field, format!("is missing: write {example}")),
            Some(text) if text.value.is_empty() => {
                self.error(text.line, field, "must not be empty");
            }
            Some(_) => return text,
        }
        None
    }

    fn warn_misplaced(&mut self, table: &DescriptorTable, kind: TableKind) {
        macro_rules! warn_if_present {
            ($home:literal: $($field:ident),+) => {$(
                if let Some(field) = &table.$field {
                    self.warn(field.line, stringify!($field), concat!("has no effect here: it belongs ", $home));
                }
            )+};
        }

        if kind != TableKind::Top {
            warn_if_present!("at the top": domain);
        }
        if kind == TableKind::Descriptor {
            // Envoy Gateway also writes a name at the top.
            warn_if_present!("below \"rate_limit\"": name);
        } else {
            warn_if_present!("beside \"key\"": key, value, rate_limit, shadow_mode, quota_mode);
            warn_if_present!("beside \"key\"": share_threshold, value_to_metric, detailed_metric);
        }
        if matches!(kind, TableKind::RateLimit | TableKind::Replaces) {
            warn_if_present!("beside \"key\"": descriptors);
        }
        if kind != TableKind::RateLimit {
            warn_if_present!("below \"rate_limit\"": unit, requests_per_unit, unlimited, replaces);
        }
        if let Some(metadata) = &table.metadata {
            self.warn(metadata.line, "metadata", "has no effect: responses have no metadata");
        }
    }

    fn error(&mut self, line: usize, field: &str, message: impl Display) {
        self.errors.push(self.diagnostic(line, field, message));
    }

    fn warn(&mut self, line: usize, field: &str, message: &str) {
        self.warnings.push(self.diagnostic(line, field, message));
    }

    /// An empty `field` stands for the whole descriptor.
    fn diagnostic(&self, line: usize, field: &str, message: impl Display) -> PolicyError {
        let location = match (self.path.join(" > ").as_str(), field) {
            ("", _) => format!("field \"{field}\""),
            (path, "") => format!("descriptor {path}"),
            (path, _) => format!("descriptor {path}, field \"{field}\""),
        };
        PolicyError { line, location, message: message.to_string() }
    }
}

/// How errors name a descriptor: `"route=/login"`, or else its position in the list.
fn label(table: &DescriptorTable, index: usize) -> String {
    match (text(table.key.as_ref()), text(table.value.as_ref())) {
        ("", _) => (index + 1).to_string(),
        (key, "") => QuotedText(key).to_string(),
        (key, value) => QuotedText(&format!("{key}={value}")).to_string(),
    }
}

fn text(field: Option<&Located<String>>) -> &str {
    field.map_or("", |text| &text.value)
}

fn flag(field: Option<&Located<bool>>) -> bool {
    field.is_some_and(|flag| flag.value)
}
