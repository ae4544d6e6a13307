//! Finds placeholders that a shell, an interpreter or a wrapper would run as code.

use crate::template::Template;

const SHELLS: &str = "sh ash bash csh dash fish ksh mksh posh rbash tcsh yash zsh";
/// Programs that start a command at a position that this module does not work out.
const LAUNCHERS: &str = "docker find kubectl nerdctl podman systemd-run nsenter unshare setpriv";

/// The command line of a program that runs code. All lists are separated by spaces.
struct Syntax {
    names: &'static str,
    /// The options that are followed by code.
    code: &'static str,
    /// The other options that are followed by a value.
    values: &'static str,
    /// The number of operands before `then`, such as the file of `flock`.
    operands: usize,
    then: Operand,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operand {
    /// A program and its arguments.
    Program,
    /// A script or its file, unless an option gave one. Later words are its arguments.
    Script,
    /// Words that are joined into one script.
    Joined,
    /// Data, after which more options may follow.
    Data,
}

const fn syntax(
    names: &'static str,
    code: &'static str,
    values: &'static str,
    operands: usize,
    then: Operand,
) -> Syntax {
    Syntax { names, code, values, operands, then }
}

#[rustfmt::skip]
const SYNTAXES: &[Syntax] = &[
    syntax("busybox toybox nohup setsid chronic", "", "", 0, Operand::Program),
    syntax("env", "-S --split-string", "-u -C -a --unset --chdir", 0, Operand::Program),
    syntax("sudo doas", "-s -i --shell --login", "-u -g -h -p -C -D -R -T -U --user --group --chdir", 0, Operand::Program),
    syntax("timeout", "", "-k -s --kill-after --signal", 1, Operand::Program),
    syntax("flock", "-c --command", "-w -E --wait --timeout --conflict-exit-code", 1, Operand::Program),
    syntax("xargs", "", "-a -d -E -I -L -n -P -s --arg-file --max-args --max-procs", 0, Operand::Program),
    syntax("nice ionice stdbuf time", "", "-n -c -i -o -e -f --adjustment --class", 0, Operand::Program),
    syntax("chroot taskset chrt gosu su-exec", "", "", 1, Operand::Program),
    syntax("prlimit unshare nsenter setpriv", "", "-t -S -G -R -w --target --root --wd --reuid --regid --groups --inh-caps", 0, Operand::Program),
    syntax("tmux", "", "-L -S -f -s -t -n -c -e", 1, Operand::Joined),
    syntax("sshpass", "", "-p -f -d -P", 0, Operand::Program),
    syntax("su runuser script", "-c --command --session-command", "", 0, Operand::Data),
    syntax("npx", "-c --call", "-p --package", 0, Operand::Program),
    syntax("ssh autossh", "-o", "-B -b -c -D -E -e -F -I -i -J -L -l -m -O -p -Q -R -S -W -w", 1, Operand::Joined),
    syntax("sg sqlite", "-cmd", "", 1, Operand::Joined),
    syntax("watch", "", "-n --interval", 0, Operand::Joined),
    syntax("parallel", "", "-j --jobs", 0, Operand::Script),
    syntax("python pypy", "-c -m", "-W -X", 0, Operand::Script),
    syntax("perl", "-e -E", "-I -M -m -F", 0, Operand::Script),
    syntax("ruby", "-e", "-I -r -C -E", 0, Operand::Script),
    syntax("node nodejs bun", "-e -p --eval --print", "-r --require --import --loader", 0, Operand::Script),
    syntax("php", "-r -B -R -E -f", "-c -d", 0, Operand::Script),
    syntax("lua luajit Rscript julia elixir osascript groovy", "-e --eval", "-l -r", 0, Operand::Script),
    syntax("expect tclsh guile", "-c", "", 0, Operand::Script),
    syntax("awk gawk mawk nawk", "-e -f --source --file", "-v -F", 0, Operand::Script),
    syntax("sed", "-e -f --expression --file", "-l", 0, Operand::Script),
    syntax("pwsh powershell", "-c -Command -e -EncodedCommand", "-ExecutionPolicy", 0, Operand::Script),
    syntax("psql", "-c --command", "-d -f -h -o -p -U -v", 0, Operand::Data),
    syntax("mysql mariadb mongosh", "-e --execute --eval", "-D -h -P -u", 0, Operand::Data),
];

/// What the arguments of one program contain.
enum Found {
    Code,
    /// Another program, at this index of the arguments.
    Program(usize),
    Nothing,
}

/// Returns the name of the program of the command `words` that would run a placeholder as code.
///
/// Every word is examined, because an unknown wrapper may start a known interpreter.
pub(crate) fn runs_placeholder(words: &[Template]) -> Option<&str> {
    // `started` is the position of the last word that is certainly a program.
    let (mut started, mut is_launched) = (0, false);
    for (position, word) in words.iter().enumerate().filter(|(_, word)| word.is_constant()) {
        let (name, arguments) = (program_name(&word.prefix), &words[position + 1..]);
        let is_started = position == started;
        is_launched |= is_started && lists(LAUNCHERS, name);
        let found = match SYNTAXES.iter().find(|it| lists(it.names, name)) {
            // With `-u`, the options that follow belong to the program that it starts.
            Some(_) if name == "runuser" && arguments.iter().any(|it| it.prefix == "-u") => {
                syntax("runuser", "", "-u -g -G", 0, Operand::Program).read(arguments, is_started)
            }
            Some(it) => {
                it.read(arguments, is_started || (is_launched && it.then == Operand::Joined))
            }
            None if lists(SHELLS, name) => read_shell(arguments, is_started),
            None if name == "deno" && arguments.first().is_some_and(|it| it.prefix == "eval") => {
                code_if_any(arguments)
            }
            None => Found::Nothing,
        };
        match found {
            Found::Code => return Some(name),
            Found::Program(index) if is_started => started = position + 1 + index,
            Found::Program(_) | Found::Nothing => {}
        }
    }
    None
}

impl Syntax {
    /// Unless the program `is_started`, its name may be data, so only its options count.
    fn read(&self, arguments: &[Template], is_started: bool) -> Found {
        let (mut operands, mut has_code, mut has_options) = (self.operands, false, true);
        let mut words = arguments.iter().enumerate().peekable();
        while let Some((index, word)) = words.next() {
            let text = word.prefix.as_str();
            if has_options && text == "--" && word.is_constant() {
                has_options = false;
            } else if has_options && text.starts_with('-') {
                let (is_code, takes_next) = self.option(word);
                // A wrapper or PowerShell passes all remaining words to its shell.
                if is_code && (self.then == Operand::Program || lists(self.code, "-Command")) {
                    return code_if_any(&arguments[index..]);
                }
                let value = words.next_if(|_| takes_next);
                if is_code && !value.map_or(word, |(_, it)| it).is_safe_as_script() {
                    return Found::Code;
                } else if is_code && lists(self.names, "python") {
                    // Python passes all later options to the script.
                    return Found::Nothing;
                }
                has_code |= is_code;
            } else if operands > 0 {
                operands -= 1;
            } else {
                match self.then {
                    Operand::Data => {}
                    // An assignment, as in `env NAME=value`.
                    Operand::Program if text.contains('=') => {}
                    Operand::Program if word.is_constant() => return Found::Program(index),
                    _ if !is_started => return Found::Nothing,
                    Operand::Program => return Found::Code,
                    Operand::Script if has_code => return Found::Nothing,
                    Operand::Script => return code_if_any(&arguments[index..=index]),
                    Operand::Joined => return code_if_any(&arguments[index..]),
                }
            }
        }
        Found::Nothing
    }

    /// Returns whether an option has code, and whether the next word is its value.
    fn option(&self, word: &Template) -> (bool, bool) {
        let text = word.prefix.as_str();
        let name = text.split('=').next().unwrap_or_default();
        let is_long = |list: &str| {
            name.len() > 2 && list.split(' ').any(|option| option.eq_ignore_ascii_case(name))
        };
        let (is_code, has_value) = (is_long(self.code), is_long(self.values));
        if is_code || has_value || text.starts_with("--") || lists(self.code, "-Command") {
            let is_code = is_code || lists(self.code, name);
            return (is_code, (is_code || has_value) && name == text && word.is_constant());
        }
        // Several letters may share one hyphen, and a value may follow its letter directly.
        let mut is_code = false;
        for (at, letter) in text.char_indices().skip(1).take_while(|it| it.1.is_alphanumeric()) {
            let option = format!("-{letter}");
            let is_last = at + letter.len_utf8() == text.len() && word.is_constant();
            is_code |= lists(self.code, &option);
            if lists(self.values, &option) || (is_last && lists(self.code, &option)) {
                return (is_code, is_last);
            }
        }
        (is_code, false)
    }
}

/// In a shell, `-c` is a switch that makes the first operand a script instead of a file.
fn read_shell(arguments: &[Template], is_started: bool) -> Found {
    let (mut words, mut has_script) = (arguments.iter(), false);
    while let Some(word) = words.next() {
        match word.prefix.strip_prefix(['-', '+']) {
            Some(long) if long.starts_with('-') => has_script |= long.contains("command"),
            Some(letters) => {
                has_script |= letters.contains('c');
                // Each `o` takes a value, as in `-eo pipefail`.
                words.by_ref().take(letters.matches(['o', 'O']).count()).for_each(drop);
            }
            None if has_script => return code_if_any(std::slice::from_ref(word)),
            None if is_started && !word.is_constant() => return Found::Code,
            None => {}
        }
        if has_script && !word.is_safe_as_script() {
            return Found::Code;
        } else if matches!(&*word.prefix, "--rcfile" | "--init-file") {
            words.next();
        } else if !word.prefix.starts_with(['-', '+']) {
            break;
        }
    }
    Found::Nothing
}

fn code_if_any(words: &[Template]) -> Found {
    if words.iter().all(Template::is_safe_as_script) { Found::Nothing } else { Found::Code }
}

/// Removes the directory and the version, as in `/usr/bin/python3.12`.
fn program_name(path: &str) -> &str {
    let name = path.rsplit('/').next().unwrap_or_default();
    name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.')
}

fn lists(list: &str, word: &str) -> bool {
    list.split_whitespace().any(|item| item == word)
}
