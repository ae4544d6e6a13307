use super::*;

/// Berlin skips 02:00 to 03:00 one hour after this time.
const BEFORE_GAP: &str = "2026-03-29T00:00:00Z";
/// Berlin starts the first pass of its repeated hour one hour after this time.
const BEFORE_OVERLAP: &str = "2026-10-24T23:00:00Z";

fn ms(time: &str) -> u64 {
    time.parse::<Timestamp>().unwrap().as_millisecond().try_into().unwrap()
}

/// The next three ticks in Berlin, from the day of the month on.
fn ticks(expression: &str, after: &str) -> Vec<String> {
    let schedule = Schedule::parse(expression, "Europe/Berlin").unwrap();
    schedule
        .ticks_after(ms(after))
        .take(3)
        .map(|tick| schedule.local_time(tick)[8..].into())
        .collect()
}

#[test]
fn a_fixed_time_in_a_gap_ticks_when_the_gap_ends() {
    let expected = ["29 03:00:00 CEST", "29 14:30:00 CEST", "30 02:30:00 CEST"];
    assert_eq!(ticks("30 2,14 * * *", BEFORE_GAP), expected);
}

#[test]
fn a_fixed_time_in_an_overlap_ticks_once() {
    let expected = ["25 02:30:00 CEST", "25 14:30:00 CET", "26 02:30:00 CET"];
    assert_eq!(ticks("30 2,14 * * *", BEFORE_OVERLAP), expected);
}

#[test]
fn an_hourly_schedule_keeps_its_interval_when_the_offset_changes() {
    let expected = ["29 01:30:00 CET", "29 03:30:00 CEST", "29 04:30:00 CEST"];
    assert_eq!(ticks("30 * * * *", BEFORE_GAP), expected);
    let expected = ["25 02:00:00 CEST", "25 02:00:00 CET", "25 03:00:00 CET"];
    assert_eq!(ticks("@hourly", BEFORE_OVERLAP), expected);
}

#[test]
fn searches_in_both_directions_find_the_same_ticks() {
    for expression in ["30 2 * * *", "0,30 1-3 * * *", "*/20 * * * *", "* * * * * *", "0 0 29 2 *"]
    {
        let schedule = Schedule::parse(expression, "Europe/Berlin").unwrap();
        for start in [BEFORE_GAP, BEFORE_OVERLAP] {
            let ticks: Vec<u64> = schedule.ticks_after(ms(start)).take(10).collect();
            assert_eq!(ticks.len(), 10);
            for pair in ticks.windows(2) {
                for time in [pair[0], pair[0] + 1, pair[0].midpoint(pair[1]), pair[1] - 1] {
                    let found = (schedule.latest_at(time), schedule.next_after(time));
                    assert_eq!(found, (Some(pair[0]), Some(pair[1])), "{expression} at {time}");
                }
            }
        }
    }
}

#[test]
fn a_time_outside_the_calendar_has_no_tick() {
    let schedule = Schedule::parse("0 7 * * *", "").unwrap();
    assert_eq!((schedule.latest_at(0), schedule.next_after(u64::MAX)), (None, None));
}

#[test]
fn letter_case_and_surrounding_space_are_ignored() {
    let schedule = Schedule::parse(" 0\t7 * * mon\r\n", " europe/berlin ").unwrap();
    assert_eq!(schedule.zone(), "Europe/Berlin");
    assert_eq!(schedule.next_after(ms(BEFORE_GAP)), Some(ms("2026-03-30T05:00:00Z")));
}

#[test]
fn descriptions_are_plain_words() {
    for (expression, words) in [
        ("0 7 * * Mon-Fri", "At 07:00, Monday to Friday"),
        ("*/15 * * * *", "Every 15 minutes"),
        ("0 */2 * * *", "Every 2 hours"),
        ("@hourly", "Every hour"),
        ("@daily", "Every day at 00:00"),
    ] {
        assert_eq!(Schedule::parse(expression, "").unwrap().describe(), words);
    }
}

#[test]
fn an_error_names_the_fault_and_the_remedy() {
    for (expression, zone, expected) in [
        ("", "", "found 0"),
        ("0 7 * *", "", "expected 5 fields"),
        ("0 24 * * *", "", "the hour is \"24\"; use 0 to 23"),
        ("*/0 * * * * *", "", "the second is \"*/0\""),
        ("0 0 * * Mönday", "", "Sun to Sat"),
        ("0 0 30 2 *", "", "no date matches"),
        ("@every 5m", "", "use @hourly"),
        ("@reboot", "", "when your program starts"),
        ("@daily", "New York", "\"America/New_York\""),
        ("@daily", "Asia/Tokio", "\"Asia/Tokyo\""),
        ("@daily", "GMT+2", "unknown time zone"),
        (&"1,".repeat(300), "", "exceeds limit 512"),
    ] {
        let error = Schedule::parse(expression, zone).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn both_day_fields_must_match_if_one_begins_with_a_star() {
    for (expression, days) in [
        ("0 4 1-7 * */7", ["05", "03", "07"]),
        ("0 0 4 */2 * Mon", ["13", "27", "11"]),
        ("0 4 */2 * *", ["29", "31", "01"]),
        ("0 4 1,15 * Mon", ["30", "01", "06"]),
        ("0 4 1,15 */1 Mon", ["30", "01", "06"]),
    ] {
        let ticks = ticks(expression, BEFORE_GAP);
        let found: Vec<_> = ticks.iter().map(|tick| &tick[..2]).collect();
        assert_eq!(found, days, "{expression}");
    }
}
