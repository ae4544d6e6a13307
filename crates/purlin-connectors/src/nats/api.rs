//! JetStream's requests about a stream and a consumer.
//!
//! The client's own types would drop the settings of newer servers when a consumer is updated, and its
//! consumer hides the pull requests that bound our memory.

use std::time::Duration;

use async_nats::{Client, RequestErrorKind};
use purlin_pipeline_engine::Failure;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::link::unavailable;

const CONSUMER_NOT_FOUND: u32 = 10_014;

/// The part of any answer that says whether the request has failed.
#[derive(Debug, Deserialize)]
pub(super) struct Outcome {
    pub(super) error: Option<Refusal>,
    /// Of a published message.
    pub(super) seq: Option<u64>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Refusal {
    #[serde(default)]
    pub(super) err_code: u32,
    pub(super) description: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct StreamInfo {
    pub(super) created: String,
    pub(super) config: Value,
    pub(super) state: StreamState,
}

#[derive(Debug, Deserialize)]
pub(super) struct StreamState {
    pub(super) first_seq: u64,
    pub(super) last_seq: u64,
}

#[derive(Debug, Deserialize)]
pub(super) struct ConsumerInfo {
    pub(super) config: Value,
    pub(super) delivered: Sequences,
    pub(super) ack_floor: Sequences,
    pub(super) num_ack_pending: u64,
    pub(super) num_pending: u64,
}

#[derive(Debug, Deserialize)]
pub(super) struct Sequences {
    pub(super) consumer_seq: u64,
    pub(super) stream_seq: u64,
}

impl ConsumerInfo {
    pub(super) fn ack_wait(&self) -> Duration {
        Duration::from_nanos(self.config["ack_wait"].as_u64().unwrap_or_default())
    }
}

/// A durable pull consumer.
#[derive(Debug)]
pub(super) struct Consumer<'a> {
    pub(super) client: &'a Client,
    pub(super) stream: &'a str,
    pub(super) name: String,
}

impl Consumer<'_> {
    pub(super) async fn stream_info(&self) -> Result<StreamInfo, Failure> {
        self.expect(&format!("STREAM.INFO.{}", self.stream), None).await
    }

    pub(super) async fn info(&self) -> Result<ConsumerInfo, Failure> {
        self.expect(&self.subject("INFO"), None).await
    }

    /// Creates the consumer, or checks that the existing one cannot lose a message.
    pub(super) async fn ensure(
        &self,
        filter: Option<&str>,
        ack_wait: Option<Duration>,
    ) -> Result<ConsumerInfo, Failure> {
        let mut config = match self.request::<ConsumerInfo>(&self.subject("INFO"), None).await? {
            Ok(info) => {
                self.check(&info.config, filter)?;
                if ack_wait.is_none_or(|wanted| wanted == info.ack_wait()) {
                    return Ok(info);
                }
                info.config
            }
            // Each node bounds the messages that it holds.
            Err(refusal) if refusal.err_code == CONSUMER_NOT_FOUND => json!({
                "durable_name": self.name, "deliver_policy": "all", "ack_policy": "explicit",
                "max_deliver": -1, "max_ack_pending": -1, "filter_subject": filter,
            }),
            Err(refusal) => return Err(self.refused(&refusal)),
        };
        if let (Some(wait), Some(config)) = (ack_wait, config.as_object_mut()) {
            config.insert("ack_wait".to_owned(), json!(u64::try_from(wait.as_nanos())?));
        }
        let request = json!({ "stream_name": self.stream, "config": config });
        self.expect(&self.subject("DURABLE.CREATE"), Some(request)).await
    }

    /// Returns the subject of a request about this consumer, without its prefix.
    pub(super) fn subject(&self, request: &str) -> String {
        format!("CONSUMER.{request}.{}.{}", self.stream, self.name)
    }

    fn check(&self, config: &Value, filter: Option<&str>) -> Result<(), Failure> {
        let filters = config["filter_subjects"].as_array().into_iter().flatten();
        let filters = filters.chain([&config["filter_subject"]]).filter_map(Value::as_str);
        let fault = match () {
            () if config["deliver_subject"].is_string() => "is a push consumer",
            () if config["ack_policy"] != "explicit" => "lacks explicit acknowledgements",
            () if config["max_deliver"].as_i64() > Some(0) => "has a limit of deliveries",
            () if config["headers_only"] == true => "delivers only headers",
            () if !filters.filter(|it| !it.is_empty()).eq(filter) => {
                "has a different subject filter"
            }
            () => return Ok(()),
        };
        let name = &self.name;
        Err(unavailable(format!("consumer {name} {fault}: delete it, or set another `consumer`")))
    }

    async fn expect<T: DeserializeOwned>(
        &self,
        subject: &str,
        body: Option<Value>,
    ) -> Result<T, Failure> {
        self.request(subject, body).await?.map_err(|refusal| self.refused(&refusal))
    }

    async fn request<T: DeserializeOwned>(
        &self,
        subject: &str,
        body: Option<Value>,
    ) -> Result<Result<T, Refusal>, Failure> {
        let body = body.map(|it| it.to_string()).unwrap_or_default();
        let answer = match self.client.request(format!("$JS.API.{subject}"), body.into()).await {
            Err(error) if error.kind() == RequestErrorKind::NoResponders => {
                return Err(unavailable("JetStream is not enabled, or has no leader"));
            }
            answer => answer.map_err(unavailable)?.payload,
        };
        match serde_json::from_slice::<Outcome>(&answer).map_err(unavailable)?.error {
            Some(refusal) => Ok(Err(refusal)),
            None => serde_json::from_slice(&answer).map(Ok).map_err(unavailable),
        }
    }

    fn refused(&self, refusal: &Refusal) -> Failure {
        unavailable(format!("{}/{}: {}", self.stream, self.name, refusal.description))
    }
}
