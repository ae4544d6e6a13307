//! Converts between the bodies and the node's own types.

use std::time::Duration;

use purlin_programs::{ExecRestart, ExecSpec, Line, Program, SpecError, StopSignal};
use purlin_supervisor::{ChildStatus, placement::Constraints};

use super::{LogLineReport, ProgramReport, RunRequest};
use crate::supervisors::conversions::{reason, starts_in_ms};

impl RunRequest {
    /// Returns the program's placement constraints.
    #[must_use]
    pub fn wish(&self) -> Constraints {
        Constraints {
            zone: self.zone.clone(),
            region: self.region.clone(),
            roles: self.roles.clone(),
            labels: self.labels.clone(),
            with: self.with.clone(),
            apart: self.apart.clone(),
        }
    }

    /// Converts the request to a validated program specification.
    ///
    /// # Errors
    /// A [`SpecError`] names the field and its bound.
    pub fn spec(self) -> Result<ExecSpec, SpecError> {
        let mut command = self.command.into_iter();
        let mut spec = ExecSpec::new(command.next().unwrap_or_default()).args(command);
        spec.env = self.env;
        spec.cwd = self.cwd;
        spec.user = self.user;
        if let Some(signal) = self.stop_signal {
            spec.stop_signal = signal.parse::<StopSignal>()?;
        }
        if let Some(grace_ms) = self.grace_ms {
            spec.grace = Duration::from_millis(grace_ms);
        }
        if let Some(restart) = self.restart {
            spec.restart = restart.parse::<ExecRestart>()?;
        }
        spec.memory_max = self.memory_max;
        spec.cpu_millis = self.cpus.map(millis);
        spec.singleton = self.singleton;
        spec.check()?;
        Ok(spec)
    }
}

/// Converts cores to thousandths. A value that does not fit becomes 0 or `u32::MAX`, which
/// validation rejects.
fn millis(cpus: f64) -> u32 {
    let thousandths = (cpus * 1_000.0).round();
    // Convert through a string, because a cast would silently accept out-of-range values.
    format!("{thousandths:.0}").parse().unwrap_or(if cpus > 0.0 { u32::MAX } else { 0 })
}

impl ProgramReport {
    /// Builds the report for a program that has exited and been removed.
    #[must_use]
    pub fn finished(name: &str) -> Self {
        Self { name: name.to_owned(), state: "over".to_owned(), ..Self::default() }
    }

    /// Builds the report for `program`. `fence` is its `PURLIN_FENCE` value, if known.
    #[must_use]
    pub fn of(program: &Program, status: &ChildStatus, fence: Option<u64>) -> Self {
        let (child, spec) = (&program.child, program.spec.as_ref());
        let Constraints { zone, region, roles, labels, with, apart } = child.options.wish.clone();
        let command =
            |spec: &ExecSpec| std::iter::once(&spec.command).chain(&spec.args).cloned().collect();
        Self {
            name: child.id.to_string(),
            node: child.node().map(|node| node.name.to_string()),
            incarnation: child.node().map(|node| node.incarnation.0),
            state: status.as_str().to_owned(),
            reason: reason(status),
            starts_in_ms: starts_in_ms(status),
            fence,
            restarts: child.restarts().into(),
            cause: child.cause().map(ToString::to_string),
            command: spec.map(command).unwrap_or_default(),
            env: spec.map(|spec| spec.env.keys().cloned().collect()).unwrap_or_default(),
            cwd: spec.and_then(|spec| spec.cwd.clone()),
            user: spec.and_then(|spec| spec.user.clone()),
            stop_signal: spec.map(|spec| spec.stop_signal.as_str().to_owned()),
            grace_ms: spec.map(|spec| u64::try_from(spec.grace.as_millis()).unwrap_or(u64::MAX)),
            restart: spec.map(|spec| spec.restart.as_str().to_owned()),
            memory_max: spec.and_then(|spec| spec.memory_max),
            cpus: spec.and_then(|spec| spec.cpu_millis).map(|millis| f64::from(millis) / 1_000.0),
            singleton: spec.is_some_and(|spec| spec.singleton),
            zone,
            region,
            roles,
            labels,
            with,
            apart,
        }
    }
}

impl LogLineReport {
    /// Describes a line of output from `node`.
    #[must_use]
    pub fn of(node: &str, line: Line) -> Self {
        Self {
            node: node.to_owned(),
            at_ms: line.at.as_millis(),
            stream: line.stream.as_str().to_owned(),
            text: line.text,
            part: line.is_part,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(json: &str) -> RunRequest {
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn a_run_request_converts_to_the_equivalent_spec() {
        let spec = parse(r#"{"command": ["a", "b"]}"#).spec().unwrap();
        assert_eq!(spec, ExecSpec::new("a").args(["b"]));
        let all = r#"{"command": ["a"], "env": {"X": "1"}, "cwd": "/tmp", "user": "nobody",
            "stop_signal": "int", "grace_ms": 1, "restart": "never", "memory_max": 1048576,
            "cpus": 0.5, "singleton": true}"#;
        let spec = parse(all).spec().unwrap();
        assert_eq!(spec.cpu_millis, Some(500));
        assert_eq!((spec.restart, spec.stop_signal), (ExecRestart::Never, StopSignal::Int));
        assert_eq!((spec.grace, spec.memory_max), (Duration::from_millis(1), Some(1 << 20)));
        assert!(spec.singleton);
    }

    #[test]
    fn a_run_request_carries_all_placement_constraints() {
        assert_eq!(parse(r#"{"command": ["a"]}"#).wish(), Constraints::default());
        let all = r#"{"command": ["a"], "zone": "z", "region": "r", "roles": ["gpu"],
            "labels": {"disk": "ssd"}, "with": "db", "apart": "web"}"#;
        let wish = Constraints {
            zone: Some("z".to_owned()),
            region: Some("r".to_owned()),
            roles: ["gpu".to_owned()].into(),
            labels: [("disk".to_owned(), "ssd".to_owned())].into(),
            with: Some("db".to_owned()),
            apart: Some("web".to_owned()),
        };
        assert_eq!(parse(all).wish(), wish);
    }

    #[test]
    fn a_validation_error_names_its_field() {
        for (json, field) in [
            (r#"{"command": []}"#, "command"),
            (r#"{"command": ["a"], "cpus": 0}"#, "cpus in thousandths"),
            (r#"{"command": ["a"], "cpus": -1}"#, "cpus in thousandths"),
            (r#"{"command": ["a"], "cpus": 1e300}"#, "cpus in thousandths"),
            (r#"{"command": ["a"], "restart": "often"}"#, "restart"),
            (r#"{"command": ["a"], "grace_ms": 3600001}"#, "grace in ms"),
        ] {
            assert_eq!(parse(json).spec().unwrap_err().field(), field, "{json}");
        }
        assert!(serde_json::from_str::<RunRequest>(r#"{"command": ["a"], "cpu": 1}"#).is_err());
    }
}
