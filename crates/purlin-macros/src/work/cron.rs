//! Finds the faults of a cron expression at compile time.
//!
//! The parser of the engine is in a higher layer, and runs again at registration. So this check
//! refuses only what is certainly invalid, and skips the forms with `L`, `W`, `#`, `+` and `?`.

const SHORTHANDS: [&str; 7] =
    ["@hourly", "@daily", "@midnight", "@weekly", "@monthly", "@yearly", "@annually"];

/// The name, the lowest and highest value, and the names of the values from the lowest.
type Field = (&'static str, u32, u32, &'static str);

const FIELDS: [Field; 6] = [
    ("second", 0, 59, ""),
    ("minute", 0, 59, ""),
    ("hour", 0, 23, ""),
    ("day of month", 1, 31, ""),
    ("month", 1, 12, "jan feb mar apr may jun jul aug sep oct nov dec"),
    ("day of week", 0, 7, "sun mon tue wed thu fri sat"),
];

pub(super) fn check(expression: &str) -> Result<(), String> {
    let expression = expression.trim().to_ascii_lowercase();
    if SHORTHANDS.contains(&expression.as_str()) {
        return Ok(());
    } else if expression.starts_with('@') {
        return Err("use @hourly, @daily, @weekly, @monthly, @yearly, or fields".to_owned());
    }
    let texts: Vec<&str> = expression.split_whitespace().collect();
    let ([_, _, day, month, weekday] | [_, _, _, day, month, weekday]) = texts[..] else {
        return Err(format!(
            "expected 5 fields, or 6 with the second first, found {}",
            texts.len()
        ));
    };
    for (field @ (name, min, max, _), text) in FIELDS.iter().rev().zip(texts.iter().rev()) {
        if !text.split(',').all(|item| may_be_valid(field, item)) {
            return Err(format!(
                "the {name} is {text:?}; use {min} to {max}, *, a list (1,3), a rising range (1-5) \
                 or a step (*/2)"
            ));
        }
    }
    match (value(&FIELDS[3], day), value(&FIELDS[4], month), weekday) {
        (Some(30..), Some(2), "*") | (Some(31), Some(4 | 6 | 9 | 11), "*") => {
            Err("no date matches it; check the day and the month".to_owned())
        }
        _ => Ok(()),
    }
}

fn may_be_valid(field: &Field, item: &str) -> bool {
    let (range, step) = item.split_once('/').unwrap_or((item, "1"));
    let is_day = field.0.starts_with("day");
    let is_special =
        item.contains(['#', '+', '?']) || range.starts_with('l') || range.ends_with(['l', 'w']);
    if is_day && is_special {
        return true;
    }
    let is_range_valid = match range.split_once('-') {
        _ if ["", "*", "?"].contains(&range) => true,
        // A range of weekdays may end with Sunday, which is both 0 and 7.
        Some((from, to)) => value(field, from)
            .zip(value(field, to))
            .is_some_and(|(from, to)| from <= to || (is_day && to == 0)),
        None => value(field, range).is_some(),
    };
    is_range_valid && step.parse::<u32>().is_ok_and(|step| step > 0)
}

fn value(&(_, min, max, names): &Field, text: &str) -> Option<u32> {
    let mut named = names.split_whitespace().zip(min..);
    let named = named.find_map(|(name, value)| text.starts_with(name).then_some(value));
    named.or_else(|| text.parse().ok()).filter(|value| (min..=max).contains(value))
}
