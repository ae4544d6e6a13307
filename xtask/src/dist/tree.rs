//! The installed files, laid out for a prefix such as `/usr` or `/usr/local`.

use std::path::Path;
use std::process::Command;

use super::{Release, copy, notices, write};
use crate::checkout::{Failure, capture, run as execute};

/// Files of the repository, and their paths below the prefix.
const FILES: [(&str, &str); 7] = [
    ("deploy/systemd/purlin.service", "lib/systemd/system/purlin.service"),
    ("deploy/systemd/sysusers.conf", "lib/sysusers.d/purlin.conf"),
    ("deploy/systemd/purlin.toml", "share/doc/purlin/examples/purlin.toml"),
    ("README.md", "share/doc/purlin/README.md"),
    ("CHANGELOG.md", "share/doc/purlin/CHANGELOG.md"),
    ("LICENSE-APACHE", "share/doc/purlin/LICENSE-APACHE"),
    ("LICENSE-MIT", "share/doc/purlin/LICENSE-MIT"),
];

/// Each shell, and where it looks for completions.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "share/bash-completion/completions/purlin"),
    ("fish", "share/fish/vendor_completions.d/purlin.fish"),
    ("zsh", "share/zsh/site-functions/_purlin"),
];

/// Writes the binary, its man pages and completions, the unit and the licences to `prefix`.
pub(super) fn assemble(release: &Release<'_>, prefix: &Path) -> Result<(), Failure> {
    copy(&release.binary, &prefix.join("bin/purlin"))?;
    for (from, to) in FILES {
        copy(&release.checkout.root.join(from), &prefix.join(to))?;
    }
    write(&prefix.join(notices::FILE), &notices::text(release.checkout)?)?;
    // The builder's PURLIN_ variables must not appear in the help texts.
    let purlin = || {
        let mut command = Command::new(&release.binary);
        command.env_clear();
        command
    };
    for (shell, to) in COMPLETIONS {
        write(&prefix.join(to), &capture(purlin().args(["completions", shell]))?)?;
    }
    let pages = prefix.join("share/man/man1");
    capture(purlin().arg("man").arg(&pages))?;
    execute(Command::new("gzip").args(["--best", "--no-name", "--recursive"]).arg(&pages))?;
    set_modes(prefix)
}

/// Gives the files below `dir` the modes 644 and 755, regardless of the builder's umask.
pub(super) fn set_modes(dir: &Path) -> Result<(), Failure> {
    execute(Command::new("chmod").args(["-R", "u=rwX,go=rX,a-s"]).arg(dir))
}
