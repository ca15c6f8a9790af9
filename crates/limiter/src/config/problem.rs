//! Configuration errors, with file, line and field.

use std::{fmt, ops::Range, path::PathBuf};

/// A single error in a configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigProblem {
    /// The 1-based line number, if known.
    pub line: Option<usize>,
    /// The field, such as `cluster.gossip_interval`; empty for the file as a whole.
    pub field: String,
    /// A description of the problem and how to fix it.
    pub message: String,
}

impl ConfigProblem {
    /// A problem at a position in `text`.
    pub fn at(
        text: &str,
        span: Option<Range<usize>>,
        field: &str,
        message: impl fmt::Display,
    ) -> Self {
        let lines =
            |span: Range<usize>| text.as_bytes()[..span.start].iter().filter(|b| **b == b'\n');
        Self {
            line: span.map(|span| lines(span).count() + 1),
            field: field.into(),
            message: message.to_string(),
        }
    }
}

/// `12: field "cluster.gossip_interval": …`
impl fmt::Display for ConfigProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(line) = self.line {
            write!(f, "{line}: ")?;
        }
        if !self.field.is_empty() {
            write!(f, "field \"{}\": ", self.field)?;
        }
        f.write_str(&self.message)
    }
}

/// All errors found in a configuration, displayed one per line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigError {
    /// The file, if there is one.
    pub file: Option<PathBuf>,
    /// The problems found. Never empty.
    pub problems: Vec<ConfigProblem>,
}

impl From<ConfigProblem> for ConfigError {
    fn from(problem: ConfigProblem) -> Self {
        Self { file: None, problems: vec![problem] }
    }
}

/// `node.toml:12: field "cluster.gossip_interval": …`
impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, problem) in self.problems.iter().enumerate() {
            if index > 0 {
                writeln!(f)?;
            }
            match (&self.file, problem.line) {
                (Some(file), Some(_)) => write!(f, "{}:{problem}", file.display())?,
                (Some(file), None) => write!(f, "{}: {problem}", file.display())?,
                (None, _) => write!(f, "{problem}")?,
            }
        }
        Ok(())
    }
}

impl std::error::Error for ConfigError {}
