//! Runs an operating-system command as one try.

use std::{path::Path, pin::pin, sync::Arc};

use purlin_programs::{ExecSpec, once::OutputSink};
use purlin_work::{Job, engine::Json};

use crate::{
    action::{self, Failure, Runners, Stop},
    json,
    long_output::LongOutput,
    script,
    table::{Parsed, Table},
    template::{Place, Template},
};

pub(crate) const KEYS: &[&str] = &["env", "cwd", "user", "memory_mib"];
/// The exit status after which no further try is made: `EX_DATAERR` of sysexits.h.
pub(crate) const EXIT_REFUSED: i32 = 65;
/// The exit status of a try without an effect, unless the file lists others: `EX_TEMPFAIL`.
pub(crate) const EXIT_NOT_DONE: i32 = 75;
/// The limit on `PURLIN_ARGS`. Linux allows 128 KiB for one variable.
const ARGS_BYTES_MAX: usize = 120 << 10;
const VARIABLES: &[(&str, &str)] = &[
    ("PURLIN_JOB_ID", "id"),
    ("PURLIN_JOB_KEY", "key"),
    ("PURLIN_JOB_TRY", "try"),
    ("PURLIN_JOB_TICK", "tick"),
];

#[derive(Debug)]
pub(crate) struct Command {
    /// Everything except the arguments and the values of the variables.
    spec: ExecSpec,
    args: Vec<Template>,
    env: Vec<(String, Template)>,
}

impl Command {
    pub(crate) fn parse(table: &Table<'_>, scope: &[String], dir: &Path) -> Parsed<Self> {
        let mut args = Vec::new();
        for word in table.list("command")?.unwrap_or_default() {
            args.push(table.template("command", word, scope, Place::Argument)?);
        }
        if !args.first().is_some_and(Template::is_constant) {
            return Err(table.error("command", &"must begin with a program, without placeholders"));
        } else if let Some(program) = script::runs_placeholder(&args) {
            let text = format!(
                "{program} would run a placeholder's value as code: pass it in env, and read the \
                 variable in the script, as in \"$NAME\""
            );
            return Err(table.error("command", &text));
        }
        let env = table.templates("env", scope)?;
        let mut spec = ExecSpec::new(args.remove(0).prefix);
        spec.env = env.iter().map(|(name, _)| (name.clone(), String::new())).collect();
        let cwd = table.template("cwd", table.text("cwd")?.unwrap_or("."), scope, Place::Text)?;
        if !cwd.is_constant() {
            return Err(
                table.error("cwd", &"the only placeholder that is allowed here is {env.NAME}")
            );
        }
        spec.cwd = Some(dir.join(cwd.prefix).to_string_lossy().into_owned());
        spec.user = table.text("user")?.map(str::to_owned);
        spec.memory_max = table.count("memory_mib")?.map(|mib| u64::from(mib) << 20);
        spec.check().map_err(|error| table.error("", &error))?;
        Ok(Self { spec, args, env })
    }

    pub(crate) fn templates(&self) -> impl Iterator<Item = &Template> {
        self.args.iter().chain(self.env.iter().map(|(_, value)| value))
    }

    /// Fills in the placeholders. Each template becomes exactly one argument.
    pub(crate) fn spec(&self, values: &str) -> Result<ExecSpec, String> {
        let mut spec = self.spec.clone();
        // Only the last constant word counts, because a wrapper such as `sudo --` has its own.
        let mut follows_separator = false;
        for template in &self.args {
            if template.is_constant() {
                follows_separator = template.prefix == "--";
            }
            let word = template.fill(values)?;
            let is_negative_number = word.bytes().skip(1).all(|it| b"0123456789.".contains(&it));
            let is_option = word.starts_with('-') && (word.len() == 1 || !is_negative_number);
            if is_option && template.prefix.is_empty() && !follows_separator {
                return Err(format!(
                    "argument {} would be an option, because its value begins with '-': put \
                     \"--\" directly before the placeholder",
                    spec.args.len() + 1
                ));
            }
            spec.args.push(word);
        }
        for (name, value) in &self.env {
            spec.env.insert(name.clone(), value.fill(values)?);
        }
        spec.check().map_err(|error| error.to_string())?;
        Ok(spec)
    }

    pub(crate) async fn run(
        &self,
        runners: &Runners,
        job: &Job,
        values: &str,
        stop: Stop<'_>,
        not_done_statuses: &[i32],
        long: Arc<LongOutput>,
    ) -> Result<Json, Failure> {
        let not_done = |why| Failure::NotDone(why, None);
        let args = json::one_line(job.args_json());
        if args.len() > ARGS_BYTES_MAX {
            let why = format!("arguments of {} bytes exceed limit {ARGS_BYTES_MAX}", args.len());
            return Err(Failure::Refused(why));
        }
        let mut variables = action::named(values, VARIABLES);
        variables.push(("PURLIN_ARGS", args));
        let spec = self.spec(values).map_err(Failure::Refused)?;
        let (program, pause_max) =
            runners.program(job.kind(), spec, job.token()).map_err(not_done)?;
        let mut was_stopped = false;
        let stop = async {
            stop.await;
            was_stopped = true;
        };
        let job = job.clone();
        let log: OutputSink = Arc::new(move |bytes| job.log_bytes(bytes));
        let (kept, logged) = (Arc::clone(&long), Arc::clone(&log));
        let keep: OutputSink = Arc::new(move |bytes| {
            kept.push(bytes);
            logged(bytes);
        });
        let exited =
            program.run_with(&variables, pause_max, pin!(stop), Vec::new(), [keep, log]).await;
        let exited = exited.map_err(not_done)?;
        let output = if exited.stderr.bytes.is_empty() { &exited.stdout } else { &exited.stderr };
        let why = action::with_excerpt(&exited.description, output);
        match exited.status {
            // A program that was asked to stop may exit with any status before it has finished.
            _ if was_stopped => Err(Failure::Unknown(why)),
            Some(0) => long.result(&exited.stdout, true),
            Some(status) if not_done_statuses.contains(&status) => Err(not_done(why)),
            Some(EXIT_REFUSED) => Err(Failure::Refused(why)),
            // Most programs exit with 1 after an uncaught error, which may follow their effect.
            _ => Err(Failure::Unknown(why)),
        }
    }
}
