//! Lets the linker merge identical functions in the optimised binary, if it can.

use std::{env, fs, path::Path, process::Command};

const MERGE: &str = "-Wl,--icf=all";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if env::var("PROFILE").is_ok_and(|it| it == "release") && links_with(MERGE) == Some(true) {
        println!("cargo::rustc-link-arg-bins={MERGE}");
    }
}

/// Links an empty program as cargo will link the binary. LLD, gold and mold know the option, and
/// GNU ld does not.
fn links_with(option: &str) -> Option<bool> {
    let out = env::var_os("OUT_DIR")?;
    let source = Path::new(&out).join("empty.rs");
    fs::write(&source, "fn main() {}").ok()?;
    let mut rustc = Command::new(env::var_os("RUSTC")?);
    rustc.arg(source).arg("--out-dir").arg(out).arg("--target").arg(env::var_os("TARGET")?);
    rustc.args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    rustc.args(flags.split('\x1f').filter(|flag| !flag.is_empty()));
    Some(rustc.arg(format!("-Clink-arg={option}")).output().ok()?.status.success())
}
