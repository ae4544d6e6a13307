use clap::Arg;

use super::*;
use crate::tests::{parse, parser};

/// Builds one command line per value-taking option or positional of `command`, passing it `-5`.
fn lines_with_negative_values(path: &[&str], command: &clap::Command) -> Vec<Vec<String>> {
    let takes_values = |arg: &&Arg| arg.get_action().takes_values();
    let mut positionals: Vec<_> =
        command.get_positionals().filter(|arg| !arg.is_last_set()).collect();
    positionals.sort_by_key(|arg| arg.get_index());
    let start: Vec<String> = path.iter().map(|&word| word.to_owned()).collect();
    let before = |count: usize| std::iter::repeat_n("1".to_owned(), count);
    let values = (0..positionals.len())
        .map(|at| start.iter().cloned().chain(before(at)).chain(["-5".to_owned()]).collect());
    let options = command.get_opts().filter(takes_values).map(|option| {
        let flag = format!("--{}", option.get_long().expect("every option has a long name"));
        start.iter().cloned().chain([flag, "-5".to_owned()]).collect()
    });
    values.chain(options).collect()
}

fn check_all(path: &[&str], command: &clap::Command, checked: &mut usize) {
    for line in lines_with_negative_values(path, command) {
        *checked += 1;
        if let Err(error) = parser().parse(line.iter().map(OsString::from)) {
            // Out-of-range values and missing arguments are acceptable errors, but `-5` must
            // never be parsed as an option.
            let kind = error.kind();
            assert_ne!(kind, ErrorKind::UnknownArgument, "{line:?}: {error}");
            assert!(!error.to_string().contains("a value is required"), "{line:?}: {error}");
        }
    }
    for subcommand in command.get_subcommands().filter(|it| it.get_name() != "help") {
        check_all(&[path, &[subcommand.get_name()]].concat(), subcommand, checked);
    }
}

#[test]
fn every_argument_of_every_command_takes_a_value_that_begins_with_a_hyphen() {
    let (mut command, mut checked) = (parser().command(), 0);
    command.build();
    check_all(&["purlin"], &command, &mut checked);
    assert!(checked > 200, "only {checked} arguments were found");
}

#[test]
fn user_data_may_look_like_an_option() {
    for line in [
        "kv cas state -x --y",
        "kv put k -x",
        "set has tags -x",
        "set add tags -5 red --type grow_set",
        "elect e --value -x -- true",
        "flag on f --why --never-again",
        "flag eval f --actor -x",
        "lock l --owner -x -- true",
        "presence track room -x",
    ] {
        if let Err(error) = parse(&format!("purlin {line}")) {
            panic!("{line}: {error}");
        }
    }
}

#[test]
fn json_output_is_detected_in_an_invalid_command_line() {
    let wants = |line: &str| parser().wants_json(line.split(' ').map(OsString::from));
    assert!(wants("purlin kv gte --output json"));
    assert!(wants("purlin --output=json"));
    assert!(!wants("purlin kv gte"));
    assert!(!wants("purlin lock l -- x --output json"));
}

#[test]
fn a_json_flag_selects_json_output_unless_the_command_reads_it() {
    let form = |line| parse(line).unwrap().output;
    assert_eq!(form("purlin jobs ls --json"), OutputForm::Json);
    assert_eq!(form("purlin sub feed --json"), OutputForm::Text);
}

/// This comment must not replace the description of the program.
#[derive(Debug, clap::Subcommand)]
enum Added {
    /// Print the notes
    Notes,
    #[command(hide = true)]
    Internal,
}

fn added() -> Commands {
    Commands::without_runtime(Group::Work, |_, _: &Added, _| Ok(()))
}

#[test]
fn an_added_command_is_listed_last_in_its_group() {
    let parser = Parser::new(parser().commands.merge(added()));
    let (root, groups) = parser.command_and_groups();
    assert_eq!(groups[3].1, ["jobs", "workflows", "cron", "pipeline", "notes"]);
    assert_eq!(root.get_about(), Cli::command().get_about());
}

#[test]
#[should_panic(expected = "two commands are named \"notes\"")]
fn a_duplicate_command_name_is_refused() {
    Parser::new(added().merge(added())).command();
}
