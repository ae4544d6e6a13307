//! Builds the Debian package from the installed files and `deploy/debian`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{Release, cannot, copy, create_parent, tree, write};
use crate::checkout::{Failure, capture};

/// Moves `prefix` into a package in `out`, and returns the path of the package.
pub(super) fn build(release: &Release<'_>, prefix: &Path, out: &Path) -> Result<PathBuf, Failure> {
    let source = &release.checkout.root;
    let root = prefix.with_file_name("deb");
    rename(prefix, &root.join("usr"))?;
    // Debian's zsh looks in this directory below /usr.
    let zsh = root.join("usr/share/zsh");
    rename(&zsh.join("site-functions"), &zsh.join("vendor-completions"))?;
    copy(&source.join("deploy/systemd/purlin.toml"), &root.join("etc/purlin/purlin.toml"))?;
    let copyright = format!(
        "Purlin is licensed under Apache-2.0 or MIT, at your choice.\n\
         The Apache licence is in /usr/share/common-licenses/Apache-2.0.\n\
         THIRD-PARTY-NOTICES has the licences of the libraries in the program.\n\n{}",
        release.checkout.read("LICENSE-MIT")?
    );
    write(&root.join("usr/share/doc/purlin/copyright"), &copyright)?;
    for name in ["conffiles", "postinst", "prerm", "postrm"] {
        copy(&source.join("deploy/debian").join(name), &root.join("DEBIAN").join(name))?;
    }
    write(&root.join("DEBIAN/control"), &control(release, &root)?)?;
    write(&root.join("DEBIAN/md5sums"), &md5sums(&root)?)?;
    tree::set_modes(&root)?;
    let deb = out.join(format!("purlin_{}_{}.deb", version(&release.version), architecture()?));
    let mut build = Command::new("dpkg-deb");
    build.args(["--root-owner-group", "-Zgzip", &format!("-z{}", release.compression), "--build"]);
    capture(build.arg(&root).arg(&deb).env("SOURCE_DATE_EPOCH", &release.timestamp))?;
    Ok(deb)
}

fn control(release: &Release<'_>, root: &Path) -> Result<String, Failure> {
    let size = capture(Command::new("du").args(["-sk", "--apparent-size", "."]).current_dir(root))?;
    let packages = release.checkout.metadata.workspace_packages();
    let homepage = packages.iter().find_map(|package| package.repository.as_deref());
    Ok(release
        .checkout
        .read("deploy/debian/control")?
        .replace("@VERSION@", &version(&release.version))
        .replace("@ARCHITECTURE@", &architecture()?)
        .replace("@INSTALLED_SIZE@", size.split_whitespace().next().unwrap_or_default())
        .replace("@LIBRARIES@", &libraries(root)?)
        .replace("@HOMEPAGE@", homepage.unwrap_or_default()))
}

/// Converts a cargo version. Debian sorts `1.0.0~rc.1` before `1.0.0`, but `1.0.0-rc.1` after it.
fn version(cargo: &str) -> String {
    cargo.replace('-', "~")
}

fn architecture() -> Result<String, Failure> {
    Ok(capture(Command::new("dpkg").arg("--print-architecture"))?.trim().to_owned())
}

/// Returns the packages and versions of the libraries that the binary links to.
fn libraries(root: &Path) -> Result<String, Failure> {
    // dpkg-shlibdeps runs only in a directory that has this file.
    let dir = root.with_file_name("shlibdeps");
    write(&dir.join("debian/control"), "Source: purlin\n")?;
    let mut command = Command::new("dpkg-shlibdeps");
    // The package runs with the distribution's libraries. Those of a compiler in /opt belong to no package.
    let triplet = capture(Command::new("dpkg-architecture").arg("-qDEB_HOST_MULTIARCH"))?;
    command.arg(format!("-l/usr/lib/{}", triplet.trim()));
    let printed = capture(command.arg("-O").arg(root.join("usr/bin/purlin")).current_dir(&dir))?;
    let libraries = printed.trim().strip_prefix("shlibs:Depends=");
    libraries.map(str::to_owned).ok_or_else(|| Failure::new("dpkg-shlibdeps found no library"))
}

/// Lists the checksums that `dpkg --verify` compares.
fn md5sums(root: &Path) -> Result<String, Failure> {
    let files = capture(Command::new("find").args(["usr", "-type", "f"]).current_dir(root))?;
    let mut files: Vec<_> = files.lines().collect();
    files.sort_unstable();
    capture(Command::new("md5sum").args(files).current_dir(root))
}

fn rename(from: &Path, to: &Path) -> Result<(), Failure> {
    create_parent(to)?;
    fs::rename(from, to).map_err(cannot("move", from))
}
