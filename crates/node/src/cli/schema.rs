//! `tidegate schema`: JSON Schemas for validating policy and configuration files in an editor.

use super::{exit::Exit, output};

/// A kind of file that has a schema.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum FileKind {
    /// A policy file.
    Policies,
    /// A node configuration file.
    Node,
}

/// Prints the JSON Schema for the given file type.
pub(crate) fn print(kind: FileKind) -> Exit {
    let schema = match kind {
        FileKind::Policies => tidegate_core::policy::json_schema(),
        FileKind::Node => tidegate_node::config::json_schema(),
    };
    output::line(&format!("{:#}", schema.as_value()));
    Exit::Done
}
