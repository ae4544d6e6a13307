//! Draws the results as an SVG line chart.

use crate::storm::{LOAD, SECONDS, SLOW, Second};

const RATE_MAX: u32 = 250;
const BLUE: &str = "#0b62b8";
const ORANGE: &str = "#b84a00";

pub(crate) fn svg(unguarded: &[Second], guarded: &[Second]) -> String {
    let (left, right, top, bottom) = (x(0), x(SECONDS), y(RATE_MAX), y(0));
    let (slow, width, height) = (x(SLOW.start), x(SLOW.end) - x(SLOW.start), bottom - top);
    let title = format!("Results per second at a constant load of {LOAD} requests per second");
    let mut parts = vec![
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 800 350' role='img'".to_owned(),
        format!("font-family='sans-serif' font-size='13' fill='#333'><title>{title}</title>"),
        "<rect width='800' height='350' fill='#fff'/>".to_owned(),
        format!("<text x='{left}' y='28' font-size='16'>{title}</text>"),
        format!("<rect x='{slow}' y='{top}' width='{width}' height='{height}' fill='#eee'/>"),
        label(slow + width / 2, top + 18, "middle", "slow"),
        label(slow + width / 2, top + 34, "middle", "database"),
        label(x(SECONDS / 2), bottom + 40, "middle", "seconds"),
    ];
    for rate in (0..=RATE_MAX).step_by(50) {
        parts.push(format!("<path d='M{left} {}H{right}' stroke='#ddd'/>", y(rate)));
        parts.push(label(left - 8, y(rate) + 4, "end", &rate.to_string()));
    }
    for second in (0..=SECONDS).step_by(2) {
        parts.push(label(x(second), bottom + 20, "middle", &second.to_string()));
    }
    parts.push(line("unguarded: handled", ORANGE, "5 4", unguarded, |second| second.handled));
    parts.push(line("unguarded: goodput", ORANGE, "none", unguarded, |second| second.goodput));
    parts.push(line("guarded: goodput", BLUE, "none", guarded, |second| second.goodput));
    parts.join("\n") + "\n</svg>\n"
}

fn line(
    name: &str,
    colour: &str,
    dashes: &str,
    seconds: &[Second],
    rate: fn(&Second) -> u32,
) -> String {
    let point = |(at, second)| format!("{},{}", x(at).midpoint(x(at + 1)), y(rate(second)));
    let points = seconds.iter().enumerate().map(point).collect::<Vec<_>>().join(" ");
    let name = label(x(SECONDS) + 6, y(seconds.last().map_or(0, rate)) + 4, "start", name);
    let stroke = format!("stroke='{colour}' stroke-width='2.5' stroke-dasharray='{dashes}'");
    format!("<polyline points='{points}' fill='none' {stroke}/><g fill='{colour}'>{name}</g>")
}

fn label(x: usize, y: u32, anchor: &str, text: &str) -> String {
    format!("<text x='{x}' y='{y}' text-anchor='{anchor}'>{text}</text>")
}

fn x(second: usize) -> usize {
    50 + second * 600 / SECONDS
}

fn y(rate: u32) -> u32 {
    300 - rate.min(RATE_MAX)
}
