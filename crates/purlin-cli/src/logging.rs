//! Structured logs on standard error.

use std::{io::IsTerminal as _, sync::OnceLock};

use purlin::{
    config::{LogFormat, LogSection, expand_log_filter},
    settings::LiveSettings,
};
use purlin_command::Failure;
use tracing_subscriber::{EnvFilter, Registry, fmt, prelude::*, reload};

/// Replaces the filter of this process's logs.
static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();

/// The released target of this module's log lines. Filters in `log.level` may name it.
const TARGET: &str = "purlin::logging";

/// Builds the log filter from `log.level`.
pub(crate) fn filter(log: &LogSection) -> Result<EnvFilter, String> {
    // openraft logs every message at `info`, and the node logs the important events itself. An
    // `openraft` directive in `log.level` overrides this default. A filter that names only modules,
    // perhaps misspelt, still logs errors.
    // The clients of brokers repeat the failures that a pipeline logs with its name.
    let defaults = "error,openraft=error,lapin=off,async_nats=off";
    EnvFilter::try_new(format!("{defaults},{}", expand_log_filter(&log.level)))
        .map_err(|error| format!("{:?} is not a level or filter: {error}", log.level))
}

/// Makes `log.level` live.
pub(crate) fn follow(settings: &LiveSettings) {
    settings.validate_with(|config| {
        Vec::from_iter(filter(&config.log).err().map(|why| config.problem("log.level", why)))
    });
    settings.follow(&["log.level"], |config| {
        let handle = FILTER.get().expect("logging starts before the node");
        let reload = |filter| handle.reload(filter).map_err(|error| error.to_string());
        if let Err(error) = filter(&config.log).and_then(reload) {
            tracing::error!(target: TARGET, error, "the previous log level stays in use");
        }
    });
}

/// Sends the remaining spans when it is dropped.
#[must_use]
pub(crate) struct TraceGuard {
    #[cfg(feature = "otel")]
    _exporter: Option<purlin::otel::Exporter>,
}

/// Starts logging as configured, for the rest of the process. With the feature `otel`, also exports
/// spans if `OTEL_EXPORTER_OTLP_ENDPOINT` is set.
#[cfg_attr(not(feature = "otel"), expect(unused_variables, reason = "only spans name the node"))]
pub(crate) fn start(log: &LogSection, node: &str) -> Result<TraceGuard, Failure> {
    let filter = filter(log).map_err(|why| Failure::NotDone(format!("log.level {why}")))?;
    // The filter already hides these, and `log.level` can show them.
    purlin::consensus::show_engine_logs();
    let logs = fmt::layer().with_writer(std::io::stderr);
    let logs = match log.format {
        LogFormat::Json => logs.json().flatten_event(true).boxed(),
        LogFormat::Text => {
            let colour = std::io::stderr().is_terminal()
                && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
            logs.with_ansi(colour).boxed()
        }
    };
    let (filter, handle) = reload::Layer::new(filter);
    FILTER.get_or_init(|| handle);
    // The filter applies to the logs only, so that it does not disable exported spans.
    let layers = logs.with_filter(filter);
    #[cfg(feature = "otel")]
    let exporter = purlin::otel::Exporter::from_env("purlin").map_err(Failure::not_done)?;
    #[cfg(feature = "otel")]
    let exporter = exporter.map(|exporter| exporter.instance(node));
    #[cfg(feature = "otel")]
    let layers = match &exporter {
        Some(exporter) => layers.and_then(exporter.layer()).boxed(),
        None => layers.boxed(),
    };
    let started = tracing_subscriber::registry().with(layers).try_init();
    started.map_err(|error| Failure::NotDone(format!("cannot start logging: {error}")))?;
    let is_endpoint =
        |name: &str| name.starts_with("OTEL_EXPORTER_") && name.ends_with("_ENDPOINT");
    if !cfg!(feature = "otel")
        && std::env::vars_os().any(|(name, _)| is_endpoint(&name.to_string_lossy()))
    {
        tracing::warn!(
            target: TARGET,
            "an OTLP endpoint is set, but exporting needs the feature \"otel\"; build the purlin \
             command with `cargo install --locked --path crates/purlin-cli --all-features`"
        );
    }
    Ok(TraceGuard {
        #[cfg(feature = "otel")]
        _exporter: exporter,
    })
}
