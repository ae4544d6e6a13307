//! Lays out the view of `top` for a window of any size. It does no I/O.

use purlin_api::cluster::{AlarmReport, Severity};
use purlin_command::{
    Failure, Tone,
    output::{human_bytes, human_micros, time_of_day},
    terminal,
};

use super::{Reading, rates::Row, screen::Key};
use crate::args::TopSort;

/// The pieces of one line, each with its style.
pub(super) type Line = Vec<(Option<Tone>, String)>;

const GAP: usize = 2;
const HELP: &str = "q quit  n/c/m sort by node/cpu/memory  ←→ column  r reverse  ↑↓ scroll";

struct Column {
    title: &'static str,
    sort: Option<TopSort>,
    /// A narrow window keeps the columns with the lowest numbers.
    priority: u8,
    cell: Cell,
}

enum Cell {
    Text(fn(&Row) -> (Option<Tone>, String)),
    /// A number, its format, and the width that keeps the column steady while the number changes.
    Number(fn(&Row) -> Option<f64>, fn(f64) -> String, usize),
}

const fn column(title: &'static str, sort: Option<TopSort>, priority: u8, cell: Cell) -> Column {
    Column { title, sort, priority, cell }
}

static COLUMNS: [Column; 14] = {
    use Cell::{Number, Text};
    use TopSort as By;
    [
        column("NODE", Some(By::Node), 0, Text(|row| (Some(Tone::Strong), row.node.clone()))),
        column("STATE", None, 1, Text(state)),
        column("CPU%", Some(By::Cpu), 2, Number(|row| row.cpu_percent, |it| format!("{it:.1}"), 5)),
        column("", None, 13, Text(processor_bar)),
        column("MEM", Some(By::Memory), 3, Number(|row| float(row.rss_bytes), bytes, 8)),
        column("REQ/s", Some(By::Requests), 5, Number(|row| row.requests_per_s, count, 6)),
        column("CALLS/s", Some(By::Calls), 6, Number(|row| row.calls_per_s, count, 8)),
        column("MSG/s", Some(By::Messages), 7, Number(|row| row.messages_per_s, count, 6)),
        column("RAFT/s", Some(By::Raft), 8, Number(|row| row.raft_entries_per_s, count, 7)),
        column("SENT/s", Some(By::Sent), 10, Number(|row| row.sent_bytes_per_s, bytes, 8)),
        column("RECV/s", Some(By::Received), 11, Number(|row| row.received_bytes_per_s, bytes, 8)),
        column("PROCS", Some(By::Processes), 12, Number(|row| float(row.processes), count, 6)),
        column("UP", Some(By::Uptime), 9, Number(|row| float(row.uptime_ms), uptime, 7)),
        column("LEADS", None, 4, Text(leads)),
    ]
};

/// The last reading, and how the user wants to see it.
#[derive(Debug)]
pub(super) struct View {
    pub(super) reading: Reading,
    pub(super) rows: Vec<Row>,
    /// Why the reading is out of date.
    failure: Option<String>,
    sort: TopSort,
    is_reversed: bool,
    /// The index of the first row on the screen.
    scroll: usize,
    /// The number of rows that fitted on the last screen.
    rows_shown: usize,
}

impl View {
    pub(super) fn new(sort: TopSort) -> Self {
        let (reading, rows) = (Reading::default(), Vec::new());
        Self { reading, rows, failure: None, sort, is_reversed: false, scroll: 0, rows_shown: 1 }
    }

    /// Takes a new reading. After a failure the last figures stay, marked as old.
    pub(super) fn update(&mut self, reading: Result<Reading, Failure>) {
        match reading {
            Ok(reading) => {
                let earlier = &self.reading.activity.nodes;
                self.rows = reading.activity.nodes.iter().map(|it| Row::new(it, earlier)).collect();
                (self.reading, self.failure) = (reading, None);
                self.sort_rows();
            }
            Err(failure) => self.failure = Some(failure.text().unwrap_or_default().to_owned()),
        }
    }

    pub(super) fn press(&mut self, key: Key) {
        let sorts: Vec<_> = COLUMNS.iter().filter_map(|column| column.sort).collect();
        let at = sorts.iter().position(|sort| *sort == self.sort).unwrap_or(0);
        match key {
            Key::Char('n') => self.sort_by(TopSort::Node),
            Key::Char('c' | 'p') => self.sort_by(TopSort::Cpu),
            Key::Char('m') => self.sort_by(TopSort::Memory),
            Key::Left | Key::Char('<') => self.sort_by(sorts[(at + sorts.len() - 1) % sorts.len()]),
            Key::Right | Key::Char('>') => self.sort_by(sorts[(at + 1) % sorts.len()]),
            Key::Char('r') => self.is_reversed = !self.is_reversed,
            Key::Up | Key::Char('k') => self.scroll = self.scroll.saturating_sub(1),
            Key::Down | Key::Char('j') => self.scroll += 1,
            Key::PageUp => self.scroll = self.scroll.saturating_sub(self.rows_shown),
            Key::PageDown => self.scroll += self.rows_shown,
            Key::Char(_) | Key::Quit => {}
        }
        self.sort_rows();
    }

    /// Lays out all nodes and alarms, for output that scrolls.
    pub(super) fn page(&self, width: usize) -> Vec<Line> {
        let mut lines = vec![self.title()];
        lines.extend(self.table(width));
        let mut lines: Vec<_> = lines.into_iter().map(|line| cut(line, width)).collect();
        lines.extend(self.notes().into_iter().map(|line| cut(line, usize::MAX)));
        lines
    }

    /// Lays out exactly `height` lines of at most `width` columns.
    pub(super) fn screen(&mut self, width: usize, height: usize) -> Vec<Line> {
        let mut notes = self.notes();
        // The title, the table's head and the help take three lines, and two more are blank.
        let free = height.saturating_sub(5);
        let notes_max = (free / 3).max(free.saturating_sub(self.rows.len())).max(1);
        if notes.len() > notes_max {
            let more = format!("{} more: see `purlin status`", notes.len() + 1 - notes_max);
            notes.truncate(notes_max - 1);
            notes.push(vec![(Some(Tone::Warning), more)]);
        }
        self.rows_shown = free.saturating_sub(notes.len()).max(1).min(self.rows.len());
        self.scroll = self.scroll.min(self.rows.len() - self.rows_shown);
        let mut table = self.table(width).into_iter();
        let mut lines = vec![self.title(), self.warning()];
        lines.extend(table.next());
        lines.extend(table.skip(self.scroll).take(self.rows_shown));
        lines.push(Line::new());
        lines.extend(notes);
        lines.resize(height.saturating_sub(1), Line::new());
        lines.push(self.help());
        lines.into_iter().map(|line| cut(line, width)).collect()
    }

    fn sort_by(&mut self, sort: TopSort) {
        (self.sort, self.is_reversed, self.scroll) = (sort, false, 0);
    }

    /// Sorts numbers largest first, and names so that n2 comes before n10.
    fn sort_rows(&mut self) {
        let sorted = COLUMNS.iter().find(|column| column.sort == Some(self.sort));
        let value = |row: &Row| match sorted {
            Some(Column { cell: Cell::Number(value, ..), .. }) => value(row).unwrap_or(-1.0),
            _ => 0.0,
        };
        let name = |row: &Row| {
            let stem = row.node.trim_end_matches(|c: char| c.is_ascii_digit());
            (stem.to_owned(), row.node.len(), row.node.clone())
        };
        self.rows.sort_by(|a, b| value(b).total_cmp(&value(a)).then_with(|| name(a).cmp(&name(b))));
        if self.is_reversed {
            self.rows.reverse();
        }
    }

    fn title(&self) -> Line {
        let activity = &self.reading.activity;
        let mut line = vec![(Some(Tone::Strong), activity.cluster.clone())];
        for state in ["alive", "draining", "suspect", "down"] {
            let count = self.rows.iter().filter(|row| row.state == state).count();
            if count > 0 {
                line.push((Some(Tone::of_state(state)), format!("  {count} {state}")));
            }
        }
        let source = format!("  from {} at {}", activity.node, time_of_day(activity.at_ms));
        line.push((Some(Tone::Quiet), source));
        line
    }

    fn warning(&self) -> Line {
        let text = self.failure.iter().map(|why| format!("figures are old, retrying: {why}"));
        text.map(|text| (Some(Tone::Bad), text)).collect()
    }

    fn help(&self) -> Line {
        let (first, last, all) = (self.scroll + 1, self.scroll + self.rows_shown, self.rows.len());
        let position =
            (self.rows_shown < all).then(|| (None, format!("{first}-{last} of {all}  ")));
        position.into_iter().chain([(Some(Tone::Quiet), HELP.to_owned())]).collect()
    }

    /// Lists the alarms, and then the members that are not down but have no figures.
    fn notes(&self) -> Vec<Line> {
        let alarms = self.reading.alarms.iter().filter(|alarm| alarm.code != "unanswered");
        let missing = self.rows.iter().filter(|row| row.state != "down").filter_map(|row| {
            let text = format!("{}: no figures: {}", row.node, row.problem.as_ref()?);
            Some(vec![(Some(Tone::Warning), "warning  ".to_owned()), (None, text)])
        });
        let notes: Vec<_> = alarms.map(alarm).chain(missing).collect();
        if notes.is_empty() {
            vec![vec![(Some(Tone::Quiet), "no alarms".to_owned())]]
        } else {
            notes
        }
    }

    /// Lays out the head and all rows, with the columns that fit into `width`.
    fn table(&self, width: usize) -> Vec<Line> {
        let mut columns: Vec<_> = COLUMNS.iter().map(|it| (it, self.cells(it, width))).collect();
        let needed = |cells: &Line| terminal::width(&cells[0].1);
        while columns.len() > 1
            && columns.iter().map(|(_, cells)| needed(cells)).sum::<usize>() - GAP > width
        {
            let rank = |it: &Column| {
                if it.sort == Some(self.sort) { it.priority.min(1) } else { it.priority + 1 }
            };
            let last = (1..columns.len()).max_by_key(|at| rank(columns[*at].0));
            columns.remove(last.expect("there are two columns"));
        }
        let line = |at: usize| columns.iter().map(|(_, cells)| cells[at].clone()).collect();
        (0..=self.rows.len()).map(line).collect()
    }

    /// Returns a column's title and cells, padded to one width and followed by the gap.
    fn cells(&self, column: &Column, window: usize) -> Line {
        let is_sorted = column.sort == Some(self.sort);
        let is_descending = (self.sort != TopSort::Node) != self.is_reversed;
        let title = match is_sorted {
            true => (
                Some(Tone::Strong),
                format!("{}{}", column.title, if is_descending { '▾' } else { '▴' }),
            ),
            false => (Some(Tone::Quiet), column.title.to_owned()),
        };
        let cells = self.rows.iter().map(|row| match column.cell {
            Cell::Text(text) => text(row),
            Cell::Number(value, format, _) => {
                (None, value(row).map_or_else(|| "-".to_owned(), format))
            }
        });
        // A long name leaves half of the window to the other columns.
        let cells = cut_each([title].into_iter().chain(cells), (window / 2).max(8));
        let widest = cells.iter().map(|(_, text)| terminal::width(text)).max().unwrap_or(0);
        let pad = |(tone, text): (Option<Tone>, String)| {
            let spaces = |width: usize| " ".repeat(width - terminal::width(&text));
            match column.cell {
                Cell::Text(_) => (tone, format!("{text}{}", spaces(widest + GAP))),
                Cell::Number(.., min) => {
                    (tone, format!("{}{text}{:GAP$}", spaces(widest.max(min)), ""))
                }
            }
        };
        cells.into_iter().map(pad).collect()
    }
}

fn alarm(alarm: &AlarmReport) -> Line {
    let (word, tone) = match alarm.severity {
        Severity::Error => ("error    ", Tone::Bad),
        Severity::Warning => ("warning  ", Tone::Warning),
    };
    let node = alarm.node.as_ref().map(|node| format!("{node}: ")).unwrap_or_default();
    vec![(Some(tone), word.to_owned()), (None, format!("{node}{}", alarm.text))]
}

fn state(row: &Row) -> (Option<Tone>, String) {
    (Some(Tone::of_state(&row.state)), row.state.clone())
}

fn leads(row: &Row) -> (Option<Tone>, String) {
    match row.leads.as_slice() {
        [first, rest @ ..] if rest.len() > 1 => (None, format!("{first} +{}", rest.len())),
        groups => (None, groups.join(",")),
    }
}

/// Draws the use of one core in ten steps.
fn processor_bar(row: &Row) -> (Option<Tone>, String) {
    let Some(percent) = row.cpu_percent else { return (None, " ".repeat(12)) };
    let steps = whole(percent / 10.0).min(10);
    let bar: String = (0..10).map(|step| if step < steps { '|' } else { ' ' }).collect();
    (Some(if steps > 8 { Tone::Warning } else { Tone::Good }), format!("[{bar}]"))
}

fn float(number: Option<u64>) -> Option<f64> {
    number.map(|number| number as f64)
}

#[expect(clippy::cast_possible_truncation, reason = "the cast saturates, and is only displayed")]
fn whole(number: f64) -> u64 {
    number.round() as u64
}

fn count(number: f64) -> String {
    match whole(number) {
        small @ ..10_000 => small.to_string(),
        ..999_950 => format!("{:.1}k", number / 1e3),
        _ => format!("{:.1}M", number / 1e6),
    }
}

fn bytes(number: f64) -> String {
    if number < 1e9 { human_bytes(whole(number)) } else { format!("{:.1} GB", number / 1e9) }
}

fn uptime(millis: f64) -> String {
    match whole(millis / 1e3) {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ 172_800.. => format!("{} d", seconds / 86_400),
        seconds => human_micros(seconds * 1_000_000),
    }
}

fn cut_each(cells: impl Iterator<Item = (Option<Tone>, String)>, width: usize) -> Line {
    cells.map(|(tone, text)| (tone, shorten(&text, width))).collect()
}

/// Shortens `line` to `width` columns, and removes control characters from it.
fn cut(line: Line, width: usize) -> Line {
    let mut left = width;
    let pieces = line.into_iter().map(|(tone, text)| {
        let text = shorten(&text, left);
        left -= terminal::width(&text);
        (tone, text)
    });
    pieces.collect()
}

fn shorten(text: &str, width: usize) -> String {
    let mut text = terminal::clean(text).into_owned();
    if terminal::width(&text) <= width {
        return text;
    }
    text.truncate(text.trim_end().len());
    if terminal::width(&text) <= width {
        return text;
    }
    text = text.chars().take(width).collect();
    while !text.is_empty() && terminal::width(&text) >= width {
        text.pop();
    }
    if width > 0 { text + "…" } else { text }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns a view of the nodes n1 to n12. Memory grows with the number, and n3 is down.
    fn view() -> View {
        let node = |number: u64| {
            let samples = json!([{ "uptime_ms": 1_000, "rss_bytes": number * 1_000_000 }]);
            let (state, samples) =
                if number == 3 { ("down", json!([])) } else { ("alive", samples) };
            json!({
                "node": format!("n{number}"), "incarnation": 1, "state": state,
                "leads": ["日本\u{1b}[2J"], "samples": samples,
            })
        };
        let nodes: Vec<_> = (1..=12).rev().map(node).collect();
        let activity = json!({ "node": "n1", "cluster": "shop", "at_ms": 0, "nodes": nodes });
        let alarm = json!({ "code": "disk", "severity": "error", "text": "full\n\u{1b}]0;x\u{7}" });
        let alarms = serde_json::from_value(json!([alarm, alarm, alarm])).unwrap();
        let mut view = View::new(TopSort::Node);
        view.update(Ok(Reading { activity: serde_json::from_value(activity).unwrap(), alarms }));
        view
    }

    fn text(view: &mut View, width: usize, height: usize) -> Vec<String> {
        let join = |line: Line| line.into_iter().map(|(_, text)| text).collect();
        view.screen(width, height).into_iter().map(join).collect()
    }

    fn order(view: &View) -> String {
        view.rows.iter().map(|row| &row.node[1..]).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_screen_fits_every_window_and_has_no_control_character() {
        let mut view = view();
        for (width, height) in (0..140).zip((1..24).cycle()) {
            let lines = text(&mut view, width, height);
            assert_eq!(lines.len(), height);
            for line in lines {
                assert!(terminal::width(&line) <= width, "{width}: {line}");
                assert!(!line.contains(char::is_control), "{line:?}");
            }
        }
    }

    #[test]
    fn keys_change_the_order_of_the_rows() {
        let mut view = view();
        assert_eq!(order(&view), "1 2 3 4 5 6 7 8 9 10 11 12");
        view.press(Key::Char('m'));
        assert_eq!(order(&view), "12 11 10 9 8 7 6 5 4 2 1 3");
        view.press(Key::Char('r'));
        assert_eq!(order(&view), "3 1 2 4 5 6 7 8 9 10 11 12");
    }

    #[test]
    fn a_narrow_window_keeps_the_sorted_column() {
        let mut view = view();
        view.press(Key::Left);
        let head = text(&mut view, 24, 10).remove(2);
        assert_eq!(head.split_whitespace().collect::<Vec<_>>(), ["NODE", "STATE", "UP▾"]);
    }

    #[test]
    fn scrolling_stops_at_the_last_row() {
        let mut view = view();
        (0..50).for_each(|_| view.press(Key::Down));
        assert!(text(&mut view, 80, 11)[10].starts_with("9-12 of 12"));
    }

    #[test]
    fn after_a_failure_the_last_figures_are_marked_as_old() {
        let mut view = view();
        view.update(Err(Failure::Unreachable("refused".to_owned())));
        let lines = text(&mut view, 80, 24);
        assert_eq!(lines[1], "figures are old, retrying: refused");
        assert!(lines[3].contains("1.0 MB"), "{lines:?}");
    }
}
