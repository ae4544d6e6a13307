use purlin_process::{CALL_WITHIN, ProcessId};

use super::*;
use crate::core::{Core, CoreConfig};

#[test]
fn an_abandoned_call_to_a_missing_child_leaves_no_waiter() {
    let mut state = State::new(Core::new("n1@1".parse().unwrap(), CoreConfig::default()));
    let id = Arc::from("nobody");
    assert!(matches!(state.find_or_wait(&id, false, None), Ok(Location::NotFound)));
    assert!(!state.changes.is_awaited(&id));
    // While records are still arriving, the actor may already exist on another node.
    state.core.records_complete(Instant::ZERO, false, &mut Vec::new());
    let changed = state.find_or_wait(&id, true, None).err().unwrap();
    assert!(state.changes.is_awaited(&id));
    drop(changed);
    assert!(!state.changes.is_awaited(&id));
}

/// A mock remote process that records cancelled requests.
#[derive(Debug)]
struct MockTarget(Pid, Mutex<Vec<u64>>);

impl RemoteTarget for MockTarget {
    fn pid(&self) -> &Pid {
        &self.0
    }

    fn call(&self, _: Outbound<'_>, _: Duration, _: Arc<dyn ReplySlot>) -> Result<u64, CallError> {
        Err(CallError::Draining)
    }

    fn cancel(&self, request: u64) {
        self.1.lock().push(request);
    }

    fn cast(&self, _: Outbound<'_>) -> Result<(), CastError> {
        Err(CastError::Draining)
    }

    fn room(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(std::future::ready(()))
    }

    fn watch(&self, _: MonitorId, _: Arc<dyn DownSink>) -> Unwatch {
        Unwatch::new(|| {})
    }
}

struct NoopSlot;

impl ReplySlot for NoopSlot {
    fn complete(&self, _: Result<&[u8], CallError>) {}
}

#[test]
fn a_call_that_completes_during_its_send_is_cancelled_remotely() {
    let pid = Pid { node: "n2@1".parse().unwrap(), process: ProcessId(7) };
    let target = Arc::new(MockTarget(pid, Mutex::default()));
    let call = RoutedCall {
        route: Weak::new(),
        number: 1,
        kind: MessageKind::of("add"),
        bytes: Vec::new(),
        trace: None,
        within: CALL_WITHIN,
        deadline: Instant::ZERO + CALL_WITHIN,
        slot: Arc::new(NoopSlot),
        state: Mutex::default(),
    };
    let was_sent = |hops, request| call.was_sent(hops, Arc::clone(&target) as _, request);
    was_sent(0, 1);
    assert!(target.1.lock().is_empty(), "the call is still pending");
    call.state.lock().hops = 1;
    was_sent(1, 2);
    was_sent(0, 3);
    assert_eq!(*target.1.lock(), [3], "the call was rerouted during the send");
    call.complete(None, Err(CallError::Draining));
    was_sent(1, 4);
    assert_eq!(*target.1.lock(), [3, 4]);
}
