//! Structured logging to stderr. Logs never contain caller identities, and event text cannot forge another event.

use std::io::{self, Write};

use tracing::{Metadata, Subscriber};
use tracing_subscriber::{
    EnvFilter, Layer, fmt, fmt::MakeWriter, layer::SubscriberExt as _, registry::LookupSpan,
    util::SubscriberInitExt as _,
};

use super::LogOutput;
use crate::audit;

/// Names the environment variable that holds the filter.
const FILTER_VARIABLE: &str = "RUST_LOG";
/// The filter if `RUST_LOG` is not set.
const DEFAULT_FILTER: &str = "info";
/// Quiets libraries that warn on every bad connection, which would let an attacker flood the log. Rejections are still
/// counted in metrics, and `RUST_LOG=h2=warn` restores the warnings.
const NOISY_DEPENDENCY_FILTER: &str = "h2=error,quinn_proto=error,rustls=error";

/// The format of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Why logging cannot start.
#[derive(Debug, thiserror::Error)]
pub enum BadLogFilter {
    /// The filter is invalid.
    #[error(
        "`{filter}` (from {FILTER_VARIABLE}) is not a valid log filter: {source}; try `info` or \
         `tidegate=debug`"
    )]
    Filter {
        /// The filter.
        filter: String,
        /// The parse error.
        source: tracing_subscriber::filter::ParseError,
    },
    /// Logging is already initialized.
    #[error("logging is already initialized")]
    Already,
}

/// Starts logging for the whole process, in this format, with the filter in `RUST_LOG` (`info` if unset).
pub fn init_logs(format: LogFormat) -> Result<(), BadLogFilter> {
    init_logs_with(format, DEFAULT_FILTER, || LogOutput)
}

/// Starts logging for the whole process, in this format, with the filter in `RUST_LOG` (`default` if unset). Events
/// are written to `to`.
pub fn init_logs_with<W>(format: LogFormat, default: &str, to: W) -> Result<(), BadLogFilter>
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    let filter = std::env::var(FILTER_VARIABLE).unwrap_or_else(|_| default.to_owned());
    tracing_subscriber::registry()
        .with(parse_filter(filter)?)
        .with(lines(format, to))
        .try_init()
        .map_err(|_| BadLogFilter::Already)
}

/// Writes each event as a line of this format.
fn lines<S, W>(format: LogFormat, to: W) -> Box<dyn Layer<S> + Send + Sync>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    // ANSI colors would confuse log collectors.
    let lines = fmt::layer().with_ansi(false);
    match format {
        LogFormat::Text => lines.with_writer(Indented(to)).boxed(),
        // JSON has no line breaks within an event.
        LogFormat::Json => lines.with_writer(to).json().flatten_event(true).boxed(),
    }
}

/// The prefix for continuation lines, which distinguishes them from new events.
const INDENT: &str = "\n    ";

/// A writer that indents each event's continuation lines.
struct Indented<W>(W);

impl<'w, W: MakeWriter<'w>> MakeWriter<'w> for Indented<W> {
    type Writer = Indented<W::Writer>;

    fn make_writer(&'w self) -> Self::Writer {
        Indented(self.0.make_writer())
    }

    fn make_writer_for(&'w self, meta: &Metadata<'_>) -> Self::Writer {
        Indented(self.0.make_writer_for(meta))
    }
}

impl<W: Write> Write for Indented<W> {
    /// Takes one whole event, as the subscriber writes it.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = event.strip_suffix(b"\n").unwrap_or(event);
        if text.iter().any(|byte| matches!(byte, b'\n' | b'\r')) {
            let text = String::from_utf8_lossy(text).replace('\r', "\\r").replace('\n', INDENT);
            // A single write, so that the event is queued or dropped as a whole.
            self.0.write_all(format!("{text}\n").as_bytes())?;
        } else {
            self.0.write_all(event)?;
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

fn parse_filter(filter: String) -> Result<EnvFilter, BadLogFilter> {
    // The most specific directive wins, and then the last one. So only a filter that names these libraries or the audit
    // log changes their level.
    match EnvFilter::builder()
        .parse(format!("{NOISY_DEPENDENCY_FILTER},{}=info,{filter}", audit::TARGET))
    {
        Ok(parsed) => Ok(parsed),
        Err(source) => Err(BadLogFilter::Filter { filter, source }),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt as _;
    use parking_lot::Mutex;

    use super::*;
    use crate::audit::{Actor, AuditEvent, Role};

    /// Returns the output from logging two events in `format`.
    fn logged(format: LogFormat) -> String {
        log_of("info", format, || {
            tracing::info!(region = "us", "a peer is gone");
            tracing::debug!("not worth a line");
        })
    }

    fn log_of(filter: &str, format: LogFormat, events: impl FnOnce()) -> String {
        #[derive(Clone, Default)]
        struct Buffer(Arc<Mutex<Vec<u8>>>);
        impl Write for Buffer {
            fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
                self.0.lock().write(bytes)
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        let buffer = Buffer::default();
        let to = buffer.clone();
        let subscriber = tracing_subscriber::registry()
            .with(parse_filter(filter.into()).unwrap())
            .with(lines(format, move || to.clone()));
        tracing::subscriber::with_default(subscriber, events);
        String::from_utf8(buffer.0.lock().clone()).unwrap()
    }

    #[test]
    fn logs_one_line_per_event() {
        let text = logged(LogFormat::Text);
        assert_eq!(text.lines().count(), 1);
        assert!(text.ends_with("a peer is gone region=\"us\"\n"), "{text}");

        let json = logged(LogFormat::Json);
        assert_eq!(json.lines().count(), 1);
        let event: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!((&event["level"], &event["region"]), (&"INFO".into(), &"us".into()));
        assert_eq!(event["message"], "a peer is gone");
    }

    #[test]
    fn silences_noisy_dependencies_by_default() {
        let lines = |filter| {
            let log = log_of(filter, LogFormat::Text, || {
                tracing::warn!(target: "h2::proto::streams::recv", "a stream was reset");
                tracing::warn!(target: "quinn_proto::connection", "illegal packet");
                tracing::warn!(target: "rustls::msgs::handshake", "a name is there twice");
            });
            log.lines().count()
        };
        assert_eq!(["info", "debug", "info,h2=warn"].map(lines), [0, 0, 1]);
    }

    #[test]
    fn prevents_log_injection() {
        let forged = "no\r\n2026-01-01T00:00:00.000000Z ERROR tidegate_node: forged";
        let events = || tracing::info!(reason = %forged, "{forged}");
        let text = log_of("info", LogFormat::Text, events);
        assert_eq!(text.lines().count(), 3, "{text}");
        assert!(text.lines().skip(1).all(|line| line.starts_with("    2026")), "{text}");
        assert!(!text.contains('\r') && text.ends_with('\n'), "{text}");
        assert_eq!(log_of("info", LogFormat::Json, events).lines().count(), 1);
    }

    #[test]
    fn neither_a_log_level_nor_a_disconnect_hides_an_audited_change() {
        let is_logged = |filter| {
            let log = log_of(filter, LogFormat::Json, || {
                let actor = Actor::new(Role::Local, None, None);
                let change = std::future::pending::<Result<(), ()>>();
                assert!(actor.track(&[AuditEvent::new("refund")], change).now_or_never().is_none());
            });
            log.contains(r#""outcome":"interrupted""#)
        };
        for filter in ["info", "error", "off", "tidegate=warn", "h2=debug"] {
            assert!(is_logged(filter), "{filter}");
        }
        assert!(!is_logged("info,tidegate::audit=off"));
    }

    #[test]
    fn error_names_invalid_filter() {
        assert!(parse_filter("warn,tidegate=debug".into()).is_ok());
        let error = parse_filter("tidegate=loud".into()).unwrap_err().to_string();
        assert!(error.contains("tidegate=loud"), "{error}");
    }
}
