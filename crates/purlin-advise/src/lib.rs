//! Chooses the lowest level of distribution that meets a set of requirements.
//!
//! This is the core of `purlin advise`, and it performs no I/O. It does not say whether a running
//! cluster is safe: `purlin review` does that.
//!
//! ```
//! let mut answers = purlin_advise::Answers::default();
//! answers.set(None, "survive", "node")?;
//! answers.set_data("seats:consistency=linearizable,writes=2k")?;
//! assert_eq!(answers.advise().level, 3);
//! # Ok::<(), purlin_advise::InputError>(())
//! ```
//!
//! In reading order:
//! - `question`: the table behind the prompts, the file and the flags; `value`: numbers and words
//! - `input`: spelling, and [`InputError`]
//! - `answers`: [`Answers`]; `observation`: an [`Observation`] of a running cluster
//! - `facts`: named values, and conditions on them; `sizing`: thresholds and arithmetic
//! - `rule`: the format of the decision trees in `rules/`; `walk`: their evaluation
//! - `report`: the [`Report`], as text or JSON

mod answers;
mod facts;
mod input;
mod observation;
mod question;
mod report;
mod rule;
mod sizing;
#[cfg(test)]
mod tests;
mod value;
mod walk;

pub use answers::Answers;
pub use input::InputError;
pub use observation::Observation;
pub use question::{DATA_QUESTIONS, Question, SERVICE_QUESTIONS};
pub use report::{Input, Recommendation, Report, Section, Source, Step};
pub use rule::{Rule, rules};
