//! The `OTEL_*` environment variables.

use std::{collections::BTreeMap, time::Duration};

use super::collector::Signal;

/// The variables, and the values among them that were ignored.
///
/// A platform often sets these variables for all its programs. As the OpenTelemetry specification
/// requires, an unusable value is therefore logged and replaced by the default.
pub(super) struct Variables {
    values: BTreeMap<String, String>,
    pub(super) ignored: Vec<String>,
}

impl Variables {
    pub(super) fn from_env() -> Self {
        let pairs = std::env::vars_os();
        Self::new(
            pairs.filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok())),
        )
    }

    pub(super) fn new(pairs: impl Iterator<Item = (String, String)>) -> Self {
        let values = pairs.filter(|(name, _)| name.starts_with("OTEL_")).collect();
        Self { values, ignored: Vec::new() }
    }

    /// Returns the value of `name`. An empty value counts as unset.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(|value| value.trim()).filter(|value| !value.is_empty())
    }

    /// Returns the name of the exporter variable `suffix`: that of `signal` if it is set, else the
    /// general one.
    pub(super) fn name_for(&self, signal: Signal, suffix: &str) -> String {
        let own = format!("OTEL_EXPORTER_OTLP_{}_{suffix}", signal.name().to_uppercase());
        if self.get(&own).is_some() { own } else { format!("OTEL_EXPORTER_OTLP_{suffix}") }
    }

    /// Returns the URL to which `signal` is sent, or `None` if it is not exported.
    pub(super) fn url(&self, signal: Signal) -> Option<String> {
        let is =
            |name: &str, value| self.get(name).is_some_and(|it| it.eq_ignore_ascii_case(value));
        let upper = signal.name().to_uppercase();
        if is("OTEL_SDK_DISABLED", "true") || is(&format!("OTEL_{upper}_EXPORTER"), "none") {
            return None;
        }
        let own = self.get(&format!("OTEL_EXPORTER_OTLP_{upper}_ENDPOINT")).map(str::to_owned);
        own.or_else(|| self.get("OTEL_EXPORTER_OTLP_ENDPOINT").map(|base| signal.url(base)))
    }

    pub(super) fn service_name(&self, default: &str) -> String {
        let attribute = || {
            let attributes = self.get("OTEL_RESOURCE_ATTRIBUTES")?.split(',');
            let mut pairs = attributes.filter_map(|pair| pair.split_once('='));
            let (_, name) = pairs.rfind(|(key, _)| key.trim() == "service.name")?;
            Some(percent_encoding::percent_decode_str(name.trim()).decode_utf8_lossy().into_owned())
        };
        let name = self.get("OTEL_SERVICE_NAME").map(str::to_owned).or_else(attribute);
        name.unwrap_or_else(|| default.to_owned())
    }

    /// Parses the value of `name`. Returns `None` if it is unset, or if it is not what is `expected`.
    pub(super) fn parse<T>(
        &mut self,
        name: &str,
        expected: &str,
        parse: fn(&str) -> Option<T>,
    ) -> Option<T> {
        let value = self.get(name)?;
        let parsed = parse(&value.to_lowercase());
        if parsed.is_none() {
            self.ignored.push(format!("{name}={value:?} is ignored: expected {expected}"));
        }
        parsed
    }

    pub(super) fn number(&mut self, name: &str, default: u32) -> u32 {
        let positive = |text: &str| text.parse().ok().filter(|number| *number > 0);
        self.parse(name, "a positive whole number", positive).unwrap_or(default)
    }

    pub(super) fn millis(&mut self, name: &str, default: u32) -> Duration {
        Duration::from_millis(self.number(name, default).into())
    }

    pub(super) fn log_ignored(&self) {
        self.ignored.iter().for_each(|text| tracing::warn!("{text}"));
    }
}
