//! Files, as programs write and rotate them.

use std::{
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use purlin_connectors::{FileSink, FileSource};
use purlin_pipeline_engine::{
    Batch, FailureKind, Message, Pipeline, Sink, Source, State,
    conformance::{Ability, Case, SinkSystem, SourceSystem, System, check_sink, check_source},
    testing::{Fault, TestRun, TestSink, TestStore},
};
use tempfile::TempDir;

/// A directory, and a pipeline that reads its file `in`.
struct Files {
    dir: TempDir,
    store: TestStore,
    sink: TestSink,
}

impl Files {
    fn new(content: impl AsRef<[u8]>) -> Self {
        let (store, sink) = Default::default();
        let files = Self { dir: tempfile::tempdir().unwrap(), store, sink };
        files.append("in", content);
        files
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn append(&self, name: &str, content: impl AsRef<[u8]>) {
        let file = File::options().append(true).create(true).open(self.path(name));
        file.unwrap().write_all(content.as_ref()).unwrap();
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.path(from), self.path(to)).unwrap();
    }

    fn start(&self) -> TestRun {
        self.start_as("n1", FileSource::new(self.path("in")))
    }

    fn start_as(&self, node: &str, source: FileSource) -> TestRun {
        let pipeline = Pipeline::read::<Message>("p", source).to(self.sink.clone());
        TestRun::start_on(&self.store, node, pipeline.in_flight(100).spill_bytes(0))
    }

    fn lines(&self) -> Vec<String> {
        let messages = self.sink.messages();
        messages.iter().map(|it| String::from_utf8_lossy(it.payload()).into_owned()).collect()
    }

    /// Waits until the sink has as many lines as `expected` has words, and compares them.
    async fn expect(&self, run: &TestRun, expected: &str) {
        let expected = Vec::from_iter(expected.split(' '));
        run.until(|_| self.store.counts().done >= expected.len() as u64).await;
        assert_eq!(self.lines(), expected);
        assert_eq!(self.store.holes(), []);
    }

    async fn read_and_stop(&self, expected: &str) {
        let run = self.start();
        self.expect(&run, expected).await;
        run.drain().await;
    }

    /// Starts a pipeline that has read `a`, and has seen but not settled 10,000 further bytes.
    async fn start_behind(&self) -> TestRun {
        let run = self.start();
        self.expect(&run, "a").await;
        self.sink.faults().always(Fault::Hang);
        self.append("in", "b\n".repeat(5_000));
        run.until(|_| self.store.partitions().values().any(|it| it.source_end == Some(10_002)))
            .await;
        run
    }
}

impl System for Files {
    fn abilities(&self) -> &[Ability] {
        &[Ability::Text]
    }

    async fn create(&self, target: &str) {
        self.append(target, "");
    }
}

impl SourceSystem for Files {
    fn source(&self, target: &str) -> impl Source {
        FileSource::new(self.path(target))
    }

    async fn publish(&self, target: &str, messages: &[Message]) {
        messages.iter().for_each(|it| self.append(target, [it.payload(), &b"\n"[..]].concat()));
    }
}

impl SinkSystem for Files {
    fn sink(&self, target: &str) -> impl Sink {
        FileSink::new(self.path(target))
    }

    async fn read_back(&self, target: &str) -> Vec<Message> {
        let text = fs::read_to_string(self.path(target)).unwrap();
        text.lines().map(|line| Message::new(line.to_owned())).collect()
    }

    fn poison(&self) -> Option<Message> {
        Some(Message::new("two\nlines"))
    }
}

async fn write(path: &Path, payloads: &[&str]) -> Result<(), FailureKind> {
    let messages = payloads.iter().map(|it| Message::new(it.to_string())).collect();
    FileSink::new(path).write(Batch::new("p/file", messages)).await.map_err(|it| it.kind())
}

#[tokio::test]
async fn the_source_and_the_sink_conform() {
    check_source(&Files::new(""), Case::ALL).await;
    check_sink(&Files::new(""), Case::ALL).await;
}

#[tokio::test]
async fn a_byte_order_mark_crlf_and_blank_lines_are_not_delivered() {
    let files = Files::new(b"\xef\xbb\xbfa\r\n\r\n \nb\xff\0\rc\n\n");
    let run = files.start();
    files.expect(&run, "a b\u{fffd}\0\rc").await;
    assert_eq!(files.sink.messages()[1].payload(), &b"b\xff\0\rc"[..]);
    run.until(|_| files.store.partitions().values().any(|it| it.floor == 17)).await;
}

#[tokio::test]
async fn the_zeros_before_the_lines_of_a_truncated_file_are_not_delivered() {
    for zeros in [20, 17 << 20] {
        Files::new([&vec![0; zeros][..], b"a\nb\n"].concat()).read_and_stop("a b").await;
    }
}

#[tokio::test]
async fn a_missing_file_and_utf_16_are_errors_that_heal() {
    let files = Files::new("");
    fs::remove_file(files.path("in")).unwrap();
    let run = files.start();
    let fails_with =
        |text| run.until(move |it| it.error.as_ref().is_some_and(|it| it.contains(text)));
    fails_with("does not exist").await;
    files.append("in", b"\xff\xfea\0\n\0");
    fails_with("save it as UTF-8").await;
    fs::write(files.path("in"), "a\n").unwrap();
    files.expect(&run, "a").await;
    assert_eq!(run.status().await.error, None);
}

#[tokio::test]
async fn a_last_line_that_grows_after_its_delivery_is_delivered_whole() {
    let files = Files::new("a\nb");
    files.read_and_stop("a b").await;
    files.append("in", "c\nd");
    let run = files.start();
    files.expect(&run, "a b bc d").await;
    files.append("in", "\r\ne\n");
    files.expect(&run, "a b bc d e").await;
}

#[tokio::test]
async fn the_start_of_a_json_value_waits_longer_than_other_text() {
    let (json, text) = (Files::new("1\n{\"a\":"), Files::new("1\na"));
    let run = json.start();
    json.expect(&run, "1").await;
    text.read_and_stop("1 a").await;
    json.append("in", "2}\n");
    json.expect(&run, r#"1 {"a":2}"#).await;
}

#[tokio::test]
async fn a_line_of_100_mb_is_a_dead_letter_and_a_hole() {
    let files = Files::new("a\nxxxxxxxxxxxxxxxxxxxx");
    File::options().write(true).open(files.path("in")).unwrap().set_len(100_000_001).unwrap();
    files.append("in", "\nb\n");
    files.start().until(|_| files.store.counts().done == 2).await;
    assert_eq!(files.lines(), ["a", "b"]);
    assert_eq!(files.store.dead_letters()[0].truncated_from, Some(100_000_000));
    assert_eq!(files.store.holes()[0].positions, 2..100_000_002);
}

#[tokio::test]
async fn a_renamed_file_is_finished_before_the_new_one() {
    let files = Files::new("head\na\n");
    let run = files.start();
    files.expect(&run, "head a").await;
    files.rename("in", "old");
    files.append("in", "");
    files.append("old", "b");
    files.append("in", "head\nc\n");
    files.expect(&run, "head a b head c").await;
    run.until(|_| files.store.partitions().values().map(|it| it.is_finished).eq([true, false]))
        .await;
}

#[tokio::test]
async fn all_files_that_were_rotated_while_the_node_was_down_are_read_in_order() {
    let files = Files::new("a\n");
    files.append("in.9", "older\n");
    files.read_and_stop("a").await;
    for (seconds, name, line) in [(1, "in.2", "b\n"), (2, "in.1", "c\n")] {
        files.append("in", line);
        let time = SystemTime::now() + Duration::from_secs(seconds);
        File::open(files.path("in")).unwrap().set_modified(time).unwrap();
        files.rename("in", name);
    }
    files.append("in", "d\n");
    files.read_and_stop("a b c d").await;
}

#[tokio::test]
async fn a_newer_rotated_file_with_the_same_lines_is_not_taken_for_a_copy() {
    let files = Files::new("a\n");
    files.read_and_stop("a").await;
    files.append("in.1", "a\n");
    let later = SystemTime::now() + Duration::from_secs(1);
    File::open(files.path("in.1")).unwrap().set_modified(later).unwrap();
    files.rename("in", "in.2");
    files.append("in", "b\n");
    files.read_and_stop("a a b").await;
}

#[tokio::test]
async fn the_end_of_a_file_that_was_compressed_while_the_node_was_down_is_a_hole() {
    let files = Files::new("a\n");
    files.read_and_stop("a").await;
    files.rename("in", "in.1.gz");
    fs::write(files.path("in.1.gz"), b"\x1f\x8b\x08").unwrap();
    files.append("in", "c\n");
    files
        .start()
        .until(|_| files.store.counts().done == 2 && !files.store.holes().is_empty())
        .await;
    let holes = files.store.holes();
    assert!(holes[0].size().is_none() && holes[0].cause.contains("after byte 2"), "{holes:?}");
}

#[test]
fn a_path_is_shown_without_detours_that_pass_no_link() {
    let files = Files::new("");
    std::os::unix::fs::symlink(files.path("a/b"), files.path("link")).unwrap();
    for (dir, expected) in [("n1", "out"), ("link", "link/../out")] {
        let sink = FileSink::new("./../out").checked(&files.path(dir)).unwrap();
        assert_eq!(sink.describe().target, files.path(expected).to_str().unwrap());
    }
}

#[tokio::test]
async fn a_file_that_was_copied_and_truncated_is_finished_in_its_copy() {
    let files = Files::new("a\n");
    let run = files.start_behind().await;
    fs::copy(files.path("in"), files.path("in.1")).unwrap();
    fs::write(files.path("in"), "c\n").unwrap();
    run.crash().await;
    files.sink.faults().clear();
    files.read_and_stop(&format!("a {}c", "b ".repeat(5_000))).await;
}

#[tokio::test]
async fn the_unread_rest_of_a_file_that_was_rewritten_while_the_node_was_down_is_a_hole() {
    let files = Files::new("a\n");
    files.start_behind().await.crash().await;
    // Another copy, such as a sink's, must not be taken for the file.
    fs::copy(files.path("in"), files.path("in.out")).unwrap();
    fs::write(files.path("in"), format!("a\n{}", "c\n".repeat(6_000))).unwrap();
    files.sink.faults().clear();
    files.start().until(|_| files.store.counts().done == 6_002).await;
    let holes = files.store.holes();
    assert_eq!((holes.len(), holes[0].positions.clone()), (2, 2..10_002));
    assert!(holes[0].cause.contains("truncated") && !files.lines().contains(&"b".to_owned()));
}

#[tokio::test]
async fn the_unread_rest_of_a_file_that_is_truncated_is_a_hole() {
    let files = Files::new("a\n");
    let pipeline = Pipeline::read::<Message>("p", FileSource::new(files.path("in")));
    let run = TestRun::start_on(&files.store, "n1", pipeline.to(files.sink.clone()));
    files.expect(&run, "a").await;
    run.set_limits(|limits| limits.is_paused = true).await;
    files.append("in", "b\n".repeat(5_000));
    run.until(|_| files.store.partitions().values().any(|it| it.source_end == Some(10_002))).await;
    fs::write(files.path("in"), "c\n").unwrap();
    run.set_limits(|limits| limits.is_paused = false).await;
    run.until(|_| files.lines().contains(&"c".to_owned()) && !files.store.holes().is_empty()).await;
    let read = 2 * (files.lines().len() as u64 - 1);
    assert_eq!(
        Vec::from_iter(
            files.store.holes().into_iter().map(|it| (it.positions.start, it.positions.end))
        ),
        [(read, 10_002)]
    );
}

#[tokio::test]
async fn a_file_that_an_editor_has_extended_is_not_read_again() {
    let files = Files::new("a\n");
    let run = files.start();
    files.expect(&run, "a").await;
    files.append("new", "a\nb\n");
    files.rename("new", "in");
    files.expect(&run, "a b").await;
}

#[tokio::test]
async fn nodes_read_one_file_once_and_local_files_each() {
    let files = Files::new("a\n");
    let source = FileSource::new(files.path("in"));
    let (first, second) = (files.start(), files.start_as("n2", source.clone()));
    files.expect(&first, "a").await;
    second.until(|status| status.state == State::Standby).await;
    first.drain().await;
    files.append("in", "b\n");
    files.expect(&second, "a b").await;

    let files = Files::new("a\n");
    let runs = ["n1", "n2"].map(|it| files.start_as(it, FileSource::new(files.path("in")).local()));
    files.expect(&runs[0], "a a").await;
}

#[tokio::test]
async fn a_payload_is_one_line_or_is_rejected() {
    let files = Files::new("");
    let path = files.path("out");
    write(&path, &["{\r\n  \"a b\": 1.10\n}\n", "text\n"]).await.unwrap();
    for payload in ["one\ntwo", "", " \r\n"] {
        assert_eq!(write(&path, &["fine", payload]).await, Err(FailureKind::Rejected));
    }
    assert_eq!(fs::read_to_string(path).unwrap(), "{\"a b\": 1.10}\ntext\n");
}

#[tokio::test]
async fn a_torn_line_is_moved_aside_and_a_whole_one_is_kept() {
    let page = format!("a\n{}", "x".repeat(4_094));
    for (before, after, torn) in [
        ("a\n{\"b\":", "a\nc\n", "{\"b\":\n"),
        ("a\nb\0\0", "a\nc\n", "b\0\0\n"),
        (&page, "a\nc\n", &format!("{}\n", &page[2..])),
        ("a\nb", "a\nb\nc\n", ""),
    ] {
        let files = Files::new(before);
        write(&files.path("in"), &["c"]).await.unwrap();
        assert_eq!(fs::read_to_string(files.path("in")).unwrap(), after);
        assert_eq!(fs::read_to_string(files.path("in.torn")).unwrap_or_default(), torn);
    }
}

#[tokio::test]
async fn sinks_that_share_a_rotated_file_write_each_line_whole() {
    let files = Files::new("");
    let (path, line) = (files.path("in"), "x".repeat(10_000));
    let lines = [line.as_str(); 5];
    let write_all = || futures_util::future::try_join_all((0..8).map(|_| write(&path, &lines)));
    write_all().await.unwrap();
    let (written, ()) = tokio::join!(write_all(), async { files.rename("in", "in.1") });
    written.and(write_all().await).unwrap();
    let text = ["in.1", "in"].map(|it| fs::read_to_string(files.path(it)).unwrap()).concat();
    assert!(text == format!("{line}\n").repeat(120));
}

#[tokio::test]
async fn a_path_that_cannot_be_written_is_unavailable() {
    let files = Files::new("");
    for path in [files.path("missing/out"), files.path("")] {
        assert_eq!(write(&path, &["a"]).await, Err(FailureKind::Unavailable));
    }
}
