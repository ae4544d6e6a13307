//! Writes and reads one broker, through pipelines or through its bare client.

use std::sync::Arc;

use bytes::Bytes;
use purlin::Node;
use purlin::pipelines::{
    Connection, KafkaConnection, KafkaSink, KafkaSource, Message, NatsSink, NatsSource, Pipeline,
    RabbitMqSink, RabbitMqSource, RedisSink, RedisSource, Sink, Source,
};

use super::parts::{Counter, Discard, Timed, serve, start, stop_and_audit};
use crate::failure::{Failure, Fallible};
use crate::peers::brokers::{Broker, PAYLOAD, Stopwatch};
use crate::worker::{Arguments, Worker, runtime};

pub(super) fn role(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    run(worker, arguments.text(0)?, arguments.text(1)?).map_err(Failure::role("working"))
}

fn run(worker: &Worker, folder: &str, kind: &str) -> Fallible<()> {
    let runtime = runtime()?;
    let node = runtime.block_on(Box::pin(start(folder)))?;
    let mut running = Some(runtime.block_on(Box::pin(Broker::start(kind)))?);
    serve(worker, |load, name, messages| {
        let Some(broker) = running.as_ref().filter(|_| load != "stop") else {
            running = None;
            return Ok([0.0; 2]);
        };
        runtime.block_on(broker.create(name))?;
        match load {
            "bare" => runtime.block_on(Box::pin(broker.write_and_read(name, messages))),
            _ => runtime.block_on(Box::pin(connect(&node, folder, broker, name, messages))),
        }
    })
}

async fn connect(
    node: &Node,
    folder: &str,
    broker: &Broker,
    name: &str,
    messages: u64,
) -> Fallible<[f64; 2]> {
    let file = format!("{folder}/url");
    std::fs::write(&file, broker.url())?;
    let (url, kafka) = (|| Connection::url_file(&file), || KafkaConnection::new(broker.url()));
    let (sink, source): (Arc<dyn Sink>, Arc<dyn Source>) = match broker {
        Broker::Kafka(_) => {
            (Arc::new(KafkaSink::new(name, kafka())), Arc::new(KafkaSource::new(name, kafka())))
        }
        Broker::RabbitMq(_) => {
            (Arc::new(RabbitMqSink::new(name, url())), Arc::new(RabbitMqSource::new(name, url())))
        }
        Broker::JetStream(_) => {
            (Arc::new(NatsSink::new(name, url())), Arc::new(NatsSource::new(name, url())))
        }
        Broker::Redis(_) => {
            (Arc::new(RedisSink::new(name, url())), Arc::new(RedisSource::new(name, url())))
        }
    };
    let counter = Counter { messages, payload: Bytes::from_static(PAYLOAD), keys: &[] };
    Ok([
        copy(node, &format!("{name}-write"), counter, sink, messages).await?,
        copy(node, &format!("{name}-read"), source, Discard::default(), messages).await?,
    ])
}

async fn copy(
    node: &Node,
    name: &str,
    source: impl Source,
    sink: impl Sink,
    messages: u64,
) -> Fallible<f64> {
    let watch = Stopwatch::new(messages);
    let pipeline = Pipeline::read::<Message>(name, source).to(Timed(sink, watch.clone()));
    let pipeline = node.pipelines().start(pipeline)?;
    let seconds = watch.seconds().await;
    stop_and_audit(&pipeline, messages).await?;
    Ok(seconds)
}
