//! Finds the files of a review, and decodes them.

use std::{
    collections::BTreeSet,
    fs::File,
    io::Read as _,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use ignore::{DirEntry, WalkBuilder};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

use crate::{InputError, Unread, deployment::Format, facts::has_word, languages::Language};

/// Parsing needs up to 250 times a file's size, and larger files are generated.
const FILE_BYTES_MAX: u64 = 1 << 20;
const FILES_MAX: usize = 200_000;
const NOT_IN_A_PATH: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'_').remove(b'-');
const NOT_OWN_CODE: &[&str] = &["deps", "_build", "target", "node_modules"];
const TEST_FOLDERS: &[&str] = &["examples", "fuzz", "e2e", "eunit"];
/// A folder with one of these words in its name has test code.
const TEST_WORDS: &[&str] =
    &["test", "tests", "testkit", "testing", "ct", "bench", "benches", "benchmarks"];
const TEST_ENDINGS: &[&str] = &[
    "_test.exs",
    "_SUITE.erl",
    "_tests.erl",
    "_test.erl",
    "/tests.rs",
    "_tests.rs",
    "_test.rs",
    "/test.rs",
    "config/test.exs",
    "config/dev.exs",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileKind {
    Code(Language),
    Deployment(Format),
}

#[derive(Debug)]
pub(crate) struct SourceFile {
    pub(crate) path: PathBuf,
    /// The path from the root of its repository, with `/`. Without one, it is the path as given.
    pub(crate) name: String,
    /// The same path with its exact bytes, percent-encoded. `name` has spaces for control characters.
    pub(crate) uri: String,
    pub(crate) kind: FileKind,
    pub(crate) is_test: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Listing {
    pub(crate) files: Vec<SourceFile>,
    pub(crate) skipped: Vec<Unread>,
    /// The folders of dependencies and build output.
    pub(crate) excluded: Vec<String>,
    /// Each given path: its name, formed like that of a file, and its absolute path.
    pub(crate) roots: Vec<(String, PathBuf)>,
}

impl FileKind {
    pub(crate) fn of(path: &Path) -> Option<Self> {
        let name = path.file_name()?.to_string_lossy().to_lowercase();
        Some(match name.rsplit_once('.').map_or("", |(_, ending)| ending) {
            "ex" | "exs" => Self::Code(Language::Elixir),
            "erl" | "hrl" => Self::Code(Language::Erlang),
            "rs" => Self::Code(Language::Rust),
            "yaml" | "yml" => Self::Deployment(Format::Kubernetes),
            "toml" if name.starts_with("purlin") => Self::Deployment(Format::Purlin),
            _ if name.contains("vm.args") || name.starts_with("env.sh") => {
                Self::Deployment(Format::Arguments)
            }
            _ => return None,
        })
    }
}

pub(crate) fn shown(path: &Path) -> String {
    purlin_review::one_line(&path.strip_prefix(".").unwrap_or(path).to_string_lossy())
}

fn uri(path: &Path) -> String {
    let bytes = path.strip_prefix(".").unwrap_or(path).as_os_str().as_encoded_bytes();
    percent_encode(bytes, NOT_IN_A_PATH).to_string()
}

/// Returns the root of the repository that has the absolute `path`.
pub(crate) fn repository(path: &Path) -> Option<&Path> {
    path.ancestors().find(|it| it.join(".git").exists())
}

fn is_dependency(entry: &DirEntry) -> bool {
    // `src/target` is a module.
    let is_module = entry
        .path()
        .ancestors()
        .take(entry.depth())
        .any(|it| it.ends_with("src") || it.ends_with("lib"));
    entry.depth() > 0
        && NOT_OWN_CODE.iter().any(|it| entry.file_name() == *it)
        && entry.path().is_dir()
        && !is_module
}

pub(crate) fn list(roots: &[PathBuf]) -> Result<Listing, InputError> {
    let (mut listing, mut seen, excluded) =
        (Listing::default(), BTreeSet::new(), Arc::new(Mutex::new(Vec::new())));
    for root in roots {
        let absolute = root
            .canonicalize()
            .map_err(|error| InputError(format!("cannot read {}: {error}", shown(root))))?;
        let within = repository(&absolute).and_then(|it| absolute.strip_prefix(it).ok());
        listing.roots.push((shown(within.unwrap_or(root)), absolute.clone()));
        let noted = Arc::clone(&excluded);
        let mut walk = WalkBuilder::new(root);
        walk.require_git(false).git_global(false).sort_by_file_name(Ord::cmp).filter_entry(
            move |entry| {
                !is_dependency(entry)
                    || noted.lock().map(|mut it| it.push(shown(entry.path()))).is_err()
            },
        );
        for entry in walk.build() {
            match entry {
                Ok(entry) => {
                    let inner = entry.path().strip_prefix(root).unwrap_or_else(|_| entry.path());
                    if seen.insert(absolute.join(inner)) {
                        listing.add(&entry, &absolute, inner);
                    }
                }
                Err(error) => listing.skipped.push(Unread::new(root, &error.to_string())),
            }
            if listing.files.len() > FILES_MAX {
                return Err(InputError(format!(
                    "there are more than {FILES_MAX} files: name fewer folders"
                )));
            }
        }
    }
    listing.excluded = excluded.lock().map(|it| it.clone()).unwrap_or_default();
    Ok(listing)
}

impl Listing {
    /// Adds a notice for each of the `changed` files that the search of `roots` has passed over.
    pub(crate) fn note_ignored(&mut self, roots: &[PathBuf], changed: &BTreeSet<PathBuf>) {
        let mut known: BTreeSet<_> =
            self.files.iter().filter_map(|it| it.path.canonicalize().ok()).collect();
        for (root, (_, absolute)) in roots.iter().zip(&self.roots) {
            for file in changed {
                let Ok(inner) = file.strip_prefix(absolute) else { continue };
                let path = root.join(inner);
                let is_excluded =
                    || self.excluded.iter().any(|it| Path::new(&shown(&path)).starts_with(it));
                if known.insert(file.clone()) && !is_excluded() && is_reviewable(file) {
                    let reason =
                        "it has changed, but it is hidden or ignored: name it to review it";
                    self.skipped.push(Unread::new(&path, reason));
                }
            }
        }
    }

    fn add(&mut self, entry: &DirEntry, root: &Path, inner: &Path) {
        let (path, kind) = (entry.path(), FileKind::of(entry.path()));
        let is_link = entry.depth() > 0 && entry.path_is_symlink();
        let reason = match kind {
            Some(_)
                if is_link
                    && path.canonicalize().is_ok_and(|it| {
                        it.starts_with(root) && it.is_file() && FileKind::of(&it) == kind
                    }) =>
            {
                return;
            }
            _ if is_link && (kind.is_some() || path.is_dir()) => {
                "it is a link: name its target to review that"
            }
            _ if path.is_dir() => return,
            Some(kind) if path.is_file() => {
                let absolute = root.join(inner);
                let within = repository(root).and_then(|it| absolute.strip_prefix(it).ok());
                let name = shown(within.unwrap_or(path));
                // Outside a repository, the folders above the given one say nothing about its files.
                let own = format!(
                    "/{}",
                    if within.is_some() || entry.depth() == 0 {
                        name.clone()
                    } else {
                        shown(inner)
                    }
                );
                let is_test = own
                    .rsplit('/')
                    .skip(1)
                    .any(|it| TEST_FOLDERS.contains(&it) || has_word(it, TEST_WORDS))
                    || TEST_ENDINGS.iter().any(|it| own.ends_with(it));
                let uri = uri(within.unwrap_or(path));
                return self.files.push(SourceFile {
                    path: path.to_owned(),
                    name,
                    uri,
                    kind,
                    is_test,
                });
            }
            Some(_) => "it is not a regular file",
            None if entry.depth() == 0 => {
                "it is not Elixir, Erlang, Rust or a known deployment file"
            }
            None => return,
        };
        self.skipped.push(Unread::new(path, reason));
    }
}

fn is_reviewable(path: &Path) -> bool {
    let is_file = || path.symlink_metadata().is_ok_and(|it| it.is_file());
    match FileKind::of(path).filter(|_| is_file()) {
        // Most hidden YAML files configure CI.
        Some(FileKind::Deployment(Format::Kubernetes)) => {
            read(path).is_ok_and(|text| text.contains("apiVersion:"))
        }
        kind => kind.is_some(),
    }
}

/// Reads UTF-8 and UTF-16. Other bytes are taken as Latin-1, which old Erlang files use.
pub(crate) fn read(path: &Path) -> Result<String, String> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|it| it.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|it| it.to_string())?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err("it exceeds the limit of 1 MiB".to_owned());
    }
    let wide = |unit: fn([u8; 2]) -> u16| {
        String::from_utf16_lossy(&Vec::from_iter(
            bytes[2..].as_chunks().0.iter().map(|it| unit(*it)),
        ))
    };
    let text = match (&bytes[..], str::from_utf8(&bytes)) {
        ([0xff, 0xfe, ..], _) => wide(u16::from_le_bytes),
        ([0xfe, 0xff, ..], _) => wide(u16::from_be_bytes),
        (_, Ok(text)) => text.trim_start_matches('\u{feff}').to_owned(),
        (_, Err(_)) => bytes.iter().map(|byte| char::from(*byte)).collect(),
    };
    match text.contains('\0') {
        true => Err("it is binary, or UTF-16 without a byte order mark".to_owned()),
        false => Ok(text.replace("\r\n", "\n").replace('\r', "\n")),
    }
}
