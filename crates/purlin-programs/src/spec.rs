//! The specification of a program, validated before anything is started.

use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};

use serde::{Deserialize, Serialize};

/// Longest name of a program, in bytes: it becomes a file name.
pub const NAME_BYTES_MAX: usize = 128;
/// Maximum number of arguments, and separately of environment variables.
pub const ITEMS_MAX: usize = 1_024;
/// Maximum total bytes of command, arguments, environment, directory and user. With their length
/// prefixes they must fit in a supervisor's child record. Linux allows 128 KiB per string.
pub const SPEC_BYTES_MAX: usize = 56 << 10;
/// Maximum grace period between the stop signal and `SIGKILL`.
pub const GRACE_MAX: Duration = Duration::from_secs(3_600);
/// Minimum memory limit in bytes. Most programs cannot start with less.
pub const MEMORY_MIN: u64 = 1 << 20;
/// Allowed range of the CPU limit, in thousandths of a core.
pub const CPU_MILLIS: std::ops::RangeInclusive<u32> = 10..=1_024_000;

/// A program to run: the arguments of kind `exec`.
///
/// All strings are UTF-8. See [`Exec`](crate::Exec) for the variables that the node adds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecSpec {
    /// The program: a path, absolute or relative to `cwd`, or a name to be looked for in `PATH`.
    pub command: String,
    /// The command's arguments.
    pub args: Vec<String>,
    /// Additional environment variables. Names that begin with `PURLIN_` are reserved.
    pub env: BTreeMap<String, String>,
    /// The working directory: an absolute path that exists on the program's node. Default `/`.
    pub cwd: Option<String>,
    /// The user it runs as, by name or number. Default: the node's own. Only a node that runs as
    /// root can change it.
    pub user: Option<String>,
    /// The signal sent to stop the program.
    pub stop_signal: StopSignal,
    /// Time between the stop signal and `SIGKILL`. At most an hour, default 10 s.
    pub grace: Duration,
    /// When to restart the program after it exits.
    pub restart: ExecRestart,
    /// Memory limit in bytes, at least 1 MiB. With a cgroup (`exec.cgroup`) it applies to all of
    /// the program's processes together. Otherwise it limits each process's address space.
    pub memory_max: Option<u64>,
    /// CPU limit in thousandths of a core, 10 to 1,024,000. Requires a cgroup.
    pub cpu_millis: Option<u32>,
    /// Whether two copies must not run at once. A singleton runs only on the node that holds its
    /// lease ([`SingletonLeases`](crate::SingletonLeases)). Without a lease service, it is killed
    /// if its node sends no heartbeat for [`HEARTBEAT_TIMEOUT`](crate::guard::HEARTBEAT_TIMEOUT),
    /// for example while paused.
    pub singleton: bool,
}

/// The restart policy for a program that exits without being stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum ExecRestart {
    /// Always restart, as for a service.
    #[default]
    Always,
    /// Restart after a non-zero exit status or a fatal signal.
    OnFailure,
    /// Never restart, even if the program's node fails.
    Never,
}

impl ExecRestart {
    const WORDS: [(Self, &str); 3] =
        [(Self::Always, "always"), (Self::OnFailure, "on-failure"), (Self::Never, "never")];

    /// `always`, `on-failure` or `never`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Always => "always",
            Self::OnFailure => "on-failure",
            Self::Never => "never",
        }
    }
}

impl FromStr for ExecRestart {
    type Err = SpecError;

    fn from_str(text: &str) -> Result<Self, SpecError> {
        let found = Self::WORDS.iter().find(|(_, word)| *word == text);
        found.map(|(restart, _)| *restart).ok_or_else(|| SpecError::Word {
            field: "restart",
            value: text.to_owned(),
            bound: "always, on-failure or never",
        })
    }
}

/// A signal that asks a program to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum StopSignal {
    /// `SIGTERM`.
    #[default]
    Term,
    /// `SIGINT`, what Ctrl-C sends.
    Int,
    /// `SIGQUIT`.
    Quit,
    /// `SIGHUP`.
    Hup,
    /// `SIGUSR1`.
    Usr1,
    /// `SIGUSR2`.
    Usr2,
    /// `SIGKILL`, which allows no grace period.
    Kill,
}

impl StopSignal {
    const ALL: [Self; 7] =
        [Self::Term, Self::Int, Self::Quit, Self::Hup, Self::Usr1, Self::Usr2, Self::Kill];

    /// `SIGTERM` and so on.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Term => "SIGTERM",
            Self::Int => "SIGINT",
            Self::Quit => "SIGQUIT",
            Self::Hup => "SIGHUP",
            Self::Usr1 => "SIGUSR1",
            Self::Usr2 => "SIGUSR2",
            Self::Kill => "SIGKILL",
        }
    }
}

impl FromStr for StopSignal {
    type Err = SpecError;

    /// Parses a signal name, ignoring case. The `SIG` prefix is optional.
    fn from_str(text: &str) -> Result<Self, SpecError> {
        let upper = text.to_ascii_uppercase();
        let short = upper.strip_prefix("SIG").unwrap_or(&upper);
        let found = Self::ALL.iter().find(|signal| &signal.as_str()[3..] == short);
        found.copied().ok_or_else(|| SpecError::Word {
            field: "stop_signal",
            value: text.to_owned(),
            bound: "TERM, INT, QUIT, HUP, USR1, USR2 or KILL",
        })
    }
}

/// Why a program cannot be run as specified. Nothing was started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SpecError {
    /// The program name is invalid.
    #[error(
        "name {0:?} is not 1 to {NAME_BYTES_MAX} of a-z, A-Z, 0-9, '.', '_' and '-', the first a letter or digit"
    )]
    Name(String),
    /// There is no command.
    #[error("command is empty")]
    NoCommand,
    /// A string contains a zero byte, which cannot be passed to a program.
    #[error("{field} contains a zero byte")]
    ZeroByte {
        /// The invalid field.
        field: &'static str,
    },
    /// An environment variable's name is empty or contains `=`.
    #[error("env name {0:?} is empty or contains '='")]
    Variable(String),
    /// An environment variable's name has the reserved prefix `PURLIN_`.
    #[error("env name {0:?} begins with PURLIN_, which the node sets itself")]
    OwnVariable(String),
    /// The working directory is relative, and there is no base to resolve it against.
    #[error("cwd {0:?} is not an absolute path")]
    Relative(String),
    /// The user is empty.
    #[error("user is empty")]
    NoUser,
    /// A count, size or duration exceeds its limit.
    #[error("{field} of {value} exceeds limit {max}")]
    TooMuch {
        /// The invalid field.
        field: &'static str,
        /// The given value.
        value: u128,
        /// The limit.
        max: u128,
    },
    /// A resource limit is outside its allowed range.
    #[error("{field} of {value} is outside {min} to {max}")]
    Range {
        /// The invalid field.
        field: &'static str,
        /// The given value.
        value: u64,
        /// The minimum.
        min: u64,
        /// The maximum.
        max: u64,
    },
    /// A value is not one of the allowed keywords.
    #[error("{field} {value:?} is not {bound}")]
    Word {
        /// The invalid field.
        field: &'static str,
        /// The given value.
        value: String,
        /// The allowed values.
        bound: &'static str,
    },
}

impl SpecError {
    /// The field at fault.
    #[must_use]
    pub fn field(&self) -> &'static str {
        match self {
            Self::Name(_) => "name",
            Self::NoCommand => "command",
            Self::Variable(_) | Self::OwnVariable(_) => "env",
            Self::Relative(_) => "cwd",
            Self::NoUser => "user",
            Self::ZeroByte { field }
            | Self::TooMuch { field, .. }
            | Self::Range { field, .. }
            | Self::Word { field, .. } => field,
        }
    }
}

/// Validates a program name, which must be safe in file paths and request paths.
///
/// # Errors
/// [`SpecError::Name`].
pub fn check_name(name: &str) -> Result<(), SpecError> {
    let is_word = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let has_valid_start = name.bytes().next().is_some_and(|byte| byte.is_ascii_alphanumeric());
    if has_valid_start && name.len() <= NAME_BYTES_MAX && name.bytes().all(is_word) {
        Ok(())
    } else {
        Err(SpecError::Name(name.chars().take(NAME_BYTES_MAX).collect()))
    }
}

impl ExecSpec {
    /// Creates a spec for `command` with default settings.
    #[must_use]
    pub fn new(command: impl Into<String>) -> Self {
        Self {
            command: command.into(),
            args: Vec::new(),
            env: BTreeMap::new(),
            cwd: None,
            user: None,
            stop_signal: StopSignal::default(),
            grace: Duration::from_secs(10),
            restart: ExecRestart::default(),
            memory_max: None,
            cpu_millis: None,
            singleton: false,
        }
    }

    /// Sets the arguments.
    #[must_use]
    pub fn args<T: Into<String>>(mut self, args: impl IntoIterator<Item = T>) -> Self {
        self.args = args.into_iter().map(Into::into).collect();
        self
    }

    /// Validates the spec against all limits. Whether the command, directory and user exist is
    /// checked later, by the node that starts the program.
    ///
    /// # Errors
    /// [`SpecError`], naming the field and the bound.
    pub fn check(&self) -> Result<(), SpecError> {
        if self.command.is_empty() {
            return Err(SpecError::NoCommand);
        }
        self.check_texts()?;
        let items = self.args.len().max(self.env.len());
        if items > ITEMS_MAX {
            let field = if self.args.len() == items { "args" } else { "env" };
            return Err(too_much(field, items as u128, ITEMS_MAX as u128));
        }
        let bytes = self.bytes();
        if bytes > SPEC_BYTES_MAX {
            let field = "command, args and env in bytes";
            return Err(too_much(field, bytes as u128, SPEC_BYTES_MAX as u128));
        }
        if let Some(cwd) = self.cwd.as_ref().filter(|cwd| !cwd.starts_with('/')) {
            return Err(SpecError::Relative(cwd.clone()));
        }
        if self.user.as_deref() == Some("") {
            return Err(SpecError::NoUser);
        }
        if self.grace > GRACE_MAX {
            let (value, max) = (self.grace.as_millis(), GRACE_MAX.as_millis());
            return Err(too_much("grace in ms", value, max));
        }
        if let Some(value) = self.memory_max.filter(|memory| *memory < MEMORY_MIN) {
            return Err(SpecError::Range {
                field: "memory_max in bytes",
                value,
                min: MEMORY_MIN,
                max: u64::MAX,
            });
        }
        if let Some(millis) = self.cpu_millis.filter(|millis| !CPU_MILLIS.contains(millis)) {
            return Err(SpecError::Range {
                field: "cpus in thousandths",
                value: millis.into(),
                min: (*CPU_MILLIS.start()).into(),
                max: (*CPU_MILLIS.end()).into(),
            });
        }
        Ok(())
    }

    fn check_texts(&self) -> Result<(), SpecError> {
        let one = |field: &'static str, text: &str| match text.contains('\0') {
            true => Err(SpecError::ZeroByte { field }),
            false => Ok(()),
        };
        one("command", &self.command)?;
        self.args.iter().try_for_each(|arg| one("args", arg))?;
        one("cwd", self.cwd.as_deref().unwrap_or_default())?;
        one("user", self.user.as_deref().unwrap_or_default())?;
        for (name, value) in &self.env {
            one("env", name)?;
            one("env", value)?;
            if name.is_empty() || name.contains('=') {
                return Err(SpecError::Variable(name.clone()));
            }
            if name.starts_with("PURLIN_") {
                return Err(SpecError::OwnVariable(name.clone()));
            }
        }
        Ok(())
    }

    fn bytes(&self) -> usize {
        let args: usize = self.args.iter().map(String::len).sum();
        let env: usize = self.env.iter().map(|(name, value)| name.len() + value.len()).sum();
        let places = [&self.cwd, &self.user].map(|text| text.as_ref().map_or(0, String::len));
        self.command.len() + args + env + places.iter().sum::<usize>()
    }
}

impl fmt::Display for ExecSpec {
    /// Formats the shell-quoted command line. Omits the environment, which may contain secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.command)?;
        for arg in &self.args {
            if arg.is_empty() || arg.contains(|c: char| c.is_whitespace() || "'\"\\$`".contains(c))
            {
                write!(f, " '{}'", arg.replace('\'', "'\\''"))?;
            } else {
                write!(f, " {arg}")?;
            }
        }
        Ok(())
    }
}

fn too_much(field: &'static str, value: u128, max: u128) -> SpecError {
    SpecError::TooMuch { field, value, max }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_are_safe_in_paths_are_accepted() {
        for good in ["nightly", "web.1", "A_b-c", "7"] {
            assert_eq!(check_name(good), Ok(()), "{good}");
        }
        for bad in ["", ".", "..", ".hidden", "-x", "a/b", "a b", "grün", "a\0", &"n".repeat(129)]
        {
            assert!(matches!(check_name(bad), Err(SpecError::Name(_))), "{bad}");
        }
    }

    #[test]
    fn each_spec_error_names_its_field() {
        let good = ExecSpec::new("/bin/true").args(["a b", ""]);
        assert_eq!(good.check(), Ok(()));
        type Invalidate = fn(&mut ExecSpec);
        let cases: [(&str, Invalidate); 14] = [
            ("command", |spec| spec.command.clear()),
            ("command", |spec| spec.command.push('\0')),
            ("args", |spec| spec.args.push("a\0b".into())),
            ("args", |spec| spec.args = vec![String::new(); ITEMS_MAX + 1]),
            ("command, args and env in bytes", |spec| spec.args.push("x".repeat(SPEC_BYTES_MAX))),
            ("env", |spec| drop(spec.env.insert("A=B".into(), String::new()))),
            ("env", |spec| drop(spec.env.insert(String::new(), String::new()))),
            ("env", |spec| drop(spec.env.insert("PURLIN_FENCE".into(), "9".into()))),
            ("cwd", |spec| spec.cwd = Some("jobs".into())),
            ("cwd", |spec| spec.cwd = Some("/jobs\0".into())),
            ("user", |spec| spec.user = Some(String::new())),
            ("grace in ms", |spec| spec.grace = GRACE_MAX + Duration::from_millis(1)),
            ("memory_max in bytes", |spec| spec.memory_max = Some(MEMORY_MIN - 1)),
            ("cpus in thousandths", |spec| spec.cpu_millis = Some(0)),
        ];
        for (field, invalidate) in cases {
            let mut spec = good.clone();
            invalidate(&mut spec);
            let error = spec.check().unwrap_err();
            assert_eq!(error.field(), field, "{error}");
        }
    }

    #[test]
    fn keywords_round_trip_through_their_text() {
        for signal in StopSignal::ALL {
            assert_eq!(signal.as_str().parse(), Ok(signal));
            assert_eq!(signal.as_str()[3..].to_lowercase().parse(), Ok(signal));
        }
        for (restart, word) in ExecRestart::WORDS {
            assert_eq!((word.parse(), restart.as_str()), (Ok(restart), word));
        }
        let error = "STOP".parse::<StopSignal>().unwrap_err();
        assert_eq!(
            error.to_string(),
            "stop_signal \"STOP\" is not TERM, INT, QUIT, HUP, USR1, USR2 or KILL"
        );
        assert!("sometimes".parse::<ExecRestart>().is_err());
    }

    #[test]
    fn a_spec_displays_as_its_quoted_command_line() {
        let mut spec = ExecSpec::new("sh").args(["-c", "echo it's", ""]);
        spec.env.insert("SECRET".into(), "hush".into());
        assert_eq!(spec.to_string(), "sh -c 'echo it'\\''s' ''");
    }
}
