//! Routes to list, run and stop supervised programs, and to read their output.

use std::time::Duration;

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, StatusCode},
    response::{IntoResponse as _, Response},
};
use futures_util::{StreamExt as _, stream};
use purlin_api::{
    programs::{
        self as api, LogLineReport, LogSourceReport, ProgramReport, RanReport, RunRequest,
        StoppedReport, SupervisedReport,
    },
    streams::End,
};
use purlin_core::{Advice, Incarnation, NodeId, NodeName, Outcome};
use purlin_handler::{
    Context, JsonObject, Module, Params, Problem,
    input::Path,
    page::{cut, limit},
    problem::absent,
    resume::last_event_id,
    sse::{Frames, Next, Source},
};
use purlin_programs::{
    LogError, Programs, ProgramsCapability, ReadFrom, ReadLog, RunError, RunOutcome, SpecError,
    check_name,
};
use purlin_supervisor::{
    ChildStatus, StartChildError, SupervisorError,
    placement::{CONSTRAINT_BYTES_MAX, Constraints},
};

/// The maximum number of concurrent queries for the fencing tokens of singletons.
const CONCURRENT_QUERIES_MAX: usize = 64;
/// The maximum value of the `tail` parameter.
const TAIL_MAX: u32 = 1_000_000;
/// How long a log read waits for new lines on the node that stores them.
const WAIT_MS: u32 = 2_000;
/// The shorter wait for a program that was stopped but has not exited yet.
const ENDING_MS: u32 = 100;
/// The delay after a failed log read, before locating the program and reading again.
const RETRY: Duration = Duration::from_millis(250);
/// The maximum number of bytes per log read.
const PAGE_BYTES: u32 = 64 << 10;

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::List, _>(list)
        .serve::<api::Get, _>(get)
        .serve::<api::Run, _>(put)
        .serve::<api::Stop, _>(remove)
        .serve::<api::ReadLogs, _>(logs)
        .with_schema::<LogSourceReport>()
}

async fn list(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<SupervisedReport>, Problem> {
    let limit = limit(&params)?;
    let prefix = params.get("prefix").unwrap_or_default();
    let programs = context.host().service::<ProgramsCapability>();
    let mut found = programs.list_with_status(prefix, params.get("after"), limit + 1);
    let next = cut(&mut found, limit).map(|(last, _)| last.child.id.to_string());
    let reports = stream::iter(found).map(async move |(program, status)| {
        ProgramReport::of(&program, &status, programs.fence(&program).await)
    });
    let programs = reports.buffered(CONCURRENT_QUERIES_MAX).collect().await;
    Ok(Json(SupervisedReport { programs, next }))
}

async fn get(
    State(context): State<Context>,
    Path(name): Path<String>,
) -> Result<Json<ProgramReport>, Problem> {
    report(context.host().service::<ProgramsCapability>(), &name).await.map(Json)
}

async fn put(
    State(context): State<Context>,
    Path(name): Path<String>,

    body: JsonObject,
) -> Result<(StatusCode, Json<RanReport>), Problem> {
    check(&name)?;
    let request: RunRequest = body.read("{\"command\": [PROGRAM, ARGUMENT, ...]} and settings")?;
    let programs = context.host().service::<ProgramsCapability>();
    let wish = request.wish();
    check_constraints(&wish)?;
    let spec = request.spec().map_err(|error| out_of_bounds(&error))?;
    let ran = programs.run(&name, spec, wish).await.map_err(|error| not_run(&name, &error))?;
    let (status, ran) = match ran {
        RunOutcome::Started => (StatusCode::CREATED, "started"),
        RunOutcome::Released => (StatusCode::CREATED, "released"),
        RunOutcome::Already => (StatusCode::OK, "already"),
    };
    // A program that runs once may already have exited and been removed.
    let program = report(programs, &name).await;
    let program = program.unwrap_or_else(|_finished| ProgramReport::finished(&name));
    Ok((status, Json(RanReport { ran: ran.to_owned(), program })))
}

async fn remove(
    State(context): State<Context>,
    Path(name): Path<String>,
) -> Result<Json<StoppedReport>, Problem> {
    let before =
        context.host().service::<ProgramsCapability>().which(&name).map(|program| program.child);
    match context.host().service::<ProgramsCapability>().stop(&name).await {
        Ok(stopped) => Ok(Json(StoppedReport::of(before.as_ref(), stopped))),
        Err(SupervisorError::Absent(_)) => Err(no_program(&name)),
        Err(error) => Err(unwritable(&error.to_string())),
    }
}

async fn logs(
    State(context): State<Context>,
    Path(name): Path<String>,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    check(&name)?;
    let follow = params.flag("follow")?.unwrap_or(true);
    let tail = params.number("tail", &(0..=TAIL_MAX))?.unwrap_or(TAIL_MAX);
    let resumed = last_event_id(&headers, "NODE@INCARNATION.SEQ", LineId::parse)?;
    let fixed = params.get("node").map(node_name).transpose()?;
    let mut stream = context.open_stream()?;
    let programs = context.host().service::<ProgramsCapability>().clone();
    let node = match &fixed {
        Some(node) => node.clone(),
        None => programs.find_log(&name).await.map_err(|error| no_log(&name, &error))?,
    };
    let from = match &resumed {
        Some(id) if id.node == node => ReadFrom::After { life: id.incarnation.0, seq: id.seq },
        // The program has moved to another node since that id.
        Some(_) => ReadFrom::Run,
        None => ReadFrom::Last(tail),
    };
    let mut source = LogSource {
        programs,
        name,
        node,
        is_fixed: fixed.is_some(),
        from,
        follow,
        last_source: resumed.map(|id| NodeId { name: id.node, incarnation: id.incarnation }),
        is_unreachable: false,
    };
    let is_complete = source.last_source.is_some() && !follow;
    // Read once before streaming, so that a missing log produces an error response.
    let first = source.read(0).await.map_err(|error| no_log(&source.name, &error))?;
    if is_complete
        && first.page.lines.is_empty()
        && source.last_source.as_ref() == Some(&first.node)
    {
        // A browser's `EventSource` reconnects until it gets 204.
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    source.write_lines(first, &mut stream.frames);
    Ok(stream.respond(source))
}

/// The id of a line: `NODE@INCARNATION.SEQ`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct LineId {
    node: NodeName,
    incarnation: Incarnation,
    seq: u64,
}

impl LineId {
    fn parse(text: &str) -> Option<Self> {
        let (node, rest) = text.split_once('@')?;
        let (incarnation, seq) = rest.split_once('.')?;
        Some(Self {
            node: NodeName::parse(node).ok()?,
            incarnation: Incarnation(incarnation.parse().ok()?),
            seq: seq.parse().ok()?,
        })
    }

    fn text(node: &NodeId, seq: u64) -> String {
        format!("{}@{}.{seq}", node.name, node.incarnation.0)
    }
}

/// The event source for one client of a program's output.
struct LogSource {
    programs: Programs,
    name: String,
    /// The node to read from.
    node: NodeName,
    /// Whether the client chose `node`, so that the stream stays there if the program moves.
    is_fixed: bool,
    from: ReadFrom,
    follow: bool,
    /// The incarnation whose lines were sent last.
    last_source: Option<NodeId>,
    /// Whether the last read failed.
    is_unreachable: bool,
}

impl LogSource {
    async fn read(&self, wait_ms: u32) -> Result<purlin_programs::LogRead, LogError> {
        let (name, from) = (self.name.clone(), self.from);
        let request = ReadLog { name, from, bytes_max: PAGE_BYTES, wait_ms };
        self.programs.read_log(&self.node, &request).await
    }

    /// Writes the lines of one read to `frames`. Returns whether there were any.
    fn write_lines(&mut self, read: purlin_programs::LogRead, frames: &mut Frames) -> bool {
        self.is_unreachable = false;
        if self.last_source.as_ref() != Some(&read.node) {
            let (node, incarnation) = (read.node.name.to_string(), read.node.incarnation.0);
            frames.json("source", None, &LogSourceReport { node, incarnation });
        }
        if read.is_other_life {
            frames.gap("restarted", None);
        } else if read.page.missed > 0 && matches!(self.from, ReadFrom::After { .. }) {
            frames.gap("forgotten", Some(read.page.missed));
        }
        let any = !read.page.lines.is_empty();
        for line in read.page.lines {
            let id = LineId::text(&read.node, line.seq);
            let line = LogLineReport::of(read.node.name.as_str(), line);
            frames.json("line", Some(&id), &line);
        }
        self.from = ReadFrom::After { life: read.node.incarnation.0, seq: read.page.next };
        self.last_source = Some(read.node);
        any
    }

    /// Returns the program's current node if it differs from the one last read.
    fn moved_to(&self) -> Option<NodeId> {
        if self.is_fixed {
            return None;
        }
        let child = self.programs.which(&self.name)?.child;
        // Switch only once the program runs there. Until then there is nothing to read.
        let node = child.pid()?.node;
        (self.last_source.as_ref() != Some(&node)).then_some(node)
    }

    /// Whether the output is complete: the program was removed or interrupted, and has exited.
    async fn has_ended(&self) -> bool {
        // If this call fails, the node cannot serve log reads either, or runs an earlier release.
        matches!(self.programs.status(&self.name), None | Some(ChildStatus::Interrupted { .. }))
            && !self.programs.runs_at(&self.node, &self.name).await.unwrap_or(false)
    }
}

impl Source for LogSource {
    async fn fill(&mut self, frames: &mut Frames) -> Next {
        loop {
            // Check before reading, so that lines written just before an exit or move are not
            // missed.
            let (moved, has_ended) = (self.moved_to(), self.has_ended().await);
            let wait_ms = if !self.follow || moved.is_some() || has_ended {
                0
            } else if self.programs.which(&self.name).is_none() {
                // The program is stopping. Wait briefly, so that the stream ends soon after it
                // exits.
                ENDING_MS
            } else {
                WAIT_MS
            };
            match self.read(wait_ms).await {
                Ok(read) => {
                    if self.write_lines(read, frames) || !frames.is_empty() {
                        return Next::More;
                    }
                    if !self.follow {
                        return Next::Ended(End::finished());
                    }
                    if has_ended {
                        let detail = "the program has ended";
                        return Next::Ended(End::new("finished", detail));
                    }
                }
                Err(error) => {
                    if !self.follow || has_ended {
                        return Next::Ended(End::new("closed", error.to_string()));
                    }
                    if moved.is_none() {
                        if !self.is_unreachable {
                            self.is_unreachable = true;
                            frames.gap("unreachable", None);
                            return Next::More;
                        }
                        tokio::time::sleep(RETRY).await;
                    }
                }
            }
            if let Some(node) = moved {
                (self.node, self.from) = (node.name, ReadFrom::Run);
            }
        }
    }
}

async fn report(programs: &Programs, name: &str) -> Result<ProgramReport, Problem> {
    let (program, status) =
        programs.which(name).zip(programs.status(name)).ok_or_else(|| no_program(name))?;
    Ok(ProgramReport::of(&program, &status, programs.fence(&program).await))
}

/// Refuses placement constraints that no node could satisfy, whatever its metadata.
fn check_constraints(wish: &Constraints) -> Result<(), Problem> {
    let one = [
        ("zone", &wish.zone),
        ("region", &wish.region),
        ("with", &wish.with),
        ("apart", &wish.apart),
    ];
    let one = one.into_iter().filter_map(|(field, text)| Some((field, text.as_ref()?)));
    let roles = wish.roles.iter().map(|role| ("roles", role));
    let labels = wish.labels.keys().map(|name| ("labels", name));
    let refused = |field, text| Err(Problem::bad_input(field, "", "see `detail`", text));
    if let Some((field, _)) = one.chain(roles).chain(labels).find(|(_, text)| text.is_empty()) {
        let text = format!("{field} must have 1 to {CONSTRAINT_BYTES_MAX} bytes, not 0");
        return refused(field, text);
    }
    wish.check().or_else(|error| refused("wish", error.to_string()))
}

fn check(name: &str) -> Result<(), Problem> {
    check_name(name).map_err(|error| out_of_bounds(&error))
}

fn node_name(text: &str) -> Result<NodeName, Problem> {
    NodeName::parse(text).map_err(|error| {
        Problem::bad_input("node", text, "letters, digits and inner hyphens", error.to_string())
    })
}

fn out_of_bounds(error: &SpecError) -> Problem {
    let text = error.to_string();
    Problem::bad_input(error.field(), "", "see `detail`", text)
}

fn no_program(name: &str) -> Problem {
    let detail = format!("program {name:?} not found");
    Problem::new(StatusCode::NOT_FOUND, "absent", "Program not found", detail).with_field(
        "name",
        name,
        "a program of GET /v1/supervised",
    )
}

fn no_log(name: &str, error: &LogError) -> Problem {
    match error {
        LogError::Absent(_) => absent("log", name),
        error => Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "unreachable",
            "The node that has the output did not answer",
            error.to_string(),
        )
        .with_outcome(Outcome::NotDone, &Advice::Retry),
    }
}

fn unwritable(detail: &str) -> Problem {
    let title = "This node is temporarily unable to write";
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, "not_now", title, detail)
        .with_outcome(Outcome::NotDone, &Advice::Retry)
}

fn not_run(name: &str, error: &RunError) -> Problem {
    let text = error.to_string();
    let new = |status, code, title| Problem::new(status, code, title, text.clone());
    let problem = match error {
        RunError::Spec(error) => return out_of_bounds(error),
        RunError::NoHost => {
            let title = "No node of the cluster runs programs";
            new(StatusCode::CONFLICT, "exec_disabled", title)
        }
        RunError::Start(StartChildError::Exists { .. }) => {
            let detail = format!(
                "{name} already exists with other settings: stop it first, or rename this one"
            );
            let title = "The program name is in use";
            Problem::new(StatusCode::CONFLICT, "exists", title, detail)
        }
        RunError::Start(StartChildError::Kind(_)) => {
            new(StatusCode::UNPROCESSABLE_ENTITY, "cannot_start", "The program did not start")
        }
        RunError::Start(StartChildError::TooMany { .. }) => {
            let title = "Too many programs";
            new(StatusCode::INSUFFICIENT_STORAGE, "too_many", title)
        }
        RunError::Start(StartChildError::Unknown { .. }) => new(
            StatusCode::GATEWAY_TIMEOUT,
            "no_answer",
            "The node chosen to start the program did not respond",
        ),
        _ => new(
            StatusCode::SERVICE_UNAVAILABLE,
            "not_now",
            "No node is available to start the child",
        ),
    };
    problem.with_outcome(error.outcome(), &error.advice())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_id_round_trips_through_its_text() {
        let node = NodeId { name: NodeName::parse("n2").unwrap(), incarnation: Incarnation(7) };
        let id = LineId::parse(&LineId::text(&node, 12)).unwrap();
        assert_eq!((id.node, id.incarnation, id.seq), (node.name, node.incarnation, 12));
        for bad in ["", "7.12", "n2@7", "n2@x.1", "@7.1", "n2@7.x"] {
            assert_eq!(LineId::parse(bad), None, "{bad}");
        }
    }
}
