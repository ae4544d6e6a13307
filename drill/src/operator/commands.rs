//! Runs Purlin's real commands. The operator repeats one that fails, and interrupts some as Ctrl-C would.

use std::time::Duration;

use purlin::core::Rng;
use tokio::time::timeout;

use super::Done;
use crate::{drill::Drill, site::Name};

const INTERRUPTED_CHANCE: f64 = 0.25;
const INTERRUPTED_WITHIN: Duration = Duration::from_millis(1_000);
/// The time after which the operator interrupts any command.
const COMMAND_WITHIN: Duration = Duration::from_secs(60);

impl Drill {
    /// Sometimes begins a command and interrupts it. Returns whether it has begun.
    pub(crate) async fn maybe_interrupted(&self, name: Name, line: &str, rng: &mut Rng) -> bool {
        let (begins, after) = (rng.chance(INTERRUPTED_CHANCE), rng.jitter(INTERRUPTED_WITHIN));
        if begins && timeout(after, self.purlin(name, line)).await.is_err() {
            self.note(&format!("  purlin {line} is interrupted"));
        }
        begins
    }

    /// Runs a command on random members until it exits with 0. Returns its output.
    pub(crate) async fn repeat(&self, line: &str, rng: &mut Rng) -> Done<String> {
        self.until_ok(line, async || self.purlin(self.shuffled(rng)[0], line).await).await
    }

    /// Runs a command on one node until it exits with 0.
    pub(super) async fn repeat_on(&self, name: Name, line: &str) -> Done<String> {
        self.until_ok(line, async || self.purlin(name, line).await).await
    }

    /// Runs `purlin LINE` against one node, with the drill's folder for `DIR`. Returns its output if the
    /// exit code is 0.
    pub(crate) async fn purlin(&self, name: Name, line: &str) -> Done<String> {
        let words =
            line.split(' ').chain(["--node", self.site.url(name), "--token-file", "DIR/token"]);
        let words = words.map(|word| match word.strip_prefix("DIR/") {
            Some(file) => self.site.folder.join(file).display().to_string(),
            None => word.to_owned(),
        });
        let command = Box::pin(self.shell.run(words));
        let Ok((result, written)) = timeout(COMMAND_WITHIN, command).await else {
            return Err(format!("no result within {COMMAND_WITHIN:?}"));
        };
        let Err(failure) = result else {
            self.note(&format!("  purlin {line} on {name}: done"));
            return Ok(written.out());
        };
        let (output, code) = (written.out() + &written.err(), failure.number());
        let is_error = |it: &&str| {
            it.starts_with("error") || it.contains("no copy survives") || it.contains("FAILED")
        };
        let errors = output.lines().map(str::trim).filter(is_error);
        let texts: Vec<_> = failure.text().into_iter().chain(errors).collect();
        Err(format!("exit code {code} on {name}: {}", texts.join("; ")))
    }
}

/// Accepts a failure that says that the command has nothing left to do.
pub(super) fn ok_if<T>(result: Done<T>, phrase: &str) -> Done {
    result.map(drop).or_else(|text| if text.contains(phrase) { Ok(()) } else { Err(text) })
}
