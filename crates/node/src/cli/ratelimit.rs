//! The `ratelimit` entry point, which ignores its arguments and reads envoyproxy/ratelimit's environment variables.

use std::{
    io::{self, Write},
    sync::Arc,
};

use tidegate_node::{
    config::ratelimit::{RatelimitSettings, RatelimitTraces, VariableNames},
    server::Options,
    telemetry::{self, LogFormat, LogOutput, TraceSettings},
};
use tracing::warn;

use super::{
    commands,
    exit::{CliError, Exit},
};

/// Runs a node until it has stopped.
pub(crate) fn run(ignored_arguments: usize) -> Result<Exit, CliError> {
    let RatelimitSettings { node, process, log_filter, logs_json, traces, warnings, names } =
        RatelimitSettings::from_environment().map_err(CliError::usage)?;
    // Show this module's warnings regardless of LOG_LEVEL.
    let filter = format!("{log_filter},{}=warn", module_path!());
    let format = if logs_json { LogFormat::Json } else { LogFormat::Text };
    let names = Arc::new(names);
    let log = TranslatedLog(Arc::clone(&names));
    telemetry::init_logs_with(format, &filter, move || log.clone()).map_err(CliError::usage)?;
    commands::start_log_queue()?;
    if ignored_arguments > 0 {
        // Log only the count, since an argument could be a password.
        warn!(ignored_arguments, "arguments have no effect: set environment variables instead");
    }
    for warning in warnings {
        warn!("{warning}");
    }
    if let Some(dir) = &node.envoy.dir
        && let Err(error) = dir.metadata()
    {
        let error = format!("envoy.descriptors: cannot read {}: {error}", dir.display());
        return Err(CliError::usage(names.translate(&error)));
    }
    let traces = traces.and_then(trace_settings);
    let options = Options { ratelimit: Some(process), traces, ..Options::default() };
    let served = commands::run_node(node, options);
    served.map(|()| Exit::Done).map_err(|error| error.reworded(|text| names.translate(text)))
}

/// A stderr writer that replaces setting names such as `store.url` with the environment variables the operator set.
#[derive(Clone)]
struct TranslatedLog(Arc<VariableNames>);

impl Write for TranslatedLog {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        LogOutput.write_all(self.0.translate(&String::from_utf8_lossy(event)).as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        LogOutput.flush()
    }
}

/// Disables tracing on error, because settings that envoyproxy/ratelimit accepts must not prevent startup.
fn trace_settings(RatelimitTraces { ratio, attributes }: RatelimitTraces) -> Option<TraceSettings> {
    let settings = TraceSettings::turned_on(ratio, attributes);
    settings.inspect_err(|error| warn!("traces are off: {error}")).ok().flatten()
}
