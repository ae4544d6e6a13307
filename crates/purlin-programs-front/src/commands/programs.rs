//! `purlin run`, `ps`, `logs` and `stop`: programs that run somewhere in the cluster.

mod lines;

use std::{collections::BTreeMap, net::IpAddr};

use purlin_api::{
    programs::{
        self as api, LogLineReport, LogSourceReport, ProgramReport, RunRequest, SupervisedReport,
    },
    streams::End,
};
use purlin_client::stream::Event;
use purlin_command::{
    Client, CommandResult, Failure, Output, Tone,
    children::{grace_of, stop_at, tone_of},
    listing::{Page, Row, list},
    watching::{ResumableStream, ResumeScope, StreamItem},
};

use self::lines::LineAssembler;
use super::args::{LogsArgs, PsArgs, RunArgs, StopArgs};

pub(crate) async fn run(client: &Client, args: &RunArgs, output: &mut Output) -> CommandResult {
    let request = RunRequest {
        command: args.command.clone(),
        env: args.env.iter().cloned().collect::<BTreeMap<_, _>>(),
        cwd: args.cwd.clone().or_else(|| local_cwd(client)),
        user: args.user.clone(),
        stop_signal: Some(args.stop_signal.clone()),
        grace_ms: Some(u64::try_from(args.grace.as_millis()).unwrap_or(u64::MAX)),
        restart: Some(args.restart.as_str().to_owned()),
        memory_max: args.memory_max,
        cpus: args.cpus,
        singleton: args.singleton,
        zone: args.zone.clone(),
        region: args.region.clone(),
        roles: args.role.iter().cloned().collect(),
        labels: args.label.iter().cloned().collect(),
        with: args.with.clone(),
        apart: args.apart.clone(),
    };
    let ran = client.call(api::Run::new(&args.name), &request).await?;
    if output.is_json() {
        return output.json(&ran);
    }
    let ProgramReport { name, node, fence, state, reason, .. } = &ran.program;
    let text = match (ran.ran.as_str(), node) {
        (_, None) if state == "over" => format!("{name} has finished"),
        // The contacted node may not know the placement yet.
        ("already", None) => format!("{name} already exists: {state}"),
        (_, None) => format!("{name} is being started"),
        ("already", Some(node)) => match reason {
            Some(reason) => format!("{name} already exists: {reason}"),
            None => format!("{name} already exists: {state} on {node}"),
        },
        ("released", Some(node)) => format!("{name} was restarted on {node}"),
        (_, Some(node)) => match fence {
            Some(fence) => format!("{name} runs on {node}, fencing token {fence}"),
            None => format!("{name} runs on {node}"),
        },
    };
    output.line(&text)?;
    output.note(&format!("follow its output with `purlin logs -f {name}`"));
    Ok(())
}

/// Returns the current directory if the contacted node is on this machine. On another machine the
/// path would be meaningless.
fn local_cwd(client: &Client) -> Option<String> {
    let endpoint = client.endpoints().first().filter(|it| it.member.is_none())?;
    let url: purlin_client::NodeUrl = endpoint.url.parse().ok()?;
    let host = url.host();
    let is_here = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let dir = std::env::current_dir().ok().filter(|_| is_here)?;
    dir.into_os_string().into_string().ok()
}

pub(crate) async fn ps(client: &Client, args: &PsArgs, output: &mut Output) -> CommandResult {
    let endpoint = api::List::new().limit(10_000).prefix(&args.prefix);
    let head = ["NAME", "STATE", "NODE", "FENCE", "RESTARTS", "COMMAND"];
    list(client, endpoint, &head, programs_page, output).await
}

fn programs_page(report: &SupervisedReport) -> Page {
    let rows = report.programs.iter().map(row).collect();
    Page::new(report.next.as_deref(), rows)
}

fn row(program: &ProgramReport) -> Row {
    let mut command = program.command.join(" ").replace(char::is_control, " ");
    if let Some(reason) = &program.reason {
        let advice = match program.state.as_str() {
            "quarantined" => "; `purlin run` it again to start it now",
            "interrupted" => "; check how far it got before you `purlin run` it again",
            _ => "",
        };
        command.push_str(&format!("   ({}{advice})", reason.replace(char::is_control, " ")));
    }
    vec![
        (Tone::Strong, program.name.clone()),
        (tone_of(&program.state), program.state.clone()),
        (Tone::Quiet, program.node.clone().unwrap_or_else(|| "-".to_owned())),
        (Tone::Quiet, program.fence.map_or_else(|| "-".to_owned(), |fence| fence.to_string())),
        (Tone::Quiet, program.restarts.to_string()),
        (Tone::Quiet, command),
    ]
}

pub(crate) async fn stop(client: &Client, args: &StopArgs, output: &mut Output) -> CommandResult {
    let grace = grace_of(client, &args.name).await;
    stop_at(client, api::Stop::new(&args.name), &args.name, grace, output).await
}

pub(crate) async fn logs(client: &Client, args: &LogsArgs, output: &mut Output) -> CommandResult {
    let endpoint =
        api::ReadLogs::new(&args.name).follow(args.follow).tail(args.tail).node(&args.on);
    let mut printer = Printer { lines: LineAssembler::new(output.is_terminal(), args.timestamps) };
    let end = printer.print_all(client, endpoint, args.follow, output).await;
    // Print unfinished lines even after an error.
    printer.write(output, LineAssembler::end)?;
    end
}

/// Prints a program's output, keeping standard output and standard error separate.
struct Printer {
    lines: LineAssembler,
}

impl Printer {
    /// Prints the log stream at `endpoint` until the node reports its end.
    async fn print_all(
        &mut self,
        client: &Client,
        endpoint: api::ReadLogs,
        follow: bool,
        output: &mut Output,
    ) -> CommandResult {
        let mut stream = ResumableStream::new(client, endpoint, ResumeScope::AnyNode);
        loop {
            match stream.next(output).await? {
                StreamItem::Events(events) => {
                    for event in events {
                        if let Some(end) = self.take(&event, output)? {
                            match end.reason.as_str() {
                                "finished" => return Ok(()),
                                "closed" => return Err(Failure::NotDone(end.detail)),
                                _ => output.note(&format!("{}: {}", stream.url(), end.detail)),
                            }
                        }
                    }
                    self.write(output, LineAssembler::pause)?;
                }
                StreamItem::Disconnected if !follow => {
                    let text =
                        format!("the connection to {} broke before the last line", stream.url());
                    return Err(Failure::NotDone(text));
                }
                StreamItem::Connected | StreamItem::Restarted | StreamItem::Disconnected => {}
            }
        }
    }

    fn take(&mut self, event: &Event, output: &mut Output) -> Result<Option<End>, Failure> {
        let unreadable =
            |error| Failure::NotDone(format!("cannot read an event of the stream: {error}"));
        match event.kind.as_str() {
            "line" if output.is_json() => output.json_text(&event.data)?,
            "line" => {
                let line: LogLineReport = serde_json::from_str(&event.data).map_err(unreadable)?;
                self.write(output, |lines, out| lines.take(&line, out))?;
            }
            "source" => {
                let source: LogSourceReport =
                    serde_json::from_str(&event.data).map_err(unreadable)?;
                // A new run starts here, so end the unfinished lines of the previous run.
                self.write(output, LineAssembler::end)?;
                output.note(&format!("output from {}", source.node));
            }
            "gap" => output.note(&format!("lines may be missing here: {}", event.data)),
            "end" => return serde_json::from_str(&event.data).map(Some).map_err(unreadable),
            // Ignore event kinds added by later releases.
            _ => {}
        }
        Ok(None)
    }

    fn write(
        &mut self,
        output: &mut Output,
        step: impl FnOnce(&mut LineAssembler, &mut Vec<lines::Write>),
    ) -> CommandResult {
        let mut out = Vec::new();
        step(&mut self.lines, &mut out);
        out.iter().try_for_each(|(is_error, text)| output.program(*is_error, text.as_bytes()))
    }
}
