//! Conditions on a message, such as `status == "paid" and not (sum < 1.10 or $key in ["a", "b"])`.

use std::{cmp::Ordering, iter::Peekable, vec};

use purlin_pipeline::{Failure, Message};
use serde_json::value::RawValue;

use super::field::Field;
use crate::{json, table::suggestion};

const DEPTH_MAX: usize = 32;
/// The greatest exponent in a condition. It is less than each exponent that [`Decimal`] cannot hold.
const EXPONENT_MAX: u128 = 10_u128.pow(30);
const OPERATORS: [(&str, Operator); 11] = [
    ("==", Operator::Order(Ordering::is_eq)),
    ("!=", Operator::Differs),
    ("<", Operator::Order(Ordering::is_lt)),
    ("<=", Operator::Order(Ordering::is_le)),
    (">", Operator::Order(Ordering::is_gt)),
    (">=", Operator::Order(Ordering::is_ge)),
    ("in", Operator::Order(Ordering::is_eq)),
    ("contains", Operator::Contains),
    ("starts_with", Operator::Text(|text, start| text.starts_with(start))),
    ("ends_with", Operator::Text(|text, end| text.ends_with(end))),
    ("exists", Operator::Exists),
];

#[derive(Debug)]
pub(super) enum Condition {
    Any(Vec<Self>),
    All(Vec<Self>),
    Not(Box<Self>),
    /// Holds if the operator holds for one of the values, which are JSON.
    Test(Field, Operator, Vec<String>),
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Operator {
    Order(fn(Ordering) -> bool),
    Differs,
    Contains,
    Text(fn(&str, &str) -> bool),
    Exists,
}

struct Parser<'a>(Peekable<vec::IntoIter<&'a str>>);

impl Condition {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut parser = Parser(tokens(text)?.into_iter().peekable());
        let condition = parser.any(0)?;
        parser.0.next().map_or(Ok(condition), |rest| Err(format!("expected and or or, not {rest}")))
    }

    pub(super) fn reads_json(&self) -> bool {
        match self {
            Self::Any(parts) | Self::All(parts) => parts.iter().any(Self::reads_json),
            Self::Not(inner) => inner.reads_json(),
            Self::Test(field, ..) => field.is_in_json(),
        }
    }

    /// Fails if it reads a field of a payload that is not JSON.
    pub(super) fn holds(&self, message: &Message) -> Result<bool, Failure> {
        match self {
            Self::Any(parts) => {
                parts.iter().try_fold(false, |any, it| Ok(any || it.holds(message)?))
            }
            Self::All(parts) => {
                parts.iter().try_fold(true, |all, it| Ok(all && it.holds(message)?))
            }
            Self::Not(inner) => Ok(!inner.holds(message)?),
            Self::Test(field, operator, values) => {
                // A missing field is equal to null.
                let own = field.json(message)?.unwrap_or_else(|| "null".to_owned());
                Ok(values.iter().any(|value| match field.is_in_json() || own == "null" {
                    // Keys and headers have no types, so their text can be a number.
                    false if Decimal::parse(value).is_some() => {
                        operator.holds(&json::from_text(&json::plain(&own)), value)
                    }
                    _ => operator.holds(&own, value),
                }))
            }
        }
    }
}

impl Operator {
    fn holds(self, own: &str, value: &str) -> bool {
        let texts = || string(own).zip(string(value));
        match self {
            Self::Order(accepts) => compare(own, value).is_some_and(accepts),
            Self::Differs => compare(own, value) != Some(Ordering::Equal),
            Self::Contains => match serde_json::from_str::<Vec<&RawValue>>(own) {
                Ok(items) => {
                    items.iter().any(|it| compare(it.get(), value) == Some(Ordering::Equal))
                }
                Err(_) => texts().is_some_and(|(own, part)| own.contains(&part)),
            },
            Self::Text(accepts) => texts().is_some_and(|(own, value)| accepts(&own, &value)),
            Self::Exists => own != "null",
        }
    }
}

impl Parser<'_> {
    fn any(&mut self, depth: usize) -> Result<Condition, String> {
        let all = |parser: &mut Self| parser.list("and", |it| it.single(depth)).map(Condition::All);
        self.list("or", all).map(Condition::Any)
    }

    fn single(&mut self, depth: usize) -> Result<Condition, String> {
        if depth > DEPTH_MAX {
            return Err(format!("the nesting exceeds limit {DEPTH_MAX}"));
        } else if self.takes("not") {
            return Ok(Condition::Not(Box::new(self.single(depth + 1)?)));
        } else if self.takes("(") {
            let inner = self.any(depth + 1)?;
            return self.expect(")").map(|()| inner);
        }
        let field = self.0.next().ok_or("expected a field at the end")?;
        let name = self.0.next().unwrap_or_default();
        let operator = OPERATORS.iter().find(|(known, _)| *known == name).ok_or_else(|| {
            format!(
                "expected an operator after {field}{}",
                suggestion(name, &OPERATORS.map(|it| it.0))
            )
        })?;
        let values = match name {
            "exists" => vec![String::new()],
            "in" => {
                self.expect("[")?;
                let values = self.list(",", Self::value)?;
                self.expect("]").map(|()| values)?
            }
            _ => vec![self.value()?],
        };
        // Quotes allow a name with spaces.
        let field = Field::parse(
            &literal(field).and_then(|it| string(&it)).unwrap_or_else(|| field.into()),
        )?;
        Ok(Condition::Test(field, operator.1, values))
    }

    fn value(&mut self) -> Result<String, String> {
        let token = self.0.next().ok_or("expected a value at the end")?;
        let value = literal(token).ok_or_else(|| {
            format!("expected a number, true, false, null or a text in quotes, not {token}")
        })?;
        if Decimal::parse(&value).is_some_and(|it| it.exponent.unsigned_abs() > EXPONENT_MAX) {
            return Err(format!("the exponent of {token} exceeds limit {EXPONENT_MAX}"));
        }
        Ok(value)
    }

    fn list<T>(
        &mut self,
        separator: &str,
        item: impl Fn(&mut Self) -> Result<T, String>,
    ) -> Result<Vec<T>, String> {
        let mut items = vec![item(self)?];
        while self.takes(separator) {
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn takes(&mut self, token: &str) -> bool {
        self.0.next_if(|next| next.eq_ignore_ascii_case(token)).is_some()
    }

    fn expect(&mut self, token: &str) -> Result<(), String> {
        self.takes(token).then_some(()).ok_or_else(|| format!("expected {token}"))
    }
}

fn tokens(text: &str) -> Result<Vec<&str>, String> {
    let (mut rest, mut tokens) = (text.trim(), Vec::new());
    let (is_sign, is_single) = (|it| "=!<>".contains(it), |it| "()[],".contains(it));
    while let Some(first) = rest.chars().next() {
        let length = match first {
            '"' => {
                let mut strings = serde_json::Deserializer::from_str(rest).into_iter::<String>();
                strings.next().and_then(Result::ok).map(|_| strings.byte_offset())
            }
            '\'' => rest[1..].find('\'').map(|end| end + 2),
            _ if is_single(first) => Some(1),
            _ => {
                let ends =
                    |it: char| it.is_whitespace() || is_single(it) || is_sign(it) != is_sign(first);
                rest.find(ends).or(Some(rest.len()))
            }
        };
        let (token, after) =
            rest.split_at(length.ok_or("a text in quotes is invalid or has no end")?);
        tokens.push(token);
        rest = after.trim_start();
    }
    Ok(tokens)
}

/// Returns the JSON of a string in either kind of quotes, a number, a boolean or null.
fn literal(token: &str) -> Option<String> {
    match token.strip_prefix('\'').and_then(|it| it.strip_suffix('\'')) {
        Some(text) => Some(json::quoted(text)),
        None => serde_json::from_str::<&RawValue>(token)
            .ok()
            .filter(|_| !token.starts_with('{'))
            .map(ToString::to_string),
    }
}

fn string(json: &str) -> Option<String> {
    json.starts_with('"').then(|| json::plain(json))
}

/// Compares two JSON values of the same type. Values of different types have no order.
fn compare(one: &str, other: &str) -> Option<Ordering> {
    let texts = || string(one).zip(string(other)).map(|(one, other)| one.cmp(&other));
    let numbers = || Some(Decimal::parse(one)?.compare(&Decimal::parse(other)?));
    (one == other).then_some(Ordering::Equal).or_else(texts).or_else(numbers)
}

/// The exact number `sign` × 0.`digits` × 10^`exponent`. `digits` neither begins nor ends with 0.
struct Decimal {
    sign: i8,
    exponent: i128,
    digits: String,
}

impl Decimal {
    /// Reads valid JSON, if it is a number.
    fn parse(json: &str) -> Option<Self> {
        let (sign, unsigned) = json.strip_prefix('-').map_or((1, json), |rest| (-1, rest));
        unsigned.chars().next().filter(char::is_ascii_digit)?;
        let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let all = [whole, fraction].concat();
        let significant = all.trim_start_matches('0');
        let shift =
            i128::try_from(significant.len()).ok()? - i128::try_from(fraction.len()).ok()?;
        let extreme = if exponent.starts_with('-') { i128::MIN } else { i128::MAX };
        let exponent = exponent.parse().unwrap_or(extreme).saturating_add(shift);
        let digits = significant.trim_end_matches('0').to_owned();
        Some(Self { sign: if digits.is_empty() { 0 } else { sign }, exponent, digits })
    }

    fn compare(&self, other: &Self) -> Ordering {
        let size = (self.exponent, &self.digits).cmp(&(other.exponent, &other.digits));
        self.sign.cmp(&other.sign).then(match self.sign {
            0 => Ordering::Equal,
            1 => size,
            _ => size.reverse(),
        })
    }
}
