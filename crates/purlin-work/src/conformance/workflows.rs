//! Cases for journals, signals, children and code versions.

use purlin_work_engine::{
    Command, Ending, EntryState, JobDetail, JobFilter, JobId, JobState, JobView, JournalEntry,
    NewJob, RefusalKind, Wait,
};

use super::client::{Client, complete, finish, ids, request_key};

pub(super) async fn the_next_claim_has_the_journal(a: &Client, b: &Client) {
    let flow = start(a).await;
    a.batch(&[record(&flow), record(&flow), finish(&flow, Ending::Release)]).await;
    let next = claim(b, 1).await.expect("the workflow is available");
    assert_eq!((next.job.steps, &next.journal[0].output), (1, &step().output));
    let entries = vec![JournalEntry { output: None, ..step() }];
    let late = Command::Record { id: flow.id, token: flow.token, entries };
    assert_eq!(a.refusal(late).await, RefusalKind::Fenced);
}

pub(super) async fn a_signal_during_a_claim_is_kept_for_the_next(a: &Client, b: &Client) {
    let flow = start(a).await;
    assert_eq!(b.refusal(signal(flow.id + 1)).await, RefusalKind::NotFound);
    b.send(signal(flow.id)).await;
    assert_eq!(claim(b, 1).await, None);
    let wait = Wait { signals: vec!["approved".to_owned()], ..Wait::default() };
    a.send(finish(&flow, Ending::Suspend(wait))).await;
    assert_eq!(claim(b, 1).await.expect("the signal wakes the workflow").signals.len(), 1);
}

pub(super) async fn a_child_starts_once_and_wakes_its_parent(a: &Client, b: &Client) {
    let flow = start(a).await;
    let entry = Box::new(JournalEntry { name: "ship".to_owned(), ..JournalEntry::default() });
    let job = Box::new(a.new_job());
    let command = Command::StartChild { id: flow.id, token: flow.token, entry, job };
    let children = ids(&a.batch(&[command.clone(), command]).await[1]);
    assert_eq!(b.list(JobFilter { parent: Some(flow.id), ..a.filter() }).await.len(), 1);
    a.send(finish(&flow, Ending::Suspend(Wait { children, ..Wait::default() }))).await;
    let child = claim(b, 1).await.expect("the child is available").job;
    assert_eq!(child.parent, Some(flow.id));
    b.send(complete(&child, "1")).await;
    assert_eq!(a.job(flow.id).await.state, JobState::Available);
}

pub(super) async fn a_restart_keeps_signals_but_not_the_journal(a: &Client, b: &Client) {
    let flow = start(a).await;
    let restart = finish(&flow, Ending::Restart { args: "2".into() });
    a.batch(&[record(&flow), signal(flow.id), restart]).await;
    let next = claim(b, 1).await.expect("the workflow is available");
    assert_eq!((next.job.generation, &*next.job.args), (flow.generation + 1, "2"));
    assert_eq!((next.journal.len(), next.signals.len()), (0, 1));
}

pub(super) async fn only_another_version_claims_a_declined_workflow(a: &Client, b: &Client) {
    let flow = start(a).await;
    a.send(finish(&flow, Ending::Decline { reason: "unknown step".to_owned() })).await;
    assert_ne!(start(a).await.id, flow.id);
    assert_eq!(claim(a, 1).await, None);
    assert_eq!(claim(b, 2).await.expect("version 2 may try").job.id, flow.id);
}

async fn start(client: &Client) -> JobView {
    client.add(NewJob { workflow: true, ..client.new_job() }).await;
    claim(client, 1).await.expect("the workflow is available").job
}

async fn claim(client: &Client, version: u64) -> Option<JobDetail> {
    let mut spec = client.spec();
    (spec.kinds[0].version, spec.kinds[0].workflow) = (version, true);
    client.claim_as(spec, 1).await.pop()
}

fn step() -> JournalEntry {
    let (name, output) = ("reserve".to_owned(), Some("7".into()));
    JournalEntry { name, output, state: EntryState::Done, ..JournalEntry::default() }
}

fn record(flow: &JobView) -> Command {
    Command::Record { id: flow.id, token: flow.token, entries: vec![step()] }
}

fn signal(id: JobId) -> Command {
    let name = "approved".to_owned();
    Command::Signal { request: request_key(), to: id.into(), name, payload: "true".into() }
}
