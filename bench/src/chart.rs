//! Draws the headline rows as an SVG chart.
//!
//! The axis is logarithmic, and shows how many times faster than its baseline Purlin is. A ratio of
//! times is therefore drawn as its inverse, and its label gives the ratio of the table.

use crate::report::{Row, figure, is_rate};

/// The rows of the chart, in its order, with the work that each measures.
const HEADLINES: &[(&str, &str)] = &[
    ("local-call-floor", "local call"),
    ("remote-call-floor", "remote call"),
    ("remote-call-erlang", "remote call"),
    ("remote-cast-nats", "remote cast"),
    ("pubsub-16-nats", "fan-out to 16"),
    ("pubsub-64-nats", "fan-out to 64"),
    ("raft-write-1-ra", "Raft write, 1 client"),
    ("raft-write-1-etcd", "Raft write, 1 client"),
    ("raft-write-64-ra", "Raft write, 64 clients"),
    ("raft-write-64-etcd", "Raft write, 64 clients"),
    ("raft-read-1-ra", "linearizable read, 1 client"),
    ("http-put-64-etcd", "HTTP put, 64 clients"),
    ("http-put-64-consul", "HTTP put, 64 clients"),
    ("http-get-64-etcd", "HTTP get, 64 clients"),
    ("http-get-64-consul", "HTTP get, 64 clients"),
    ("jobs-batched", "batched jobs"),
    ("jobs-postgres-batched-graphile", "batched jobs on PostgreSQL"),
    ("jobs-postgres-batched-apalis", "batched jobs on PostgreSQL"),
    ("workflow-restate-64", "workflows, 64 clients"),
    ("cache-get-64-redis", "remote cache read, 64 clients"),
];

const TITLE: &str = "How many times faster Purlin is than each peer";
const WIDTH: usize = 960;
const ROW_HEIGHT: usize = 26;
const TOP: usize = 64;
const PLOT_LEFT: f64 = 400.0;
const PLOT_WIDTH: f64 = 320.0;
/// The chart has its own background, because a page's theme may differ from the browser's.
const STYLE: &str = "svg{fill:#333}.back{fill:#fff}.grid{stroke:#ddd}.bar{stroke:#333}\
    .holds{fill:#60a5fa}.missed{fill:#f59e0b}@media(prefers-color-scheme:dark){\
    svg{fill:#e6edf3}.back{fill:#0d1117}.grid{stroke:#30363d}.bar{stroke:#e6edf3}\
    .holds{fill:#2563eb}.missed{fill:#b45309}}";

pub(crate) fn is_headline(row: &str) -> bool {
    HEADLINES.iter().any(|(name, _)| *name == row)
}

/// Draws those headline rows that are among `rows`.
pub(crate) fn svg(rows: &[Row]) -> String {
    let find = |&(name, work)| Some(Line::new(work, rows.iter().find(|row| row.name == name)?));
    let lines: Vec<Line<'_>> = HEADLINES.iter().filter_map(find).collect();
    let axis = Axis::around(lines.iter().flat_map(|line| line.bar.into_iter().chain([line.speed])));
    let bottom = TOP + lines.len() * ROW_HEIGHT;
    let height = bottom + 32;
    let mut parts = vec![
        format!(
            "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {WIDTH} {height}' role='img'"
        ),
        format!("font-family='sans-serif' font-size='13'><title>{TITLE}</title>"),
        format!("<style>{STYLE}</style><rect class='back' width='{WIDTH}' height='{height}'/>"),
        format!("<text x='16' y='28' font-size='16'>{TITLE}</text>"),
        text(16.0, 48, "start", "Further right is better. The upright stroke is the row's bar."),
    ];
    for power in axis.least..=axis.most {
        let speed = 2_f64.powi(power);
        let label = if power < 0 { format!("1/{}", speed.recip()) } else { speed.to_string() };
        let x = axis.x(speed);
        parts.push(format!("<path class='grid' d='M{x} {TOP}V{bottom}'/>"));
        parts.push(text(x, bottom + 18, "middle", &label));
    }
    parts
        .extend(lines.iter().enumerate().map(|(at, line)| line.draw(&axis, TOP + at * ROW_HEIGHT)));
    parts.join("\n") + "\n</svg>\n"
}

/// One row, with its ratio and its bar as multiples of the baseline's speed.
struct Line<'a> {
    work: &'a str,
    row: &'a Row,
    is_rate: bool,
    speed: f64,
    bar: Option<f64>,
}

impl<'a> Line<'a> {
    fn new(work: &'a str, row: &'a Row) -> Self {
        let is_rate = is_rate(&row.unit);
        let speed = |ratio: f64| if is_rate { ratio } else { ratio.recip() };
        let limit = row.bar.rsplit(' ').next().and_then(|limit| limit.parse().ok());
        // Every ratio meets a bar of zero or infinity, so such a row has no bar to draw.
        let bar = limit.filter(|limit: &f64| limit.is_normal()).map(speed);
        Self { work, row, is_rate, speed: speed(row.ratio), bar }
    }

    fn draw(&self, axis: &Axis, top: usize) -> String {
        let (row, equal, end) = (self.row, axis.x(1.0), axis.x(self.speed));
        let (x, y, width) = (equal.min(end), top + 6, (end - equal).abs().max(1.0));
        let (class, missed) = if row.holds { ("holds", "") } else { ("missed", ", missed") };
        let mut svg =
            format!("<rect class='{class}' x='{x}' y='{y}' width='{width}' height='14'/>");
        let measure = if self.is_rate { "rate" } else { "time" };
        let mut label = format!("{} × the {measure}", figure(row.ratio));
        if let Some(bar) = self.bar {
            let (x, y) = (axis.x(bar), top + 3);
            svg += &format!("<path class='bar' stroke-width='2' d='M{x} {y}v20'/>");
            label += &format!(" ({}{missed})", row.bar.replace("<=", "≤").replace(">=", "≥"));
        }
        svg + &text(16.0, top + 18, "start", self.work)
            + &text(PLOT_LEFT - 12.0, top + 18, "end", &row.peer_name)
            + &text(PLOT_LEFT + PLOT_WIDTH + 12.0, top + 18, "start", &label)
    }
}

/// A logarithmic axis between two powers of two, given as their exponents.
struct Axis {
    least: i32,
    most: i32,
}

impl Axis {
    /// Returns the shortest axis that includes 1/2, 2 and all `speeds`.
    #[expect(clippy::cast_possible_truncation, reason = "the exponent of an f64 fits an i32")]
    fn around(speeds: impl Iterator<Item = f64>) -> Self {
        speeds.map(f64::log2).fold(Self { least: -1, most: 1 }, |axis, power| Self {
            least: axis.least.min(power.floor() as i32),
            most: axis.most.max(power.ceil() as i32),
        })
    }

    fn x(&self, speed: f64) -> f64 {
        let share = (speed.log2() - f64::from(self.least)) / f64::from(self.most - self.least);
        (PLOT_LEFT + share * PLOT_WIDTH).round()
    }
}

fn text(x: f64, y: usize, anchor: &str, text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;");
    format!("<text x='{x}' y='{y}' text-anchor='{anchor}'>{text}</text>")
}

#[cfg(test)]
mod tests {
    use super::{HEADLINES, Line, svg};
    use crate::case::Case;
    use crate::report::Row;
    use crate::stats::Median;

    fn row(name: &'static str, unit: &str, ratio: f64, bar: &str) -> Row {
        let peer = ("a <peer> & more".to_owned(), Median::of(&[1.0]));
        Row { bar: bar.to_owned(), ..Row::new(name, unit.to_owned(), Median::of(&[ratio]), peer) }
    }

    #[test]
    fn every_headline_is_a_row_of_a_comparison() {
        let cases = crate::cases();
        let comparisons = cases.iter().filter(|case| matches!(case, Case::Comparison(_)));
        let rows: Vec<&str> = comparisons.flat_map(Case::rows).map(|(name, _)| name).collect();
        for (name, _) in HEADLINES {
            assert!(rows.contains(name), "{name}");
        }
    }

    #[test]
    fn a_ratio_of_times_is_drawn_as_its_inverse() {
        let (time, rate) = (row("", "us", 4.0, "<= 2"), row("", "calls/s", 4.0, ">= 2"));
        let drawn = [&time, &rate].map(|row| Line::new("", row)).map(|line| (line.speed, line.bar));
        assert_eq!(drawn, [(0.25, Some(0.5)), (4.0, Some(2.0))]);
    }

    #[test]
    fn the_name_of_a_peer_is_escaped() {
        assert!(svg(&[row(HEADLINES[0].0, "us", 1.0, "none")]).contains("a &lt;peer> &amp; more"));
    }
}
