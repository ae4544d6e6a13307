//! The tables `[pipelines.NAME]`.
//!
//! - `connector`: chooses and builds a source or sink
//! - `step`: what a step does with a message; `call` runs its command or request
//! - `condition`: filters and `when`; `field`: the parts of a message that they read

mod call;
mod condition;
mod connector;
mod field;
mod step;
#[cfg(test)]
mod tests;

use std::{fmt, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use purlin_host::{Alarm, Host};
use purlin_pipeline::{
    FileSink, FileSource, Message, OnFailure, Pipeline, PipelinesCapability, Route, Sink, Source,
};
use purlin_pubsub::PubSubCapability;

use self::{condition::Condition, connector::Connector, field::Field, step::Step};
use crate::{
    action::Runners,
    registration::ALARM,
    table::{Parsed, Table},
};

const KEYS: &[&str] = &["source", "steps", "sink", "sinks", "lane", "at_once", "rate", "tries"];
const MORE_KEYS: &[&str] =
    &["backoff", "timeout", "on_failure", "in_flight", "in_flight_bytes", "spill_bytes"];
/// The keys of a sink's table that are not its connector's.
const ROUTE_KEYS: &[&str] = &["name", "when", "batch"];
const BATCH_KEYS: &[&str] = &["size", "bytes", "within", "at_once", "timeout", "key"];
/// Each step adds to the depth of the stack.
const STEPS_MAX: usize = 64;

/// Applies one key of the file to a pipeline or a route.
type Setting<T> = Box<dyn Fn(T) -> T + Send + Sync>;

pub(crate) struct Definition {
    name: String,
    input: Input,
    steps: Vec<(String, Arc<Step>)>,
    sinks: Vec<Destination>,
    settings: Vec<Setting<Pipeline>>,
}

enum Input {
    Source(Connector<dyn Source>),
    /// It has its own routes, and no steps.
    Bridge(connector::Bridge),
}

struct Destination {
    name: String,
    sink: Connector<dyn Sink>,
    settings: Vec<Setting<Route<Message>>>,
    reads_json: bool,
}

/// Starts each pipeline. Returns an alarm for each that cannot start.
pub(crate) fn start_all(definitions: &[Definition], host: &Host, runners: Runners) -> Vec<Alarm> {
    let runners = Arc::new(runners);
    let failed = definitions.iter().filter_map(|definition| {
        let error = definition.start(host, &runners).err()?;
        let name = &definition.name;
        tracing::error!(pipeline = name, error, "a pipeline of the work file cannot start");
        Some(Alarm::error(
            ALARM,
            format!("pipelines.{name} of the work file is not started: {error}"),
        ))
    });
    failed.collect()
}

/// Returns an error if an HTTP source needs a port of another, or one of `taken`, which has the names of keys.
pub(crate) fn check_ports(
    definitions: &[Definition],
    mut taken: Vec<(String, SocketAddr)>,
) -> Result<(), String> {
    // A listener on `[::]` also takes the addresses of IPv4.
    let covers = |one: SocketAddr, other: SocketAddr| {
        let is_wider = one.ip().is_unspecified() && (one.is_ipv6() || other.is_ipv4());
        one == other || (is_wider && one.port() == other.port())
    };
    for Definition { name, input, .. } in definitions {
        let Input::Source(source) = input else { continue };
        let Some(address) = source.target("http").and_then(|it| it.parse().ok()) else { continue };
        let key = format!("pipelines.{name}.source");
        if let Some((other, _)) =
            taken.iter().find(|it| covers(it.1, address) || covers(address, it.1))
        {
            return Err(format!("{key}: {other} also listens on {address}: choose another port"));
        }
        taken.push((key, address));
    }
    Ok(())
}

impl Definition {
    /// Reads `table`. Paths are relative to `dir`.
    pub(crate) fn parse(name: &str, table: &Table<'_>, dir: &Path) -> Parsed<Self> {
        let definition = match table.table("bridge")? {
            Some(bridge) => {
                table.allow(&[&["bridge"]])?;
                let input = Input::Bridge(connector::bridge(&bridge, dir)?);
                let (steps, sinks, settings) = Default::default();
                Self { name: name.to_owned(), input, steps, sinks, settings }
            }
            None => Self::parse_flow(name, table, dir)?,
        };
        let checked = definition.build(None, &Arc::default()).and_then(|it| it.check());
        checked.map_err(|why| table.error("", &why))?;
        Ok(definition)
    }

    fn parse_flow(name: &str, table: &Table<'_>, dir: &Path) -> Parsed<Self> {
        table.allow(&[KEYS, MORE_KEYS, &["bridge"]])?;
        let source = table.table("source")?;
        let source = source.ok_or_else(|| table.error("source", &"the key is required"))?;
        let sinks = match (table.table("sink")?, table.get("sinks")) {
            (Some(sink), None) => vec![sink],
            (None, Some(_)) => table.tables("sinks")?,
            _ => return Err(table.error("", &"set either sink or sinks; sinks may be empty")),
        };
        let source = connector::source(&source, dir)?;
        let read = source.target("file").map(str::to_owned);
        let mut definition = Self {
            name: name.to_owned(),
            input: Input::Source(source),
            steps: parse_steps(name, table, dir)?,
            sinks: Vec::new(),
            settings: parse_settings(table)?,
        };
        for table in &sinks {
            let destination = Destination::parse(table, dir)?;
            if destination.sink.target("file").is_some_and(|it| Some(it) == read.as_deref()) {
                return Err(table.error("file", &"the source would read what this sink writes"));
            }
            definition.sinks.push(destination);
        }
        Ok(definition)
    }

    pub(crate) fn has_commands(&self) -> bool {
        self.steps.iter().any(|(_, step)| step.is_command())
    }

    /// Returns the pipeline's key in the file, if it reads or writes events.
    pub(crate) fn key_if_on_events(&self) -> Option<String> {
        let reads = matches!(&self.input, Input::Source(source) if source.kind == "events");
        let writes = self.sinks.iter().any(|it| it.sink.kind == "events");
        (reads || writes).then(|| format!("pipelines.{}", self.name))
    }

    fn start(&self, host: &Host, runners: &Arc<Runners>) -> Result<(), String> {
        let service = host.get::<PipelinesCapability>().map_err(|why| why.to_string())?;
        let started = service.pipelines().start(self.build(Some(host), runners)?);
        started.map(drop).map_err(|why| why.to_string())
    }

    /// Without a `host` the result can only be checked, because files replace the node's own connectors.
    fn build(&self, host: Option<&Host>, runners: &Arc<Runners>) -> Result<Pipeline, String> {
        let source = match (&self.input, host) {
            (Input::Source(source), _) => source.open(host)?,
            (Input::Bridge(_), None) => None,
            (Input::Bridge(bridge), Some(host)) => {
                let pubsub = host.get::<PubSubCapability>().map_err(|why| why.to_string())?;
                return Ok(bridge(&self.name, pubsub));
            }
        };
        let source = source.unwrap_or_else(|| Arc::new(FileSource::new("")));
        let mut flow = Pipeline::read::<Message>(&self.name, source);
        for (name, step) in &self.steps {
            let (step, runners) = (Arc::clone(step), Arc::clone(runners));
            flow = flow.filter_map(name, move |message| {
                let (step, runners) = (Arc::clone(&step), Arc::clone(&runners));
                async move { step.run(message, &runners).await }
            });
        }
        // A route cannot fail, so a payload that is not JSON would be filtered without a trace.
        if self.sinks.iter().any(|it| it.reads_json) {
            flow = flow.each("route", |message| async {
                field::json_of(&message).map(drop).map(|()| message)
            });
        }
        let mut routes = Vec::new();
        for Destination { name, sink, settings, .. } in &self.sinks {
            let sink = sink.open(host)?.unwrap_or_else(|| Arc::new(FileSink::new("")));
            routes.push(settings.iter().fold(Route::sink(name, sink), |route, set| set(route)));
        }
        Ok(self.settings.iter().fold(flow.routes(routes), |pipeline, set| set(pipeline)))
    }
}

impl fmt::Debug for Definition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "pipeline {}", self.name)
    }
}

impl Destination {
    fn parse(table: &Table<'_>, dir: &Path) -> Parsed<Self> {
        let sink = connector::sink(table, ROUTE_KEYS, dir)?;
        let when = table.parsed("when", Condition::parse)?;
        let mut reads_json = when.as_ref().is_some_and(Condition::reads_json);
        let mut settings = Vec::from_iter(setting(when.map(Arc::new), |route: Route<_>, when| {
            route.when(move |message| when.holds(message).unwrap_or(false))
        }));
        if let Some(batch) = table.table("batch")? {
            batch.allow(&[BATCH_KEYS])?;
            let key = batch.parsed("key", Field::parse)?;
            reads_json |= key.as_ref().is_some_and(Field::is_in_json);
            let options = [
                setting(batch.count("size")?, |it, size| Route::size(it, size as usize)),
                setting(batch.bytes("bytes")?, Route::bytes),
                setting(batch.duration("within")?, Route::within),
                setting(batch.count("at_once")?, |it, writes| Route::at_once(it, writes as usize)),
                setting(batch.duration("timeout")?, Route::timeout),
                setting(key, |it, key| Route::key(it, move |message| key.bytes(message).ok())),
            ];
            settings.extend(options.into_iter().flatten());
        }
        let name = table.name("name")?.unwrap_or(sink.kind).to_owned();
        Ok(Self { name, sink, settings, reads_json })
    }
}

fn parse_steps(pipeline: &str, table: &Table<'_>, dir: &Path) -> Parsed<Vec<(String, Arc<Step>)>> {
    let (tables, mut steps) = (table.tables("steps")?, Vec::<(String, _)>::new());
    if tables.len() > STEPS_MAX {
        return Err(
            table.error("steps", &format!("{} steps exceed limit {STEPS_MAX}", tables.len()))
        );
    }
    for (number, table) in (1..).zip(&tables) {
        let kind = Step::kind(table)?;
        let name = table.name("name")?.map_or_else(|| format!("{kind}-{number}"), str::to_owned);
        if steps.iter().any(|(other, _)| *other == name) {
            return Err(table.error("name", &"another step has the same name"));
        }
        let step = Step::parse(kind, table, [pipeline, &name], dir)?;
        steps.push((name, Arc::new(step)));
    }
    Ok(steps)
}

fn parse_settings(table: &Table<'_>) -> Parsed<Vec<Setting<Pipeline>>> {
    let lane =
        table.parsed("lane", |text| (text != "none").then(|| Field::parse(text)).transpose())?;
    let on_failure = table.parsed("on_failure", |text| match &*text.to_ascii_lowercase() {
        "dead_letter" | "dead-letter" => Ok(OnFailure::DeadLetter),
        "retry" => Ok(OnFailure::Retry),
        "halt" => Ok(OnFailure::Halt),
        _ => Err("must be dead_letter, retry or halt".to_owned()),
    })?;
    let settings = [
        setting(lane, |it: Pipeline, lane| match lane {
            Some(field) => it.lane_of(move |message| field.bytes(message).ok()?),
            None => it.unordered(),
        }),
        setting(table.count("at_once")?, |it, count| Pipeline::at_once(it, count as usize)),
        setting(parse_rate(table)?, Pipeline::rate),
        setting(table.count("tries")?, Pipeline::tries),
        setting(table.duration("backoff")?, Pipeline::backoff),
        setting(table.duration("timeout")?, Pipeline::timeout),
        setting(on_failure, Pipeline::on_failure),
        setting(table.count("in_flight")?, |it, count| Pipeline::in_flight(it, count as usize)),
        setting(table.bytes("in_flight_bytes")?, Pipeline::in_flight_bytes),
        setting(table.bytes("spill_bytes")?, |it, bytes| Pipeline::spill_bytes(it, bytes as u64)),
    ];
    Ok(settings.into_iter().flatten().collect())
}

/// Returns the attempts per second.
fn parse_rate(table: &Table<'_>) -> Parsed<Option<u32>> {
    if table.get("rate").is_some_and(toml::Value::is_integer) {
        return table.number("rate", 1..=u32::MAX);
    }
    let per_second = |(count, per): (u32, Duration)| {
        let (count, millis) = (u128::from(count) * 1_000, per.as_millis());
        let rate = u32::try_from(count / millis).ok().filter(|_| count % millis == 0);
        rate.ok_or_else(|| table.error("rate", &"must be a whole number per second"))
    };
    table.rate("rate")?.map(per_second).transpose()
}

fn setting<T: 'static, V: Clone + Send + Sync + 'static>(
    value: Option<V>,
    set: fn(T, V) -> T,
) -> Option<Setting<T>> {
    value.map(|value| -> Setting<T> { Box::new(move |it| set(it, value.clone())) })
}
