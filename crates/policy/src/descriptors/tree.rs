//! One level of a tree of descriptors, and how an entry finds its node there.

use alloc::{boxed::Box, collections::BTreeSet, vec::Vec};

use hashbrown::HashMap;

use super::DescriptorRule;

/// A key, perhaps a value, and what stands below them.
#[derive(Debug, PartialEq, Eq, Default)]
pub(super) struct DescriptorNode {
    pub(super) key: Box<str>,
    /// Empty: any value. Each `*` stands for any text.
    pub(super) value: Box<str>,
    pub(super) rule: Option<DescriptorRule>,
    /// `share_threshold`: all values that fit are one caller.
    pub(super) shares_threshold: bool,
    /// `value_to_metric`: metrics show the request's value of this entry.
    pub(super) shows_value: bool,
    /// `detailed_metric`: metrics of its rule show the request's values of all entries.
    pub(super) shows_all_values: bool,
    pub(super) children: DescriptorLevel,
}

impl DescriptorNode {
    pub(super) fn has_wildcard(&self) -> bool {
        self.value.contains('*')
    }
}

/// The nodes below one parent.
#[derive(Debug, PartialEq, Eq, Default)]
pub(super) struct DescriptorLevel {
    /// In file order.
    pub(super) nodes: Vec<DescriptorNode>,
    by_key: HashMap<Box<str>, ValueIndex>,
}

/// The positions of the nodes with one key.
#[derive(Debug, PartialEq, Eq, Default)]
struct ValueIndex {
    /// By their value as it is written, also with wildcards.
    exact: HashMap<Box<[u8]>, usize>,
    /// Those with wildcards, by the text before the first one. So a value is compared with few of them.
    by_prefix: HashMap<Box<[u8]>, Vec<usize>>,
    prefix_lengths: BTreeSet<usize>,
    /// The one without a value.
    any: Option<usize>,
}

/// A node on the way down a tree, and the level that it is in.
#[derive(Clone, Copy)]
pub(super) struct PathStep<'a> {
    pub(super) level: &'a DescriptorLevel,
    pub(super) node: &'a DescriptorNode,
}

impl DescriptorLevel {
    /// Adds a node. Returns false, and adds nothing, if another one has its key and value.
    pub(super) fn insert(&mut self, node: DescriptorNode) -> bool {
        let index = self.by_key.entry(node.key.clone()).or_default();
        let position = self.nodes.len();
        let first = match node.value.as_bytes() {
            [] => index.any.get_or_insert(position),
            value => index.exact.entry(value.into()).or_insert(position),
        };
        if *first != position {
            return false;
        }
        if let Some((prefix, _)) = node.value.split_once('*') {
            index.by_prefix.entry(prefix.as_bytes().into()).or_default().push(position);
            index.prefix_lengths.insert(prefix.len());
        }
        self.nodes.push(node);
        true
    }

    /// The node of an entry: that with its exact value, else the first whose wildcards fit, else that without a value.
    pub(super) fn find(&self, key: &str, value: &[u8]) -> Option<&DescriptorNode> {
        let index = self.by_key.get(key)?;
        let by_wildcard = || {
            let prefixes = index.prefix_lengths.iter().map_while(|length| value.get(..*length));
            let groups = prefixes.filter_map(|prefix| index.by_prefix.get(prefix));
            let fits = |position: &usize| fits(&self.nodes[*position].value, value);
            groups.filter_map(|positions| positions.iter().copied().find(fits)).min()
        };
        let position = index.exact.get(value).copied().or_else(by_wildcard).or(index.any)?;
        Some(&self.nodes[position])
    }

    /// Calls `visit` with the path to each node, parents first, in file order.
    pub(super) fn visit<'a>(
        &'a self,
        path: &mut Vec<PathStep<'a>>,
        visit: &mut impl FnMut(&[PathStep<'a>]),
    ) {
        for node in &self.nodes {
            path.push(PathStep { level: self, node });
            visit(path);
            node.children.visit(path, visit);
            path.pop();
        }
    }
}

/// Whether a value fits a pattern with at least one `*`. The earliest position of each part leaves most room for the rest,
/// so nothing is tried twice.
pub(super) fn fits(pattern: &str, value: &[u8]) -> bool {
    let mut parts = pattern.split('*').map(str::as_bytes);
    let first = parts.next().unwrap_or_default();
    let last = parts.next_back().unwrap_or_default();
    let between = value.strip_prefix(first).and_then(|rest| rest.strip_suffix(last));
    let after = |rest: &[u8], part: &[u8]| {
        Some(rest.windows(part.len()).position(|window| window == part)? + part.len())
    };
    let mut parts = parts.filter(|part| !part.is_empty());
    between
        .and_then(|rest| parts.try_fold(rest, |rest, part| Some(&rest[after(rest, part)?..])))
        .is_some()
}
