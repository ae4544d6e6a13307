//! `purlin new`: writes a service that follows the advice.

use std::{
    fs::{self, File},
    io::{self, IsTerminal as _, Write as _},
    path::{Path, PathBuf},
};

use clap::Args;
use purlin_command::{CommandResult, Failure, Output, output::report};
use purlin_scaffold::Origin;
use serde_json::json;

use super::advise::{self, args::AnswerFlags};

const NO_INPUT: &str = "\
no answers were given, and there is no terminal for the questions. Pass one of these:
  flags     purlin new shop --load 10k --survive node --data orders:size=5GB
  a file    purlin new shop --answers answers.toml    ('-' reads standard input)
`purlin new --help` lists the questions";

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  purlin new shop                          answer the questions in a terminal
  purlin new shop --answers shop.toml      the answers that `purlin advise --save` wrote
  purlin new shop --survive node --data carts:kind=set,partition=write

The project has only the cargo features that it needs, an example for each data set, the console,
tests with partitions, and a README with its failure modes. No existing file is replaced.")]
pub(crate) struct NewArgs {
    /// Folder of the project
    dir: PathBuf,
    /// TOML file with answers, or '-' for standard input; flags override it
    #[arg(long, value_name = "FILE")]
    answers: Option<PathBuf>,
    /// Name of the package [default: that of the folder]
    #[arg(long)]
    name: Option<String>,
    /// Checkout or Git URL of Purlin [default: the checkout that built this program, or else its repository]
    #[arg(long, value_name = "PATH|URL")]
    purlin: Option<String>,
    #[command(flatten)]
    flags: AnswerFlags,
}

pub(crate) fn new(args: &NewArgs, output: &mut Output) -> CommandResult {
    let (origin, lock) = origin(args.purlin.as_deref())?;
    let absolute = args.dir.canonicalize().unwrap_or_else(|_| args.dir.clone());
    let name = args
        .name
        .clone()
        .unwrap_or_else(|| absolute.file_name().unwrap_or_default().to_string_lossy().into_owned());
    let project =
        |answers: &_| purlin_scaffold::project(&name, answers, &origin).map_err(Failure::Usage);
    // Refuse before the questions, so that no answer is typed in vain.
    project(&purlin_advise::Answers::default())?;
    check_free(&args.dir, ["Cargo.toml"])?;
    let has_flags = !args.flags.service.is_empty() || !args.flags.data.is_empty();
    let can_ask = io::stdin().is_terminal() && io::stderr().is_terminal();
    if args.answers.is_none() && !has_flags && !can_ask {
        return Err(Failure::Usage(NO_INPUT.to_owned()));
    }
    let answers = advise::answers(args.answers.as_deref(), &args.flags, None, output)?;
    let mut files = project(&answers)?;
    files.extend(lock.map(|text| ("Cargo.lock".to_owned(), text)));
    // The given answers may be this very file.
    files.retain(|(path, text)| {
        path != "answers.toml"
            || fs::read_to_string(args.dir.join(path)).ok().as_ref() != Some(text)
    });
    let paths: Vec<_> = files.iter().map(|(path, _)| path.as_str()).collect();
    check_free(&args.dir, paths.iter().copied())?;
    write_all(&args.dir, &files)?;
    if answers.advise().has_contradictions() {
        output.note("some requirements contradict each other: README.md names the choices that the project assumes");
    }
    let dir = output.sanitize(&args.dir.to_string_lossy()).into_owned();
    let line = format!(
        "wrote {} files to {dir}; begin with its README.md, or run `cargo run` there",
        paths.len()
    );
    report(&json!({"dir": args.dir.to_string_lossy(), "files": paths}), &line, output)
}

/// Also returns a checkout's `Cargo.lock`, so that the project begins with the versions that Purlin was tested with.
fn origin(given: Option<&str>) -> Result<(Origin, Option<String>), Failure> {
    let checkout = |path: &Path| {
        let root = path
            .canonicalize()
            .ok()
            .filter(|it| it.join("crates/purlin-server/Cargo.toml").is_file())?;
        Some((
            Origin::Checkout(root.to_str()?.to_owned()),
            fs::read_to_string(root.join("Cargo.lock")).ok(),
        ))
    };
    match given {
        Some(url) if url.contains("://") => Ok((Origin::Git(url.to_owned()), None)),
        Some(path) => checkout(Path::new(path)).ok_or_else(|| {
            let hint = ssh_url(path).map(|url| format!("; for SSH, write {url:?}"));
            Failure::Usage(format!(
                "--purlin: {path:?} is neither a checkout of Purlin nor a URL with ://{}",
                hint.unwrap_or_default()
            ))
        }),
        None => Ok(checkout(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."))
            .unwrap_or_else(|| (Origin::Git(env!("CARGO_PKG_REPOSITORY").to_owned()), None))),
    }
}

/// Converts Git's short form `user@host:path`, which Cargo refuses.
fn ssh_url(short: &str) -> Option<String> {
    let (host, path) = short.split_once(':').filter(|(host, _)| !host.contains('/'))?;
    Some(format!("ssh://{host}/{}", path.trim_start_matches('/')))
}

fn check_free<'a>(dir: &Path, paths: impl IntoIterator<Item = &'a str>) -> CommandResult {
    let paths = Vec::from_iter(paths);
    for path in paths.iter().map(|path| dir.join(path)) {
        let is_no_folder = |it: &&Path| it.symlink_metadata().is_ok() && !it.is_dir();
        if let Some(file) = path.ancestors().skip(1).find(is_no_folder) {
            return Err(Failure::NotDone(format!(
                "{} is not a folder, so nothing was written: move it, or choose another folder",
                file.display()
            )));
        }
    }
    let taken: Vec<_> =
        paths.into_iter().filter(|path| dir.join(path).symlink_metadata().is_ok()).collect();
    match taken.join(", ") {
        none if none.is_empty() => Ok(()),
        taken => Err(Failure::NotDone(format!(
            "{} already has {taken}, so nothing was written: choose another folder",
            dir.display()
        ))),
    }
}

/// After an error, removes the files that it has created.
fn write_all(dir: &Path, files: &[(String, String)]) -> CommandResult {
    let mut created = Vec::new();
    for (path, text) in files {
        let path = dir.join(path);
        let mut write = || -> io::Result<()> {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            let mut file = File::create_new(&path)?;
            created.push(path.clone());
            file.write_all(text.as_bytes())
        };
        if let Err(error) = write() {
            created.iter().for_each(|path| drop(fs::remove_file(path)));
            return Err(Failure::NotDone(format!("cannot write {}: {error}", path.display())));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_short_form_of_an_ssh_address_gets_its_url_as_a_hint() {
        let Err(Failure::Usage(text)) = origin(Some("git@example.com:a/b.git")) else { panic!() };
        assert!(text.contains("ssh://git@example.com/a/b.git"), "{text}");
    }

    #[test]
    fn a_file_in_the_place_of_a_folder_is_named() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("src"), "").unwrap();
        let Err(Failure::NotDone(text)) = check_free(dir.path(), ["src/data/a.rs"]) else {
            panic!()
        };
        assert!(text.contains("src is not a folder"), "{text}");
    }
}
