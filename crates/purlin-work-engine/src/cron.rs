//! Cron expressions in a time zone.
//!
//! The ticks of a schedule depend on the zone data that a release bundles. The engine therefore
//! never computes a tick while it applies a command, because replicas of different releases would
//! diverge. A node computes the ticks and sends them in a compare-and-set command.

use std::iter;

use croner::{
    Cron,
    parser::{CronParser, FixedTimeRule},
};
use jiff::{
    Timestamp, ZonedDateTime,
    tz::{TimeZone, TimeZoneDatabase},
};
use purlin_core::text::{Nearness, nearest_by};

/// The longest expression or zone name, in bytes.
const TEXT_BYTES_MAX: usize = 512;

/// The name and the valid values of each field. An expression of five fields lacks the first.
const FIELDS: [(&str, &str); 6] = [
    ("second", "0 to 59"),
    ("minute", "0 to 59"),
    ("hour", "0 to 23"),
    ("day of month", "1 to 31 or L"),
    ("month", "1 to 12 or Jan to Dec"),
    ("day of week", "0 to 7 or Sun to Sat"),
];

/// Replacements that make croner's descriptions shorter, applied in order.
const REWORDINGS: [(&str, &str); 6] = [
    ("At minute 0 past every hour", "Every hour"),
    ("At minute 0, of every ", "Every "),
    ("At every ", "Every "),
    (", of hour ", ", in hour "),
    (", of every ", ", every "),
    ("on Monday, Tuesday, Wednesday, Thursday, and Friday", "Monday to Friday"),
];

/// A cron expression and its time zone. All times are milliseconds since the Unix epoch.
///
/// # Day fields
/// As in the cron of Linux, a day must match both the day of month and the day of week if either
/// field begins with `*`. Otherwise it must match one of them.
///
/// # Daylight saving time
/// Fixed times of day, such as `30 2 * * *` or `30 2,14 * * *`, tick once. If the clock skips such
/// a time, it ticks at the end of the gap. If the clock repeats it, it ticks at the first pass.
/// An expression with `*` or a step in its time ticks whenever the local clock matches.
#[derive(Debug, Clone)]
pub struct Schedule {
    cron: Cron,
    zone: TimeZone,
}

/// The reason why an expression or a zone is invalid. The caller must correct it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ScheduleError {
    /// The expression or the zone has this many bytes, which is too long.
    #[error("cron expression or zone of {0} bytes exceeds limit {TEXT_BYTES_MAX}")]
    TooLong(usize),
    /// The expression is malformed or matches no date.
    #[error("invalid cron expression {expression:?}: {reason}")]
    Expression {
        /// The expression as given.
        expression: String,
        /// The fault and its remedy.
        reason: String,
    },
    /// The bundled zone data has no zone of this name.
    #[error("unknown time zone {zone:?}: use an IANA name such as {suggestion:?}")]
    Zone {
        /// The name as given.
        zone: String,
        /// The nearest valid name, or an example if none is near.
        suggestion: String,
    },
}

impl Schedule {
    /// Parses five fields, six with the second first, or a shorthand such as `@daily`.
    ///
    /// `zone` is an IANA name in any letter case. An empty name means UTC.
    ///
    /// # Errors
    /// Fails if the zone is unknown, or if the expression is malformed or matches no date.
    pub fn parse(expression: &str, zone: &str) -> Result<Self, ScheduleError> {
        let longest = expression.len().max(zone.len());
        if longest > TEXT_BYTES_MAX {
            return Err(ScheduleError::TooLong(longest));
        }
        let invalid = |reason| ScheduleError::Expression { expression: expression.into(), reason };
        let cron = parse_expression(expression.trim()).map_err(invalid)?;
        let schedule = Self { cron, zone: find_zone(zone.trim())? };
        match schedule.next_after(0) {
            Some(_) => Ok(schedule),
            None => Err(invalid("no date matches it; check the day and the month".into())),
        }
    }

    /// Returns the first tick later than `time_ms`. Schedules end with the year 5000.
    #[must_use]
    pub fn next_after(&self, time_ms: u64) -> Option<u64> {
        unix_ms(&self.cron.find_next_occurrence(&self.in_zone(time_ms)?, false).ok()?)
    }

    /// Returns the last tick at or before `time_ms`, unless it precedes the Unix epoch.
    #[must_use]
    pub fn latest_at(&self, time_ms: u64) -> Option<u64> {
        unix_ms(&self.cron.find_previous_occurrence(&self.in_zone(time_ms)?, true).ok()?)
    }

    /// Returns the ticks later than `time_ms`, in order.
    pub fn ticks_after(&self, time_ms: u64) -> impl Iterator<Item = u64> {
        iter::successors(self.next_after(time_ms), |&tick| self.next_after(tick))
    }

    /// Describes the expression in English, without the zone: `At 07:00, Monday to Friday`.
    #[must_use]
    pub fn describe(&self) -> String {
        let text = self.cron.describe().trim_end_matches('.').to_owned();
        let text = REWORDINGS.iter().fold(text, |text, (from, to)| text.replace(from, to));
        match text.strip_prefix("At ") {
            Some(time) if !time.contains(' ') => format!("Every day at {time}"),
            _ => text,
        }
    }

    /// Returns the zone's name as IANA spells it.
    #[must_use]
    pub fn zone(&self) -> &str {
        self.zone.iana_name().unwrap_or("UTC")
    }

    /// Formats a time in the schedule's zone: `2026-03-30 07:00:00 CEST`.
    #[must_use]
    pub fn local_time(&self, time_ms: u64) -> String {
        let Some(time) = self.in_zone(time_ms) else { return "after the year 9999".into() };
        let offset = self.zone.to_offset_info(time.timestamp());
        format!("{} {} {}", time.date(), time.time(), offset.abbreviation())
    }

    /// Rounds down to a second, which is the resolution of ticks.
    fn in_zone(&self, time_ms: u64) -> Option<ZonedDateTime> {
        let time = Timestamp::from_second(i64::try_from(time_ms / 1000).ok()?).ok()?;
        Some(time.to_zoned_datetime(self.zone.clone()))
    }
}

fn unix_ms(time: &ZonedDateTime) -> Option<u64> {
    u64::try_from(time.timestamp().as_millisecond()).ok()
}

fn parse_expression(expression: &str) -> Result<Cron, String> {
    let fields: Vec<&str> = expression.split_whitespace().collect();
    // croner already ignores a day field that is exactly `*`, but not one with a step.
    let mut day_fields = fields.iter().rev().step_by(2).take(2);
    // Sloppy ranges are steps such as `5/15`, which Oban and Quartz accept.
    let parser = CronParser::builder()
        .fixed_time_rule(FixedTimeRule::NoWildcard)
        .sloppy_ranges(true)
        .dom_and_dow(day_fields.any(|field| field.starts_with("*/")))
        .build();
    if expression.eq_ignore_ascii_case("@reboot") {
        return Err(
            "a cluster has no single start; enqueue the job when your program starts".into()
        );
    }
    if expression.starts_with('@') {
        let remedy = "use @hourly, @daily, @weekly, @monthly, @yearly, or fields: \"*/5 * * * *\"";
        return parser.parse(expression).ok().ok_or_else(|| remedy.into());
    }
    if !(5..=6).contains(&fields.len()) {
        return Err(format!(
            "expected 5 fields (minute, hour, day of month, month, day of week) or 6 with the \
             second first, found {}; for example \"0 7 * * Mon-Fri\"",
            fields.len()
        ));
    }
    parser
        .parse(expression)
        .map_err(|error| describe_bad_field(parser, &fields).unwrap_or_else(|| error.to_string()))
}

/// Parses each field alone, because croner's errors do not name the field.
fn describe_bad_field(parser: CronParser, fields: &[&str]) -> Option<String> {
    (FIELDS.len() - fields.len()..).zip(fields).find_map(|(index, field)| {
        let mut alone = ["*"; FIELDS.len()];
        alone[index] = field;
        let (name, values) = FIELDS[index];
        parser.parse(&alone.join(" ")).is_err().then(|| {
            format!(
                "the {name} is {field:?}; use {values}, *, a list (1,3), a rising range (1-5) or \
                 a step (*/2)"
            )
        })
    })
}

/// Reads only the bundled data, so that all nodes of a release agree.
fn find_zone(name: &str) -> Result<TimeZone, ScheduleError> {
    if name.is_empty() {
        return Ok(TimeZone::UTC);
    }
    let zones = TimeZoneDatabase::bundled();
    zones.get(name).ok().filter(|zone| !zone.is_unknown()).ok_or_else(|| {
        let city = |name: &str| name.rsplit('/').next().unwrap_or(name).to_ascii_lowercase();
        let wanted = city(name);
        let known = zones.available().filter(|known| !known.as_str().contains("GMT"));
        // A near miss of a short name such as `PST` or `UTC+2` is a different zone.
        let nearness = Nearness::Edits(wanted.len() / 5);
        let nearest = nearest_by(&wanted, known, |known| city(known.as_str()), nearness);
        let suggestion = nearest.as_ref().map_or("Europe/Berlin", |known| known.as_str());
        ScheduleError::Zone { zone: name.into(), suggestion: suggestion.into() }
    })
}

#[cfg(test)]
mod tests;
