//! The experiment file, and the scenarios that are built in.

mod fields;
#[cfg(test)]
mod tests;

use std::time::Duration;

use toml::de::DeTable;

pub use self::fields::FileError;
pub(crate) use self::fields::suggest;
use self::fields::{Fields, normalize};
use crate::{
    fault::{Action, CLIENTS_MAX, CONCURRENT_MAX, DELAY_MS_MAX, OFFSET_MS, PAUSE_MS_MAX, Traffic},
    protocol::{Probe, millis},
};

macro_rules! scenarios {
    ($($name:literal),*) => { &[$(($name, include_str!(concat!("../scenarios/", $name, ".toml")))),*] };
}

/// The name and the file of each built-in scenario.
pub const SCENARIOS: &[(&str, &str)] = scenarios![
    "split-brain",
    "one-way-leader",
    "slow-node",
    "poison-message",
    "thundering-herd",
    "rolling-restart",
    "zone-loss",
    "clock-jump",
    "region-loss",
    "one-way-wan"
];

/// Returns the file of the built-in scenario `name`.
///
/// # Errors
/// A hint with the nearest name.
pub fn scenario(name: &str) -> Result<&'static str, String> {
    let found = SCENARIOS.iter().find(|(known, _)| normalize(known) == normalize(name));
    let names: Vec<_> = SCENARIOS.iter().map(|(name, _)| *name).collect();
    found.map(|(_, file)| *file).ok_or_else(|| suggest(name, &names))
}

const FAULTS_MAX: usize = 256;
pub(crate) const NAME_BYTES_MAX: usize = 64;
const DAY_MS: u64 = 24 * 3_600_000;

/// Each kind of fault, with the keys that it has in addition to [`FAULT_KEYS`].
const KINDS: [(&str, &[&str]); 11] = [
    ("partition", &["for", "peers", "direction", "channel"]),
    ("loss", &["for", "peers", "direction", "channel", "percent"]),
    ("delay", &["for", "peers", "channel", "by", "jitter"]),
    ("fail_calls", &["for", "percent"]),
    ("clock", &["for", "offset"]),
    ("disk", &["for", "fail"]),
    ("pause", &["for"]),
    ("kill", &[]),
    ("restart", &[]),
    ("poison", &["for", "topic", "payload"]),
    ("herd", &["for", "clients"]),
];
const FAULT_KEYS: &[&str] = &["kind", "target", "together", "one_at_a_time", "breaks"];

/// A checked experiment file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Experiment {
    pub(crate) name: String,
    description: String,
    pub(crate) steady_state: SteadyState,
    pub(crate) nodes_max: NodeLimit,
    pub(crate) duration_max: Duration,
    pub(crate) steps: Vec<Step>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SteadyState {
    /// Empty selects all probes that the cluster supports.
    pub(crate) probes: Vec<Probe>,
    pub(crate) timeout_ms: u64,
    pub(crate) tolerate_ms: u64,
    pub(crate) recover_within: Duration,
}

/// How many nodes may be targets at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeLimit {
    Minority,
    Count(u64),
}

/// Faults that begin and end together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) faults: Vec<FaultSpec>,
    pub(crate) duration: Duration,
    pub(crate) one_at_a_time: bool,
}

/// A fault whose targets are still selectors, such as `leader`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FaultSpec {
    pub(crate) action: Action,
    pub(crate) target: Vec<String>,
    pub(crate) peers: Vec<String>,
    /// The probes that must fail on the targets.
    pub(crate) breaks: Vec<Probe>,
}

impl Experiment {
    /// Parses and checks an experiment file.
    ///
    /// # Errors
    /// [`FileError`] for the first problem.
    pub fn parse(text: &str) -> Result<Self, FileError> {
        let table = DeTable::parse(text).map_err(|error| {
            let offset = error.span().map_or(0, |span| span.start);
            FileError::at(text, offset, format!("not TOML: {}", error.message()))
        })?;
        let root = Fields::root(text, table.get_ref());
        root.allow(&["name", "description", "steady_state", "limits", "fault"])?;
        let name = root.text("name")?.unwrap_or("unnamed");
        if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
            return Err(root.error("name", "must be one line of 1 to 64 bytes"));
        }
        let limits = root.table("limits")?;
        limits.allow(&["nodes", "duration"])?;
        let nodes_max = match limits.text("nodes") {
            Ok(_) if limits.choice("nodes", &["minority", "all"], Some(0))? == 0 => {
                NodeLimit::Minority
            }
            Ok(_) => NodeLimit::Count(u64::MAX),
            Err(_) => NodeLimit::Count(limits.number("nodes", 1..=4096, None)?),
        };
        let duration_max = limits.millis("duration", 1_000..=DAY_MS, Some(600_000))?;
        Ok(Self {
            name: name.to_owned(),
            description: root.text("description")?.unwrap_or_default().to_owned(),
            steady_state: steady_state(&root.table("steady_state")?)?,
            nodes_max,
            duration_max: Duration::from_millis(duration_max),
            steps: steps(&root)?,
        })
    }

    /// Returns the `description` of the file.
    #[must_use]
    pub fn description(&self) -> &str {
        &self.description
    }
}

fn steady_state(fields: &Fields<'_>) -> Result<SteadyState, FileError> {
    fields.allow(&["probes", "timeout", "tolerate", "recover_within"])?;
    let recover_within = fields.millis("recover_within", 2_000..=DAY_MS, Some(60_000))?;
    Ok(SteadyState {
        probes: probes(fields, "probes")?,
        timeout_ms: fields.millis("timeout", 1..=30_000, Some(2_000))?,
        tolerate_ms: fields.millis("tolerate", 0..=DAY_MS, Some(5_000))?,
        recover_within: Duration::from_millis(recover_within),
    })
}

fn probes(fields: &Fields<'_>, key: &str) -> Result<Vec<Probe>, FileError> {
    let probe = |name: &String| Ok(Probe::ALL[fields.position(key, name, &Probe::NAMES)?]);
    fields.list(key)?.iter().map(probe).collect()
}

fn steps(root: &Fields<'_>) -> Result<Vec<Step>, FileError> {
    let tables = root.tables("fault")?;
    if !(1..=FAULTS_MAX).contains(&tables.len()) {
        return Err(root.error("fault", "needs 1 to 256 [[fault]] tables"));
    }
    let mut steps: Vec<Step> = Vec::new();
    for fields in &tables {
        if !fields.switch("together")? {
            steps.push(step(fields, None)?);
            continue;
        }
        let refuse = |why| Err(fields.error("together", why));
        let Some(previous) = steps.last_mut() else { return refuse("needs an earlier fault") };
        let next = step(fields, Some(millis(previous.duration)))?;
        let is_alone = |step: &Step| step.one_at_a_time || step.faults[0].action.is_one_shot();
        if is_alone(previous) || is_alone(&next) {
            return refuse("cannot join a pause, a kill, a restart or `one_at_a_time`");
        } else if next.duration != previous.duration {
            return refuse("needs the same `for` as the previous fault");
        } else if previous.faults.len() == CONCURRENT_MAX {
            return refuse("can join at most 8 faults");
        }
        previous.faults.extend(next.faults);
    }
    Ok(steps)
}

fn step(fields: &Fields<'_>, default_ms: Option<u64>) -> Result<Step, FileError> {
    let (kind, keys) = KINDS[fields.choice("kind", &KINDS.map(|(kind, _)| kind), None)?];
    fields.allow(&[FAULT_KEYS, keys].concat())?;
    let duration_ms = match kind {
        "kill" | "restart" => 0,
        "pause" => fields.millis("for", 100..=PAUSE_MS_MAX, None)?,
        _ => fields.millis("for", 1_000..=DAY_MS, default_ms)?,
    };
    let fault = FaultSpec {
        action: action(fields, kind, duration_ms)?,
        target: fields.list("target")?,
        peers: fields.list("peers")?,
        breaks: probes(fields, "breaks")?,
    };
    if fault.target.is_empty() {
        let why = "is missing: use node names, leader, follower, minority, zone, zone:NAME or all";
        return Err(fields.error("target", why));
    }
    if fault.action.traffic().is_some_and(Traffic::is_wan) && !fault.peers.is_empty() {
        return Err(fields.error("peers", "cannot be used with the channel `wan`"));
    }
    if fault.action.is_one_shot() && !fault.breaks.is_empty() {
        return Err(fields.error("breaks", "cannot be checked on a node that does not run"));
    }
    let one_at_a_time = fields.switch("one_at_a_time")?;
    Ok(Step { faults: vec![fault], duration: Duration::from_millis(duration_ms), one_at_a_time })
}

fn action(fields: &Fields<'_>, kind: &str, duration_ms: u64) -> Result<Action, FileError> {
    let direction = fields.choice("direction", &["both", "out", "in"], Some(0))?;
    let channel = fields.text("channel")?.map(str::to_ascii_lowercase);
    let traffic = Traffic { sent: direction != 2, received: direction != 1, channel };
    Ok(match kind {
        "partition" => Action::Drop(100, traffic),
        "loss" => Action::Drop(fields.number("percent", 1..=100, None)?, traffic),
        "delay" => Action::Delay(
            fields.millis("by", 1..=DELAY_MS_MAX, None)?,
            fields.millis("jitter", 0..=DELAY_MS_MAX, Some(0))?,
            Traffic { received: false, ..traffic },
        ),
        "fail_calls" => Action::FailCalls(fields.number("percent", 1..=100, Some(100))?),
        "clock" => Action::Clock(offset(fields)?),
        "disk" if fields.choice("fail", &["write", "flush"], Some(0))? == 0 => Action::FailWrites,
        "disk" => Action::FailFlushes,
        "pause" => Action::Pause(duration_ms),
        "kill" => Action::Kill,
        "restart" => Action::Restart,
        "poison" => match (fields.text("topic")?, fields.text("payload")?) {
            (None, None) => Action::Poison,
            (Some(topic), Some(payload)) => Action::Publish(topic.to_owned(), payload.to_owned()),
            _ => return Err(fields.error("topic", "and `payload` must be set together")),
        },
        "herd" => Action::Herd(fields.number("clients", 1..=CLIENTS_MAX, Some(100))?),
        _ => unreachable!("{kind} is not in KINDS"),
    })
}

fn offset(fields: &Fields<'_>) -> Result<i64, FileError> {
    let text = fields.text("offset")?.unwrap_or_default();
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let size = purlin_core::text::parse_duration(text.strip_prefix(['+', '-']).unwrap_or(text));
    let offset = size.and_then(|size| i64::try_from(size.as_millis()).ok()).map(|ms| sign * ms);
    offset.filter(|ms| *ms != 0 && OFFSET_MS.contains(ms)).ok_or_else(|| {
        let why = "must be from \"-1h\" to \"+3s\", and not zero: a clock that is further ahead \
                   stores timestamps that other nodes still refuse after healing";
        fields.error("offset", why)
    })
}
