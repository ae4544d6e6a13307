//! Accepted risks: findings that a team tolerates, each with a reason and an expiry date.

use purlin_core::WallTime;
use toml::de::{DeTable, DeValue};

use crate::{Check, InputError, Outcome, Report, text};

const KEYS: [&str; 3] = ["id", "reason", "expires"];

/// The contents of a file of accepted risks.
///
/// ```toml
/// [[accept]]
/// id = "ZONE-001"
/// reason = "the third zone opens in March"
/// expires = 2027-03-31
/// ```
#[derive(Debug, Clone, Default)]
pub struct AcceptedRisks(Vec<Risk>);

#[derive(Debug, Clone)]
struct Risk {
    id: &'static str,
    reason: String,
    /// The last day on which the risk is accepted, in UTC.
    expires: WallTime,
}

impl AcceptedRisks {
    /// Parses the TOML text of a file.
    ///
    /// # Errors
    /// [`InputError`] with the line of the first invalid entry.
    pub fn parse(source: &str) -> Result<Self, InputError> {
        let error_at = |offset: usize, problem: &str| {
            let line = source.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1;
            InputError(format!("line {line}: {problem}"))
        };
        let file = DeTable::parse(source)
            .map_err(|error| error_at(error.span().map_or(0, |at| at.start), error.message()))?;
        let mut risks: Vec<Risk> = Vec::new();
        for (key, value) in file.get_ref() {
            let is_known = key.get_ref().eq_ignore_ascii_case("accept");
            let Some(entries) = value.get_ref().as_array().filter(|_| is_known) else {
                return Err(error_at(key.span().start, "each entry must start with [[accept]]"));
            };
            for entry in entries.iter() {
                let start = entry.span().start;
                let risk = Risk::parse(entry.get_ref()).map_err(|why| error_at(start, &why))?;
                if risks.iter().any(|other| other.id == risk.id) {
                    return Err(error_at(start, &format!("{} is listed twice", risk.id)));
                }
                risks.push(risk);
            }
        }
        Ok(Self(risks))
    }

    /// Marks the accepted findings of `report`, and warns of expired and unused entries.
    pub fn apply(&self, report: &mut Report) {
        for Risk { id, reason, expires } in &self.0 {
            let last_day = text::date(*expires);
            let finding = report.findings.iter_mut().find(|finding| finding.id == *id);
            let warning = match finding {
                _ if text::date(report.at) > last_day => format!("expired on {last_day}: {reason}"),
                Some(finding) if finding.outcome >= Outcome::Issues => {
                    finding.accepted = Some(format!("{reason} (until {last_day})"));
                    continue;
                }
                Some(finding) if finding.outcome == Outcome::Pass => {
                    "is unused because the check passes: remove it".to_owned()
                }
                _ => "is unused because the check was skipped".to_owned(),
            };
            report.warnings.push(format!("the accepted risk {id} {warning}"));
        }
    }
}

impl Risk {
    fn parse(entry: &DeValue<'_>) -> Result<Self, String> {
        let mut values = KEYS.map(|_| String::new());
        for (key, value) in entry.as_table().ok_or("each entry must start with [[accept]]")? {
            let key = key.get_ref().to_lowercase();
            let index = KEYS.iter().position(|known| *known == key).ok_or_else(|| {
                let nearest = text::nearest(&key, &KEYS);
                format!("unknown key {key:?}: did you mean {nearest}? The keys are {KEYS:?}")
            })?;
            values[index] = match value.get_ref() {
                DeValue::String(value) => text::one_line(value.trim()),
                DeValue::Datetime(value) => value.to_string(),
                _ => return Err(format!("{key} must be in quotes")),
            };
        }
        if let Some(missing) = values.iter().position(String::is_empty) {
            return Err(format!("the entry needs a value for {}", KEYS[missing]));
        }
        let [id, reason, expires] = values;
        Ok(Self {
            id: Check::find(&id).map_err(|error| error.0)?.id,
            reason,
            expires: text::parse_date(&expires).ok_or_else(|| {
                format!("expires must be a date like 2027-03-31, not {expires:?}")
            })?,
        })
    }
}
