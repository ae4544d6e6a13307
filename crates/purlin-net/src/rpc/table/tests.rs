use std::{sync::atomic::AtomicBool, task::Wake};

use proptest::prelude::*;
use purlin_core::SystemClock;

use super::*;

type Results = Arc<Mutex<Vec<Result<Vec<u8>, CallError>>>>;

impl Callback for Results {
    fn reply(self, body: &[u8]) {
        self.lock().push(Ok(body.to_vec()));
    }

    fn fail(self, error: CallError) {
        self.lock().push(Err(error));
    }
}

impl CallTable<Results> {
    fn begin(&self, waiting: Waiting<Results>) -> Result<CallId, CallError> {
        self.insert(waiting, |_| RowRef::default())
    }
}

struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn at(millis: u64) -> Instant {
    Instant::from_start(Duration::from_millis(millis))
}

fn table(max: usize) -> CallTable<Results> {
    CallTable::new(ServiceId(1), Arc::new(SystemClock::new()), max)
}

fn polled(connection: u64, millis: u64) -> Waiting<Results> {
    Waiting {
        waiter: Waiter::Polled(None),
        connection,
        deadline: at(millis),
        row: RowRef::default(),
        span: CallSpan::default(),
    }
}

fn with_callback(table: &CallTable<Results>, connection: u64, millis: u64) -> (CallId, Results) {
    let results = Results::default();
    let waiter = Waiter::Callback(Arc::clone(&results));
    (table.begin(Waiting { waiter, ..polled(connection, millis) }).unwrap(), results)
}

#[test]
fn a_polled_call_is_woken_with_its_first_result() {
    let table = table(10);
    let flag = Arc::new(WakeFlag(AtomicBool::new(false)));
    let call = table.begin(polled(1, 5)).unwrap();
    assert!(table.poll(call, &Arc::clone(&flag).into()).is_pending());
    table.on_response(call, Ok(b"yes".into()));
    assert!(flag.0.load(Ordering::Relaxed));
    table.on_response(call, Err(CallError::Deadline));
    assert_eq!(table.poll(call, Waker::noop()), Poll::Ready(Ok(b"yes".to_vec())));
    assert_eq!((table.pending(), table.late()), (0, 1));
}

#[test]
fn a_callback_receives_only_its_first_result() {
    let table = table(10);
    let (call, results) = with_callback(&table, 1, 5);
    table.on_response(call, Ok(b"yes".into()));
    table.on_response(call, Ok(b"again".into()));
    table.on_failure(call, |_| panic!("the call has ended"));
    assert_eq!(*results.lock(), [Ok(b"yes".to_vec())]);
    assert_eq!((table.pending(), table.late()), (0, 2));
}

#[test]
fn a_late_reply_never_reaches_the_next_call_in_the_slot() {
    let table = table(100);
    let first = table.begin(polled(1, 5)).unwrap();
    assert!(table.cancel(first));
    let calls: Vec<_> = (0..SHARDS).map(|_| with_callback(&table, 1, 5)).collect();
    assert!(
        calls.iter().any(|(call, _)| (call.slot(), call.shard()) == (first.slot(), first.shard()))
    );
    table.on_response(first, Ok(b"late".into()));
    assert!(calls.iter().all(|(_, results)| results.lock().is_empty()));
}

#[test]
fn a_free_slot_cannot_be_freed_again() {
    let table = table(10);
    let (call, _) = with_callback(&table, 1, 5);
    assert!(table.cancel(call));
    assert!(!table.cancel(CallId::new(call.generation() + 1, call.slot(), call.shard())));
    assert_eq!(table.pending(), 0);
}

#[test]
fn the_number_of_calls_is_bounded() {
    let table = table(2);
    let (first, _) = with_callback(&table, 1, 5);
    table.begin(polled(1, 5)).unwrap();
    assert_eq!(table.begin(polled(1, 5)), Err(CallError::TooMany { calls: 2, max: 2 }));
    table.cancel(first);
    assert!(table.begin(polled(1, 5)).is_ok());
}

#[test]
fn a_lost_connection_ends_only_its_own_calls() {
    let table = table(10);
    let calls = [1, 2].map(|connection| table.begin(polled(connection, 5)).unwrap());
    let results = [1, 2].map(|connection| with_callback(&table, connection, 5).1);
    table.fail_where(&CallError::Deadline, |waiting| waiting.connection == 1);
    assert_eq!(calls.map(|call| table.poll(call, Waker::noop()).is_ready()), [true, false]);
    assert_eq!(results.map(|results| results.lock().len()), [1, 0]);
}

#[test]
fn the_table_is_not_scanned_before_a_deadline_is_due() {
    let table = table(10);
    assert!(table.cancel(table.begin(polled(1, 5)).unwrap()));
    table.begin(polled(1, 9)).unwrap();
    assert_eq!(table.expire(at(4)), Some(at(5)), "only a scan notices the cancellation");
    assert_eq!(table.expire(at(5)), Some(at(9)));
}

#[test]
fn each_call_expires_at_its_own_deadline() {
    let table = table(10);
    let early = table.begin(polled(1, 5)).unwrap();
    let (_, late) = with_callback(&table, 1, 9);
    assert_eq!((table.expire(at(4)), table.expired()), (Some(at(5)), 0));
    assert_eq!((table.expire(at(5)), table.expired()), (Some(at(9)), 1));
    assert_eq!(table.poll(early, Waker::noop()), Poll::Ready(Err(CallError::Deadline)));
    assert!(late.lock().is_empty());
    assert_eq!((table.expire(at(9)), table.expired()), (None, 2));
    assert_eq!(*late.lock(), [Err(CallError::Deadline)]);
}

#[test]
fn a_failed_send_is_not_reported_after_the_callback_has_run() {
    let table = table(10);
    let error = SendError::TooLarge { bytes: 2, max: 1 };
    let [(ended, _), (waiting, results)] =
        [1, 2].map(|connection| with_callback(&table, connection, 5));
    table.on_response(ended, Err(CallError::Deadline));
    assert_eq!(table.on_unsent(ended, error.clone()), Ok(ended));
    assert_eq!(table.on_unsent(waiting, error.clone()), Err(CallError::NotSent(error)));
    assert!(results.lock().is_empty());
}

#[test]
fn dropping_the_table_ends_its_calls() {
    let (_, results) = with_callback(&table(10), 1, 5);
    assert_eq!(*results.lock(), [Err(CallError::Deadline)]);
}

proptest! {
    #[test]
    fn unknown_call_numbers_end_no_call(numbers in prop::collection::vec(any::<u64>(), 0..100)) {
        let table = table(10);
        let call = table.begin(polled(1, 5)).unwrap();
        for number in numbers.into_iter().filter(|number| *number != call.0) {
            prop_assert!(!table.finish(CallId(number), Err(CallError::Deadline)));
        }
        prop_assert!(table.poll(call, Waker::noop()).is_pending());
    }
}
