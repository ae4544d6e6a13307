//! The conformance kit accepts connectors that work, and refuses those that lose messages.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

use super::*;
use crate::conformance::{
    Ability, Case, Proxy, SinkSystem, SourceSystem, System, check_sink, check_source,
};

#[derive(Default)]
struct Memory {
    numbering: Numbering,
    /// Whether the messages of a target disappear when its server is killed.
    is_volatile: bool,
    targets: Mutex<BTreeMap<String, (TestSource, TestSink)>>,
}

impl Memory {
    fn target(&self, name: &str) -> (TestSource, TestSink) {
        self.targets.lock()[name].clone()
    }
}

impl System for Memory {
    fn abilities(&self) -> &[Ability] {
        use Ability::{Binary, Cut, Delete, Headers, Ids, Keys, Kill};
        &[Binary, Keys, Ids, Headers, Kill, Cut, Delete]
    }

    async fn create(&self, target: &str) {
        let sink = TestSink::default();
        sink.check(|message| reject_if(message.payload().is_empty()));
        self.targets.lock().insert(target.to_owned(), (TestSource::new(self.numbering), sink));
    }

    async fn kill(&self) {
        for (source, sink) in self.targets.lock().values_mut() {
            source.faults().always(Fault::Unavailable);
            source.disconnect();
            sink.faults().always(Fault::Unavailable);
            if self.is_volatile {
                source.delete_all();
            }
        }
        sleep(SECOND).await;
    }

    async fn restart(&self) {
        for (source, sink) in self.targets.lock().values_mut() {
            source.faults().clear();
            sink.faults().clear();
            if self.is_volatile {
                *sink = TestSink::default();
            }
        }
    }

    async fn cut(&self) {
        self.targets.lock().values().for_each(|(source, _)| source.disconnect());
    }
}

impl SourceSystem for Memory {
    fn source(&self, target: &str) -> impl Source {
        self.target(target).0
    }

    async fn publish(&self, target: &str, messages: &[Message]) {
        messages.iter().for_each(|message| drop(self.target(target).0.push(message.clone())));
    }

    async fn unacknowledged(&self, target: &str) -> Option<u64> {
        Some(self.target(target).0.unacknowledged())
    }

    async fn delete(&self, target: &str) {
        self.target(target).0.delete_all();
    }
}

impl SinkSystem for Memory {
    fn sink(&self, target: &str) -> impl Sink {
        self.target(target).1
    }

    async fn read_back(&self, target: &str) -> Vec<Message> {
        self.target(target).1.messages()
    }

    fn poison(&self) -> Option<Message> {
        Some(Message::default())
    }
}

#[tokio::test(start_paused = true)]
async fn the_test_source_passes_every_case_with_each_numbering() {
    for numbering in [Numbering::Log, Numbering::Queue, Numbering::Unnumbered] {
        let memory = Memory { numbering, ..Memory::default() };
        assert_eq!(check_source(&memory, Case::ALL).await, Case::ALL);
    }
}

#[tokio::test(start_paused = true)]
async fn the_test_sink_passes_every_case_that_needs_no_proxy() {
    assert_eq!(check_sink(&Memory::default(), Case::ALL).await.len(), 6);
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "expected all messages of source_brokerkilled")]
async fn a_source_whose_broker_forgets_messages_fails() {
    check_source(&Memory { is_volatile: true, ..Memory::default() }, Case::ALL).await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "the messages in the target")]
async fn a_sink_whose_broker_forgets_messages_fails() {
    check_sink(&Memory { is_volatile: true, ..Memory::default() }, Case::ALL).await;
}

#[tokio::test]
async fn the_proxy_forwards_until_it_cuts_and_drops_what_it_has_stalled() {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = Proxy::start(server.local_addr().unwrap().port()).await.unwrap();
    for _ in 0..2 {
        let mut client = TcpStream::connect(proxy.address()).await.unwrap();
        let (mut accepted, _) = server.accept().await.unwrap();
        accepted.write_u8(1).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), 1);
        proxy.stall();
        client.write_u8(2).await.unwrap();
        proxy.cut();
        assert!(accepted.read_u8().await.is_err() && client.read_u8().await.is_err());
        proxy.resume();
    }
}
