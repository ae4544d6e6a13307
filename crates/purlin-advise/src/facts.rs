//! Named values, and the conditions that questions and rules put on them.
//!
//! A condition is a list of comparisons that must all hold: `kind = set|text, writes > 100`. The
//! operators are `=` and `!=` for words, and also `<`, `<=`, `>` and `>=` for numbers. A number is
//! compared with a literal or with another fact. A list of words equals each of its words. For a
//! fact that is not set, only `!=` holds.

use crate::value::Value;

#[derive(Debug, Clone, Default)]
pub(crate) struct Facts(pub(crate) Vec<(&'static str, Value)>);

/// Splits a condition into `[fact, operator, operand]` triples.
pub(crate) fn comparisons(condition: &str) -> impl Iterator<Item = [&str; 3]> {
    condition.split_terminator(',').map(|comparison| {
        let mut words = comparison.split_ascii_whitespace();
        [(); 3].map(|()| words.next().expect("conditions are built in, and a test checks them"))
    })
}

impl Facts {
    pub(crate) fn get(&self, name: &str) -> Option<&Value> {
        self.0.iter().rfind(|(known, _)| *known == name).map(|(_, value)| value)
    }

    /// Sets a fact. It hides an earlier value of that name.
    pub(crate) fn set(&mut self, name: &'static str, value: Value) {
        self.0.push((name, value));
    }

    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        match self.get(name)? {
            Value::Number(number, _) => Some(*number),
            Value::Words(_) => None,
        }
    }

    pub(crate) fn satisfy(&self, condition: &str) -> bool {
        comparisons(condition).all(|comparison| self.compare(comparison))
    }

    fn compare(&self, [name, operator, operand]: [&str; 3]) -> bool {
        let relation = match self.get(name) {
            Some(Value::Number(number, _)) => {
                let other = operand.parse().ok().or_else(|| self.number(operand));
                other.map(|other| match number.cmp(&other) {
                    std::cmp::Ordering::Less => '<',
                    std::cmp::Ordering::Equal => '=',
                    std::cmp::Ordering::Greater => '>',
                })
            }
            Some(Value::Words(words)) => {
                operand.split('|').any(|word| words.contains(&word)).then_some('=')
            }
            None => None,
        };
        match operator {
            "!=" => relation != Some('='),
            _ => relation.is_some_and(|relation| operator.contains(relation)),
        }
    }

    /// Shows the first comparison of `condition` that fails, or else all of them, with the values.
    pub(crate) fn explain(&self, condition: &str) -> String {
        let show = |[name, operator, operand]: [&str; 3]| {
            let value = self.get(name).map_or_else(|| "none".to_owned(), Value::to_string);
            match (self.number(name), self.get(operand)) {
                (Some(_), Some(other)) => {
                    format!("{name} ({value}) {operator} {operand} ({other})")
                }
                _ => format!("{name} ({value}) {operator} {operand}"),
            }
        };
        match comparisons(condition).find(|comparison| !self.compare(*comparison)) {
            Some(failed) => show(failed),
            None if condition.is_empty() => "no further condition".to_owned(),
            None => comparisons(condition).map(show).collect::<Vec<_>>().join(" and "),
        }
    }

    /// Replaces each `{fact}` in `template` with its value, and joins the lines.
    pub(crate) fn fill(&self, template: &str) -> String {
        let mut parts = template.trim().split('{');
        let mut text = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            text += &match part.split_once('}').map(|(name, rest)| (self.get(name), rest)) {
                Some((Some(value), rest)) => format!("{value}{rest}"),
                _ => format!("{{{part}"),
            };
        }
        text.replace('\n', " ")
    }
}
