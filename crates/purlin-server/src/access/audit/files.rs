//! The numbered files of the audit log. Every function blocks.
//!
//! An append locks the directory and continues from the last line on disk, so two servers of one
//! node write one chain. The files are text, so that they stay readable when a part is damaged.

use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, Read as _},
    os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use purlin_access::audit::{self, Act, Head};

/// A file of this size gets no more entries.
const FILE_BYTES: u64 = 512 << 10;
/// The most files that are kept. The oldest is removed first.
const FILES_MAX: usize = 32;
/// The end of a file that is searched for the last entry. It exceeds the longest line.
const TAIL_BYTES: u64 = 32 << 10;

/// Appends an entry and flushes it. If the files lack the `known` entry, the chain continues from
/// it nevertheless, so that the gap stays visible.
pub(super) fn append(dir: &Path, act: Act, lost: u64, known: Option<Head>) -> io::Result<Head> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let (lock, mut numbers) = lock_and_list(dir)?;
    let (mut previous, mut last_bytes) = (None, None);
    for number in numbers.iter().rev() {
        let (head, bytes) = recover(&path(dir, *number))?;
        last_bytes.get_or_insert(bytes);
        previous = head;
        if previous.is_some() {
            break;
        }
    }
    if known.is_some_and(|known| previous.is_none_or(|it| it.seq < known.seq)) {
        tracing::error!("the end of the audit log was removed while the node ran");
        previous = known;
    }
    let offset = last_bytes.filter(|bytes| *bytes < FILE_BYTES);
    if offset.is_none() {
        numbers.push(numbers.last().map_or(1, |last| last.saturating_add(1)));
    }
    let (line, head) = audit::seal(act, lost, previous);
    let file = open(&path(dir, *numbers.last().expect("a number was added if there was none")))?;
    file.write_all_at(format!("{line}\n").as_bytes(), offset.unwrap_or(0))?;
    file.sync_data()?;
    if offset.unwrap_or(0) == 0 {
        for old in &numbers[..numbers.len().saturating_sub(FILES_MAX)] {
            fs::remove_file(path(dir, *old))?;
        }
        lock.sync_all()?;
        File::open(dir.join(".."))?.sync_all()?;
    }
    Ok(head)
}

/// Returns the lines of the newest file below `before`, and its number if there is an older file.
pub(super) fn read(dir: &Path, before: Option<u64>) -> io::Result<(Vec<String>, Option<u64>)> {
    let (_lock, mut numbers) = match lock_and_list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok((Vec::new(), None)),
        listed => listed?,
    };
    numbers.retain(|number| before.is_none_or(|before| *number < before));
    let Some(number) = numbers.pop() else { return Ok((Vec::new(), None)) };
    let mut bytes = Vec::new();
    File::open(path(dir, number))?.take(FILE_BYTES + TAIL_BYTES).read_to_end(&mut bytes)?;
    Ok((audit::lines(&bytes), (!numbers.is_empty()).then_some(number)))
}

/// Repairs an incomplete last line. Returns the last valid entry and the file's length.
fn recover(path: &Path) -> io::Result<(Option<Head>, u64)> {
    let file = open(path)?;
    let mut length = file.metadata()?.len();
    let start = length.saturating_sub(TAIL_BYTES);
    let mut tail = vec![0; usize::try_from(length - start).expect("the tail is small")];
    file.read_exact_at(&mut tail, start)?;
    let parse = |line: &[u8]| Some(audit::parse(str::from_utf8(line).ok()?)?.1);
    let lines = || tail.rsplit(|byte| *byte == b'\n');
    match lines().next().unwrap_or_default() {
        [] => {}
        whole if parse(whole).is_some() => {
            file.write_all_at(b"\n", length)?;
            length += 1;
        }
        torn => {
            length -= torn.len() as u64;
            file.set_len(length)?;
        }
    }
    Ok((lines().find_map(parse), length))
}

/// Locks `dir` until the returned file is dropped, and lists the numbers of its files in order.
fn lock_and_list(dir: &Path) -> io::Result<(File, Vec<u64>)> {
    let lock = File::open(dir)?;
    lock.lock()?;
    let mut numbers = Vec::new();
    for entry in fs::read_dir(dir)? {
        let file = entry?.path();
        let number = file.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
        numbers.extend(number.filter(|number| path(dir, *number) == file));
    }
    numbers.sort_unstable();
    Ok((lock, numbers))
}

fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:08}.jsonl"))
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use purlin_access::audit::{Defect, Outcome, verify};

    use super::*;

    fn add(dir: &Path, detail_bytes: usize) -> Head {
        add_after(dir, detail_bytes, None)
    }

    fn add_after(dir: &Path, detail_bytes: usize, known: Option<Head>) -> Head {
        let text = || "a".to_owned();
        let (outcome, detail) = (Outcome::Done, Some("x".repeat(detail_bytes)));
        let (node, who, from, what) = (text(), text(), text(), text());
        let act = Act { at_ms: 1, node, who, from, what, outcome, started: None, detail };
        append(dir, act, 0, known).unwrap()
    }

    fn all_lines(dir: &Path) -> Vec<String> {
        let first = read(dir, None).unwrap();
        let pages = std::iter::successors(Some(first), |page| read(dir, Some(page.1?)).ok());
        pages.collect::<Vec<_>>().into_iter().rev().flat_map(|page| page.0).collect()
    }

    #[test]
    fn the_oldest_file_is_removed_and_the_rest_stays_one_chain() {
        let dir = tempfile::tempdir().unwrap();
        while !path(dir.path(), 2).exists() {
            add(dir.path(), 12_000);
        }
        // Empty files count toward the limit, and the chain continues across them.
        (3..=32).for_each(|number| drop(open(&path(dir.path(), number)).unwrap()));
        assert_eq!(verify(&all_lines(dir.path()), &[]).first, Some(1));
        while !path(dir.path(), 33).exists() {
            add(dir.path(), 12_000);
        }
        let found = verify(&all_lines(dir.path()), &[]);
        assert_eq!((found.defects, fs::read_dir(dir.path()).unwrap().count()), (vec![], 32));
        assert!(found.first > Some(1));
    }

    #[test]
    fn a_write_that_a_crash_interrupted_is_not_a_defect() {
        for (removed_bytes, next) in [(1, 3), (2, 2), (150, 2)] {
            let dir = tempfile::tempdir().unwrap();
            let kept = [add(dir.path(), 1), add(dir.path(), 1)][0];
            let file = open(&path(dir.path(), 1)).unwrap();
            file.set_len(file.metadata().unwrap().len() - removed_bytes).unwrap();
            assert_eq!(verify(&all_lines(dir.path()), &[kept]).defects, []);
            let head = add(dir.path(), 1);
            assert_eq!((head.seq, verify(&all_lines(dir.path()), &[head]).defects), (next, vec![]));
        }
    }

    #[test]
    fn a_file_that_was_emptied_under_a_running_node_does_not_start_a_new_chain() {
        let dir = tempfile::tempdir().unwrap();
        let known = add(dir.path(), 1);
        open(&path(dir.path(), 1)).unwrap().set_len(0).unwrap();
        assert_eq!(add_after(dir.path(), 1, Some(known)).seq, 2);
    }

    #[test]
    fn a_damaged_last_line_stays_visible_after_more_entries() {
        let dir = tempfile::tempdir().unwrap();
        add(dir.path(), 1);
        open(&path(dir.path(), 1)).unwrap().write_all_at(b"\xff", 20).unwrap();
        add(dir.path(), 1);
        assert_eq!(verify(&all_lines(dir.path()), &[]).defects, [Defect::Changed { after: 0 }]);
    }
}
