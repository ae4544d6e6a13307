//! `purlin man DIR`: writes a man page for each command.

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use clap::Command;
use clap_mangen::Man;
use purlin_command::{CommandResult, Failure, Output};

use crate::parser::{Listing, Parser};

pub(crate) fn write_pages(parser: &Parser, dir: &Path, output: &mut Output) -> CommandResult {
    let (command, groups) = parser.command_and_groups();
    let mut command = command.disable_help_subcommand(true);
    command.build();
    let mut written = Vec::new();
    fs::create_dir_all(dir)
        .and_then(|()| write_tree(&command, &groups, dir, &mut written))
        .map_err(|error| {
            Failure::NotDone(format!("cannot write man pages to {}: {error}", dir.display()))
        })?;
    if output.is_json() {
        return output.json(&serde_json::json!({ "wrote": written }));
    }
    output.line(&format!("wrote {} pages to {}", written.len(), dir.display()))
}

fn write_tree(
    command: &Command,
    groups: &Listing,
    dir: &Path,
    written: &mut Vec<PathBuf>,
) -> io::Result<()> {
    let source = concat!("purlin ", env!("CARGO_PKG_VERSION"));
    // An empty date would shift the other fields of the title line.
    let man = Man::new(command.clone()).date("\"\"").source(source).manual("Purlin manual");
    let path = dir.join(man.get_filename());
    fs::write(&path, page(&man, command, groups)?)?;
    written.push(path);
    let mut visible = command.get_subcommands().filter(|it| !it.is_hide_set());
    visible.try_for_each(|subcommand| write_tree(subcommand, groups, dir, written))
}

fn page(man: &Man, command: &Command, groups: &Listing) -> io::Result<Vec<u8>> {
    let mut page = Vec::new();
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;
    man.render_options_section(&mut page)?;
    if command.get_name() == "purlin" {
        write_groups(command, groups, &mut page)?;
    } else if command.has_subcommands() {
        man.render_subcommands_section(&mut page)?;
    }
    if let Some(notes) = command.get_after_long_help().or_else(|| command.get_after_help()) {
        // `Man::render` would join the lines of the examples into one paragraph.
        writeln!(page, ".SH NOTES\n.nf\n{}.fi", verbatim(&notes.to_string()))?;
    }
    Ok(page)
}

/// Lists the top-level commands in the groups of `purlin --help`.
fn write_groups(root: &Command, groups: &Listing, page: &mut Vec<u8>) -> io::Result<()> {
    for (heading, names) in groups {
        writeln!(page, ".SH \"{}\"", heading.to_uppercase())?;
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let entry = format!("purlin-{}(1)\n{about}", command.get_name());
            write!(page, ".TP\n{}", verbatim(&entry))?;
        }
    }
    Ok(())
}

/// Escapes `text`, so that roff prints each character as a shell expects it.
fn verbatim(text: &str) -> String {
    let escaped = text.replace('\\', "\\e").replace('-', "\\-");
    let escaped = escaped.replace('\'', "\\(aq").replace('`', "\\(ga");
    escaped.lines().map(|line| format!("\\&{line}\n")).collect()
}
