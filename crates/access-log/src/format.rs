//! The format of a log, as a user names it.

use std::str::FromStr;

use crate::{LogError, LogLine, known, pattern::LinePattern};

/// A log format: `auto`, `nginx`, `envoy`, `json`, or a custom nginx `log_format` or Envoy format string.
///
/// `auto`, the default, recognizes the usual formats line by line. `nginx` is the common or the combined format, after any
/// prefix such as that of Kubernetes, syslog or a virtual host.
#[derive(Debug, Clone, Default)]
pub struct LogFormat(Syntax);

#[derive(Debug, Clone, Default)]
enum Syntax {
    #[default]
    Auto,
    /// Like `Auto`, after a header that has named the columns of the W3C's extended format.
    Extended(LinePattern),
    Json,
    Common,
    Pattern(LinePattern),
}

impl FromStr for LogFormat {
    type Err = LogError;

    fn from_str(text: &str) -> Result<Self, LogError> {
        Ok(Self(match text {
            "auto" => Syntax::Auto,
            "json" => Syntax::Json,
            "nginx" => Syntax::Common,
            "envoy" => Syntax::Pattern(known::ENVOY.clone()),
            own => Syntax::Pattern(LinePattern::parse(own.trim())?),
        }))
    }
}

impl LogFormat {
    /// Splits a line into its columns. Text after the end of the format is ignored.
    pub fn read<'a>(&'a self, line: &'a str) -> Result<LogLine<'a>, LogError> {
        if line.contains('\r') {
            return Err(LogError::CarriageReturn);
        }
        match &self.0 {
            Syntax::Auto => known::any(line),
            Syntax::Extended(pattern) => pattern.split(line).or_else(|_| known::any(line)),
            Syntax::Json => known::json(line).ok_or(LogError::NotJson),
            Syntax::Common => known::common(line).ok_or(LogError::NotCommon),
            Syntax::Pattern(pattern) => pattern.split(line),
        }
    }

    /// Returns whether a line is a header such as CloudFront's, and follows it if it names the columns.
    pub(crate) fn take_header(&mut self, line: &str) -> bool {
        if !matches!(self.0, Syntax::Auto | Syntax::Extended(_)) {
            return false;
        }
        if let Some(names) = line.strip_prefix("#Fields:") {
            self.0 = Syntax::Extended(LinePattern::tab_separated(names.split_whitespace()));
            return true;
        }
        line.starts_with("#Version:")
    }
}
