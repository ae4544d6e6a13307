//! Asks the questions in a terminal.

use std::{io::BufRead, path::Path};

use purlin_advise::{Answers, DATA_QUESTIONS, Question, SERVICE_QUESTIONS};
use purlin_command::Failure;

use super::save;

const INTRODUCTION: &str =
    "Enter assumes the [default], ? explains a question, and Ctrl-D skips the rest.\n";
const DATA_HELP: &str = "A data set is state or messages with the same requirements, such as \
                         orders,\nsessions or emails. Repeat a name to change its answers.";
const SAVE_HELP: &str = "Give a path such as shop.toml. `purlin advise FILE` reads it again.";

pub(super) struct Interview<'a> {
    input: &'a mut dyn BufRead,
    show: &'a mut dyn FnMut(&str),
    answers: Answers,
}

/// Applies a line that is not empty, or returns why it is invalid.
type Accept<'a> = &'a dyn Fn(&mut Answers, &str) -> Result<(), String>;

impl<'a> Interview<'a> {
    pub(super) fn new(input: &'a mut dyn BufRead, show: &'a mut dyn FnMut(&str)) -> Self {
        Self { input, show, answers: Answers::default() }
    }

    /// Asks all questions. Saves the answers to `path`, or else offers to save them.
    pub(super) fn run(mut self, path: Option<&Path>) -> Result<Answers, Failure> {
        (self.show)(INTRODUCTION);
        let is_complete = self.ask_all().is_some();
        if !is_complete && self.answers.is_empty() {
            return Err(Failure::not_done("no question was answered"));
        }
        match path.map(|path| save(&self.answers, path)) {
            Some(Err(error)) => {
                (self.show)(&format!("\n{error}\n"));
                self.offer_to_save();
            }
            None if is_complete => self.offer_to_save(),
            Some(Ok(())) | None => {}
        }
        (self.show)("\n");
        Ok(self.answers)
    }

    /// Returns `None` if the input ends early.
    fn ask_all(&mut self) -> Option<()> {
        self.ask(None, SERVICE_QUESTIONS)?;
        loop {
            (self.show)("\nName of the next data set, such as orders\n");
            let name = self.prompt("data [done]", DATA_HELP, &|answers, name| {
                if declines(name) {
                    Ok(())
                } else {
                    answers.add_data(name).map_err(|it| it.to_string())
                }
            })?;
            if declines(&name) {
                return Some(());
            }
            self.ask(Some(&name), DATA_QUESTIONS)?;
        }
    }

    fn ask(&mut self, data: Option<&str>, questions: &[Question]) -> Option<()> {
        for question in questions {
            let Some(default) = self.answers.default_for(data, question) else { continue };
            let scope = data.map_or_else(String::new, |name| format!("{name}."));
            (self.show)(&format!("\n{}\n({})\n", question.prompt, question.accepted()));
            let label = format!("{scope}{} [{default}]", question.id);
            self.prompt(&label, &question.help(), &|answers, line| {
                answers.set(data, question.id, line).map_err(|error| error.to_string())
            })?;
        }
        Some(())
    }

    fn offer_to_save(&mut self) {
        (self.show)("\nFile in which to save the answers\n");
        self.prompt("file [none]", SAVE_HELP, &|answers, line| match &*line.to_lowercase() {
            "y" | "yes" => Err(SAVE_HELP.to_owned()),
            _ if declines(line) => Ok(()),
            _ => save(answers, Path::new(line)),
        });
    }

    /// Repeats the prompt until a line is empty or accepted. Returns `None` at the end of input.
    fn prompt(&mut self, label: &str, help: &str, accept: Accept<'_>) -> Option<String> {
        loop {
            (self.show)(&format!("{label}: "));
            let mut bytes = Vec::new();
            // Reading fails if the terminal was closed.
            if self.input.read_until(b'\n', &mut bytes).unwrap_or(0) == 0 {
                (self.show)("\n");
                return None;
            }
            let line = String::from_utf8_lossy(&bytes).trim().to_owned();
            let result = match &*line {
                "" => Ok(()),
                "?" => Err(help.to_owned()),
                line => accept(&mut self.answers, line),
            };
            match result {
                Ok(()) => return Some(line),
                Err(text) => (self.show)(&format!("{text}\n")),
            }
        }
    }
}

fn declines(line: &str) -> bool {
    ["", "done", "none", "no", "n"].iter().any(|word| word.eq_ignore_ascii_case(line))
}
