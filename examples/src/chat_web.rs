//! A browser chat. Every node serves a page, and presence lists its users on all nodes.
//!
//! ```text
//! cargo run -p examples --bin chat_web -- n1 127.0.0.1:8001 127.0.0.1:7601
//! cargo run -p examples --bin chat_web -- n2 127.0.0.1:8002 127.0.0.1:7602 127.0.0.1:7601
//! ```
//! Then open both pages. If you close one or kill its node, the other shows who left and why. A
//! presence lasts as long as the page's event stream. Messages are published to subscribers on all
//! nodes. There is no login, so a user can take any name.

use std::{collections::VecDeque, convert::Infallible, env, error::Error, sync::Arc};

use axum::{
    Router,
    extract::{Query, State},
    http::{StatusCode, header},
    response::{
        Html, IntoResponse, Response, Sse,
        sse::{Event, KeepAlive},
    },
    routing::{get, post},
};
use futures_util::{Stream, stream};
use purlin::{
    names::{Diff, Entry, Feed, FeedItem, FeedOptions, PresenceGuard},
    prelude::*,
    process::Metadata,
    pubsub::{Delivery, Subscription},
};
use serde_json::{Value, json};
use tokio::net::TcpListener;

const ROOM: &str = "chat/room";
const NAME_BYTES_MAX: usize = 40;
const LINE_BYTES_MAX: usize = 2_000;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut args = env::args().skip(1);
    let usage = "usage: chat_web NAME PAGE-ADDRESS NODE-ADDRESS [SEED-ADDRESS ...]";
    let [name, page, address] = [(); 3].map(|()| args.next().ok_or(usage));
    // Nodes on one machine share certificates through a directory.
    let keys = env::var_os("CHAT_KEYS")
        .map_or_else(|| env::temp_dir().join("purlin-chat-web"), Into::into);
    let listener = TcpListener::bind(page?).await?;
    let node = Node::builder()
        .name(name?)
        .dev(&DevAuthority::in_dir(keys)?)
        .bind(&address?)
        .join(args)
        .start()
        .await?;
    let routes = Router::new()
        .route("/", get(|| async { Html(include_str!("chat_web.html")) }))
        .route("/room", get(join_room))
        .route("/say", post(send_message))
        .with_state(node.clone());
    print(&format!("{} listens on {}", node.id().name, node.cluster_addr()))?;
    print(&format!("chat page at http://{}", listener.local_addr()?))?;
    tokio::select! {
        served = axum::serve(listener, routes).into_future() => served?,
        signal = tokio::signal::ctrl_c() => signal?,
    }
    // A drain gives this node's users a moment to reconnect to another node.
    node.drain(Some(std::time::Duration::from_secs(5))).await;
    Ok(())
}

#[derive(serde::Deserialize)]
struct UserQuery {
    who: String,
}

/// Serves the event stream of a page. The user is present while the stream is open.
async fn join_room(
    State(node): State<Node>,
    Query(UserQuery { who }): Query<UserQuery>,
) -> Response {
    if who.is_empty() || who.len() > NAME_BYTES_MAX {
        return refuse(format!("a name must have 1 to {NAME_BYTES_MAX} bytes, not {}", who.len()));
    }
    match Session::open(&node, &who) {
        Ok(session) => Sse::new(session.events()).keep_alive(KeepAlive::default()).into_response(),
        Err(error) => refuse(error.to_string()),
    }
}

/// Publishes a chat message to the room on all nodes.
async fn send_message(
    State(node): State<Node>,
    Query(UserQuery { who }): Query<UserQuery>,
    line: String,
) -> Response {
    if who.is_empty() || who.len() > NAME_BYTES_MAX || line.len() > LINE_BYTES_MAX {
        return refuse(format!(
            "a line must have at most {LINE_BYTES_MAX} bytes, not {}",
            line.len()
        ));
    }
    match node.pubsub().publish(ROOM, json!({"who": who, "line": line}).to_string()) {
        Ok(_) => StatusCode::NO_CONTENT.into_response(),
        Err(error) => refuse(error.to_string()),
    }
}

fn refuse(why: String) -> Response {
    let plain = [(header::CONTENT_TYPE, "text/plain; charset=utf-8")];
    (StatusCode::UNPROCESSABLE_ENTITY, plain, why).into_response()
}

/// The server-side state of an open page.
struct Session {
    /// Dropped with the event stream, which ends the user's presence.
    _present: PresenceGuard,
    room: Subscription,
    people: Feed,
    ready: VecDeque<Event>,
}

impl Session {
    fn open(node: &Node, who: &str) -> Result<Self, Box<dyn Error>> {
        // Subscribe before announcing the presence, so that the user does not miss messages sent in
        // response.
        let room = node.pubsub().subscribe(ROOM)?;
        let present = node.presence().track_while_held(ROOM, who, Metadata::default())?;
        let people = node.presence().feed(ROOM, None, FeedOptions::default());
        let hello = json!({"node": node.id().name.to_string()});
        let hello = Event::default().event("hello").data(hello.to_string());
        let ready = VecDeque::from([hello.retry(std::time::Duration::from_secs(1))]);
        Ok(Self { _present: present, room, people, ready })
    }

    fn events(self) -> impl Stream<Item = Result<Event, Infallible>> {
        stream::unfold(self, |mut session| async move {
            loop {
                if let Some(event) = session.ready.pop_front() {
                    return Some((Ok(event), session));
                }
                tokio::select! {
                    update = session.people.next() => session.ready.push_back(presence_event(&update)),
                    delivery = session.room.recv() => session.ready.push_back(chat_event(&delivery?)),
                }
            }
        })
    }
}

/// Converts a presence listing or diff to a server-sent event.
fn presence_event(update: &FeedItem) -> Event {
    let (name, data) = match update {
        FeedItem::Page(page) => {
            let people: Vec<Value> = page.entries.iter().map(person).collect();
            ("people", json!({"first": page.first, "people": people}))
        }
        FeedItem::Diff(Diff { joins, updates, leaves, .. }) => {
            let moved = updates.iter().map(|it| json!([presence_id(&it.before), person(&it.now)]));
            let left = leaves.iter().map(
                |(entry, why)| json!({"id": presence_id(entry), "who": entry.key, "why": why.as_str()}),
            );
            let joined: Vec<Value> = joins.iter().map(person).collect();
            let (moved, left) = (moved.collect::<Vec<_>>(), left.collect::<Vec<_>>());
            ("change", json!({"joined": joined, "moved": moved, "left": left}))
        }
    };
    Event::default().event(name).data(data.to_string())
}

fn person(entry: &Arc<Entry>) -> Value {
    json!({"id": presence_id(entry), "who": entry.key, "node": entry.at.owner.name.to_string()})
}

/// Returns a unique id for a presence. One user may have several pages open.
fn presence_id(entry: &Entry) -> String {
    format!("{}/{}", entry.at.owner, entry.at.number)
}

/// Converts a chat message to a server-sent event that includes the publishing node.
fn chat_event(delivery: &Delivery) -> Event {
    let message = serde_json::from_slice(delivery.payload()).unwrap_or(Value::Null);
    let node = delivery.publisher().name.to_string();
    let data = json!({"who": message["who"], "line": message["line"], "node": node});
    Event::default().event("chat").data(data.to_string())
}

fn print(line: &str) -> std::io::Result<()> {
    use std::io::Write as _;
    let mut out = std::io::stdout().lock();
    writeln!(out, "{line}")?;
    // Flush, because the output may be read through a pipe.
    out.flush()
}
