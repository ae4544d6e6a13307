//! The licences of the crates in the binary, and of the C libraries that these crates contain.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::process::Command;

use cargo_metadata::{CargoOpt, MetadataCommand, Package};

use super::cannot;
use crate::checkout::{Checkout, Failure, capture};

/// Its path below the prefix.
pub(super) const FILE: &str = "share/doc/purlin/THIRD-PARTY-NOTICES";

/// Lists each crate with its licence, and then each distinct text once, after the files that have it.
pub(super) fn text(checkout: &Checkout) -> Result<String, Failure> {
    // Build dependencies count, because `openssl-src` is one.
    let mut tree = checkout.cargo();
    tree.args(["tree", "--locked", "-p", "purlin-cli", "--all-features", "--edges=no-dev"]);
    let tree = capture(tree.args(["--prefix=none", "--format={p} "]))?;
    let used = BTreeSet::from_iter(tree.lines().map(|it| Vec::from_iter(it.split(' ').take(2))));
    let host = capture(Command::new("rustc").args(["--print", "host-tuple"]))?;
    let mut metadata = MetadataCommand::new();
    metadata.current_dir(&checkout.root).features(CargoOpt::AllFeatures);
    metadata.other_options(["--locked".to_owned(), format!("--filter-platform={}", host.trim())]);
    let metadata = metadata.exec().map_err(Failure::new)?;

    let mut all = String::from("Purlin is built from these crates of other authors.\n\n");
    let mut texts = BTreeMap::<String, Vec<String>>::new();
    for package in
        metadata.packages.iter().filter(|it| !metadata.workspace_members.contains(&it.id))
    {
        let Package { name, version, license, authors, .. } = package;
        if !used.contains(&vec![name.as_str(), &format!("v{version}")]) {
            continue;
        }
        let licence = license.as_deref().unwrap_or("see below");
        let by =
            if authors.is_empty() { String::new() } else { format!(", by {}", authors.join(", ")) };
        writeln!(all, "{name} {version}: {licence}{by}").ok();
        let dir = package.manifest_path.parent().expect("a file has a folder").as_std_path();
        let mut find = Command::new("find");
        find.current_dir(dir).args([
            "-maxdepth",
            "4",
            "-type",
            "f",
            "-regextype",
            "posix-extended",
        ]);
        find.args([
            "-iregex",
            ".*/((un)?licen[cs]e|copying|copyright|notice)[^/]*",
            "!",
            "-name",
            "*.rs",
        ]);
        for file in BTreeSet::from_iter(capture(find.args(["-printf", "%P\n"]))?.lines()) {
            let text = fs::read(dir.join(file)).map_err(cannot("read", &dir.join(file)))?;
            let text = String::from_utf8_lossy(&text).trim_end().to_owned();
            texts.entry(text).or_default().push(format!("{name} {version}: {file}"));
        }
    }
    for (text, files) in texts {
        writeln!(all, "\n{:=<100}\n{}\n\n{text}", "", files.join("\n")).ok();
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_notices_cover_the_c_libraries_and_no_crate_of_the_tests() {
        let text = text(&Checkout::find().unwrap()).unwrap();
        for part in ["\ntokio ", ": librdkafka/LICENSES.txt\n", ": openssl/LICENSE.txt\n"] {
            assert!(text.contains(part), "{part}");
        }
        assert!(!text.contains("\nproptest ") && !text.contains("\npurlin-core "));
    }
}
