//! Numbers with units, read as people type them, and lists of words.

use std::fmt;

/// An answer or a derived fact.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Value {
    Number(u64, Unit),
    Words(Vec<&'static str>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    Count,
    PerSecond,
    Micros,
    Bytes,
}

/// Suffixes with their factors, largest first.
type Scale = &'static [(&'static str, u64)];

const COUNTS: Scale = &[("million", 1_000_000), ("m", 1_000_000), ("k", 1_000), ("", 1)];
const TIMES: Scale = &[("s", 1_000_000), ("ms", 1_000), ("µs", 1), ("us", 1)];
const SIZES: Scale = &[
    ("TiB", 1 << 40),
    ("TB", 1_000_000_000_000),
    ("GiB", 1 << 30),
    ("GB", 1_000_000_000),
    ("MiB", 1 << 20),
    ("MB", 1_000_000),
    ("KiB", 1 << 10),
    ("kB", 1_000),
    ("B", 1),
];
const PERIODS: Scale = &[
    ("/day", 86_400),
    ("/hour", 3_600),
    ("/h", 3_600),
    ("/min", 60),
    ("req/s", 1),
    ("/sec", 1),
    ("/s", 1),
    ("rps", 1),
];

impl Value {
    pub(crate) fn count(count: u64) -> Self {
        Self::Number(count, Unit::Count)
    }

    pub(crate) fn word(word: &'static str) -> Self {
        Self::Words(vec![word])
    }
}

impl Unit {
    fn scale(self) -> Scale {
        match self {
            Self::Count | Self::PerSecond => COUNTS,
            Self::Micros => TIMES,
            Self::Bytes => SIZES,
        }
    }

    /// Parses lower-case text such as `10k`, `10,000/min` or `1.5 gb`, and rounds up.
    ///
    /// Refuses `1,5` and `10.000`, whose meaning depends on the writer's country.
    pub(crate) fn parse(self, text: &str) -> Option<u64> {
        let periods = if self == Self::PerSecond { PERIODS } else { &[] };
        let rate = periods.iter().find_map(|(per, time)| Some((text.strip_suffix(per)?, *time)));
        let (text, seconds) = rate.unwrap_or((text, 1));
        let (number, suffix) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
        let suffix = suffix.trim();
        // A size may omit its last letter, as in `512Mi` and `2G`.
        let is_suffix = |name: &str| {
            name.eq_ignore_ascii_case(suffix)
                || !suffix.is_empty() && name.trim_end_matches('B').eq_ignore_ascii_case(suffix)
        };
        let (_, factor) = self.scale().iter().find(|(name, _)| is_suffix(name))?;

        let number = number.trim();
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let separators = [',', '_', ' '];
        let is_misgrouped = whole.split(separators).skip(1).any(|group| group.len() != 3);
        let allows_fraction = *factor > 1 || self == Self::PerSecond && fraction.len() != 3;
        if is_misgrouped || !(fraction.is_empty() || allows_fraction) {
            return None;
        }
        let digits: u64 = (whole.replace(separators, "") + fraction).parse().ok()?;
        let divisor = 10_u64.checked_pow(fraction.len().try_into().ok()?)?.checked_mul(seconds)?;
        Some(digits.checked_mul(*factor)?.div_ceil(divisor))
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Words(ref words) if words.is_empty() => f.write_str("none"),
            Self::Words(ref words) => f.write_str(&words.join(", ")),
            Self::Number(number @ ..1_000, Unit::Count) => write!(f, "{number}"),
            Self::Number(number, Unit::Count) => {
                write!(f, "{},{:03}", Self::count(number / 1_000), number % 1_000)
            }
            Self::Number(number, Unit::PerSecond) => write!(f, "{}/s", Self::count(number)),
            Self::Number(number, unit) => {
                let mut fitting = unit.scale().iter().filter(|(_, factor)| *factor <= number);
                let is_exact = |factor| number.is_multiple_of(factor) && number / factor < 1_000;
                match (fitting.clone().find(|(_, factor)| is_exact(*factor)), fitting.next()) {
                    (Some((name, factor)), _) => write!(f, "{} {name}", number / factor),
                    (None, Some((name, factor))) => {
                        write!(f, "{}.{} {name}", number / factor, number % factor * 10 / factor)
                    }
                    (None, None) => f.write_str("0"),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_read_as_people_type_them() {
        for text in ["10k", "10,000", "10 000", "10_000/s", "0.01m", "10k req/s", "600k/min"] {
            assert_eq!(Unit::PerSecond.parse(text), Some(10_000), "{text}");
        }
        for text in ["5 ms", "5ms", "0.005 s", "5,000 µs"] {
            assert_eq!(Unit::Micros.parse(text), Some(5_000), "{text}");
        }
        assert_eq!(Unit::PerSecond.parse("0.5"), Some(1));
        assert_eq!(Unit::Bytes.parse("1.5 gb"), Some(1_500_000_000));
        assert_eq!(Unit::Bytes.parse("512mi"), Some(512 << 20));
    }

    #[test]
    fn an_ambiguous_or_invalid_number_is_refused() {
        for text in ["", "k", "1,5k", "10.000", "-3", "1.2.3k", "5 ms", "99999999999999999m"] {
            assert_eq!(Unit::PerSecond.parse(text), None, "{text}");
        }
        assert_eq!(Unit::Count.parse("2.5"), None);
        assert_eq!(Unit::Micros.parse("5"), None);
        assert_eq!(Unit::Bytes.parse("5"), None);
    }
}
