//! Continuous writers, and a check of their acknowledged writes against the final state.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::thread;
use std::time::Duration;

use purlin_check::updates::{self, Concurrent, Update};
use purlin_injector::network::Network;
use serde_json::Value;

use crate::cluster::TOKEN;

/// The size of each writer's private key space.
const OWN_KEYS: usize = 400;

/// The number of keys that all writers share.
const SHARED_KEYS: usize = 50;

/// How long an answer may take before its outcome counts as unknown.
const TIMEOUT: Duration = Duration::from_secs(10);

const MAP: &str = "soak-map";
const SET: &str = "soak-set";

/// The outcome of an operation, as its writer observed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The node acknowledged the operation.
    Done,
    /// The node refused the operation or was unreachable.
    NotDone,
    /// No response arrived, or the response reported an unknown outcome.
    Unknown,
}

/// One operation of one writer.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Act {
    /// Writes `value` under a key of the map.
    Put { key: String, value: String },
    /// Adds an element to the set.
    Add { element: String },
    /// Removes an element that this writer added.
    Remove { element: String },
    /// Adds 1 to the writer's counter.
    Count,
}

/// The operations of one writer, in order.
#[derive(Debug)]
pub(crate) struct Record {
    writer: usize,
    acts: Vec<(Act, Outcome, WriterPhase)>,
}

/// What the test plans for the node that a writer uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum WriterPhase {
    /// The node keeps its disk.
    Kept = 0,
    /// The node is being isolated and will lose its disk.
    Doomed = 1,
    /// The writer must stop.
    Stopped = 2,
}

/// A writer thread running on one host.
#[derive(Debug)]
pub(crate) struct Writer {
    phase: Arc<AtomicU8>,
    thread: thread::JoinHandle<Record>,
}

impl Writer {
    /// Starts to write to the node on `host`, from that host.
    pub(crate) fn start(network: &Network, host: usize, api: SocketAddr) -> Self {
        let phase = Arc::new(AtomicU8::new(WriterPhase::Kept as u8));
        let outcome = Arc::clone(&phase);
        let thread = network.on_host(host, move || write(host, api, &outcome));
        Self { phase, thread }
    }

    pub(crate) fn expects(&self, phase: WriterPhase) {
        self.phase.store(phase as u8, Ordering::SeqCst);
    }

    pub(crate) fn stop(self) -> Record {
        self.expects(WriterPhase::Stopped);
        self.thread.join().expect("a writer only writes")
    }
}

fn write(writer: usize, api: SocketAddr, phase: &AtomicU8) -> Record {
    let mut client = Client { api, connection: None };
    let mut acts = Vec::new();
    for turn in 0.. {
        let now = match phase.load(Ordering::SeqCst) {
            0 => WriterPhase::Kept,
            1 => WriterPhase::Doomed,
            _ => break,
        };
        let act = next(writer, turn);
        let outcome = client.act(writer, &act);
        if outcome == Outcome::NotDone {
            // The node is down. Pause, then send a new operation instead of retrying.
            thread::sleep(Duration::from_millis(50));
        }
        // An operation is `Doomed` if that was set at its start or at its end.
        let now = if phase.load(Ordering::SeqCst) == WriterPhase::Doomed as u8 {
            WriterPhase::Doomed
        } else {
            now
        };
        acts.push((act, outcome, now));
    }
    Record { writer, acts }
}

/// Returns a writer's operation for `turn`. Half are map writes, mostly to the writer's own keys.
fn next(writer: usize, turn: usize) -> Act {
    let value = format!("{writer}.{turn}");
    let round = turn / 8;
    match turn % 8 {
        0 | 2 | 4 => Act::Put { key: format!("own-{writer}-{}", turn % OWN_KEYS), value },
        1 => Act::Put { key: format!("shared-{}", round % SHARED_KEYS), value },
        3 | 5 => Act::Add { element: value },
        6 => Act::Count,
        _ => Act::Remove { element: format!("{writer}.{}", turn - 4) },
    }
}

/// An HTTP client that reuses its connection and reconnects after an error.
struct Client {
    api: SocketAddr,
    connection: Option<BufReader<TcpStream>>,
}

impl Client {
    fn act(&mut self, writer: usize, act: &Act) -> Outcome {
        let (method, path, body) = match act {
            Act::Put { key, value } => ("PUT", format!("/v1/maps/{MAP}/{key}"), value.clone()),
            Act::Add { element } => ("PUT", format!("/v1/sets/{SET}/{element}"), String::new()),
            Act::Remove { element } => {
                ("DELETE", format!("/v1/sets/{SET}/{element}"), String::new())
            }
            Act::Count => ("POST", counter(writer), r#"{"by": 1}"#.to_owned()),
        };
        match self.request(method, &path, &body) {
            Ok((200, _)) => Outcome::Done,
            Ok((_, body)) => match serde_json::from_slice::<Value>(&body) {
                Ok(problem) if problem["outcome"] == "not_done" => Outcome::NotDone,
                _ => Outcome::Unknown,
            },
            Err(outcome) => outcome,
        }
    }

    /// Sends one request. If connecting fails, the outcome is not done.
    fn request(&mut self, method: &str, path: &str, body: &str) -> Result<(u16, Vec<u8>), Outcome> {
        if self.connection.is_none() {
            let stream = TcpStream::connect_timeout(&self.api, TIMEOUT)
                .map_err(|_refused| Outcome::NotDone)?;
            stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout that is not zero");
            stream.set_nodelay(true).expect("an open socket");
            self.connection = Some(BufReader::new(stream));
        }
        let answer = self.exchange(method, path, body);
        if answer.is_none() {
            self.connection = None;
        }
        answer.ok_or(Outcome::Unknown)
    }

    fn exchange(&mut self, method: &str, path: &str, body: &str) -> Option<(u16, Vec<u8>)> {
        let reader = self.connection.as_mut()?;
        let request = format!(
            "{method} {path} HTTP/1.1\r\nhost: {}\r\ncontent-type: application/json\r\n\
             authorization: Bearer {TOKEN}\r\ncontent-length: {}\r\n\r\n{body}",
            self.api,
            body.len()
        );
        reader.get_mut().write_all(request.as_bytes()).ok()?;
        let mut line = String::new();
        reader.read_line(&mut line).ok()?;
        let status = line.split(' ').nth(1)?.parse().ok()?;
        let mut bytes = 0;
        loop {
            line.clear();
            if reader.read_line(&mut line).ok()? == 0 {
                return None;
            }
            if line == "\r\n" {
                break;
            }
            let (name, value) = line.split_once(':')?;
            if name.eq_ignore_ascii_case("content-length") {
                bytes = value.trim().parse().ok()?;
            }
        }
        let mut answer = vec![0; bytes];
        reader.read_exact(&mut answer).ok()?;
        Some((status, answer))
    }

    fn get(&mut self, path: &str) -> Option<Value> {
        match self.request("GET", path, "") {
            Ok((200, body)) => serde_json::from_slice(&body).ok(),
            _ => None,
        }
    }

    /// All entries of a listing, page by page.
    fn pages(&mut self, path: &str) -> Option<Vec<Value>> {
        let mut entries = Vec::new();
        let mut after = String::new();
        loop {
            let page = self.get(&format!("{path}?limit=10000{after}"))?;
            entries.extend(
                page["entries"].as_array().or_else(|| page["elements"].as_array())?.clone(),
            );
            match page["next"].as_str() {
                Some(next) => after = format!("&after={next}"),
                None => return Some(entries),
            }
        }
    }
}

fn counter(writer: usize) -> String {
    format!("/v1/counters/soak-{writer}")
}

/// The map, set and counters as read from one node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Snapshot {
    map: BTreeMap<String, String>,
    set: BTreeSet<String>,
    counters: BTreeMap<usize, i64>,
}

impl Snapshot {
    /// Reads the state from the node at `api` in the calling thread's network namespace.
    pub(crate) fn at(api: SocketAddr, writers: &[usize]) -> Option<Self> {
        let mut client = Client { api, connection: None };
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let map = client.pages(&format!("/v1/maps/{MAP}"))?;
        let set = client.pages(&format!("/v1/sets/{SET}"))?;
        let mut counters = BTreeMap::new();
        for &writer in writers {
            counters.insert(writer, client.get(&counter(writer))?["value"].as_i64()?);
        }
        Some(Self {
            map: map
                .iter()
                .map(|entry| Some((text(&entry["key"])?, text(&entry["value"])?)))
                .collect::<Option<_>>()?,
            set: set
                .iter()
                .map(|entry| text(entry).or_else(|| text(&entry["element"])))
                .collect::<Option<_>>()?,
            counters,
        })
    }

    pub(crate) fn size(&self) -> String {
        format!(
            "{} keys, {} elements, counters {:?}",
            self.map.len(),
            self.set.len(),
            self.counters
        )
    }
}

/// The result of comparing the writers' records with the final state.
#[derive(Debug, Default)]
pub(crate) struct Verdict {
    pub(crate) acknowledged: usize,
    pub(crate) unknown: usize,
    pub(crate) refused: usize,
    /// Acknowledged writes that are missing because their node lost its disk before replicating
    /// them.
    pub(crate) lost_with_the_disk: Vec<String>,
}

/// Compares the writers' records with the final state.
///
/// # Errors
/// Describes a value that was lost without a disk loss, reappeared, or was never written.
pub(crate) fn check(records: &[Record], readable: &Snapshot) -> Result<Verdict, String> {
    let mut verdict = Verdict::default();
    let mut keys: BTreeMap<&str, KeyHistory<'_>> = BTreeMap::new();
    let mut elements: BTreeMap<&str, KeyHistory<'_>> = BTreeMap::new();
    for record in records {
        let mut counted = (0, 0, 0);
        for (act, outcome, phase) in &record.acts {
            match outcome {
                Outcome::Done => verdict.acknowledged += 1,
                Outcome::Unknown => verdict.unknown += 1,
                Outcome::NotDone => {
                    verdict.refused += 1;
                    continue;
                }
            }
            let is_sure = *outcome == Outcome::Done && *phase == WriterPhase::Kept;
            let excused = (*outcome == Outcome::Done && !is_sure).then_some(record.writer);
            match act {
                Act::Put { key, value } => keys.entry(key).or_default().write(
                    record.writer,
                    value,
                    is_sure,
                    excused.is_some(),
                ),
                Act::Add { element } => elements.entry(element).or_default().write(
                    record.writer,
                    element,
                    is_sure,
                    excused.is_some(),
                ),
                Act::Remove { element } => {
                    elements.entry(element).or_default().remove(record.writer, is_sure);
                }
                Act::Count => match (outcome, is_sure) {
                    (_, true) => counted.0 += 1,
                    (Outcome::Done, false) => counted.1 += 1,
                    _ => counted.2 += 1,
                },
            }
        }
        let (sure, doomed, unknown) = counted;
        let value = readable.counters.get(&record.writer).copied().unwrap_or_default();
        if value < sure || value > sure + doomed + unknown {
            return Err(format!(
                "counter of writer {} is {value}: {sure} additions were acknowledged and safe, \
                 {doomed} acknowledged on a doomed disk, {unknown} unknown",
                record.writer
            ));
        }
        let gone = (sure + doomed).saturating_sub(value);
        if gone > 0 {
            verdict
                .lost_with_the_disk
                .push(format!("{gone} additions of writer {}", record.writer));
        }
    }
    let none = BTreeSet::new();
    for key in readable.map.keys() {
        keys.entry(key).or_default();
    }
    for (key, history) in &keys {
        let read: BTreeSet<&str> =
            readable.map.get(*key).map_or_else(BTreeSet::new, |value| BTreeSet::from([&**value]));
        history.check(key, &read, Concurrent::OneWins)?;
        history.note_losses(key, &read, &mut verdict);
    }
    for element in &readable.set {
        elements.entry(element).or_default();
    }
    for (element, history) in &elements {
        let read =
            if readable.set.contains(*element) { &BTreeSet::from([*element]) } else { &none };
        history.check(element, read, Concurrent::Kept)?;
        history.note_losses(element, read, &mut verdict);
    }
    Ok(verdict)
}

/// The operations on one key.
#[derive(Debug, Default)]
struct KeyHistory<'a> {
    did: Vec<Update<()>>,
    /// Per operation: the writer, the value, and whether a `Doomed` node acknowledged it.
    by: Vec<(usize, Option<&'a str>, bool)>,
}

impl<'a> KeyHistory<'a> {
    fn write(&mut self, writer: usize, value: &'a str, is_sure: bool, doomed: bool) {
        self.did(writer, Some(value), is_sure, doomed);
    }

    fn remove(&mut self, writer: usize, is_sure: bool) {
        self.did(writer, None, is_sure, false);
    }

    /// Records an operation. It causally follows the writer's earlier operations, because the
    /// writer uses one node and that node reads its own writes.
    fn did(&mut self, writer: usize, value: Option<&'a str>, is_sure: bool, doomed: bool) {
        let seen = self.by.iter().enumerate().filter(|(_, (by, ..))| *by == writer);
        let seen = seen.map(|(op, _)| op).collect();
        self.did.push(Update { key: (), wrote: value.is_some(), seen, may_be_missing: !is_sure });
        self.by.push((writer, value, doomed));
    }

    fn check(
        &self,
        key: &str,
        read: &BTreeSet<&str>,
        concurrent: Concurrent,
    ) -> Result<(), String> {
        let mut ops = BTreeSet::new();
        for value in read {
            let op = self.by.iter().position(|(_, wrote, _)| *wrote == Some(*value));
            ops.insert(op.ok_or_else(|| format!("{key} shows {value}, which no client wrote"))?);
        }
        updates::check(&self.did, &BTreeMap::from([((), ops)]), concurrent).map_err(|violation| {
            format!("{key}: {violation}; read {read:?}, history {:?}", self.by)
        })
    }

    /// Records each writer's last write as lost if it was `Doomed` and is absent from `read`.
    fn note_losses(&self, key: &str, read: &BTreeSet<&str>, verdict: &mut Verdict) {
        for (op, (writer, value, doomed)) in self.by.iter().enumerate() {
            let later = self.by[op + 1..].iter().any(|(by, ..)| by == writer);
            if let Some(value) = value
                && *doomed
                && !later
                && !read.contains(value)
            {
                verdict.lost_with_the_disk.push(format!("{key} = {value}"));
            }
        }
    }
}

#[test]
fn a_lost_write_is_caught_unless_its_disk_was_wiped() {
    let put = |phase| Record {
        writer: 1,
        acts: vec![(
            Act::Put { key: "k".to_owned(), value: "1.0".to_owned() },
            Outcome::Done,
            phase,
        )],
    };
    let nothing = Snapshot::default();
    assert!(check(&[put(WriterPhase::Kept)], &nothing).unwrap_err().contains("is lost"));
    let verdict = check(&[put(WriterPhase::Doomed)], &nothing).unwrap();
    assert_eq!(verdict.lost_with_the_disk, ["k = 1.0"]);
    let count = Record { writer: 1, acts: vec![(Act::Count, Outcome::Done, WriterPhase::Kept)] };
    assert!(check(&[count], &nothing).unwrap_err().contains("counter of writer 1 is 0"));
}
