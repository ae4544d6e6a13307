//! `purlin top`: a live view of the cluster's nodes, as `htop` is of a machine's processes.

mod frame;
mod rates;
mod screen;

use std::{
    io::{self, IsTerminal as _},
    pin::pin,
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use purlin_api::cluster::{ActivityReport, AlarmReport, GetActivity};
use purlin_command::{Client, CommandResult, Failure, Output, signals::Signals};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use self::{
    frame::{Line, View},
    screen::{Key, Screen},
};
use crate::{args::TopArgs, status};

/// How long a node may take for one reading. It waits up to a second for the other members.
const READ_WITHIN: Duration = Duration::from_secs(5);

/// What one node reported about the cluster.
#[derive(Debug, Default)]
struct Reading {
    activity: ActivityReport,
    alarms: Vec<AlarmReport>,
}

pub(crate) async fn top(client: &Client, args: &TopArgs, output: &mut Output) -> CommandResult {
    let mut reader = Reader::connect(client).await?;
    let mut view = View::new(args.sort);
    view.update(Ok(reader.read().await?));
    let can_draw = output.is_terminal()
        && io::stdin().is_terminal()
        && std::env::var_os("TERM").is_none_or(|term| term != "dumb");
    if can_draw && !args.once && !output.is_json() {
        return follow(reader, view, args.interval, output).await;
    }
    // A rate needs two readings.
    tokio::time::sleep(args.interval).await;
    view.update(Ok(reader.read().await?));
    if output.is_json() {
        let Reading { activity, alarms } = &view.reading;
        return output.json(&json!({
            "cluster": activity.cluster,
            "node": activity.node,
            "at_ms": activity.at_ms,
            "nodes": view.rows,
            "alarms": alarms,
        }));
    }
    let columns = if output.is_terminal() { screen::size().0 } else { usize::MAX };
    view.page(columns).iter().try_for_each(|line| output.line(&styled(line, output)))
}

/// Redraws the screen after each reading, key and resize, until the user quits.
async fn follow(
    reader: Reader,
    mut view: View,
    interval: Duration,
    output: &Output,
) -> CommandResult {
    let mut signals = Signals::new()?;
    let mut resized = signal(SignalKind::window_change()).map_err(Failure::not_done)?;
    let mut readings = pin!(stream::unfold(reader, |mut reader| async move {
        tokio::time::sleep(interval).await;
        Some((reader.read().await, reader))
    }));
    let mut screen = Screen::enter()?;
    loop {
        let (columns, rows) = screen::size();
        let lines = view.screen(columns, rows);
        screen.draw(lines.iter().map(|line| styled(line, output)))?;
        tokio::select! {
            biased;
            () = signals.next() => return Ok(()),
            key = screen.key() => match key {
                Key::Quit => return Ok(()),
                key => view.press(key),
            },
            _ = resized.recv() => {}
            Some(reading) = readings.next() => view.update(reading),
        }
    }
}

fn styled(line: &Line, output: &Output) -> String {
    let styled = line.iter().map(|(tone, text)| match tone {
        Some(tone) => output.styled(*tone, text),
        None => text.clone(),
    });
    styled.collect::<String>().trim_end().to_owned()
}

/// Reads from one node. When that node fails, the next reading uses another.
struct Reader {
    /// The nodes that the user selected.
    selected: Client,
    /// The node in use.
    node: Client,
    failures: usize,
}

impl Reader {
    async fn connect(client: &Client) -> Result<Self, Failure> {
        let node = client.pinned().await?;
        Ok(Self { selected: client.clone(), node, failures: 0 })
    }

    async fn read(&mut self) -> Result<Reading, Failure> {
        let node = &self.node;
        let requests =
            async { tokio::try_join!(node.call(GetActivity::new(), ()), status::alarms(node)) };
        let responses = tokio::time::timeout(READ_WITHIN, Box::pin(requests)).await;
        let responses = responses.unwrap_or_else(|_elapsed| {
            let url = node.endpoints().first().map_or("the node", |it| it.url.as_str());
            Err(Failure::Unreachable(format!("{url} does not respond")))
        });
        match responses {
            Ok((activity, alarms)) => Ok(Reading { activity, alarms }),
            Err(Failure::Refused { code, .. }) if code == "no_such_route" => {
                self.use_next_node();
                Err(Failure::not_done("the node runs an older release, which `top` cannot read"))
            }
            Err(failure) => {
                self.use_next_node();
                Err(failure)
            }
        }
    }

    /// Rotates through the URLs that the user gave.
    fn use_next_node(&mut self) {
        let mut others: Vec<_> = self.selected.given_nodes().collect();
        others.retain(|other| other.endpoints() != self.node.endpoints());
        if !others.is_empty() {
            self.node = others.swap_remove(self.failures % others.len());
        }
        self.failures += 1;
    }
}
